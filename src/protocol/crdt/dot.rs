//! Dots: the permanent ids of the messages in a stream.
//!
//! [`DedupWindow::message_id`] decides when two sends with the same key are the same message. For
//! sends that different nodes coordinated, see `stream::key_conflicts`.

use crate::fixed::{encode, fixed_enum, fixed_newtypes, fixed_struct};
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use serde::{Deserialize, Serialize};
use sha2::{Digest as _, Sha256};
use siphasher::sip128::{Hasher128 as _, SipHasher24};
use std::fmt;
use std::hash::Hasher as _;
use tertulia_base::hlc::Hlc;
use tertulia_base::ids::{Generation, Incarnation, LinkId, NodeId, UserId};
use tertulia_base::rules::{Rule, rule_on};

/// The maximum encoded size of a dot in bytes. A derived dot has a 16-byte link id and four
/// integers.
const DOT_BYTES: usize = 48;

/// The id of a keyed message: a 128-bit hash of the values that identify one send
/// (KeyedIdsAreUniquePerSend).
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct KeyedId(pub [u8; 16]);

/// The deduplication key that a sender supplied for a message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SendKey<'a> {
    /// The request's `Idempotency-Key` and the index of the message within the request.
    Item(&'a str, u32),
    /// The message's own `dedup_id`.
    Dedup(&'a str),
    /// A `dedup_id` that all senders share, within the given group or else the whole queue.
    Shared(&'a str, Option<&'a str>),
}

/// A hash of a sender's deduplication key.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct DedupKey(pub [u8; 16]);

impl DedupKey {
    /// Hashes a sender's key for one generation of a queue or topic. The hash includes the number
    /// of `purges`, so each purge frees all keys (PurgesFreeKeys).
    pub fn new(stream: Generation, purges: u64, sender: UserId, key: SendKey<'_>) -> Self {
        let hash = Sha256::new().chain_update(b"tertulia/1 key").chain_update(stream.0);
        let sender = if matches!(key, SendKey::Shared(..)) { [0; 16] } else { sender.0 };
        let hash = hash.chain_update(purges.to_be_bytes()).chain_update(sender);
        Self(truncate_hash(match key {
            SendKey::Item(key, index) => {
                hash.chain_update([0]).chain_update(index.to_be_bytes()).chain_update(key)
            }
            SendKey::Dedup(id) => hash.chain_update([1]).chain_update(id),
            SendKey::Shared(id, None) => hash.chain_update([2]).chain_update(id),
            SendKey::Shared(id, Some(group)) => {
                hash.chain_update([3]).chain_update(Sha256::digest(group)).chain_update(id)
            }
        }))
    }

    /// Returns the key of the tick at `at_ms` of the schedule with this generation. A purge does
    /// not change it, or the tick could be sent again (TicksAreDeduplicated).
    pub fn for_tick(schedule: Generation, at_ms: u64) -> Self {
        let hash = Sha256::new().chain_update(b"tertulia/1 tick").chain_update(schedule.0);
        Self(truncate_hash(hash.chain_update(at_ms.to_be_bytes())))
    }
}

/// The time span during which a send occupies its key. The coordinator sets it, so it is the same
/// on every replica and is unaffected by later changes to `dedup_window_seconds`
/// (KeyedIdsAreUniquePerSend).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DedupWindow {
    pub key: DedupKey,
    /// The start, in ms on the cluster clock.
    pub from_ms: u64,
    /// The end, exclusive, in ms on the cluster clock.
    pub until_ms: u64,
}

impl DedupWindow {
    /// Creates a window that lasts `duration_ms`, but at least 1 ms.
    pub fn new(key: DedupKey, from_ms: u64, duration_ms: u64) -> Self {
        Self { key, from_ms, until_ms: from_ms.saturating_add(duration_ms.max(1)) }
    }

    pub(crate) fn duration_ms(&self) -> u64 {
        self.until_ms.saturating_sub(self.from_ms).max(1)
    }

