//! The envelope: a clear header, bound to a sealed content.

use crate::crdt::dot::DedupWindow;
use crate::crdt::dot::Dot;
use crate::time::Moment;
use bytes::Bytes;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::sync::Arc;
use tertulia_base::encode::encode;
use tertulia_base::hlc::Hlc;
use tertulia_base::ids::{Generation, SubscriptionId, UserId};
use tertulia_base::limits::ATTRIBUTE_KEY_CHARS_MAX;

/// The version of the envelope's format, which is bound to the seal.
const FORMAT: u8 = 2;

/// Bytes of an envelope's fixed fields, at most.
const HEADER_BYTES: usize = 304;

/// Bytes that name an original, at most.
const ORIGINAL_BYTES: usize = 96;

/// Bytes of a content beside its body, its media type and its attributes, in most cases.
const CONTENT_BYTES: usize = 64;

/// A message's body, remembered in the shape in which it was sent.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Body {
    /// Text, sent as such.
    Text(String),
    /// Bytes, sent as base64.
    Binary(Bytes),
}

impl Body {
    /// Bytes of the body.
    #[must_use]
    pub fn len(&self) -> usize {
        match self {
            Self::Text(text) => text.len(),
            Self::Binary(bytes) => bytes.len(),
        }
    }

    /// Whether the body has no bytes.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }
}

impl std::fmt::Debug for Body {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        // Never a message's text in a log.
        write!(f, "Body({} bytes)", self.len())
    }
}

/// What the sender sent: all of it is sealed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Content {
    /// The body.
    pub body: Body,
    /// Its media type.
    pub content_type: String,
    /// Named values beside the body.
    pub attributes: BTreeMap<String, String>,
    /// Words joined by `.`, by which subscriptions filter.
    pub routing_key: Option<String>,
    /// The message's group: a queue with `ordering: group` hands out one message of it at a time.
    pub group: Option<String>,
    /// The topic it was published to, when it came by a link.
    pub topic: Option<String>,
    /// For a dead letter that was moved here: where and why it died.
    pub dead_letter: Option<DeadLetterInfo>,
    /// The W3C trace context of the request that sent it. Stays the last field: see [`Self::dedup_bytes`].
    pub traceparent: Option<String>,
}

/// Whether an attribute may have this key: 1 to 128 of `A–Z a–z 0–9 . _ -`.
#[must_use]
pub fn is_attribute_key(key: &str) -> bool {
    let allowed = |b: u8| b.is_ascii_alphanumeric() || matches!(b, b'.' | b'_' | b'-');
    (1..=ATTRIBUTE_KEY_CHARS_MAX).contains(&key.len()) && key.bytes().all(allowed)
}

/// Where and why a message died.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DeadLetterInfo {
    /// The queue, or topic and subscription, in which it died.
    pub source: String,
    /// Why.
    pub reason: DeadLetterReason,
    /// Wall time, in ms.
    pub dead_lettered_ms: u64,
    /// The last reason that a consumer gave for a failure.
    pub detail: Option<Reason>,
}

/// Why a message failed, in a consumer's words: as secret as the message itself.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Reason(pub String);

impl std::fmt::Debug for Reason {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        // It may quote the message: never in a log.
        write!(f, "Reason({} bytes)", self.0.len())
    }
}

/// Why a message is dead.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum DeadLetterReason {
    /// It failed as often as its queue allows.
    MaxFailures,
    /// A consumer called it poison.
    Poison,
    /// Its time was over, and its queue keeps such messages as dead letters.
    Expired,
}

/// A keyed hash of a group's name: replicas tell groups apart without knowing them.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct GroupHash(pub [u8; 16]);

impl Content {
    /// A body alone, with the default media type of text or of bytes.
    #[must_use]
    pub fn new(body: Body) -> Self {
        let content_type = match body {
            Body::Text(_) => "text/plain;charset=utf-8",
            Body::Binary(_) => "application/octet-stream",
        };
        Self {
            body,
            content_type: content_type.to_owned(),
            attributes: BTreeMap::new(),
            routing_key: None,
            group: None,
            topic: None,
            dead_letter: None,
            traceparent: None,
        }
    }

    /// The part of its bytes by which a repeat under a key is known: all but the trace context, which each
    /// try has anew [F2].
    #[must_use]
    pub fn dedup_bytes<'a>(&self, bytes: &'a [u8]) -> &'a [u8] {
        &bytes[..bytes.len() - encode(&self.traceparent, CONTENT_BYTES).len()]
    }

    /// Bytes that count against a queue's `max_message_bytes`.
    #[must_use]
    pub fn size(&self) -> usize {
        let attributes: usize = self.attributes.iter().map(|(k, v)| k.len() + v.len()).sum();
        self.body.len() + self.content_type.len() + attributes
    }

    /// Its canonical bytes: equal contents have equal bytes (attributes are sorted).
    #[must_use]
    pub fn to_bytes(&self) -> Vec<u8> {
        encode(self, self.size() + CONTENT_BYTES)
    }

    /// Reads what `to_bytes` wrote.
    #[must_use]
    pub fn from_bytes(bytes: &[u8]) -> Option<Self> {
        postcard::from_bytes(bytes).ok()
    }
}

