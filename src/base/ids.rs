//! Identifiers as types, so that one kind is never passed for another.

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use serde::{Deserialize, Serialize};
use std::fmt;

use super::rng::Rng;

/// A data directory's identity: 64 random bits minted with it. An empty disk is a new node [R1].
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct NodeId(pub u64);

impl NodeId {
    /// Parses what `Display` writes.
    #[must_use]
    pub fn parse(text: &str) -> Option<Self> {
        let is_digit = |c: u8| matches!(c, b'0'..=b'9' | b'a'..=b'f');
        let is_valid = text.len() == 16 && text.bytes().all(is_digit);
        is_valid.then(|| u64::from_str_radix(text, 16).ok().map(Self)).flatten()
    }
}

impl fmt::Display for NodeId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:016x}", self.0)
    }
}

impl fmt::Debug for NodeId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "NodeId({self})")
    }
}

/// A start of a data directory, fsynced before the node does anything else: greater than that of every start
/// before, also of those that a directory put back from a copy has forgotten. The time in seconds since 1970,
/// where the clock is right.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Incarnation(pub u64);

macro_rules! random_id {
    ($(#[$doc:meta])* $name:ident) => {
        $(#[$doc])*
        #[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
        pub struct $name(pub [u8; 16]);

        impl $name {
            /// Draws a fresh id of 128 random bits.
            #[must_use]
            pub fn random(rng: &dyn Rng) -> Self {
                Self(rng.bytes())
            }

            /// Parses the 22 characters of base64url that `Display` writes.
            #[must_use]
            pub fn parse(text: &str) -> Option<Self> {
                URL_SAFE_NO_PAD.decode(text).ok()?.try_into().ok().map(Self)
            }
        }

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str(&URL_SAFE_NO_PAD.encode(self.0))
            }
        }

        impl fmt::Debug for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                write!(f, concat!(stringify!($name), "({})"), self)
            }
        }
    };
}

random_id!(
    /// One creation of a name; all data is keyed by it, never by the name [R39].
    Generation
);
random_id!(
    /// A user. A re-created user of the same name has another id and inherits nothing [H55].
    UserId
);
random_id!(
    /// A session, as its owner sees it in lists. No credential.
    SessionId
);
random_id!(
    /// An API key, as its owner sees it in lists. No credential.
    ApiKeyId
);
random_id!(
    /// One receive request; only its own extends, confirmations and retries reuse it [F9].
    RequesterId
);
random_id!(
    /// A reader of a stream: the generation of a subscription's record, or [`Self::QUEUE`].
    SubscriptionId
);
random_id!(
    /// A link: the one-way connection between two streams along which the broker copies messages.
    LinkId
);

impl LinkId {
    const DEAD_LETTERS: [u8; 4] = *b"dead";

    /// The id of a link to a dead-letter queue, from a hash of its two ends.
    #[must_use]
    pub fn for_dead_letters(mut hash: [u8; 16]) -> Self {
        hash[..Self::DEAD_LETTERS.len()].copy_from_slice(&Self::DEAD_LETTERS);
        Self(hash)
    }

    /// Whether this may be a link to a dead-letter queue. One other link in 2^32 looks like one.
    #[must_use]
    pub fn may_carry_dead_letters(self) -> bool {
        self.0.starts_with(&Self::DEAD_LETTERS)
    }
}

/// Bytes of a [`RequesterId`] that differ between the tries of one request.
const ATTEMPT_BYTES: usize = 4;

impl RequesterId {
    /// Another try of this request, which may come through another node: no two tries draw one ballot,
    /// as each replica remembers only what it granted itself [F26, R24].
    #[must_use]
    pub fn new_attempt(self, rng: &dyn Rng) -> Self {
        let Self(mut bytes) = Self::random(rng);
        bytes[ATTEMPT_BYTES..].copy_from_slice(&self.0[ATTEMPT_BYTES..]);
        Self(bytes)
    }

    /// Whether both are tries of one request.
    #[must_use]
    pub fn is_attempt_of(self, request: Self) -> bool {
        self.0[ATTEMPT_BYTES..] == request.0[ATTEMPT_BYTES..]
    }
}

impl SubscriptionId {
    /// The one reader of a queue.
    pub const QUEUE: Self = Self([0; 16]);

    /// The reader that a subscription's record names.
    #[must_use]
    pub fn from_generation(subscription: Generation) -> Self {
        Self(subscription.0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::rng::SystemRng;

    #[test]
    fn id_round_trips_through_string() {
        let id = Generation::random(&SystemRng);
        assert_eq!(Generation::parse(&id.to_string()), Some(id));
        assert_eq!(id.to_string().len(), 22);
        assert_eq!(Generation::parse("short"), None);
    }
}
