//! The message envelope: a plaintext header and encrypted content, which are authenticated
//! together.

use super::attributes::{DEFAULT_TYPE, value_size};
use super::format::Format;
use crate::crdt::dot::DedupWindow;
use crate::crdt::dot::Dot;
use crate::failure::LastError;
pub use crate::failure::Reason;
use crate::time::Moment;
use bytes::Bytes;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::ops::{Deref, Range};
use std::sync::Arc;
use tertulia_base::hlc::Hlc;
use tertulia_base::ids::{Generation, LinkId, SubscriptionId, UserId};
use tertulia_base::inline::InlineStr;

/// A message body, in the form in which it was sent.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Body {
    /// A body that was sent as text.
    Text(String),
    /// A body that was sent as base64.
    Binary(Bytes),
}

impl Body {
    /// Returns the size of the body in bytes.
    pub fn len(&self) -> usize {
        match self {
            Self::Text(text) => text.len(),
            Self::Binary(bytes) => bytes.len(),
        }
    }

    /// Returns whether the body is empty.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Returns the media type that applies if the sender specifies none.
    pub fn default_content_type(&self) -> &'static str {
        match self {
            Self::Text(_) => "text/plain;charset=utf-8",
            Self::Binary(_) => "application/octet-stream",
        }
    }
}

impl std::fmt::Debug for Body {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        // Message bodies must never appear in logs.
        write!(f, "Body({} bytes)", self.len())
    }
}

/// The content of a message. All of it is encrypted.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Content {
    pub body: Body,
    /// The media type of the body.
    pub content_type: String,
    /// Key-value metadata defined by the sender. A binary value is held as base64.
    pub attributes: BTreeMap<String, String>,
    /// The types of the attributes that are not plain strings. See [`super::attributes`].
    pub attribute_types: BTreeMap<String, String>,
    /// The key that subscriptions filter on, made of segments separated by `.`.
    pub routing_key: Option<String>,
    /// The message's group id. A queue with `ordering: group` delivers each group in order.
    pub group: Option<String>,
    /// From 0 to [`tertulia_base::limits::PRIORITY_MAX`]. The highest is delivered first.
    pub priority: u8,
    /// The deduplication id that the sender specified, or that was derived from the body.
    pub dedup_id: Option<String>,
    /// The UUID that the message had before it was first moved or dead-lettered to another queue.
    pub first_id: Option<[u8; 16]>,
    /// The tick at which a schedule sent the message, in wall-clock ms.
    pub scheduled_ms: Option<u64>,
    /// The topic that the message was published to, if it arrived through a link.
    pub topic: Option<String>,
    /// Where and why the message was dead-lettered, if it was moved to this queue as a dead letter.
    pub dead_letter: Option<DeadLetterInfo>,
    /// A line that summarizes the message.
    pub subject: Option<String>,
    /// Set if a link with the `envelope` setting made this copy.
    pub notification: Option<Box<Notification>>,
    /// The W3C trace context of the send request.
    pub traceparent: Option<String>,
    /// The AWS X-Ray trace header of the send request.
    pub aws_trace_header: Option<String>,
}

/// Describes the publish behind a copy whose subscription has the `envelope` setting. The SQS API
/// delivers such a copy as an SNS notification. No content hash covers it, because nodes that see
/// different settings must make the same copy (ContentIsComparedByHash).
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Notification {
    /// The subscription's name, without its topic.
    pub subscription: String,
    /// The UUID that the publisher received.
    pub uuid: [u8; 16],
    /// The timestamp that determines the sequence number of the publish.
    pub hlc: Hlc,
    /// When the message was published, in wall-clock ms.
    pub published_ms: u64,
}

/// Where and why a message was dead-lettered.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DeadLetterInfo {
    /// The queue, or the topic and subscription, in which the message was dead-lettered.
    pub source: String,
    pub reason: DeadLetterReason,
    /// When the message was dead-lettered, in wall-clock ms.
    pub dead_lettered_ms: u64,
    /// The last failure before the message was dead-lettered.
    pub last_error: Option<LastError>,
    /// How often the message had been received, in `source` and in any queue that dead-lettered it
    /// before.
    pub receive_count: u32,
    /// When the first of those receives happened, in wall-clock ms, if known.
    pub first_received_ms: Option<u64>,
}