/// The clear part of a message: every replica can read it, and any change breaks the seal.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Header {
    /// The message's name.
    pub dot: Dot,
    /// The user who sent it.
    pub sender: UserId,
    /// The sender's name when it was sent.
    pub sender_name: String,
    /// Its place in the dispatch order.
    pub hlc: Hlc,
    /// When it was sent, in ms on the cluster clock.
    pub sent_ms: u64,
    /// For a link's copy: how long after the send it entered this stream, in ms.
    pub waited_ms: u64,
    /// For a message that was sent under a deduplication key: how long it occupies that key.
    pub dedup: Option<DedupWindow>,
    /// Identifies the content: a keyed hash of content and sender, never of the ciphertext [F2].
    pub content_mac: [u8; 32],
    /// The message is due this long after [`Self::entered_ms`], in ms.
    pub delay_ms: u64,
    /// The message is dropped this long after [`Self::entered_ms`], in ms; 0: only retention counts.
    pub ttl_ms: u64,
    /// The keyed hash of its group's name.
    pub group: Option<GroupHash>,
    /// How many links have copied it so far. The number is limited, so that copies cannot go in circles.
    pub hop: u8,
    /// The version of the subscription set on which `matched` was decided; 0 in queues.
    pub set_version: u64,
    /// The subscriptions that get it; for the others it is settled. Empty in queues.
    pub matched: Vec<SubscriptionId>,
}

impl Header {
    /// The header of a message without a delay, a time to live, a group or subscriptions, from its place in
    /// the dispatch order.
    #[must_use]
    pub fn new((hlc, dot): (Hlc, Dot), sender: UserId, content_mac: [u8; 32]) -> Self {
        Self {
            dot,
            sender,
            sender_name: String::new(),
            hlc,
            sent_ms: hlc.wall_ms,
            waited_ms: 0,
            dedup: None,
            content_mac,
            delay_ms: 0,
            ttl_ms: 0,
            group: None,
            hop: 0,
            set_version: 0,
            matched: Vec::new(),
        }
    }
}

/// A message as a replica keeps it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StoredMessage {
    /// When the message entered the stream, in ms on this replica's service clock: see [`Moment::service_ms`].
    pub received_ms: i64,
    /// The message.
    pub envelope: Arc<Envelope>,
}

impl StoredMessage {
    /// Its bytes, as stored.
    #[must_use]
    pub fn to_bytes(&self) -> Vec<u8> {
        encode(&(self.received_ms, &*self.envelope), self.envelope.size_hint())
    }

    /// Reads what `to_bytes` wrote.
    #[must_use]
    pub fn from_bytes(bytes: &[u8]) -> Option<Self> {
        let (received_ms, envelope): (i64, Envelope) = postcard::from_bytes(bytes).ok()?;
        Some(Self { received_ms, envelope: Arc::new(envelope) })
    }

    /// When the message entered the stream.
    #[must_use]
    pub fn entered_at(&self) -> Moment {
        Moment { wall_ms: self.envelope.header.entered_ms(), service_ms: self.received_ms }
    }

    /// How long ago that was at this reading of the service clock, in ms.
    #[must_use]
    pub fn age_ms(&self, now_ms: u64) -> u64 {
        now_ms.saturating_add_signed(self.received_ms.saturating_neg())
    }
}

/// A stored message.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Envelope {
    /// The clear part.
    pub header: Header,
    /// The seal's nonce.
    pub nonce: [u8; 12],
    /// The sealed [`Content`].
    pub ciphertext: Bytes,
    /// The message that a link copied, where the copy's dot is only a hash. `None`: it is no copy, or its dot
    /// names the original.
    pub original: Option<Arc<Original>>,
}

/// The message of which a link or a move made a copy [F17].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Original {
    /// The stream that it is in.
    pub stream: Generation,
    /// The reader for which the link took it from there.
    pub reader: SubscriptionId,
    /// Its name there.
    pub dot: Dot,
    /// Whether the copy is a dead letter.
    pub is_dead_letter: bool,
}

impl Header {
    /// When the message entered this stream, in ms on the cluster clock.
    #[must_use]
    pub fn entered_ms(&self) -> u64 {
        self.sent_ms.saturating_add(self.waited_ms)
    }

    /// Bytes that it takes when stored and sent, or somewhat more.
    fn size_hint(&self) -> usize {
        HEADER_BYTES + self.sender_name.len() + size_of_val(&self.matched[..])
    }

    /// The bytes bound to the seal: format, generation and every clear field. An envelope moved
    /// to another stream, or with one field changed, does not open.
    #[must_use]
    pub fn associated_data(&self, generation: Generation, original: Option<&Original>) -> Vec<u8> {
        let mut aad = encode(&(FORMAT, generation, self), self.size_hint());
        if let Some(original) = original {
            aad.extend(encode(original, ORIGINAL_BYTES));
        }
        aad
    }
}