    /// Returns whether both windows have the same key and overlap in time.
    pub fn overlaps(&self, other: &Self) -> bool {
        self.key == other.key && self.from_ms < other.until_ms && other.from_ms < self.until_ms
    }

    /// Returns whether no send at cluster time `wall_ms` can overlap this window, either because
    /// the window has expired or because the clock was set back to long before it.
    pub fn is_expired(&self, wall_ms: u64) -> bool {
        wall_ms >= self.until_ms || wall_ms.saturating_add(self.duration_ms()) <= self.from_ms
    }

    /// Returns the id of the message that is sent with this window and content.
    ///
    /// Time is divided into periods as long as the window, and the id includes the period. Two
    /// attempts with the same id therefore have the same content and overlapping windows, so they
    /// are the same send. A retry whose coordinator missed the first attempt also gets the same id,
    /// unless a period ended in between.
    pub fn message_id(&self, content_mac: &[u8; 32]) -> KeyedId {
        let mut hash = Sha256::new().chain_update(b"tertulia/1 keyed").chain_update(self.key.0);
        if rule_on(Rule::KeyedIdsAreUniquePerSend) {
            hash.update(self.duration_ms().to_be_bytes());
            hash.update((self.from_ms / self.duration_ms()).to_be_bytes());
        }
        if rule_on(Rule::VotesCoverContent) {
            hash.update(content_mac);
        }
        KeyedId(truncate_hash(hash))
    }
}

/// The id of a message within its stream. It is persisted and sent between nodes, so variants may
/// only be appended.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum Dot {
    /// An id that a replica allocates in the commit that stores the message
    /// (DotsIncludeIncarnation, RejectOldIncarnations).
    Sequenced {
        /// The replica that allocated the id.
        node: NodeId,
        /// The replica's incarnation, which ensures that an id used before a crash is never
        /// reused (DotsIncludeIncarnation).
        incarnation: Incarnation,
        /// The sequence number. It counts from 1 without gaps for each node, incarnation and
        /// stream.
        seq: u64,
    },
    /// A hash that is the same on every replica that stores the message. See
    /// [`DedupWindow::message_id`].
    Keyed(KeyedId),
    /// The id of a link's copy of a sequenced message. It does not depend on which node makes the
    /// copy.
    Derived {
        /// The link that made the copy.
        link: LinkId,
        /// The number of links that have copied the message so far.
        hop: u8,
        /// The node of the source dot.
        node: NodeId,
        /// The incarnation of the source dot.
        incarnation: Incarnation,
        /// The sequence number of the source dot.
        seq: u64,
    },
}

/// The sort key of a message in the dispatch order: its timestamp, then its dot.
pub type Position = (Hlc, Dot);

/// The smallest possible dot.
pub const MIN_DOT: Dot = Dot::Sequenced { node: NodeId(0), incarnation: Incarnation(0), seq: 0 };

/// The smallest possible position.
pub(crate) const MIN_POSITION: Position =
    (Hlc { wall_ms: 0, logical: 0, node: NodeId(0) }, MIN_DOT);

/// The scope within which sequence numbers are allocated. The dots of one origin are stored as
/// intervals.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Origin {
    /// The link and hop for derived dots, or `None` for sequenced dots.
    pub route: Option<(LinkId, u8)>,
    pub node: NodeId,
    pub incarnation: Incarnation,
}

fixed_newtypes!(KeyedId, DedupKey);
fixed_struct!(Encode + Decode for DedupWindow { key, from_ms, until_ms });
fixed_enum!(Encode + Decode for Dot {
    0 => Sequenced { node, incarnation, seq },
    1 => Keyed(id),
    2 => Derived { link, hop, node, incarnation, seq }
});
fixed_struct!(Encode for Origin { route, node, incarnation });

