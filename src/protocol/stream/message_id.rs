//! Message ids as exposed to clients.

use super::Position;
use crate::crdt::dot::{Dot, hash_in_stream};
use crate::fixed::{Decode as _, encode};
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use serde::{Deserialize, Serialize};
use tertulia_base::hlc::Hlc;
use tertulia_base::ids::Generation;

/// Identifies a message within its stream. A keyed message is identified by its dot alone, because
/// replicas may store it under different timestamps. Other ids include the timestamp, which allows
/// a direct lookup.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum MessageId {
    /// The dot of a keyed message.
    Keyed(Dot),
    /// The position of any other message.
    At(Position),
}

impl MessageId {
    /// Returns the id of the message at a position.
    pub fn from_position(position: Position) -> Self {
        if matches!(position.1, Dot::Keyed(_)) {
            Self::Keyed(position.1)
        } else {
            Self::At(position)
        }
    }

    pub fn dot(self) -> Dot {
        match self {
            Self::Keyed(dot) | Self::At((_, dot)) => dot,
        }
    }

    /// Encodes the id for clients. The string ends with a checksum over the id and the stream's
    /// generation, which clients do not know. The checksum rejects an id from another queue, which
    /// could otherwise match because every stream starts at the same sequence numbers. It also
    /// rejects an altered timestamp, which would make the payload appear to be lost.
    pub fn to_text(self, stream: Generation) -> String {
        let mut bytes = self.to_bytes();
        let hash = hash_in_stream(stream, b"tertulia/1 id", &bytes);
        bytes.extend(&hash[..CHECKSUM_BYTES]);
        URL_SAFE_NO_PAD.encode(bytes)
    }

    fn to_bytes(self) -> Vec<u8> {
        match self {
            Self::Keyed(dot) => dot.to_bytes(),
            Self::At((hlc, dot)) => encode(&[&dot, &hlc], POSITION_BYTES),
        }
    }

    /// Parses a string that [`MessageId::to_text`] produced for the same stream.
    pub fn parse(text: &str, stream: Generation) -> Option<Self> {
        Self::decode_unchecked(text).filter(|id| id.to_text(stream) == text)
    }

    /// Returns whether a string could be the output of [`MessageId::to_text`] for another stream.
    pub fn is_foreign(text: &str, stream: Generation) -> bool {
        Self::decode_unchecked(text).is_some_and(|id| id.to_text(stream) != text)
    }

    /// Decodes an id without verifying its checksum.
    fn decode_unchecked(text: &str) -> Option<Self> {
        let bytes = URL_SAFE_NO_PAD.decode(text).ok()?;
        let (id_bytes, _) = bytes.split_last_chunk::<CHECKSUM_BYTES>()?;
        let mut input = id_bytes;
        let id = match Dot::read_from(&mut input)? {
            dot @ Dot::Keyed(_) => Self::Keyed(dot),
            dot => Self::At((Hlc::read_from(&mut input)?, dot)),
        };
        // Accept only the canonical encoding, without trailing bytes or overlong integers.
        (id.to_bytes() == id_bytes).then_some(id)
    }
}

const CHECKSUM_BYTES: usize = 4;
/// The maximum size of an encoded position, in bytes.
const POSITION_BYTES: usize = 80;