impl Envelope {
    /// Bytes that it takes when stored and sent, or somewhat more.
    #[must_use]
    pub fn size_hint(&self) -> usize {
        let original = if self.original.is_some() { ORIGINAL_BYTES } else { 1 };
        self.header.size_hint() + original + self.ciphertext.len()
    }

    /// Its bytes, as stored and sent.
    #[must_use]
    pub fn to_bytes(&self) -> Vec<u8> {
        encode(self, self.size_hint())
    }

    /// Reads what `to_bytes` wrote.
    #[must_use]
    pub fn from_bytes(bytes: &[u8]) -> Option<Self> {
        postcard::from_bytes(bytes).ok()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tertulia_base::ids::{Incarnation, NodeId};

    fn envelope() -> Envelope {
        let dot = Dot::Sequenced { node: NodeId(1), incarnation: Incarnation(2), seq: 3 };
        let hlc = Hlc { wall_ms: 4, logical: 5, node: NodeId(1) };
        let header = Header {
            dot,
            sender: UserId([7; 16]),
            sender_name: "alice".into(),
            hlc,
            sent_ms: 4,
            content_mac: [8; 32],
            waited_ms: 0,
            dedup: None,
            delay_ms: 5,
            ttl_ms: 6,
            group: Some(GroupHash([1; 16])),
            hop: 0,
            set_version: 2,
            matched: vec![SubscriptionId([3; 16])],
        };
        Envelope { header, nonce: [9; 12], ciphertext: Bytes::from_static(b"xyz"), original: None }
    }

    #[test]
    fn golden_bytes_of_the_envelope() {
        let bytes = envelope().to_bytes();
        let mut expected = vec![0, 1, 2, 3];
        expected.extend([7; 16]);
        expected.extend(b"\x05alice");
        expected.extend([4, 5, 1, 4, 0, 0]);
        expected.extend([8; 32]);
        expected.extend([5, 6, 1]);
        expected.extend([1; 16]);
        expected.extend([0, 2, 1]);
        expected.extend([3; 16]);
        expected.extend([9; 12]);
        expected.extend(b"\x03xyz");
        expected.push(0);
        assert_eq!(bytes, expected);
        assert_eq!(Envelope::from_bytes(&bytes), Some(envelope()));
        let stored = StoredMessage { received_ms: 7, envelope: Arc::new(envelope()) };
        assert_eq!(stored.to_bytes(), [&[14], &bytes[..]].concat());
        assert_eq!(StoredMessage::from_bytes(&stored.to_bytes()), Some(stored));
    }

    #[test]
    fn associated_data_includes_the_generation() {
        let header = envelope().header;
        let (stream, reader) = (Generation([1; 16]), SubscriptionId([2; 16]));
        let original = Original { stream, reader, dot: header.dot, is_dead_letter: false };
        let aad = header.associated_data(Generation([1; 16]), None);
        assert_ne!(aad, header.associated_data(Generation([2; 16]), None));
        assert_ne!(aad, header.associated_data(Generation([1; 16]), Some(&original)));
        assert_eq!(aad[0], FORMAT);
    }

    #[test]
    fn content_encoding_is_stable_and_dedup_ignores_trace_context() {
        let detail = Some(Reason("why".into()));
        let dead_letter = Some(DeadLetterInfo {
            source: "q".into(),
            reason: DeadLetterReason::Poison,
            dead_lettered_ms: 3,
            detail,
        });
        let untraced = Content {
            content_type: "b".into(),
            dead_letter,
            ..Content::new(Body::Text("a".into()))
        };
        // body, content type, attributes, routing key, group, topic, died.
        let bytes =
            [&[0, 1][..], b"a", &[1], b"b", &[0, 0, 0, 0], &[1, 1], b"q", &[1, 3, 1, 3], b"why"]
                .concat();
        let traced = Content { traceparent: Some("t".into()), ..untraced.clone() };
        for (content, suffix) in [(untraced, &[0][..]), (traced, &[1, 1, b't'])] {
            assert_eq!(content.to_bytes(), [&bytes[..], suffix].concat());
            assert_eq!(content.dedup_bytes(&content.to_bytes()), bytes);
            assert!(!format!("{content:?}").contains("why"));
            assert_eq!(Content::from_bytes(&content.to_bytes()), Some(content));
        }
    }

    #[test]
    fn size_counts_body_attributes_and_content_type() {
        let content = Content {
            body: Body::Text("añ".into()),
            content_type: "a/b".into(),
            attributes: BTreeMap::from([("k".into(), "vv".into())]),
            routing_key: None,
            group: None,
            topic: None,
            dead_letter: None,
            traceparent: None,
        };
        assert_eq!(content.size(), 3 + 3 + 3);
        assert_eq!(Content::from_bytes(&content.to_bytes()), Some(content.clone()));
        assert!(!format!("{content:?}").contains("añ"));
    }
}
