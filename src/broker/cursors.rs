//! Pagination cursors. A cursor carries a MAC and is valid only for the list and filters that it
//! was issued for.

use super::{BrokerError, BrokerResult};
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use tertulia_base::limits::PAGE_SIZE_MAX;
use tertulia_security::Keys;

/// One page of a list.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Page<T> {
    pub items: Vec<T>,
    /// The cursor for the next page, or `None` on the last page.
    pub next: Option<String>,
}

const MAC_BYTES: usize = 16;
/// The maximum cursor length, which exceeds a MAC plus the longest name. Longer cursors are
/// rejected without being decoded.
const CURSOR_CHARS_MAX: usize = 512;

/// Issues and verifies cursors for one list and its filters.
#[derive(Clone, Copy)]
pub struct Paginator<'a> {
    /// The list's name, followed by the value of each filter.
    parts: &'a [&'a [u8]],
}

impl<'a> Paginator<'a> {
    /// Creates a paginator from the list's name, followed by the value of each filter.
    pub fn new(parts: &'a [&'a [u8]]) -> Self {
        Self { parts }
    }

    /// Returns the parts that the MAC of a cursor covers.
    fn mac_input<'b>(&'b self, last: &'b [u8]) -> Vec<&'b [u8]> {
        let mut parts: Vec<&'b [u8]> = self.parts.to_vec();
        parts.push(last);
        parts
    }

    /// Returns the cursor for the page that follows the item with the sort key `last`.
    pub fn encode_cursor(&self, keys: &Keys, last: &[u8]) -> String {
        URL_SAFE_NO_PAD.encode([keys.cursor_mac(&self.mac_input(last)).as_slice(), last].concat())
    }

    /// Returns the sort key of the last item on the previous page, or `None` for the first page.
    ///
    /// # Errors
    /// Returns `Invalid` if the cursor was not issued for this list.
    pub fn decode_cursor(
        &self,
        keys: &Keys,
        cursor: Option<&str>,
    ) -> BrokerResult<Option<Vec<u8>>> {
        let Some(cursor) = cursor else { return Ok(None) };
        match self.verify(keys, cursor) {
            Some(last) => Ok(Some(last)),
            None => {
                let message = "cursor was not issued for this list and these filters; omit it to start from the first page";
                Err(BrokerError::invalid("query.cursor", "cursor", message))
            }
        }
    }

    fn verify(&self, keys: &Keys, cursor: &str) -> Option<Vec<u8>> {
        if cursor.len() > CURSOR_CHARS_MAX {
            return None;
        }
        let bytes = URL_SAFE_NO_PAD.decode(cursor).ok()?;
        let (mac, last) = bytes.split_first_chunk::<MAC_BYTES>()?;
        keys.is_cursor_mac(&self.mac_input(last), mac).then(|| last.to_vec())
    }

    /// Builds a page of up to `limit` items. An extra item in `items` indicates that another page
    /// follows.
    pub(crate) fn page<T>(
        &self,
        keys: &Keys,
        mut items: Vec<T>,
        limit: usize,
        sort_key: impl Fn(&T) -> Vec<u8>,
    ) -> Page<T> {
        let has_more = items.len() > limit;
        items.truncate(limit);
        let last = items.last().filter(|_| has_more);
        let next = last.map(|last| self.encode_cursor(keys, &sort_key(last)));
        Page { items, next }
    }

    /// Returns the page after `cursor` of a list that is short enough to sort on every request.
    pub(crate) fn sort_and_page<T>(
        &self,
        keys: &Keys,
        mut items: Vec<T>,
        cursor: Option<&str>,
        limit: i32,
        sort_key: impl Fn(&T) -> Vec<u8>,
    ) -> BrokerResult<Page<T>> {
        let limit = page_limit(limit)?;
        if let Some(after) = self.decode_cursor(keys, cursor)? {
            items.retain(|item| sort_key(item) > after);
        }
        items.sort_by_cached_key(&sort_key);
        Ok(self.page(keys, items, limit, sort_key))
    }
}

