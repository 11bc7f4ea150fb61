//! The limits on the tags of a queue.

/// Maximum number of tags per queue.
pub const TAGS_MAX: usize = 50;
/// Maximum length of a tag's key, in characters.
pub const TAG_KEY_CHARS_MAX: usize = 128;
/// Maximum length of a tag's value, in characters.
pub const TAG_VALUE_CHARS_MAX: usize = 256;
/// Maximum total size of the keys and values of a queue's tags, which every node keeps in memory.
/// ASCII tags cannot reach it.
pub const TAGS_BYTES_MAX: usize = 20 << 10;
