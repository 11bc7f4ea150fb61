//! Subscription filters, which match routing keys by pattern and attributes by equality.
//!
//! A routing key consists of segments separated by `.`. A missing or empty key has no segments. In
//! a pattern, `*` matches exactly one segment, `#` matches zero or more, and any other segment
//! matches itself.

use super::record::Filter;
use crate::message::attributes::is_attribute_key;
use std::collections::BTreeMap;
use tertulia_base::limits::{
    ATTRIBUTE_KEY_BYTES_MAX, ATTRIBUTES_MAX, FILTER_VALUE_BYTES_MAX, PATTERN_SEGMENTS_MAX,
    ROUTING_KEY_CHARS_MAX, SUBSCRIPTION_OVERHEAD_BYTES,
};

/// The reason why a filter is invalid.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum FilterError {
    /// The pattern is empty or too long.
    #[error("the pattern must have 1 to {ROUTING_KEY_CHARS_MAX} characters")]
    PatternLength,
    #[error(
        "the pattern must have at most {PATTERN_SEGMENTS_MAX} segments; use '#' to match any number of segments"
    )]
    TooManySegments,
    /// The pattern has two consecutive dots, or starts or ends with a dot.
    #[error("the pattern must consist of non-empty segments separated by '.'")]
    EmptySegment,
    /// A segment contains `*` or `#` alongside other characters.
    #[error("'*' and '#' must each be a whole segment of the pattern")]
    PartialWildcard,
    /// The filter has too many attributes.
    #[error("a filter must have at most {ATTRIBUTES_MAX} attributes")]
    TooManyAttributes,
    /// An attribute key is invalid, so no message can have it.
    #[error(
        "{0:?} is not a valid attribute key; use 1 to {ATTRIBUTE_KEY_BYTES_MAX} bytes of letters, digits, '.', '_' and '-'"
    )]
    AttributeKey(
        /// The key.
        String,
    ),
    /// An attribute value is too long.
    #[error("the value of attribute {0:?} exceeds {FILTER_VALUE_BYTES_MAX} bytes")]
    AttributeValue(
        /// The key.
        String,
    ),
}

impl FilterError {
    /// Returns the name of the invalid filter field.
    pub fn field(&self) -> &'static str {
        match self {
            Self::PatternLength
            | Self::TooManySegments
            | Self::EmptySegment
            | Self::PartialWildcard => "routing_key",
            Self::TooManyAttributes | Self::AttributeKey(_) | Self::AttributeValue(_) => {
                "attributes"
            }
        }
    }
}

impl Filter {
    /// Returns an estimate of the memory that a subscription with this filter takes on a node.
    pub fn subscription_bytes(&self) -> usize {
        /// The subscription's record, the topic's subscription set, the stream and its matcher.
        const COPIES: usize = 4;
        let entry_bytes = 2 * size_of::<(String, String)>();
        let attributes =
            self.attributes.iter().map(|(key, value)| entry_bytes + key.len() + value.len());
        let bytes = self.routing_key.as_ref().map_or(0, String::len) + attributes.sum::<usize>();
        SUBSCRIPTION_OVERHEAD_BYTES + COPIES * bytes
    }

    /// Validates the pattern and the attributes. Attributes have the same limits as in messages.
    ///
    /// # Errors
    /// Returns the first [`FilterError`] found.
    pub fn check(&self) -> Result<(), FilterError> {
        if let Some(pattern) = &self.routing_key {
            check_pattern(pattern)?;
        }

        if self.attributes.len() > ATTRIBUTES_MAX {
            return Err(FilterError::TooManyAttributes);
        }
        for (key, value) in &self.attributes {
            if !is_attribute_key(key) {
                return Err(FilterError::AttributeKey(key.clone()));
            }
            if value.len() > FILTER_VALUE_BYTES_MAX {
                return Err(FilterError::AttributeValue(key.clone()));
            }
        }
        Ok(())
    }
}

fn check_pattern(pattern: &str) -> Result<(), FilterError> {
    if pattern.is_empty() || pattern.chars().count() > ROUTING_KEY_CHARS_MAX {
        return Err(FilterError::PatternLength);
    }
    if pattern.split('.').count() > PATTERN_SEGMENTS_MAX {
        return Err(FilterError::TooManySegments);
    }

    for segment in pattern.split('.') {
        if segment.is_empty() {
            return Err(FilterError::EmptySegment);
        }
        if segment.len() > 1 && segment.contains(['*', '#']) {
            return Err(FilterError::PartialWildcard);
        }
    }
    Ok(())
}