/// Validates the requested page size.
pub(crate) fn page_limit(limit: i32) -> BrokerResult<usize> {
    match usize::try_from(limit) {
        Ok(count) if (1..=PAGE_SIZE_MAX).contains(&limit) => Ok(count),
        _ => {
            let message = format!("limit {limit} is out of range; use 1 to {PAGE_SIZE_MAX}");
            Err(BrokerError::invalid("query.limit", "range", message))
        }
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use proptest::prelude::*;
    use tertulia_base::rng::SystemRng;
    use tertulia_security::ClusterSecret;

    fn keys() -> Keys {
        Keys::derive(&ClusterSecret::generate(&SystemRng), "test")
    }

    proptest! {
        #[test]
        fn cursor_round_trips_and_detects_tampering(
            last in proptest::collection::vec(any::<u8>(), 0..160), index: prop::sample::Index, bit in 0..6u32,
        ) {
            let keys = keys();
            let paginator = Paginator::new(&[b"queues", b"prefix"]);
            let cursor = paginator.encode_cursor(&keys, &last);
            prop_assert!(cursor.bytes().all(|b| b.is_ascii_alphanumeric() || b == b'_' || b == b'-'));
            prop_assert_eq!(paginator.decode_cursor(&keys, Some(&cursor)), Ok(Some(last.clone())));
            let mut bytes = URL_SAFE_NO_PAD.decode(&cursor).unwrap();
            let index = index.index(bytes.len());
            bytes[index] ^= 1 << bit;
            prop_assert!(paginator.decode_cursor(&keys, Some(&URL_SAFE_NO_PAD.encode(&bytes))).is_err());
            prop_assert!(paginator.decode_cursor(&keys, Some(&URL_SAFE_NO_PAD.encode(&bytes[..index]))).is_err());
            let other_paginators = [
                Paginator::new(&[b"users", b"prefix"]),
                Paginator::new(&[b"queues", b"prefi"]),
                Paginator::new(&[b"queuesp", b"refix"]),
                Paginator::new(&[b"queues"]),
            ];
            for other in other_paginators {
                prop_assert!(other.decode_cursor(&keys, Some(&cursor)).is_err());
            }
            prop_assert!(paginator.decode_cursor(&self::keys(), Some(&cursor)).is_err());
        }

        #[test]
        fn forged_cursor_is_rejected(text in "[A-Za-z0-9_-]{0,600}|.{0,60}") {
            let error = Paginator::new(&[b"queues"]).decode_cursor(&keys(), Some(&text)).unwrap_err();
            let BrokerError::Invalid(violations) = error else { panic!("{error}") };
            prop_assert_eq!(&violations[0].field, "query.cursor");
        }
    }

    #[test]
    fn next_cursor_is_set_only_if_items_remain() {
        let keys = keys();
        let paginator = Paginator::new(&[b"numbers"]);
        let page = |count: u8| paginator.page(&keys, (0..count).collect(), 3, |n| vec![*n]);
        assert_eq!(page(3), Page { items: vec![0, 1, 2], next: None });
        let page_with_next = page(4);
        assert_eq!(page_with_next.items, [0, 1, 2]);
        assert_eq!(
            paginator.decode_cursor(&keys, page_with_next.next.as_deref()),
            Ok(Some(vec![2]))
        );
        assert_eq!(page(0), Page { items: vec![], next: None });
    }

    #[test]
    fn page_limit_is_1_to_500() {
        assert_eq!((page_limit(1), page_limit(500)), (Ok(1), Ok(500)));
        for limit in [0, -1, 501, i32::MIN] {
            let Err(BrokerError::Invalid(violations)) = page_limit(limit) else {
                panic!("{limit}")
            };
            assert_eq!(violations[0].field, "query.limit");
        }
    }
}
