//! Subscription filters, both as encoded in metadata records and as written by users.

use super::with_alloc_limit;
use std::collections::BTreeMap;
use tertulia_protocol::filter::{KeyCache, Matcher};
use tertulia_protocol::record::Filter;

/// Interprets the input in two ways: as an encoded filter, and as lines holding a pattern, a
/// routing key and `k=v` attributes. An attribute prefixed with `?` is set only on the message, not
/// on the filter.
pub fn check(input: &[u8]) {
    let decoded =
        with_alloc_limit(64 * input.len() + 1_024, || postcard::from_bytes::<Filter>(input).ok());
    if let Some(filter) = decoded {
        let bytes = postcard::to_stdvec(&filter).unwrap();
        assert!(bytes.len() <= input.len());
        assert_eq!(postcard::from_bytes::<Filter>(&bytes).unwrap(), filter);
    }
    let Ok(text) = str::from_utf8(input) else { return };
    let mut lines = text.split('\n');
    let pattern = lines.next().unwrap_or_default();
    let key = lines.next();
    let mut required = BTreeMap::new();
    let mut attributes = BTreeMap::new();
    for (name, value) in lines.filter_map(|line| line.split_once('=')) {
        let unprefixed_name = name.strip_prefix('?');
        let name = unprefixed_name.unwrap_or(name);
        attributes.insert(name.to_owned(), value.to_owned());
        if unprefixed_name.is_none() {
            required.insert(name.to_owned(), value.to_owned());
        }
    }
    let filter = Filter { routing_key: Some(pattern.to_owned()), attributes: required };
    if let Err(error) = filter.check() {
        assert!(["routing_key", "attributes"].contains(&error.field()));
        return;
    }
    let has_all = filter.attributes.iter().all(|(name, value)| attributes.get(name) == Some(value));
    let expected = has_all && reference_match(pattern, key.unwrap_or_default());
    // Each distinct segment and attribute allocates a tree node.
    let matcher = with_alloc_limit(256 * input.len() + 4_096, || Matcher::new([&filter]));
    assert_eq!(matcher.matches(key, &attributes, &mut KeyCache::new()) == [0], expected);
}

/// Matches `key` against `pattern` by dynamic programming, as a reference for the real matcher.
/// `matched[n]` is true if the pattern so far matches the first `n` segments of the key.
fn reference_match(pattern: &str, key: &str) -> bool {
    let segments: Vec<&str> = if key.is_empty() { Vec::new() } else { key.split('.').collect() };
    let mut matched = vec![false; segments.len() + 1];
    matched[0] = true;
    for part in pattern.split('.') {
        let mut next = vec![false; segments.len() + 1];
        for count in 0..=segments.len() {
            next[count] = match part {
                "#" => matched[count] || count > 0 && next[count - 1],
                _ => {
                    count > 0 && matched[count - 1] && (part == "*" || part == segments[count - 1])
                }
            };
        }
        matched = next;
    }
    matched[segments.len()]
}
