//! The fields that format level 0.3 adds to a message's content, and the encodings of a [`Content`].
//!
//! The added fields use spare values in the tag of an optional field, which is 0 or 1 at level 0.2.
//! Content without them therefore has the same bytes at every level.

use super::envelope::Content;
use crate::fixed::{Decode, Encode, fixed_struct};
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use std::borrow::Cow::{self, Borrowed};
use tertulia_base::hlc::Hlc;

/// In the plaintext, these tags precede that of `traceparent`.
const SUBJECT_TAG: u8 = 2;
const NOTIFICATION_TAG: u8 = 3;

/// Describes the publish behind a copy whose subscription has the `envelope` setting. The SQS API
/// delivers such a copy as an SNS notification. No content hash covers it, because nodes that see
/// different settings must make the same copy [ContentIsComparedByHash].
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

fixed_struct!(Encode + Decode for Notification { subscription, uuid, hlc, published_ms });

/// An optional field that is encoded as a tag and its value, or not at all.
struct Tagged<'a, T>(u8, Option<&'a T>);

impl<T: Encode> Encode for Tagged<'_, T> {
    fn write_to(&self, out: &mut Vec<u8>) {
        if let Self(tag, Some(value)) = *self {
            out.push(tag);
            value.write_to(out);
        }
    }
}

/// Reads a [`Tagged`] field. The outer option is `None` if it is malformed.
fn read_tagged<T: Decode>(tag: u8, input: &mut &[u8]) -> Option<Option<T>> {
    if input.first() != Some(&tag) {
        return Some(None);
    }
    u8::read_from(input)?;
    T::read_from(input).map(Some)
}

impl Content {
    /// Returns whether the content requires format level 0.3.
    pub fn is_extended(&self) -> bool {
        self.subject.is_some() || self.notification.is_some()
    }

    pub(super) fn tagged_subject(&self) -> impl Encode {
        Tagged(SUBJECT_TAG, self.subject.as_ref())
    }

    pub(super) fn tagged_notification(&self) -> impl Encode {
        Tagged(NOTIFICATION_TAG, self.notification.as_deref())
    }
}

impl Encode for Content {
    fn write_to(&self, out: &mut Vec<u8>) {
        self.body.write_to(out);
        self.content_type.write_to(out);
        self.attributes.write_to(out);
        self.attribute_types.write_to(out);
        self.routing_key.write_to(out);
        self.group.write_to(out);
        self.priority.write_to(out);
        self.dedup_id.write_to(out);
        self.first_id.write_to(out);
        self.scheduled_ms.write_to(out);
        self.topic.write_to(out);
        self.dead_letter.write_to(out);
        self.tagged_subject().write_to(out);
        // `dedup_bytes` relies on these three being last.
        self.tagged_notification().write_to(out);
        self.traceparent.write_to(out);
        self.aws_trace_header.write_to(out);
    }
}

impl Decode for Content {
    fn read_from(input: &mut &[u8]) -> Option<Self> {
        Some(Self {
            body: Decode::read_from(input)?,
            content_type: Decode::read_from(input)?,
            attributes: Decode::read_from(input)?,
            attribute_types: Decode::read_from(input)?,
            routing_key: Decode::read_from(input)?,
            group: Decode::read_from(input)?,
            priority: Decode::read_from(input)?,
            dedup_id: Decode::read_from(input)?,
            first_id: Decode::read_from(input)?,
            scheduled_ms: Decode::read_from(input)?,
            topic: Decode::read_from(input)?,
            dead_letter: Decode::read_from(input)?,
            subject: read_tagged(SUBJECT_TAG, input)?,
            notification: read_tagged(NOTIFICATION_TAG, input)?.map(Box::new),
            traceparent: Decode::read_from(input)?,
            aws_trace_header: Decode::read_from(input)?,
        })
    }
}

/// The last fields of a [`Content`] that is sent between nodes. The first two variants have the
/// bytes of the optional `aws_trace_header`. Variants may only be appended.
#[derive(Serialize, Deserialize)]
enum ContentTail<'a> {
    Empty,
    Traced(Cow<'a, str>),
    Extended {
        aws_trace_header: Option<Cow<'a, str>>,
        subject: Option<Cow<'a, str>>,
        notification: Option<Box<Notification>>,
    },
}