impl Origin {
    /// Returns the dot with this origin and sequence number.
    pub fn dot(self, seq: u64) -> Dot {
        let Self { route, node, incarnation } = self;
        match route {
            None => Dot::Sequenced { node, incarnation, seq },
            Some((link, hop)) => Dot::Derived { link, hop, node, incarnation, seq },
        }
    }
}

impl Dot {
    /// Returns the dot of the copy that `link` makes of this message. The result is deterministic,
    /// so copying twice stores only one message (ForwardedIdsDeriveFromSource).
    pub fn derive_copy(self, link: LinkId, hop: u8) -> Self {
        if let Self::Sequenced { node, incarnation, seq } = self {
            return Self::Derived { link, hop, node, incarnation, seq };
        }
        let hash = Sha256::new().chain_update(b"tertulia/1 copied").chain_update(link.0);
        Self::Keyed(KeyedId(truncate_hash(hash.chain_update([hop]).chain_update(self.to_bytes()))))
    }

    /// Returns the id that this message gets when it is moved from `source` to a queue that has
    /// been purged `purges` times. The id is deterministic, so a repeated move creates no
    /// duplicate. A purge changes the id, so that the message can be moved again (PurgesFreeKeys).
    pub fn moved_id(self, source: Generation, purges: u64) -> KeyedId {
        let hash = Sha256::new().chain_update(b"tertulia/1 moved").chain_update(source.0);
        KeyedId(truncate_hash(
            hash.chain_update(purges.to_be_bytes()).chain_update(self.to_bytes()),
        ))
    }

    /// Returns a hash of the stream and the dot, in the layout of a random UUID (RFC 9562).
    pub fn uuid(self, stream: Generation) -> [u8; 16] {
        let mut id = hash_in_stream(stream, b"tertulia/1 uuid", &self.to_bytes());
        id[6] = (id[6] & 0x0f) | 0x40;
        id[8] = (id[8] & 0x3f) | 0x80;
        id
    }

    /// Returns the id of a keyed dot, or `None` for a sequenced or derived dot.
    pub fn key(self) -> Option<KeyedId> {
        match self {
            Self::Keyed(id) => Some(id),
            Self::Sequenced { .. } | Self::Derived { .. } => None,
        }
    }

    /// Returns the origin and sequence number, or `None` for a keyed dot.
    pub fn origin(self) -> Option<(Origin, u64)> {
        match self {
            Self::Sequenced { node, incarnation, seq } => {
                Some((Origin { route: None, node, incarnation }, seq))
            }
            Self::Derived { link, hop, node, incarnation, seq } => {
                Some((Origin { route: Some((link, hop)), node, incarnation }, seq))
            }
            Self::Keyed(_) => None,
        }
    }

    /// Parses the `Display` form.
    pub fn parse(text: &str) -> Option<Self> {
        let bytes = URL_SAFE_NO_PAD.decode(text).ok()?;
        let dot: Self = postcard::from_bytes(&bytes).ok()?;
        // Each dot has exactly one string form, so trailing bytes and overlong encodings are
        // rejected.
        (dot.to_string() == text).then_some(dot)
    }

    /// Returns the canonical encoding.
    pub fn to_bytes(&self) -> Vec<u8> {
        encode(&[self], DOT_BYTES)
    }
}

/// Returns the 128-bit SipHash-2-4 of a label and an id, with the stream's generation as the key.
/// Generations are random and clients do not see them, so a client cannot predict the result.
///
/// It is much cheaper than SHA-256, but resists collisions only while the key is unknown. So use it
/// only for ids that the broker has assigned, never for data that a client chooses.
pub(crate) fn hash_in_stream(stream: Generation, label: &[u8], id: &[u8]) -> [u8; 16] {
    let mut hasher = SipHasher24::new_with_key(&stream.0);
    hasher.write(label);
    hasher.write(id);
    hasher.finish128().as_bytes()
}

fn truncate_hash(hash: Sha256) -> [u8; 16] {
    hash.finalize()[..16].try_into().expect("a SHA-256 digest has at least 16 bytes")
}

