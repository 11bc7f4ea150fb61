//! The names that clients know messages by.

use super::Position;
use crate::crdt::dot::Dot;
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use serde::{Deserialize, Serialize};
use sha2::{Digest as _, Sha256};
use tertulia_base::encode::encode;
use tertulia_base::hlc::Hlc;
use tertulia_base::ids::Generation;

/// A message's name within its stream. A keyed message is named by its dot alone, as replicas may have it
/// under different stamps. The names of other messages include the stamp, so that they are found without a
/// search.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum MessageId {
    /// By dot.
    Keyed(Dot),
    /// By place.
    At(Position),
}

impl MessageId {
    /// The name of the message at a place.
    #[must_use]
    pub fn from_position(position: Position) -> Self {
        if matches!(position.1, Dot::Keyed(_)) {
            Self::Keyed(position.1)
        } else {
            Self::At(position)
        }
    }

    /// Its dot.
    #[must_use]
    pub fn dot(self) -> Dot {
        match self {
            Self::Keyed(dot) | Self::At((_, dot)) => dot,
        }
    }

    /// Its text for clients. It ends with a checksum of the name and the stream's generation, which clients do not
    /// know. Dots count anew in each stream: the id of one queue's message must not name a message of another queue.
    /// An altered stamp must not name the message either: its payload would seem lost.
    #[must_use]
    pub fn to_text(self, stream: Generation) -> String {
        let mut bytes = self.to_bytes();
        let hash = Sha256::new().chain_update(stream.0).chain_update(&bytes).finalize();
        bytes.extend(&hash[..CHECKSUM_BYTES]);
        URL_SAFE_NO_PAD.encode(bytes)
    }

    fn to_bytes(self) -> Vec<u8> {
        match self {
            Self::Keyed(dot) => dot.to_bytes(),
            Self::At((hlc, dot)) => encode(&(dot, hlc), POSITION_BYTES),
        }
    }

    /// Parses what [`MessageId::to_text`] wrote for the same stream.
    #[must_use]
    pub fn parse(text: &str, stream: Generation) -> Option<Self> {
        Self::decode_unchecked(text).filter(|id| id.to_text(stream) == text)
    }

    /// Whether a text may be what [`MessageId::to_text`] writes for another stream.
    #[must_use]
    pub fn is_foreign(text: &str, stream: Generation) -> bool {
        Self::decode_unchecked(text).is_some_and(|id| id.to_text(stream) != text)
    }

    /// The name in a text, whatever its checksum.
    fn decode_unchecked(text: &str) -> Option<Self> {
        let bytes = URL_SAFE_NO_PAD.decode(text).ok()?;
        let (id_bytes, _) = bytes.split_last_chunk::<CHECKSUM_BYTES>()?;
        let id = match postcard::take_from_bytes::<Dot>(id_bytes).ok()? {
            (dot @ Dot::Keyed(_), _) => Self::Keyed(dot),
            (dot, rest) => Self::At((postcard::from_bytes::<Hlc>(rest).ok()?, dot)),
        };
        // One text per name: padding bytes or longer encodings name nothing.
        (id.to_bytes() == id_bytes).then_some(id)
    }
}

const CHECKSUM_BYTES: usize = 4;
/// Bytes of a place, at most.
const POSITION_BYTES: usize = 80;
