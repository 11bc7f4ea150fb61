//! Pagination cursors.

use super::{CLUSTER_KEYS, FOREIGN_KEYS, mutate};
use tertulia_broker::cursors::Paginator;

/// Maximum length in bytes of the name that a cursor can encode.
const NAME_BYTES_MAX: usize = 257;

/// Interprets the input in two ways: as a cursor sent by a client, and as zero-separated fields.
/// The fields are the parts that identify a list, the last name on a page, and mutations to apply
/// to the cursor.
pub fn check(input: &[u8]) {
    if let Ok(text) = str::from_utf8(input) {
        assert!(
            Paginator::new(&[b"queues"]).decode_cursor(&FOREIGN_KEYS, Some(text)).is_err(),
            "accepted a forged cursor"
        );
    }
    let mut parts: Vec<&[u8]> = input.split(|byte| *byte == 0).collect();
    let (Some(mutations), Some(last_name)) = (parts.pop(), parts.pop()) else { return };
    if last_name.len() > NAME_BYTES_MAX {
        return;
    }
    let paginator = Paginator::new(&parts);
    let cursor = paginator.encode_cursor(&CLUSTER_KEYS, last_name);
    assert!(cursor.bytes().all(|b| b.is_ascii_alphanumeric() || b == b'_' || b == b'-'));
    assert_eq!(
        paginator.decode_cursor(&CLUSTER_KEYS, Some(&cursor)).unwrap().as_deref(),
        Some(last_name)
    );
    assert!(
        paginator.decode_cursor(&FOREIGN_KEYS, Some(&cursor)).is_err(),
        "accepted another cluster's cursor"
    );
    // The same bytes, split into different parts, identify a different list.
    let joined = parts.concat();
    let merged = [&joined[..]];
    let extended = [&parts[..], &[b""]].concat();
    for other in [&merged[..], &extended[..]].into_iter().filter(|other| *other != parts) {
        assert!(
            Paginator::new(other).decode_cursor(&CLUSTER_KEYS, Some(&cursor)).is_err(),
            "accepted another list's cursor"
        );
    }
    if let Ok(mutated) = String::from_utf8(mutate(cursor.as_bytes(), mutations)) {
        let is_same = mutated == cursor;
        assert_eq!(
            paginator.decode_cursor(&CLUSTER_KEYS, Some(&mutated)).is_ok(),
            is_same,
            "{mutated}"
        );
    }
}
