//! The formats in which messages are stored and encrypted.
//!
//! An encrypted message is never rewritten, so the encodings of a released format must not change.
//! To store another field, add a [`Format`], and list the field after `except` in the encodings of
//! the older ones.

use super::envelope::{
    Body, ClearFields, Content, DeadLetterInfo, DeadLetterReason, Envelope, GroupHash, Header,
    Notification, Original, Reason, StoredMessage,
};
use crate::failure::{FailureKind, LastError};
use crate::fixed::{Decode, Encode, encode, fixed_enum, fixed_newtypes, fixed_struct};
use bytes::Bytes;
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use std::sync::Arc;
use tertulia_base::format::FormatLevel;
use tertulia_base::ids::Generation;
use tertulia_base::spliced::{SHARED_BYTES_MIN, Spliced};

/// The typical encoded size of a [`Content`] in bytes, excluding [`Content::memory_size`], plus
/// room for the nonce and the tag.
const CONTENT_BYTES: usize = 112;
/// The typical size of an envelope's associated data in bytes, excluding its subscriptions.
const ASSOCIATED_BYTES: usize = 256;
/// The most bytes that a row adds to its envelope.
const ROW_FIELDS_BYTES: usize = 11;
/// The size of the authentication tag at the end of a ciphertext.
const TAG_BYTES: usize = 16;

/// Determines how an envelope's stored form, associated data and plaintext are encoded.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Format {
    V1,
    /// The format of [`FormatLevel::TEST`]. Its rows have the time of arrival at the end.
    #[cfg(feature = "checks")]
    Test,
}

impl Format {
    /// Returns the format of new messages at a format level.
    pub fn for_level(level: FormatLevel) -> Self {
        match level {
            #[cfg(feature = "checks")]
            FormatLevel::TEST => Self::Test,
            _ => Self::V1,
        }
    }
}

/// The reason why a stored message cannot be decoded.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum DecodeError {
    /// The message is not corrupt, and must be kept for a version that can read it.
    #[error(
        "a message is stored in format {0}, which this version cannot read; upgrade this node to the version that wrote it"
    )]
    UnknownFormat(u8),
    #[error("a stored message is malformed")]
    Malformed,
}

#[cfg(not(feature = "checks"))]
fixed_enum!(Encode + Decode for Format { 1 => V1 });
#[cfg(feature = "checks")]
fixed_enum!(Encode + Decode for Format { 1 => V1, 99 => Test });

// The encodings of format 1.
fixed_struct!(Encode + Decode for Header {
    dot, sender, sender_name, hlc, sent_ms, waited_ms, dedup, content_mac, delay_ms, ttl_ms, group,
    priority, hop, purges, set_version, matched
});
fixed_struct!(Encode + Decode for Original { stream, reader, dot, dead_letter_link });
// `Content::dedup_bytes` relies on the last three fields being last.
fixed_struct!(Encode + Decode for Content {
    body, content_type, attributes, attribute_types, routing_key, group, priority, dedup_id,
    first_id, scheduled_ms, topic, dead_letter, subject, notification, traceparent, aws_trace_header
});
fixed_struct!(Encode + Decode for Notification { subscription, uuid, hlc, published_ms });
fixed_enum!(Encode + Decode for Body { 0 => Text(text), 1 => Binary(bytes) });
fixed_struct!(Encode + Decode for DeadLetterInfo {
    source, reason, dead_lettered_ms, last_error, receive_count, first_received_ms
});
fixed_enum!(Encode + Decode for DeadLetterReason { 0 => MaxFailures, 1 => Poison, 2 => Expired });
fixed_struct!(Encode + Decode for LastError { kind, reason });
fixed_enum!(Encode + Decode for FailureKind {
    0 => Released, 1 => LeaseExpired, 2 => Disconnected, 3 => Unknown
});
fixed_newtypes!(GroupHash, Reason);

impl Content {
    /// Returns the plaintext. Attributes are sorted, so equal contents have equal bytes.
    pub fn to_bytes(&self) -> Vec<u8> {
        encode(&[self], self.memory_size() + CONTENT_BYTES)
    }

    /// Decodes the plaintext of an envelope in the given format.
    pub fn from_bytes(format: Format, mut bytes: &[u8]) -> Option<Self> {
        match format {
            Format::V1 => Self::read_from(&mut bytes),
            #[cfg(feature = "checks")]
            Format::Test => Self::read_from(&mut bytes),
        }
    }