/// The reason why a message was dead-lettered.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum DeadLetterReason {
    /// The message reached its queue's failure limit.
    MaxFailures,
    /// A consumer released the message as poison.
    Poison,
    /// The message expired, and its queue dead-letters expired messages.
    Expired,
}

/// A keyed hash of a group id. It lets replicas distinguish groups without seeing their ids.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct GroupHash(pub [u8; 16]);

impl Content {
    /// Creates content with only a body and the default media type for text or binary data.
    pub fn new(body: Body) -> Self {
        Self {
            content_type: body.default_content_type().to_owned(),
            body,
            attributes: BTreeMap::new(),
            attribute_types: BTreeMap::new(),
            routing_key: None,
            group: None,
            priority: 0,
            dedup_id: None,
            first_id: None,
            scheduled_ms: None,
            topic: None,
            dead_letter: None,
            traceparent: None,
            aws_trace_header: None,
            subject: None,
            notification: None,
        }
    }

    /// Returns the type of the attribute `key`.
    pub fn attribute_type(&self, key: &str) -> &str {
        self.attribute_types.get(key).map_or(DEFAULT_TYPE, String::as_str)
    }

    /// Returns the id that the message keeps when it is dead-lettered, moved or redriven, given its
    /// current stream and dot.
    pub fn uuid(&self, stream: Generation, dot: Dot) -> [u8; 16] {
        self.first_id.unwrap_or_else(|| dot.uuid(stream))
    }

    /// Returns the size in bytes that counts against a queue's `max_message_bytes`: the body, the
    /// key, type and value of each attribute, and the content type unless it is the default.
    pub fn size(&self) -> usize {
        let attributes = self.attributes.iter().map(|(key, value)| {
            let type_name = self.attribute_type(key);
            key.len() + type_name.len() + value_size(type_name, value)
        });
        let is_default = self.content_type == self.body.default_content_type();
        let content_type = if is_default { 0 } else { self.content_type.len() };
        self.body.len() + content_type + attributes.sum::<usize>()
    }

    /// Returns the size in bytes of the sender's data as it is held in memory, where binary
    /// attributes are a third larger than [`Self::size`] counts them.
    pub fn memory_size(&self) -> usize {
        let pairs = self.attributes.iter().chain(&self.attribute_types);
        let texts =
            [&self.routing_key, &self.group, &self.dedup_id, &self.aws_trace_header, &self.subject];
        self.body.len()
            + self.content_type.len()
            + pairs.map(|(key, value)| key.len() + value.len()).sum::<usize>()
            + texts.into_iter().flatten().map(String::len).sum::<usize>()
    }
}

/// The plaintext part of a message. Every replica can read it, and any change makes decryption
/// fail.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Header {
    /// The message id.
    pub dot: Dot,
    /// The user who sent the message.
    pub sender: UserId,
    /// The sender's name at the time of the send.
    pub sender_name: InlineStr,
    /// The timestamp that determines the message's position in the dispatch order.
    pub hlc: Hlc,
    /// When the message was sent, in ms on the cluster clock.
    pub sent_ms: u64,
    /// For a message forwarded by a link, the time from the original send until it entered this
    /// stream, in ms. In a topic, see [`Self::has_explicit_delay`].
    pub waited_ms: u64,
    /// The deduplication window, if the message was sent with a deduplication key.
    pub dedup: Option<DedupWindow>,
    /// A keyed hash of the plaintext content and the sender, which identifies the content
    /// (ContentIsComparedByHash). A send without a key is encrypted only once and equals no other
    /// send, so it has random bytes instead, which cost much less.
    pub content_mac: [u8; 32],
    /// The time from [`Self::entered_ms`] until the message is due, in ms.
    pub delay_ms: u64,
    /// The time from [`Self::entered_ms`] until the message is dropped, in ms. If it is 0, only
    /// retention applies.
    pub ttl_ms: u64,
    /// The keyed hash of the message's group id.
    pub group: Option<GroupHash>,
    /// A copy of [`Content::priority`], so that replicas can schedule without decrypting.
    pub priority: u8,
    /// The number of links that have copied the message so far. It is limited to prevent forwarding
    /// loops.
    pub hop: u8,
    /// The purge counter of the queue or topic when the message entered it. Only a purge that
    /// raises the counter above this value removes the message (PurgesKeepTheirBoundary).
    pub purges: u64,
    /// The version of the subscription set that `matched` was evaluated against. It is 0 in queues.
    pub set_version: u64,
    /// The subscriptions that receive the message. For all others it counts as settled. The list is
    /// empty in queues.
    pub matched: Vec<SubscriptionId>,
}

