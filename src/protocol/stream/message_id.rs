//! The names that clients know messages by.

use super::Place;
use crate::base::encode::encode;
use crate::base::hlc::Hlc;
use crate::base::ids::Generation;
use crate::crdt::dot::Dot;
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use serde::{Deserialize, Serialize};

/// A message's name within its stream. A keyed message is named by its dot alone, as replicas may have it
/// under different stamps. The names of other messages include the stamp, so that they are found without a
/// search.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum MessageId {
    /// By dot.
    Keyed(Dot),
    /// By place.
    At(Place),
}

impl MessageId {
    /// The name of the message at a place.
    #[must_use]
    pub fn of(place: Place) -> Self {
        if matches!(place.1, Dot::Keyed(_)) { Self::Keyed(place.1) } else { Self::At(place) }
    }

    /// Its dot.
    #[must_use]
    pub fn dot(self) -> Dot {
        match self {
            Self::Keyed(dot) | Self::At((_, dot)) => dot,
        }
    }

    /// Its text for clients. It ends with a checksum of the stream's generation: dots count anew in each
    /// stream, and the id of one queue's message must not name a message of another queue.
    #[must_use]
    pub fn text(self, stream: Generation) -> String {
        self.marked(mark_of(stream))
    }

    fn marked(self, mark: StreamChecksum) -> String {
        let mut bytes = match self {
            Self::Keyed(dot) => dot.to_bytes(),
            Self::At((hlc, dot)) => encode(&(dot, hlc), PLACE_BYTES),
        };
        bytes.extend(mark);
        URL_SAFE_NO_PAD.encode(bytes)
    }

    /// Parses what [`MessageId::text`] wrote for the same stream.
    #[must_use]
    pub fn parse(text: &str, stream: Generation) -> Option<Self> {
        Self::read(text).filter(|(_, mark)| *mark == mark_of(stream)).map(|(id, _)| id)
    }

    /// Whether a text is what [`MessageId::text`] writes for another stream.
    #[must_use]
    pub fn is_of_another(text: &str, stream: Generation) -> bool {
        Self::read(text).is_some_and(|(_, mark)| mark != mark_of(stream))
    }

    fn read(text: &str) -> Option<(Self, StreamChecksum)> {
        let bytes = URL_SAFE_NO_PAD.decode(text).ok()?;
        let (name, mark) = bytes.split_last_chunk()?;
        let id = match postcard::take_from_bytes::<Dot>(name).ok()? {
            (dot @ Dot::Keyed(_), []) => Self::Keyed(dot),
            (Dot::Keyed(_), _) => return None,
            (dot, rest) => Self::At((postcard::from_bytes::<Hlc>(rest).ok()?, dot)),
        };
        // One text per name: padding bytes or longer encodings name nothing.
        (id.marked(*mark) == text).then_some((id, *mark))
    }
}

type StreamChecksum = [u8; 4];

fn mark_of(stream: Generation) -> StreamChecksum {
    crc32c::crc32c(&stream.0).to_le_bytes()
}

/// Bytes of a place, at most.
const PLACE_BYTES: usize = 80;