    /// Returns the prefix of `bytes`, the output of `to_bytes`, that deduplication compares. It
    /// omits the trace context, which differs for each retry, and the notification, which may differ
    /// between the replicas of a moved message (ContentIsComparedByHash). A later format must yield
    /// the same bytes for content that format 1 can hold, or a retry would conflict with its
    /// original.
    pub fn dedup_bytes<'a>(&self, bytes: &'a [u8]) -> &'a [u8] {
        let omitted =
            encode(&[&self.notification, &self.traceparent, &self.aws_trace_header], CONTENT_BYTES);
        &bytes[..bytes.len() - omitted.len()]
    }

    /// Returns the bytes that identify the content of a link's copy, in every format. They omit the
    /// trace context, the notification, and the time and reason of a dead-lettering. Replicas may
    /// disagree on those, and must still produce the same copy (ContentIsComparedByHash).
    pub fn copy_bytes(&self) -> Vec<u8> {
        let Self {
            body,
            content_type,
            attributes,
            attribute_types,
            routing_key,
            group,
            priority,
            dedup_id,
            first_id,
            scheduled_ms,
            topic,
            subject,
            dead_letter: _,
            traceparent: _,
            aws_trace_header: _,
            notification: _,
        } = self;
        let capacity = self.memory_size() + CONTENT_BYTES;
        encode(
            &[
                body,
                content_type,
                attributes,
                attribute_types,
                routing_key,
                group,
                priority,
                dedup_id,
                first_id,
                scheduled_ms,
                topic,
                subject,
            ],
            capacity,
        )
    }
}

impl Envelope {
    /// Encodes a message into its final buffer, and has `encrypt` encrypt the content there.
    /// `encrypt` gets the associated data and the plaintext, and returns the authentication tag.
    pub fn encrypt(
        fields: ClearFields,
        generation: Generation,
        nonce: [u8; 12],
        content: &Content,
        encrypt: impl FnOnce(&[u8], &mut [u8]) -> [u8; TAG_BYTES],
    ) -> Self {
        let ClearFields { format, header, original } = &fields;
        let capacity = ASSOCIATED_BYTES + size_of_val(&header.matched[..]);
        let mut aad = encode(&[format, &generation], capacity);
        let header_at = aad.len();
        header.write_to(&mut aad);
        let original_at = aad.len();
        original.write_to(&mut aad);

        let mut out = Vec::with_capacity(aad.len() + content.memory_size() + CONTENT_BYTES);
        out.extend_from_slice(&aad[header_at..original_at]);
        let nonce_at = out.len();
        out.extend_from_slice(&nonce);

        let start = write_plaintext(content, &mut out);
        let tag = encrypt(&aad, &mut out[start..]);
        out.extend_from_slice(&tag);
        let ciphertext_at = start..out.len();
        out.extend_from_slice(&aad[original_at..]);

        // A message is charged only for its length, so a buffer that has grown is not kept.
        let is_tight = out.capacity() - out.len() <= CONTENT_BYTES;
        let encoded = if is_tight { out.into() } else { Bytes::copy_from_slice(&out) };
        Self { fields, encoded, nonce_at, ciphertext_at }
    }

    /// Encodes a message whose content is already encrypted.
    pub fn new(fields: ClearFields, nonce: [u8; 12], ciphertext: &[u8]) -> Self {
        let mut out = encode(&[&fields.header], 0);
        let nonce_at = out.len();
        nonce.write_to(&mut out);

        ciphertext.len().write_to(&mut out);
        let ciphertext_at = out.len()..out.len() + ciphertext.len();
        out.extend_from_slice(ciphertext);
        fields.original.write_to(&mut out);

        Self { fields, encoded: out.into(), nonce_at, ciphertext_at }
    }

    /// Returns the associated data for encryption: the format, the generation and every plaintext
    /// field. An envelope that is moved to another stream or has any field changed fails to
    /// decrypt.
    pub fn associated_data(&self, generation: Generation) -> Vec<u8> {
        let header = &self.encoded[..self.nonce_at];
        let original = &self.encoded[self.ciphertext_at.end..];

        let capacity = 1 + size_of::<Generation>() + header.len() + original.len();
        let mut aad = encode(&[&self.format, &generation], capacity);
        aad.extend_from_slice(header);
        aad.extend_from_slice(original);
        aad
    }

    /// Returns the encoding between the values `before` and `after`.
    fn encode_between(&self, before: &[&dyn Encode], after: &[&dyn Encode]) -> Spliced {
        let is_shared = self.encoded.len() >= SHARED_BYTES_MIN;
        let capacity = ROW_FIELDS_BYTES + if is_shared { 0 } else { self.encoded.len() };
        let mut row: Spliced = encode(before, capacity).into();

        if is_shared {
            row.push_shared(self.encoded.clone());
        } else {
            row.buffer_mut().extend_from_slice(&self.encoded);
        }

        after.iter().for_each(|value| value.write_to(row.buffer_mut()));
        row
    }

