//! Splits gossip messages into datagrams that fit in one IP packet. chitchat messages can be up to
//! 64 KiB, and a datagram that IP has to fragment is lost if any of its fragments is lost.

use std::collections::{BTreeMap, VecDeque};
use tertulia_base::limits;
use tertulia_security::{DATAGRAM_OVERHEAD_BYTES, DatagramSender};

/// Size of a fragment header: message id, fragment index and fragment count.
const HEADER_BYTES: usize = 4 + 1 + 1;
/// Maximum payload size of one fragment.
const FRAGMENT_BYTES: usize = limits::DATAGRAM_BYTES_MAX - DATAGRAM_OVERHEAD_BYTES - HEADER_BYTES;

/// Splits the messages of one sender into fragments.
#[derive(Default)]
pub(super) struct Fragmenter {
    next_id: u32,
}

impl Fragmenter {
    /// Splits a message into fragments. Returns an empty list if it would need more than 255.
    pub(super) fn split(&mut self, message: &[u8]) -> Vec<Vec<u8>> {
        let count = message.len().div_ceil(FRAGMENT_BYTES).max(1);
        let Ok(count) = u8::try_from(count) else { return Vec::new() };
        let message_id = self.next_id;
        self.next_id = self.next_id.wrapping_add(1);
        let fragment = |index: u8| {
            let start = usize::from(index) * FRAGMENT_BYTES;
            let payload = &message[start..message.len().min(start + FRAGMENT_BYTES)];
            [&message_id.to_be_bytes()[..], &[index, count], payload].concat()
        };
        (0..count).map(fragment).collect()
    }
}

type MessageKey = (DatagramSender, u32);

/// Reassembles the messages of all senders.
#[derive(Default)]
pub(super) struct Reassembler {
    partial: BTreeMap<MessageKey, Vec<Option<Vec<u8>>>>,
    /// The keys of `partial`, oldest first. Holds at most [`limits::PARTIAL_MESSAGES_MAX`] entries.
    arrival_order: VecDeque<MessageKey>,
}

impl Reassembler {
    /// Adds a fragment and returns its message if that is now complete.
    pub(super) fn push(&mut self, sender: DatagramSender, fragment: &[u8]) -> Option<Vec<u8>> {
        let (header, payload) = fragment.split_first_chunk::<HEADER_BYTES>()?;
        let [a, b, c, d, index, count] = *header;
        if index >= count {
            return None;
        }
        if count == 1 {
            return Some(payload.to_vec());
        }

        let key = (sender, u32::from_be_bytes([a, b, c, d]));
        if !self.partial.contains_key(&key) {
            self.start_message(key, count);
        }

        let payloads = self.partial.get_mut(&key)?;
        *payloads.get_mut(usize::from(index))? = Some(payload.to_vec());
        if payloads.len() != usize::from(count) || payloads.iter().any(Option::is_none) {
            return None;
        }

        self.arrival_order.retain(|other| *other != key);
        let payloads = self.partial.remove(&key)?;
        Some(payloads.into_iter().flatten().flatten().collect())
    }

    /// Makes room for a message of `count` fragments, evicting the oldest message if necessary.
    fn start_message(&mut self, key: MessageKey, count: u8) {
        if self.arrival_order.len() >= limits::PARTIAL_MESSAGES_MAX
            && let Some(oldest) = self.arrival_order.pop_front()
        {
            self.partial.remove(&oldest);
        }

        self.arrival_order.push_back(key);
        self.partial.insert(key, vec![None; usize::from(count)]);
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use tertulia_base::ids::{Incarnation, NodeId};

    const SENDER_1: DatagramSender =
        DatagramSender { node: NodeId(1), incarnation: Incarnation(1), salt: 1 };
    const SENDER_2: DatagramSender =
        DatagramSender { node: NodeId(2), incarnation: Incarnation(1), salt: 1 };

    fn message(len: usize) -> Vec<u8> {
        (0..len).map(|i| u8::try_from(i % 251).unwrap()).collect()
    }

    #[test]
    fn messages_reassemble_in_any_order() {
        let mut fragmenter = Fragmenter::default();
        let mut reassembler = Reassembler::default();
        for len in [0, 1, FRAGMENT_BYTES, FRAGMENT_BYTES + 1, 65_507] {
            let mut fragments = fragmenter.split(&message(len));
            let max_bytes = limits::DATAGRAM_BYTES_MAX - DATAGRAM_OVERHEAD_BYTES;
            assert!(fragments.iter().all(|fragment| fragment.len() <= max_bytes));
            fragments.reverse();
            let last = fragments.pop().unwrap();
            assert!(
                fragments.iter().all(|fragment| reassembler.push(SENDER_1, fragment).is_none())
            );
            assert_eq!(reassembler.push(SENDER_1, &last), Some(message(len)));
            assert!(reassembler.partial.is_empty() && reassembler.arrival_order.is_empty());
        }
    }

    #[test]
    fn fragments_of_different_senders_do_not_mix() {
        let long_message = message(FRAGMENT_BYTES + 5);
        let fragments = Fragmenter::default().split(&long_message);
        let other_fragments = Fragmenter::default().split(&vec![9; FRAGMENT_BYTES + 5]);
        let mut reassembler = Reassembler::default();
        assert!(reassembler.push(SENDER_1, &fragments[0]).is_none());
        assert!(reassembler.push(SENDER_2, &other_fragments[1]).is_none());
        assert_eq!(reassembler.push(SENDER_1, &fragments[1]), Some(long_message));
    }

    #[test]
    fn incomplete_and_malformed_messages_are_dropped() {
        let mut fragmenter = Fragmenter::default();
        let mut reassembler = Reassembler::default();
        for _ in 0..1_000 {
            let fragments = fragmenter.split(&message(FRAGMENT_BYTES * 2));
            assert!(reassembler.push(SENDER_1, &fragments[0]).is_none());
        }
        assert_eq!(reassembler.partial.len(), limits::PARTIAL_MESSAGES_MAX);
        for malformed in [&b""[..], &[0; 5], &[0, 0, 0, 1, 0, 0], &[0, 0, 0, 1, 2, 2]] {
            assert!(reassembler.push(SENDER_2, malformed).is_none());
        }
        // The second fragment claims a different fragment count than the first.
        assert!(reassembler.push(SENDER_2, &[0, 0, 0, 1, 0, 3]).is_none());
        assert!(reassembler.push(SENDER_2, &[0, 0, 0, 1, 1, 2]).is_none());
    }
}
