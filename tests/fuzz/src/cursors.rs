//! Cursors of lists.

use super::{OURS, THEIRS, bent};
use tertulia_broker::cursors::List;

/// Bytes of a name that a list can be continued behind.
const NAME_BYTES_MAX: usize = 257;

/// The input is what a client sends; or the parts of a list and the last name of its page, with
/// zeros between them, and behind the last zero changes to the cursor.
pub fn laws(input: &[u8]) {
    if let Ok(text) = str::from_utf8(input) {
        assert!(List::new(&[b"queues"]).after(&OURS, Some(text)).is_err(), "it was made up");
    }
    let mut parts: Vec<&[u8]> = input.split(|byte| *byte == 0).collect();
    let (Some(changes), Some(last)) = (parts.pop(), parts.pop()) else { return };
    if last.len() > NAME_BYTES_MAX {
        return;
    }
    let list = List::new(&parts);
    let cursor = list.cursor(&OURS, last);
    assert!(cursor.bytes().all(|b| b.is_ascii_alphanumeric() || b == b'_' || b == b'-'));
    assert_eq!(list.after(&OURS, Some(&cursor)).unwrap().as_deref(), Some(last));
    assert!(list.after(&THEIRS, Some(&cursor)).is_err(), "it is another cluster's");
    // The same bytes, cut into parts elsewhere, are another list.
    let joined = parts.concat();
    let (all, more) = ([&joined[..]], [&parts[..], &[b""]].concat());
    for other in [&all[..], &more[..]].into_iter().filter(|other| *other != parts) {
        assert!(List::new(other).after(&OURS, Some(&cursor)).is_err(), "it is another list's");
    }
    if let Ok(bent) = String::from_utf8(bent(cursor.as_bytes(), changes)) {
        let is_same = bent == cursor;
        assert_eq!(list.after(&OURS, Some(&bent)).is_ok(), is_same, "{bent}");
    }
}