impl Header {
    /// Creates a header at the given position in the dispatch order, without delivery metadata or
    /// subscriptions.
    pub fn new(position: (Hlc, Dot), sender: UserId, content_mac: [u8; 32]) -> Self {
        let (hlc, dot) = position;
        Self {
            dot,
            sender,
            sender_name: InlineStr::default(),
            hlc,
            sent_ms: hlc.wall_ms,
            waited_ms: 0,
            dedup: None,
            content_mac,
            delay_ms: 0,
            ttl_ms: 0,
            group: None,
            priority: 0,
            hop: 0,
            purges: 0,
            set_version: 0,
            matched: Vec::new(),
        }
    }
}

/// A message as a replica stores it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StoredMessage {
    /// When the message entered the stream, in ms on this replica's service clock. See
    /// [`Moment::service_ms`].
    pub received_ms: i64,
    pub envelope: Arc<Envelope>,
}

impl StoredMessage {
    /// Returns the moment at which the message entered the stream.
    pub fn entered_at(&self) -> Moment {
        Moment { wall_ms: self.envelope.header.entered_ms(), service_ms: self.received_ms }
    }

    /// Returns how long the message has been in the stream at service clock time `now_ms`, in ms.
    pub fn age_ms(&self, now_ms: u64) -> u64 {
        now_ms.saturating_add_signed(self.received_ms.saturating_neg())
    }
}

/// An encrypted message with its header.
///
/// It is encoded once, when it is encrypted. The same bytes then go to the other replicas, into the
/// journal and into the cache, so its [fields](ClearFields) can be read but not changed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Envelope {
    pub(super) fields: ClearFields,
    /// The header, the nonce, the ciphertext and the original. No other message shares this
    /// allocation, so a cached one holds no more memory than it is charged for.
    pub(super) encoded: Bytes,
    /// Where the nonce starts in `encoded`.
    pub(super) nonce_at: usize,
    /// Where the ciphertext is in `encoded`.
    pub(super) ciphertext_at: Range<usize>,
}

/// The fields of an [`Envelope`] that are authenticated, but not encrypted.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ClearFields {
    /// The format in which the message was encrypted. It never changes afterwards.
    pub format: Format,
    pub header: Header,
    /// The source of a message that a link or a move has copied. It is set only if the copy's dot
    /// is a hash, because a derived dot already identifies the source.
    pub original: Option<Arc<Original>>,
}

/// The message that a link or a move has copied. The copy's id is derived from it
/// (ForwardedIdsDeriveFromSource).
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Original {
    /// The stream that contains the original.
    pub stream: Generation,
    /// The reader from which the link consumed the original.
    pub reader: SubscriptionId,
    /// The original's id in its stream.
    pub dot: Dot,
    /// The link that made the copy, if the copy is a dead letter.
    pub dead_letter_link: Option<LinkId>,
}

impl Header {
    /// Returns the time at which the message entered this stream, in ms on the cluster clock.
    pub fn entered_ms(&self) -> u64 {
        self.sent_ms.saturating_add(self.waited_ms)
    }