/// A set of positions in a pattern. Bit `i` represents either segment `i` or the state "the first
/// `i` segments match".
type Positions = u32;

/// A filter's wildcards and sizes. Its literal segments and attributes are indexed by value in the
/// [`Matcher`].
#[derive(Clone, Copy, Debug, Default)]
struct CompiledFilter {
    /// The positions of the `*` segments.
    stars: Positions,
    /// The positions of the `#` segments.
    hashes: Positions,
    /// The position after the last segment.
    end: Positions,
    /// The number of attributes that a message must match.
    attribute_count: usize,
}

impl CompiledFilter {
    /// Also marks the position after each reached `#` as reached, because `#` may match zero
    /// segments. One step is enough, since compilation collapses consecutive `#` segments.
    fn skip_hashes(&self, reached: Positions) -> Positions {
        reached | (reached & self.hashes) << 1
    }
}

/// A set of filters compiled for matching together. All paths through a pattern are tracked in
/// parallel as the bits of one integer (the shift-and algorithm). Matching therefore takes one step
/// per key segment and filter, however many wildcards the patterns have.
#[derive(Debug, Default)]
pub struct Matcher {
    filters: Vec<CompiledFilter>,
    /// Maps each literal segment to the filters that contain it and its positions in them.
    segments: BTreeMap<String, BTreeMap<usize, Positions>>,
    /// Maps each attribute key and value to the filters that require it.
    attributes: BTreeMap<String, BTreeMap<String, Vec<usize>>>,
}

/// Caches, for each routing key matched so far, the indexes of the filters whose patterns match it.
pub type KeyCache<'a> = BTreeMap<&'a str, Vec<usize>>;