// `Content::serialize` and `Content::deserialize` are the derived functions, which omit the tail.
#[derive(Serialize)]
struct SentContent<'a>(#[serde(with = "Content")] &'a Content, ContentTail<'a>);

#[derive(Deserialize)]
struct ReceivedContent<'a>(#[serde(with = "Content")] Content, ContentTail<'a>);

impl Serialize for Content {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let tail = match self.aws_trace_header.as_deref().map(Borrowed) {
            aws_trace_header if self.is_extended() => ContentTail::Extended {
                aws_trace_header,
                subject: self.subject.as_deref().map(Borrowed),
                notification: self.notification.clone(),
            },
            Some(header) => ContentTail::Traced(header),
            None => ContentTail::Empty,
        };
        SentContent(self, tail).serialize(serializer)
    }
}

impl<'de> Deserialize<'de> for Content {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let ReceivedContent(mut content, tail) = ReceivedContent::deserialize(deserializer)?;
        match tail {
            ContentTail::Empty => {}
            ContentTail::Traced(header) => content.aws_trace_header = Some(header.into_owned()),
            ContentTail::Extended { aws_trace_header, subject, notification } => {
                content.aws_trace_header = aws_trace_header.map(Cow::into_owned);
                content.subject = subject.map(Cow::into_owned);
                content.notification = notification;
            }
        }
        Ok(content)
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use crate::message::envelope::Body;
    use tertulia_base::ids::NodeId;

    fn plain() -> Content {
        Content { content_type: "b".into(), ..Content::new(Body::Text("a".into())) }
    }

    fn with_subject() -> Content {
        Content { subject: Some("s".into()), ..plain() }
    }

    fn marked(content: Content) -> Content {
        let hlc = Hlc { wall_ms: 4, logical: 5, node: NodeId(6) };
        let mark = Notification { subscription: "n".into(), uuid: [9; 16], hlc, published_ms: 7 };
        Content { notification: Some(Box::new(mark)), ..content }
    }

    #[test]
    fn golden_bytes_of_plain_and_extended_content() {
        let head = [&b"\x00\x01a\x01b"[..], &[0; 10]].concat();
        let mark = [&b"\x01n"[..], &[9; 16], &[4, 5, 6, 7]].concat();
        let traced = |content| Content { aws_trace_header: Some("x".into()), ..content };
        let cases: [(Content, Vec<u8>, Vec<u8>); 4] = [
            (plain(), vec![0, 0], vec![0, 0]),
            (traced(plain()), vec![0, 1, 1, b'x'], vec![0, 1, 1, b'x']),
            (with_subject(), vec![2, 1, b's', 0, 0], vec![0, 2, 0, 1, 1, b's', 0]),
            (
                traced(marked(with_subject())),
                [&[2, 1, b's', 3][..], &mark, &[0, 1, 1, b'x']].concat(),
                [&[0, 2, 1, 1, b'x', 1, 1, b's', 1][..], &mark].concat(),
            ),
        ];
        for (content, stored, sent) in cases {
            let stored = [head.clone(), stored].concat();
            assert_eq!(content.to_bytes(), stored);
            assert_eq!(Content::read_from(&mut &stored[..]).unwrap(), content);
            let sent = [head.clone(), sent].concat();
            assert_eq!(postcard::to_stdvec(&content).unwrap(), sent);
            assert_eq!(postcard::from_bytes::<Content>(&sent).unwrap(), content);
        }
    }

    #[test]
    fn content_hashes_cover_the_subject_but_not_the_notification() {
        let dedup_bytes = |it: &Content| it.dedup_bytes(&it.to_bytes()).to_vec();
        assert_ne!(dedup_bytes(&plain()), dedup_bytes(&with_subject()));
        assert_ne!(plain().copy_bytes(), with_subject().copy_bytes());
        for content in [plain(), with_subject()] {
            let copy = marked(content.clone());
            assert_eq!(dedup_bytes(&copy), dedup_bytes(&content));
            assert_eq!(copy.copy_bytes(), content.copy_bytes());
            assert_eq!(copy.size(), plain().size());
        }
    }
}
