//! Bounds the memory that a client keeps alive through the HPACK dynamic table.
//!
//! In the `h2` crate, a table entry for a pseudo-header is a slice of a read buffer, so a table of
//! 4 KiB can hold on to megabytes. The server therefore announces a table size of zero. The crate
//! keeps the table until the client confirms that size (RFC 7541, section 4.2), and until then the
//! connection is charged for the most that the table can hold on to.

use super::heads::{CONTINUATION, HEADERS, PUSH_PROMISE};

const SETTINGS: u8 = 4;
const ACK: u8 = 1;
const PADDED: u8 = 8;
const PRIORITY: u8 = 0x20;
/// The instruction that sets the table size to zero.
const SIZE_ZERO: u8 = 0x20;
/// The priority fields of a HEADERS frame, and the first byte of its header block.
const START_BYTES: usize = 6;
/// An entry takes at least 32 of the table's 4,096 bytes.
const ENTRIES_MAX: usize = 128;
/// The size of the read and Huffman buffers that one frame can be decoded from.
const BUFFER_BYTES_MAX: usize = 64 << 10;
/// Buffers double when they grow, and Huffman decoding reserves twice its input.
const GROWTH_FACTOR: usize = 4;

/// Follows a connection's frames until the client has disabled the table.
#[derive(Default)]
pub(super) struct TableTracker {
    is_acknowledged: bool,
    is_disabled: bool,
    /// The flags and stream id of the current frame, if it can disable the table.
    candidate: Option<(u8, u32)>,
    /// The first bytes of that frame's payload.
    start: Vec<u8>,
    heads: usize,
    continuations: usize,
    received_bytes: usize,
    retained_bytes: usize,
}

impl TableTracker {
    /// Returns an upper bound for the memory that the table keeps alive, not counting one buffer
    /// that the connection is already charged for.
    pub(super) fn retained_bytes(&self) -> usize {
        if self.is_disabled { 0 } else { self.retained_bytes.saturating_sub(BUFFER_BYTES_MAX) }
    }

    pub(super) fn start_frame(&mut self, kind: u8, flags: u8, stream: u32, length: usize) {
        if self.is_disabled {
            return;
        }
        self.received_bytes = self.received_bytes.saturating_add(length);
        self.is_acknowledged |= kind == SETTINGS && flags & ACK != 0;
        let can_disable = self.is_acknowledged && kind == HEADERS && flags & PADDED == 0;
        self.candidate = can_disable.then_some((flags, stream));
        self.start.clear();
        match kind {
            HEADERS | PUSH_PROMISE => self.heads = (self.heads + 1).min(ENTRIES_MAX),
            CONTINUATION => self.continuations += 1,
            _ => return,
        }
        let buffer_bytes = (self.heads + self.continuations) * BUFFER_BYTES_MAX;
        self.retained_bytes = buffer_bytes.min(self.received_bytes.saturating_mul(GROWTH_FACTOR));
    }

    /// Processes a part of the current frame's payload. A frame takes effect only once it is
    /// complete.
    pub(super) fn observe_payload(&mut self, bytes: &[u8], is_complete: bool) {
        let Some((flags, stream)) = self.candidate else { return };
        self.start.extend_from_slice(&bytes[..bytes.len().min(START_BYTES - self.start.len())]);
        if !is_complete {
            return;
        }
        self.candidate = None;
        self.is_disabled = match (flags & PRIORITY != 0, &self.start[..]) {
            (false, &[SIZE_ZERO, ..]) => true,
            // A frame whose stream depends on itself is not decoded. The first bits are flags.
            (true, &[a, b, c, d, _, SIZE_ZERO]) => {
                (u32::from_be_bytes([a, b, c, d]) ^ stream) << 1 != 0
            }
            _ => false,
        };
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_decoded_size_update_after_the_acknowledgment_ends_the_charge() {
        let cases: [(bool, u8, &[u8], bool, bool); 7] = [
            (true, 0, b"\x20\x82", true, true),
            (true, PRIORITY, b"\x80\0\0\0\0\x20\x82", true, true),
            (false, 0, b"\x20\x82", true, false),
            (true, 0, b"\x82", true, false),
            (true, 0, b"\x20", false, false),
            (true, PADDED, b"\x20\x82", true, false),
            (true, PRIORITY, b"\x80\0\0\x07\0\x20", true, false),
        ];
        for (is_acknowledged, flags, payload, is_complete, is_released) in cases {
            let mut table = TableTracker::default();
            table.start_frame(SETTINGS, u8::from(is_acknowledged), 0, 0);
            for _ in 0..1_000 {
                table.start_frame(HEADERS, 0, 1, 16_000);
            }
            assert_eq!(table.retained_bytes(), (ENTRIES_MAX - 1) * BUFFER_BYTES_MAX);
            table.start_frame(HEADERS, flags, 7, payload.len());
            table.observe_payload(&payload[..1], false);
            table.observe_payload(&payload[1..], is_complete);
            assert_eq!(table.retained_bytes() == 0, is_released, "{flags} {payload:?}");
        }
    }
}