impl fmt::Display for Dot {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&URL_SAFE_NO_PAD.encode(self.to_bytes()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn dot_round_trips_and_its_encoding_is_stable() {
        let dot = Dot::Sequenced { node: NodeId(258), incarnation: Incarnation(3), seq: 300 };
        assert_eq!(Dot::parse(&dot.to_string()), Some(dot));
        assert_eq!(dot.to_bytes(), [0, 130, 2, 3, 172, 2]);
        let keyed = Dot::Keyed(KeyedId([7; 16]));
        assert_eq!(keyed.to_bytes(), [&[1], &[7; 16][..]].concat());
        let copy = dot.derive_copy(LinkId([9; 16]), 2);
        assert_eq!(copy.to_bytes(), [&[2], &[9; 16][..], &[2, 130, 2, 3, 172, 2]].concat());
        assert_eq!(Dot::parse("AA"), None);
        assert_eq!(Dot::parse("not a dot"), None);
    }

    #[test]
    fn request_keys_and_message_keys_never_collide() {
        let dedup_key = |key| DedupKey::new(Generation([1; 16]), 0, UserId([2; 16]), key);
        assert_eq!(dedup_key(SendKey::Item("a", 0)), dedup_key(SendKey::Item("a", 0)));
        assert_ne!(dedup_key(SendKey::Item("a", 0)), dedup_key(SendKey::Item("a", 1)));
        assert_ne!(dedup_key(SendKey::Dedup("a")), dedup_key(SendKey::Item("a", 0)));
        let other = DedupKey::new(Generation([1; 16]), 0, UserId([3; 16]), SendKey::Dedup("a"));
        assert_ne!(dedup_key(SendKey::Dedup("a")), other, "keys are scoped to their sender");
    }

    #[test]
    fn shared_keys_depend_on_the_group_but_not_on_the_sender() {
        let key = |user, id, group| {
            DedupKey::new(Generation([1; 16]), 0, UserId([user; 16]), SendKey::Shared(id, group))
        };
        assert_eq!(key(1, "a", None), key(2, "a", None));
        assert_eq!(key(1, "a", Some("g")), key(2, "a", Some("g")));
        assert_ne!(key(1, "a", Some("g")), key(1, "a", Some("h")));
        assert_ne!(key(1, "ab", Some("c")), key(1, "b", Some("ca")));
        let private = DedupKey::new(Generation([1; 16]), 0, UserId([0; 16]), SendKey::Dedup("a"));
        assert_ne!(key(0, "a", None), private);
    }

    #[test]
    fn copy_id_depends_on_source_link_and_hop() {
        let source = Dot::Sequenced { node: NodeId(1), incarnation: Incarnation(2), seq: 3 };
        let link = LinkId([1; 16]);
        let copy = source.derive_copy(link, 1);
        assert_ne!(copy, source.derive_copy(link, 2), "a redriven copy has a different id");
        assert_ne!(copy, source.derive_copy(LinkId([2; 16]), 1));
        let second_copy = copy.derive_copy(link, 2);
        assert!(matches!(second_copy, Dot::Keyed(_)));
        assert_eq!(second_copy, copy.derive_copy(link, 2));
        assert_ne!(second_copy.derive_copy(link, 3), second_copy.derive_copy(link, 4));
    }

    #[test]
    fn sends_with_disjoint_windows_never_share_an_id() {
        let windows = (0..30).flat_map(|from_ms| {
            (0..8).map(move |duration_ms| DedupWindow::new(DedupKey([1; 16]), from_ms, duration_ms))
        });
        let ids: Vec<_> = windows.map(|window| (window, window.message_id(&[0; 32]))).collect();
        for (window, id) in &ids {
            assert!(ids.iter().all(|(other, other_id)| other_id != id || other.overlaps(window)));
            assert_ne!(
                *id,
                window.message_id(&[1; 32]),
                "conflicting sends should have different ids"
            );
        }
    }
}
