//! Filters of subscriptions: as they lie in records, and as people write them.

use super::within;
use std::collections::BTreeMap;
use tertulia_protocol::filter::{KnownKeys, Matcher};
use tertulia_protocol::record::Filter;

/// The input is a record's bytes; or lines: a pattern, a routing key, then attributes like `k=v`,
/// of which those with `?` before them are the message's alone.
pub fn laws(input: &[u8]) {
    let read = within(64 * input.len() + 1_024, || postcard::from_bytes::<Filter>(input).ok());
    if let Some(filter) = read {
        let bytes = postcard::to_stdvec(&filter).unwrap();
        assert!(bytes.len() <= input.len());
        assert_eq!(postcard::from_bytes::<Filter>(&bytes).unwrap(), filter);
    }
    let Ok(text) = str::from_utf8(input) else { return };
    let mut lines = text.split('\n');
    let (pattern, key) = (lines.next().unwrap_or_default(), lines.next());
    let (mut wanted, mut given) = (BTreeMap::new(), BTreeMap::new());
    for (name, value) in lines.filter_map(|line| line.split_once('=')) {
        let only_given = name.strip_prefix('?');
        let name = only_given.unwrap_or(name);
        given.insert(name.to_owned(), value.to_owned());
        if only_given.is_none() {
            wanted.insert(name.to_owned(), value.to_owned());
        }
    }
    let filter = Filter { routing_key: Some(pattern.to_owned()), attributes: wanted };
    if let Err(error) = filter.check() {
        assert!(["routing_key", "attributes"].contains(&error.field()));
        return;
    }
    let has_all = filter.attributes.iter().all(|(name, value)| given.get(name) == Some(value));
    let expected = has_all && fits(pattern, key.unwrap_or_default());
    // Each distinct word and attribute takes a node of a tree.
    let matcher = within(256 * input.len() + 4_096, || Matcher::new([&filter]));
    assert_eq!(matcher.passed(key, &given, &mut KnownKeys::new()) == [0], expected);
}

/// What patterns mean, by a table: whether the pattern so far stands for the first words of the
/// key, for each number of them.
fn fits(pattern: &str, key: &str) -> bool {
    let words: Vec<&str> = if key.is_empty() { Vec::new() } else { key.split('.').collect() };
    let mut reached = vec![false; words.len() + 1];
    reached[0] = true;
    for part in pattern.split('.') {
        let mut next = vec![false; words.len() + 1];
        for count in 0..=words.len() {
            next[count] = match part {
                "#" => reached[count] || count > 0 && next[count - 1],
                _ => count > 0 && reached[count - 1] && (part == "*" || part == words[count - 1]),
            };
        }
        reached = next;
    }
    reached[words.len()]
}