impl Matcher {
    /// Compiles the filters. A pattern with more than [`PATTERN_SEGMENTS_MAX`] segments matches no
    /// key.
    pub fn new<'a>(filters: impl IntoIterator<Item = &'a Filter>) -> Self {
        let mut matcher = Self::default();
        filters.into_iter().for_each(|filter| matcher.add(filter));
        matcher
    }

    /// Appends a filter.
    pub fn add(&mut self, filter: &Filter) {
        let index = self.filters.len();
        let mut compiled = CompiledFilter {
            attribute_count: filter.attributes.len(),
            ..CompiledFilter::default()
        };

        let mut segments: Vec<&str> =
            filter.routing_key.as_deref().unwrap_or("#").split('.').collect();
        segments.dedup_by(|next, segment| (*next, *segment) == ("#", "#"));
        if segments.len() <= PATTERN_SEGMENTS_MAX {
            self.add_pattern(&mut compiled, index, &segments);
        }

        for (key, value) in &filter.attributes {
            let values = self.attributes.entry(key.clone()).or_default();
            values.entry(value.clone()).or_default().push(index);
        }

        self.filters.push(compiled);
    }

    /// Records the position of each segment of the filter at `index`.
    fn add_pattern(&mut self, compiled: &mut CompiledFilter, index: usize, segments: &[&str]) {
        compiled.end = 1 << segments.len();

        for (position, &segment) in segments.iter().enumerate() {
            let positions = match segment {
                "*" => &mut compiled.stars,
                "#" => &mut compiled.hashes,
                _ => self.segments.entry(segment.to_owned()).or_default().entry(index).or_default(),
            };
            *positions |= 1 << position;
        }
    }

    /// Returns the indexes of the filters that a message matches, in the order given to
    /// [`Matcher::new`]. A key that is already in `cache` is not matched again.
    pub fn matches<'a>(
        &self,
        routing_key: Option<&'a str>,
        attributes: &BTreeMap<String, String>,
        cache: &mut KeyCache<'a>,
    ) -> Vec<usize> {
        let key = routing_key.unwrap_or_default();
        let candidates = cache.entry(key).or_insert_with(|| self.match_key(key));
        let mut match_counts = vec![0; self.filters.len()];
        let filter_indexes =
            attributes.iter().filter_map(|(key, value)| self.attributes.get(key)?.get(value));
        filter_indexes.flatten().for_each(|index| match_counts[*index] += 1);
        candidates
            .iter()
            .copied()
            .filter(|index| match_counts[*index] == self.filters[*index].attribute_count)
            .collect()
    }

    /// Returns the indexes of the filters whose patterns match `key`.
    fn match_key(&self, key: &str) -> Vec<usize> {
        let mut reached: Vec<Positions> = self.filters.iter().map(|it| it.skip_hashes(1)).collect();
        let mut literal: Vec<Positions> = vec![0; self.filters.len()];
        for segment in key.split('.').filter(|_| !key.is_empty()) {
            for (index, positions) in self.segments.get(segment).into_iter().flatten() {
                literal[*index] = *positions;
            }
            for ((reached, literal), filter) in
                reached.iter_mut().zip(&mut literal).zip(&self.filters)
            {
                let advanced = *reached & (filter.stars | std::mem::take(literal));
                *reached = filter.skip_hashes(advanced << 1 | *reached & filter.hashes);
            }
        }
        (0..reached.len()).filter(|index| reached[*index] & self.filters[*index].end != 0).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    /// Matches segment by segment, straight from the definition and without regard to running time.
    fn naive_match(pattern: &[&str], key: &[&str]) -> bool {
        match (pattern, key) {
            ([], []) => true,
            (["#", remaining @ ..], _) => {
                (0..=key.len()).any(|n| naive_match(remaining, &key[n..]))
            }
            (["*", remaining @ ..], [_, tail @ ..]) => naive_match(remaining, tail),
            ([segment, remaining @ ..], [first, tail @ ..]) => {
                segment == first && naive_match(remaining, tail)
            }
            _ => false,
        }
    }

    fn filter(pattern: &str) -> Filter {
        Filter { routing_key: Some(pattern.to_owned()), attributes: BTreeMap::new() }
    }

    fn matches(filter: &Filter, key: Option<&str>, attributes: &BTreeMap<String, String>) -> bool {
        Matcher::new([filter]).matches(key, attributes, &mut KeyCache::new()) == [0]
    }

    fn matches_key(pattern: &str, key: Option<&str>) -> bool {
        matches(&filter(pattern), key, &BTreeMap::new())
    }

    fn attribute_map(pairs: &[(&str, &str)]) -> BTreeMap<String, String> {
        pairs.iter().map(|(k, v)| ((*k).to_owned(), (*v).to_owned())).collect()
    }

    proptest! {
        #[test]
        fn matcher_agrees_with_naive_implementation(
            pattern in proptest::collection::vec(prop_oneof!["[ab]", Just("*".into()), Just("#".into())], 1..7),
            key in proptest::collection::vec("[ab]", 0..8),
        ) {
            let segments: Vec<&str> = pattern.iter().map(String::as_str).collect();
            let parts: Vec<&str> = key.iter().map(String::as_str).collect();
            let joined = key.join(".");
            prop_assert_eq!(filter(&pattern.join(".")).check(), Ok(()));
            prop_assert_eq!(matches_key(&pattern.join("."), Some(&joined)), naive_match(&segments, &parts));
        }

        #[test]
        fn combined_filters_match_like_individual_filters(
            filters in proptest::collection::vec(
                ("[ab*#](\\.[ab*#]){0,4}", proptest::collection::btree_map("[kl]", "[xy]", 0..3)), 0..8),
            messages in proptest::collection::vec(
                ("[ab](\\.[ab]){0,2}", proptest::collection::btree_map("[kl]", "[xy]", 0..3)), 0..8),
        ) {
            let filters: Vec<Filter> =
                filters.into_iter().map(|(it, attributes)| Filter { attributes, ..filter(&it) }).collect();
            let matcher = Matcher::new(&filters);
            let mut cache = KeyCache::new();
            for (key, actual) in &messages {
                let expected = (0..filters.len()).filter(|index| matches(&filters[*index], Some(key), actual));
                prop_assert_eq!(matcher.matches(Some(key), actual, &mut cache), expected.collect::<Vec<_>>());
            }
        }

        #[test]
        fn every_attribute_must_match(
            required in proptest::collection::btree_map("[abc]", "[xy]", 0..4),
            actual in proptest::collection::btree_map("[abc]", "[xy]", 0..4),
        ) {
            let filter = Filter { routing_key: None, attributes: required.clone() };
            let expected = required.iter().all(|(k, v)| actual.iter().any(|(key, value)| k == key && v == value));
            prop_assert_eq!(matches(&filter, None, &actual), expected);
        }
    }

    #[test]
    fn matches_literals_wildcards_and_missing_keys() {
        for (pattern, key, expected) in [
            ("news.sports", Some("news.sports"), true),
            ("news.sports", Some("news"), false),
            ("news.sports", Some("News.sports"), false),
            ("news.*", Some("news.sports"), true),
            ("news.*", Some("news"), false),
            ("news.*", Some("news.sports.chess"), false),
            ("news.#", Some("news"), true),
            ("news.#", Some("news.sports.chess"), true),
            ("#.chess", Some("news.sports.chess"), true),
            ("#", None, true),
            ("#", Some(""), true),
            ("*", None, false),
            ("news", None, false),
        ] {
            assert_eq!(matches_key(pattern, key), expected, "{pattern} {key:?}");
        }
        assert!(matches(&Filter::default(), None, &BTreeMap::new()));
        assert!(matches(&Filter::default(), Some("a.b"), &attribute_map(&[("k", "v")])));
    }

    #[test]
    fn both_conditions_must_hold() {
        let combined = Filter { attributes: attribute_map(&[("k", "v")]), ..filter("a.#") };
        assert!(matches(&combined, Some("a.b"), &attribute_map(&[("k", "v"), ("other", "")])));
        assert!(!matches(&combined, Some("b"), &attribute_map(&[("k", "v")])));
        assert!(!matches(&combined, Some("a"), &attribute_map(&[("k", "w")])));
    }

    #[test]
    fn pattern_has_at_most_sixteen_segments() {
        let pattern = format!("{}#.b", "#.a.".repeat(7));
        let key = ["a"; 127].join(".");
        assert_eq!(filter(&pattern).check(), Ok(()));
        assert!(!matches_key(&pattern, Some(&key)));
        assert!(matches_key(&pattern, Some(&format!("{key}.b"))));
        assert_eq!(filter(&format!("a.{pattern}")).check(), Err(FilterError::TooManySegments));
        assert!(!matches_key(&key, Some(&key)), "an overlong pattern matches nothing");
    }

    #[test]
    fn invalid_filters_are_rejected() {
        let check = |pattern: &str| filter(pattern).check();
        assert_eq!(check(""), Err(FilterError::PatternLength));
        assert_eq!(check(&"é".repeat(255)), Ok(()));
        assert_eq!(check(&"a".repeat(256)), Err(FilterError::PatternLength));
        for bad in [".", "a.", ".a", "a..b"] {
            assert_eq!(check(bad), Err(FilterError::EmptySegment), "{bad}");
        }
        for bad in ["a*", "a.#b", "**", "*#"] {
            assert_eq!(check(bad), Err(FilterError::PartialWildcard), "{bad}");
        }
        let check_attributes = |attributes| Filter { routing_key: None, attributes }.check();
        let attributes_of = |n: usize| (0..n).map(|n| (n.to_string(), String::new())).collect();
        assert_eq!(check_attributes(attributes_of(32)), Ok(()));
        assert_eq!(check_attributes(attributes_of(33)), Err(FilterError::TooManyAttributes));
        assert_eq!(
            check_attributes(attribute_map(&[("a b", "")])),
            Err(FilterError::AttributeKey("a b".into()))
        );
        let long = "k".repeat(257);
        assert_eq!(
            check_attributes(attribute_map(&[(&long, "")])),
            Err(FilterError::AttributeKey(long.clone()))
        );
        assert_eq!(check_attributes(attribute_map(&[("k", &"v".repeat(1_024))])), Ok(()));
        let result = check_attributes(attribute_map(&[("k", &"v".repeat(1_025))]));
        assert_eq!(result, Err(FilterError::AttributeValue("k".into())));
        assert_eq!(FilterError::PartialWildcard.field(), "routing_key");
        assert_eq!(FilterError::TooManyAttributes.field(), "attributes");
    }
}
