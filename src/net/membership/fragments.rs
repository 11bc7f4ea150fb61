//! Messages in pieces: chitchat makes them up to 64 KiB long, and a datagram that IP has to split
//! is lost with any of its parts.

use std::collections::{BTreeMap, VecDeque};
use tertulia_base::limits;
use tertulia_security::{DATAGRAM_SEAL_BYTES, DatagramSender};

/// Number of the message, number of the piece, how many pieces.
const HEADER_BYTES: usize = 4 + 1 + 1;
/// Bytes of a message in one piece.
const PIECE_BYTES: usize = limits::DATAGRAM_BYTES_MAX - DATAGRAM_SEAL_BYTES - HEADER_BYTES;

/// Cuts messages of one sender.
#[derive(Default)]
pub(super) struct Cutter {
    next: u32,
}

impl Cutter {
    /// The pieces of a message; none when it is too long for 255 of them.
    pub(super) fn cut(&mut self, message: &[u8]) -> Vec<Vec<u8>> {
        let pieces = message.len().div_ceil(PIECE_BYTES).max(1);
        let Ok(count) = u8::try_from(pieces) else { return Vec::new() };
        let number = self.next;
        self.next = self.next.wrapping_add(1);
        let piece = |at: u8| {
            let from = usize::from(at) * PIECE_BYTES;
            let part = &message[from..message.len().min(from + PIECE_BYTES)];
            [&number.to_be_bytes()[..], &[at, count], part].concat()
        };
        (0..count).map(piece).collect()
    }
}

type Name = (DatagramSender, u32);

/// Puts messages of all senders together.
#[derive(Default)]
pub(super) struct Joiner {
    partial: BTreeMap<Name, Vec<Option<Vec<u8>>>>,
    /// Those in `partial`, the oldest first; at most [`limits::PARTIAL_MESSAGES_MAX`].
    order: VecDeque<Name>,
}

impl Joiner {
    /// The message that this piece completes.
    pub(super) fn join(&mut self, sender: DatagramSender, piece: &[u8]) -> Option<Vec<u8>> {
        let (header, part) = piece.split_first_chunk::<HEADER_BYTES>()?;
        let [a, b, c, d, at, count] = *header;
        if at >= count {
            return None;
        }
        if count == 1 {
            return Some(part.to_vec());
        }
        let name = (sender, u32::from_be_bytes([a, b, c, d]));
        if !self.partial.contains_key(&name) {
            if self.order.len() >= limits::PARTIAL_MESSAGES_MAX
                && let Some(oldest) = self.order.pop_front()
            {
                self.partial.remove(&oldest);
            }
            self.order.push_back(name);
            self.partial.insert(name, vec![None; usize::from(count)]);
        }
        let parts = self.partial.get_mut(&name)?;
        *parts.get_mut(usize::from(at))? = Some(part.to_vec());
        if parts.len() != usize::from(count) || parts.iter().any(Option::is_none) {
            return None;
        }
        self.order.retain(|other| *other != name);
        let parts = self.partial.remove(&name)?;
        Some(parts.into_iter().flatten().flatten().collect())
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use tertulia_base::ids::{Boot, NodeId};

    const ONE: DatagramSender = DatagramSender { node: NodeId(1), boot: Boot(1), start: 1 };
    const TWO: DatagramSender = DatagramSender { node: NodeId(2), boot: Boot(1), start: 1 };

    fn message(bytes: usize) -> Vec<u8> {
        (0..bytes).map(|at| u8::try_from(at % 251).unwrap()).collect()
    }

    #[test]
    fn a_message_of_any_length_comes_together_in_any_order() {
        let (mut cutter, mut joiner) = (Cutter::default(), Joiner::default());
        for bytes in [0, 1, PIECE_BYTES, PIECE_BYTES + 1, 65_507] {
            let mut pieces = cutter.cut(&message(bytes));
            let fits = limits::DATAGRAM_BYTES_MAX - DATAGRAM_SEAL_BYTES;
            assert!(pieces.iter().all(|piece| piece.len() <= fits));
            pieces.reverse();
            let last = pieces.pop().unwrap();
            assert!(pieces.iter().all(|piece| joiner.join(ONE, piece).is_none()));
            assert_eq!(joiner.join(ONE, &last), Some(message(bytes)));
            assert!(joiner.partial.is_empty() && joiner.order.is_empty());
        }
    }

    #[test]
    fn pieces_of_two_senders_never_mix() {
        let long = message(PIECE_BYTES + 5);
        let pieces = Cutter::default().cut(&long);
        let others = Cutter::default().cut(&vec![9; PIECE_BYTES + 5]);
        let mut joiner = Joiner::default();
        assert!(joiner.join(ONE, &pieces[0]).is_none());
        assert!(joiner.join(TWO, &others[1]).is_none());
        assert_eq!(joiner.join(ONE, &pieces[1]), Some(long));
    }

    #[test]
    fn what_never_ends_is_given_up_and_nonsense_is_nothing() {
        let (mut cutter, mut joiner) = (Cutter::default(), Joiner::default());
        for _ in 0..1_000 {
            let pieces = cutter.cut(&message(PIECE_BYTES * 2));
            assert!(joiner.join(ONE, &pieces[0]).is_none());
        }
        assert_eq!(joiner.partial.len(), limits::PARTIAL_MESSAGES_MAX);
        for nonsense in [&b""[..], &[0; 5], &[0, 0, 0, 1, 0, 0], &[0, 0, 0, 1, 2, 2]] {
            assert!(joiner.join(TWO, nonsense).is_none());
        }
        // A piece that counts otherwise than the first one did.
        assert!(joiner.join(TWO, &[0, 0, 0, 1, 0, 3]).is_none());
        assert!(joiner.join(TWO, &[0, 0, 0, 1, 1, 2]).is_none());
    }
}
