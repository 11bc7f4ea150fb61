//! Session tokens and API keys: 256 random bits, of which only a keyed hash is stored. The hash as text is
//! the id of the session or the key: with it any node finds the record, but it does not reveal the token.

use super::keys::Keys;
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use tertulia_base::rng::Rng;
use zeroize::Zeroizing;

const PREFIX_CHARS: usize = 4;
const RANDOM_BYTES: usize = 32;
/// Bytes of a token's keyed hash: of HMAC-SHA-256, as many as an id has.
const HASH_BYTES: usize = 16;
/// Characters of a token: its prefix and 32 bytes in base64url.
const TOKEN_CHARS: usize = PREFIX_CHARS + 43;

/// What a token stands for; its first characters tell, so that a leaked one is recognised.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum TokenKind {
    /// A session, `tts_…`.
    Session,
    /// An API key, `ttk_…`.
    ApiKey,
}

impl TokenKind {
    fn prefix(self) -> &'static str {
        match self {
            Self::Session => "tts_",
            Self::ApiKey => "ttk_",
        }
    }

    fn byte(self) -> u8 {
        match self {
            Self::Session => 1,
            Self::ApiKey => 2,
        }
    }
}

/// A token's text, which its owner sees once.
pub struct Token(Zeroizing<String>);

impl Token {
    /// The text.
    #[must_use]
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl Keys {
    /// Draws a fresh token. Answers it and the keyed hash under which it is stored.
    #[must_use]
    pub fn generate_token(&self, kind: TokenKind, rng: &dyn Rng) -> (Token, [u8; HASH_BYTES]) {
        let mut random = Zeroizing::new([0; RANDOM_BYTES]);
        rng.fill(&mut *random);
        // With all its room from the start, the text is never moved and left behind.
        let mut text = Zeroizing::new(String::with_capacity(2 * TOKEN_CHARS));
        text.push_str(kind.prefix());
        URL_SAFE_NO_PAD.encode_string(random.as_slice(), &mut text);
        let hash = self.hash_of(kind, &text);
        (Token(text), hash)
    }

    /// The kind and the keyed hash of a token's text; `None` when it is not shaped like one. Says
    /// nothing about whether such a token exists.
    #[must_use]
    pub fn token_hash(&self, text: &str) -> Option<(TokenKind, [u8; HASH_BYTES])> {
        let kind = [TokenKind::Session, TokenKind::ApiKey]
            .into_iter()
            .find(|kind| text.starts_with(kind.prefix()))?;
        if text.len() != TOKEN_CHARS {
            return None;
        }
        // Strict: a token has one text, so that no second one hashes to something else.
        let mut random = Zeroizing::new([0; RANDOM_BYTES]);
        let decoded = URL_SAFE_NO_PAD.decode_slice(&text[PREFIX_CHARS..], &mut *random);
        (decoded == Ok(RANDOM_BYTES)).then(|| (kind, self.hash_of(kind, text)))
    }

    fn hash_of(&self, kind: TokenKind, text: &str) -> [u8; HASH_BYTES] {
        let hash = self.token.mac_joined(&[&[kind.byte()], text.as_bytes()]);
        hash[..HASH_BYTES].try_into().expect("the slice has the length of the array")
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use crate::keys::tests::{golden_keys, hex};
    use crate::{ClusterSecret, Keys};
    use tertulia_base::rng::SystemRng;

    #[test]
    fn generated_token_matches_its_stored_hash() {
        let keys = golden_keys();
        for (kind, prefix) in [(TokenKind::Session, "tts_"), (TokenKind::ApiKey, "ttk_")] {
            let (token, hash) = keys.generate_token(kind, &SystemRng);
            assert!(token.as_str().starts_with(prefix));
            assert_eq!(token.as_str().len(), TOKEN_CHARS);
            assert_eq!(keys.token_hash(token.as_str()), Some((kind, hash)));
            let other_keys = Keys::derive(&ClusterSecret::generate(&SystemRng), "prod");
            assert_ne!(other_keys.token_hash(token.as_str()).unwrap().1, hash);
        }
    }

    #[test]
    fn malformed_token_has_no_hash() {
        let keys = golden_keys();
        let (token, _) = keys.generate_token(TokenKind::Session, &SystemRng);
        let text = token.as_str();
        let non_canonical = format!("{}B", &text[..TOKEN_CHARS - 1]); // bits beyond 32 bytes
        for bad in [
            "",
            "tts_",
            &text[1..],
            &text[..TOKEN_CHARS - 1],
            &format!("{text}A"),
            &format!("{text}="),
            &format!("TTS_{}", &text[4..]),
            &format!("ttx_{}", &text[4..]),
            &format!("tts_é{}", &text[6..]),
            &format!("tts_+{}", &text[5..]),
            &non_canonical,
        ] {
            assert!(keys.token_hash(bad).is_none(), "{bad}");
        }
    }

    /// Changing the hash ends every session and API key.
    #[test]
    fn hash_matches_golden_value() {
        let text = format!("tts_{}", "A".repeat(43));
        let (kind, hash) = golden_keys().token_hash(&text).unwrap();
        assert_eq!(kind, TokenKind::Session);
        assert_eq!(hex(&hash), GOLDEN_HASH);
    }

    const GOLDEN_HASH: &str = "009a31ab79a9d4cd487e6b8beef8ea5f";
}