    /// Consumes an encoding from the start of `input`, and copies it to a buffer of its own.
    fn read(format: Format, input: &mut &[u8]) -> Option<Self> {
        let bytes = *input;
        let offset = |rest: &[u8]| bytes.len() - rest.len();

        let header = Decode::read_from(input)?;
        let nonce_at = offset(input);
        <[u8; 12]>::read_from(input)?;

        let length = usize::read_from(input)?;
        let start = offset(input);
        *input = input.get(length..)?;
        let original = Decode::read_from(input)?;

        Some(Self {
            fields: ClearFields { format, header, original },
            encoded: Bytes::copy_from_slice(&bytes[..offset(input)]),
            nonce_at,
            ciphertext_at: start..start + length,
        })
    }
}

/// Appends the length of the ciphertext, and then the plaintext. Returns where that starts.
fn write_plaintext(content: &Content, out: &mut Vec<u8>) -> usize {
    // An estimate reserves the space for the length, so that the plaintext rarely has to move.
    let length_at = out.len();
    (content.memory_size() + CONTENT_BYTES / 2).write_to(out);
    let reserved = length_at..out.len();
    content.write_to(out);

    let plaintext_bytes = out.len() - reserved.end;
    let mut buffer = [0; 10];
    let length = postcard::to_slice(&(plaintext_bytes + TAG_BYTES), &mut buffer);
    let length = length.expect("a varint has at most 10 bytes");
    out.splice(reserved, length.iter().copied());
    out.len() - plaintext_bytes
}

/// Nodes exchange the format and the stored encoding.
impl Serialize for Envelope {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        (self.format, &self.encoded).serialize(serializer)
    }
}

impl<'de> Deserialize<'de> for Envelope {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let (format, mut encoded) = <(Format, &[u8])>::deserialize(deserializer)?;
        let envelope = Self::read(format, &mut encoded).filter(|_| encoded.is_empty());
        envelope.ok_or_else(|| serde::de::Error::custom(DecodeError::Malformed))
    }
}

impl StoredMessage {
    /// Returns the stored encoding, which starts with the format byte. A large envelope is shared.
    pub fn to_row(&self) -> Spliced {
        let Self { received_ms, envelope } = self;
        let format = &envelope.format;
        match format {
            Format::V1 => envelope.encode_between(&[format, received_ms], &[]),
            #[cfg(feature = "checks")]
            Format::Test => envelope.encode_between(&[format], &[received_ms]),
        }
    }

    /// Returns [`Self::to_row`] in one buffer.
    pub fn to_bytes(&self) -> Vec<u8> {
        self.to_row().to_vec()
    }

    /// Decodes the output of `to_bytes`.
    ///
    /// # Errors
    /// See [`DecodeError`].
    pub fn from_bytes(mut bytes: &[u8]) -> Result<Self, DecodeError> {
        let first = *bytes.first().ok_or(DecodeError::Malformed)?;
        let format = Format::read_from(&mut bytes).ok_or(DecodeError::UnknownFormat(first))?;
        Self::read(format, &mut bytes).ok_or(DecodeError::Malformed)
    }

    fn read(format: Format, input: &mut &[u8]) -> Option<Self> {
        Some(match format {
            Format::V1 => Self {
                received_ms: Decode::read_from(input)?,
                envelope: Arc::new(Envelope::read(format, input)?),
            },
            #[cfg(feature = "checks")]
            Format::Test => Self {
                envelope: Arc::new(Envelope::read(format, input)?),
                received_ms: Decode::read_from(input)?,
            },
        })
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use tertulia_base::hlc::Hlc;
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
    fn content_matches_golden_bytes() {
        let head = [&b"\x00\x01a\x01b"[..], &[0; 10]].concat();
        let tail = [&b"\x01\x01s\x01\x01n"[..], &[9; 16], &[4, 5, 6, 7], b"\x00\x01\x01x"].concat();
        let full = Content { aws_trace_header: Some("x".into()), ..marked(with_subject()) };

        for (content, tail) in [(plain(), vec![0; 4]), (full, tail)] {
            let golden = [head.clone(), tail].concat();
            assert_eq!(content.to_bytes(), golden);
            assert_eq!(Content::from_bytes(Format::V1, &golden).unwrap(), content);
            assert_eq!(postcard::to_stdvec(&content).unwrap(), golden);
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