    /// Returns whether the message has a delay, TTL, group or priority.
    pub fn needs_delivery_meta(&self) -> bool {
        self.delay_ms > 0 || self.ttl_ms > 0 || self.group.is_some() || self.priority > 0
    }

    /// Returns whether the publisher of a topic's message chose its delay. No link leads to a topic,
    /// so a `waited_ms` of 1 is free to mark a chosen delay of zero.
    pub fn has_explicit_delay(&self) -> bool {
        self.delay_ms > 0 || self.waited_ms > 0
    }

    /// Returns the number of subscriptions that the message matched.
    pub fn subscription_count(&self) -> usize {
        self.matched.strip_suffix(&[SubscriptionId::HISTORY]).unwrap_or(&self.matched).len()
    }
}

impl Envelope {
    /// Returns the encoding of everything except the format.
    pub fn encoded(&self) -> &Bytes {
        &self.encoded
    }

    /// Returns the encryption nonce.
    ///
    /// # Panics
    /// Never, because every encoding has a nonce.
    pub fn nonce(&self) -> &[u8; 12] {
        self.encoded[self.nonce_at..].first_chunk().expect("the nonce follows the header")
    }

    /// Returns the encrypted [`Content`].
    pub fn ciphertext(&self) -> &[u8] {
        &self.encoded[self.ciphertext_at.clone()]
    }
}

impl Deref for Envelope {
    type Target = ClearFields;

    fn deref(&self) -> &ClearFields {
        &self.fields
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::message::format::DecodeError;
    use tertulia_base::ids::{Incarnation, NodeId};

    fn envelope() -> Envelope {
        Envelope::new(fields(), [9; 12], b"xyz")
    }

    fn fields() -> ClearFields {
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
            priority: 9,
            hop: 0,
            purges: 8,
            set_version: 2,
            matched: vec![SubscriptionId([3; 16])],
        };
        ClearFields { format: Format::V1, header, original: None }
    }

    #[test]
    fn golden_bytes_of_the_envelope() {
        let stored = StoredMessage { received_ms: 7, envelope: Arc::new(envelope()) };
        let mut expected = vec![1, 14, 0, 1, 2, 3];
        expected.extend([7; 16]);
        expected.extend(b"\x05alice");
        expected.extend([4, 5, 1, 4, 0, 0]);
        expected.extend([8; 32]);
        expected.extend([5, 6, 1]);
        expected.extend([1; 16]);
        expected.extend([9, 0, 8, 2, 1]);
        expected.extend([3; 16]);
        expected.extend([9; 12]);
        expected.extend(b"\x03xyz");
        expected.push(0);
        assert_eq!(stored.to_bytes(), expected);
        let large = Envelope::new(fields(), [9; 12], &vec![7; 1 << 16]);
        let large = StoredMessage { received_ms: 7, envelope: Arc::new(large) };
        let row = large.to_row();
        assert!(row.parts().any(|part| std::ptr::eq(part, &large.envelope.encoded()[..])));
        assert_eq!(row.size(), row.to_vec().len());
        assert_eq!(StoredMessage::from_bytes(&row.to_vec()), Ok(large));
        assert_eq!(StoredMessage::from_bytes(&expected), Ok(stored));
        for len in 0..expected.len() {
            assert_eq!(StoredMessage::from_bytes(&expected[..len]), Err(DecodeError::Malformed));
        }
        expected[0] = 2;
        assert_eq!(StoredMessage::from_bytes(&expected), Err(DecodeError::UnknownFormat(2)));
    }

    #[test]
    fn nodes_exchange_the_stored_encoding() {
        let envelope = envelope();
        let length = u8::try_from(envelope.encoded().len()).unwrap_or_default();
        let wire = postcard::to_stdvec(&envelope).unwrap_or_default();
        assert_eq!(wire, [&[0, length], &envelope.encoded()[..]].concat());
        assert_eq!(postcard::from_bytes(&wire), Ok(envelope));

        let mut padded = wire;
        padded[1] += 1;
        padded.push(0);
        assert!(postcard::from_bytes::<Envelope>(&padded).is_err());
    }

