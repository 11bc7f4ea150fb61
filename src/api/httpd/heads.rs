//! Charges large heads that are not complete yet. Until then there is no request that could be charged, and
//! nobody knows the client: it pays as a stranger.

use std::io;
use tertulia_base::limits::LARGE_HEAD_BYTES;
use tertulia_base::memory::{Account, Reservation};

/// What the unfinished head of one connection is charged.
pub(super) struct HeadCharge {
    account: Account,
    held: Option<Reservation>,
}

impl HeadCharge {
    pub(super) fn new(account: Account) -> Self {
        Self { account, held: None }
    }

    /// Notes whether the connection waits for the rest of a large head.
    ///
    /// # Errors
    /// The address has its share of the memory: the connection has to end.
    pub(super) fn set(&mut self, is_large: bool) -> io::Result<()> {
        if !is_large {
            self.held = None;
        } else if self.held.is_none() {
            self.held = Some(self.account.reserve(LARGE_HEAD_BYTES).map_err(|full| {
                metrics::counter!("tertulia_http_refused_total", "reason" => "memory_full")
                    .increment(1);
                io::Error::other(full)
            })?);
        }
        Ok(())
    }
}

/// A frame's length (three bytes), type, flags and stream (four bytes): RFC 9113, section 4.1.
const FRAME_HEADER_BYTES: usize = 9;
const HEADERS: u8 = 1;
/// A client must not send it, but it is refused only once its head is complete.
const PUSH_PROMISE: u8 = 5;
const CONTINUATION: u8 = 9;
const END_HEADERS: u8 = 4;

/// Follows the frames of an HTTP/2 connection, to tell when a head spans several of them. hyper decodes each
/// frame as it comes, and tells nobody before the last one.
pub(super) struct FrameWatch {
    /// Bytes until the next frame begins.
    rest: usize,
    /// The part of the next frame's header that has arrived.
    header: Vec<u8>,
    /// A head has begun in a frame that is not its last one.
    is_open: bool,
    /// The current frame is the last one of a head.
    closes: bool,
}

impl FrameWatch {
    /// For a connection whose first frame comes after so many bytes.
    pub(super) fn after(preface_bytes: usize) -> Self {
        Self { rest: preface_bytes, header: Vec::new(), is_open: false, closes: false }
    }

    /// Whether a head of several frames is incomplete.
    pub(super) fn is_in_large_head(&self) -> bool {
        self.is_open
    }

    /// Sees the next bytes of the connection.
    pub(super) fn see(&mut self, mut bytes: &[u8]) {
        loop {
            let skipped = self.rest.min(bytes.len());
            (self.rest, bytes) = (self.rest - skipped, &bytes[skipped..]);
            self.is_open &= !(self.closes && self.rest == 0);
            let (part, after) =
                bytes.split_at((FRAME_HEADER_BYTES - self.header.len()).min(bytes.len()));
            self.header.extend_from_slice(part);
            let [high, middle, low, kind, flags, _, _, _, _] = self.header[..] else { return };
            let is_head = matches!(kind, HEADERS | PUSH_PROMISE | CONTINUATION);
            self.closes = is_head && flags & END_HEADERS != 0;
            self.is_open |= is_head && !self.closes;
            (self.rest, bytes) = (u32::from_be_bytes([0, high, middle, low]) as usize, after);
            self.header.clear();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn frame(kind: u8, flags: u8, bytes: u8) -> Vec<u8> {
        [vec![0, 0, bytes, kind, flags, 0, 0, 0, 1], vec![HEADERS; bytes.into()]].concat()
    }

    proptest! {
        #[test]
        fn a_head_is_large_from_its_first_frame_to_its_last_byte(
            size in 0..40u8, step in 1..50usize, kind in prop_oneof![Just(HEADERS), Just(PUSH_PROMISE)],
        ) {
            let before = [vec![0; 24], frame(HEADERS, END_HEADERS, size), frame(0, 0, size)].concat();
            let head = [frame(kind, 0, size), frame(CONTINUATION, END_HEADERS, size)].concat();
            let large = before.len() + FRAME_HEADER_BYTES..before.len() + head.len();
            let (mut watch, mut seen) = (FrameWatch::after(24), 0);
            for bytes in [before, head, frame(0, 0, size)].concat().chunks(step) {
                watch.see(bytes);
                seen += bytes.len();
                prop_assert_eq!(watch.is_in_large_head(), large.contains(&seen), "after {} bytes", seen);
            }
        }

        #[test]
        fn any_bytes_cost_no_memory(bytes: Vec<u8>) {
            let mut watch = FrameWatch::after(0);
            watch.see(&bytes);
            prop_assert!(watch.header.len() < FRAME_HEADER_BYTES);
        }
    }
}
