//! Writes JSON strings.
//!
//! Ids, receipts and base64 need no escapes, and are copied in blocks. A body that is itself JSON
//! has a quote every few bytes, at positions that a CPU cannot predict. So a block that needs
//! escapes is translated through a table, without a branch.

/// The number of bytes that are examined at once.
const BLOCK_BYTES: usize = 32;
/// The length of the longest escape, such as `\u001f`.
const ESCAPE_BYTES_MAX: usize = 6;
/// The size of an entry of [`TRANSLATIONS`].
const ENTRY_BYTES: usize = 8;

// The length of a translated block is counted in a `u8`, so that it needs no bounds check.
const _: () = assert!(BLOCK_BYTES * ESCAPE_BYTES_MAX <= u8::MAX as usize);

/// For each byte, what stands for it in a string. The last byte of an entry is the length of that.
static TRANSLATIONS: [[u8; ENTRY_BYTES]; 256] = {
    let mut table = [[0; ENTRY_BYTES]; 256];
    let mut byte = 0;
    while byte < u8::MAX {
        table[byte as usize] = translate(byte);
        byte += 1;
    }
    // The last entry stays empty, because 0xff does not occur in UTF-8.
    table
};

const fn translate(byte: u8) -> [u8; ENTRY_BYTES] {
    const HEX: &[u8; 16] = b"0123456789abcdef";
    let letter = match byte {
        b'"' | b'\\' => byte,
        0x08 => b'b',
        b'\t' => b't',
        b'\n' => b'n',
        0x0c => b'f',
        b'\r' => b'r',
        b' '.. => return [byte, 0, 0, 0, 0, 0, 0, 1],
        _ => return [b'\\', b'u', b'0', b'0', b'0' + byte / 16, HEX[byte as usize % 16], 0, 6],
    };
    [b'\\', letter, 0, 0, 0, 0, 0, 2]
}

/// Appends `text` in quotes, escaped as `serde_json` does it.
pub(super) fn write_string(text: &str, out: &mut Vec<u8>) {
    let bytes = text.as_bytes();
    out.push(b'"');

    let (blocks, rest) = bytes.as_chunks::<BLOCK_BYTES>();
    for block in blocks {
        if needs_escapes(block) {
            write_translated(block, out);
        } else {
            out.extend_from_slice(block);
        }
    }

    // The last bytes of the text include the rest, and can be examined as a whole block.
    let last_block = bytes.last_chunk::<BLOCK_BYTES>();
    if last_block.map_or_else(|| needs_escapes(rest), |block| needs_escapes(block)) {
        write_translated(rest, out);
    } else {
        out.extend_from_slice(rest);
    }

    out.push(b'"');
}

#[inline(always)]
fn needs_escapes(bytes: &[u8]) -> bool {
    // Without an early exit, the compiler vectorizes this loop. Flipping bit 1 swaps the quote with
    // the space, so that one comparison finds it along with the control characters.
    let mut is_needed = false;
    for &byte in bytes {
        is_needed |= ((byte ^ 2) <= b' ') | (byte == b'\\');
    }
    is_needed
}

/// Appends the translation of at most [`BLOCK_BYTES`] bytes.
#[inline]
fn write_translated(bytes: &[u8], out: &mut Vec<u8>) {
    let mut buffer = [0; u8::MAX as usize + ENTRY_BYTES];
    let mut len = 0_u8;

    // Each entry is copied whole, and the next one overwrites its padding.
    for &byte in bytes {
        let entry = &TRANSLATIONS[usize::from(byte)];
        buffer[usize::from(len)..][..ENTRY_BYTES].copy_from_slice(entry);
        len = len.wrapping_add(entry[ENTRY_BYTES - 1]);
    }

    out.extend_from_slice(&buffer[..usize::from(len)]);
}