    /// The length of the ciphertext precedes it, and its own width changes at 2^7 and 2^14 bytes.
    #[test]
    fn content_of_any_length_is_encrypted_in_place() {
        let stream = Generation([1; 16]);
        for length in (0..200).chain(16_200..16_500) {
            let content = Content::new(Body::Text("x".repeat(length)));
            let mut authenticated = Vec::new();
            let envelope = Envelope::encrypt(fields(), stream, [9; 12], &content, |aad, _| {
                authenticated = aad.to_vec();
                [3; 16]
            });

            let ciphertext = [content.to_bytes(), vec![3; 16]].concat();
            assert_eq!(envelope, Envelope::new(fields(), [9; 12], &ciphertext));
            assert_eq!(envelope.ciphertext(), ciphertext);
            assert_eq!(envelope.associated_data(stream), authenticated);
        }
    }

    #[test]
    fn associated_data_includes_the_generation_and_the_original() {
        let stream = Generation([1; 16]);
        let reader = SubscriptionId([2; 16]);
        let dot = envelope().header.dot;
        let original = Some(Arc::new(Original { stream, reader, dot, dead_letter_link: None }));
        let aad = envelope().associated_data(stream);
        assert_ne!(aad, envelope().associated_data(Generation([2; 16])));
        let copy = Envelope::new(ClearFields { original, ..fields() }, [9; 12], b"xyz");
        assert_ne!(aad, copy.associated_data(stream));
        assert_eq!(aad[0], 1);
    }

    #[test]
    fn content_encoding_is_stable_and_dedup_ignores_trace_context() {
        let kind = crate::failure::FailureKind::Released;
        let last_error = Some(LastError { kind, reason: Some(Reason("why".into())) });
        let dead_letter = Some(DeadLetterInfo {
            source: "q".into(),
            reason: DeadLetterReason::Poison,
            dead_lettered_ms: 3,
            last_error,
            receive_count: 4,
            first_received_ms: Some(5),
        });
        let untraced = Content {
            content_type: "b".into(),
            dead_letter,
            ..Content::new(Body::Text("a".into()))
        };
        // The fields are body, content type, attributes, their types, routing key, group, priority,
        // deduplication id, first id, tick, topic, dead letter info and subject.
        let bytes = [
            &[0, 1][..],
            b"a",
            &[1],
            b"b",
            &[0; 9],
            &[1, 1],
            b"q",
            &[1, 3, 1, 0, 1, 3],
            b"why",
            &[4, 1, 5],
            &[0],
        ]
        .concat();
        let traced = Content {
            traceparent: Some("t".into()),
            aws_trace_header: Some("x".into()),
            ..untraced.clone()
        };
        for (content, suffix) in
            [(untraced, &[0, 0, 0][..]), (traced, &[0, 1, 1, b't', 1, 1, b'x'])]
        {
            assert_eq!(content.to_bytes(), [&bytes[..], suffix].concat());
            assert_eq!(content.dedup_bytes(&content.to_bytes()), bytes);
            assert_eq!(content.copy_bytes(), [&bytes[..14], &[0]].concat());
            assert!(!format!("{content:?}").contains("why"));
            assert_eq!(Content::from_bytes(Format::V1, &content.to_bytes()), Some(content));
        }
    }

    #[test]
    fn size_counts_body_attributes_and_content_type() {
        let content = Content {
            content_type: "a/b".into(),
            attributes: BTreeMap::from([("k".into(), "vv".into()), ("b".into(), "AP8=".into())]),
            attribute_types: BTreeMap::from([("b".into(), "Binary.x".into())]),
            ..Content::new(Body::Text("añ".into()))
        };
        assert_eq!(content.size(), 3 + 3 + (1 + 6 + 2) + (1 + 8 + 2));
        assert_eq!(Content::new(content.body.clone()).size(), 3);
        assert_eq!(Content::from_bytes(Format::V1, &content.to_bytes()), Some(content.clone()));
        assert!(!format!("{content:?}").contains("añ"));
    }
}
