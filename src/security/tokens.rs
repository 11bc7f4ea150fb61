//! Session tokens and API keys. A token has 256 random bits, and only a hash of it is stored.
//! The encoded hash is the id of the session or key: any node can use it to look up the record, but
//! it does not reveal the token. A token cannot be guessed, so the hash needs no key, and tokens
//! stay valid when the cluster secret changes.

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use sha2::{Digest as _, Sha256};
use subtle::ConstantTimeEq as _;
use tertulia_base::rng::Rng;
use zeroize::Zeroizing;

/// The prefix of the setup token, which is derived from the cluster secret.
pub(crate) const SETUP_TOKEN_PREFIX: &str = "ttf_";

const PREFIX_CHARS: usize = 4;
const RANDOM_BYTES: usize = 32;
/// The length to which a token's SHA-256 hash is truncated, which is the length of an id.
const HASH_BYTES: usize = 16;
/// The length of a token: its prefix plus 32 bytes in base64url.
const TOKEN_CHARS: usize = PREFIX_CHARS + 43;
/// The number of 64-bit words that hold a token.
const TOKEN_WORDS: usize = TOKEN_CHARS.div_ceil(8);
/// How many characters after a prefix are redacted as a secret, even if the token is incomplete.
const SECRET_CHARS_MIN: usize = 32;

/// The type of a token. Each type has its own prefix, so that a leaked token can be recognized.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum TokenKind {
    /// A session, `tts_…`.
    Session,
    /// An API key, `ttk_…`.
    ApiKey,
}

impl TokenKind {
    const ALL: [Self; 2] = [Self::Session, Self::ApiKey];

    fn prefix(self) -> &'static str {
        match self {
            Self::Session => "tts_",
            Self::ApiKey => "ttk_",
        }
    }
}

/// A plaintext token, which is shown to its owner only once.
pub struct Token(Zeroizing<String>);

impl Token {
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

/// Redacts the session tokens, API keys and setup tokens in `text`. Errors quote client input, in
/// which a client may have passed a token by mistake.
pub fn redact_tokens(text: &str) -> String {
    let is_token_char = |c: char| c.is_ascii_alphanumeric() || c == '-' || c == '_';
    let mut redacted = String::with_capacity(text.len());
    for part in text.split_inclusive(|c| !is_token_char(c)) {
        let word = part.trim_end_matches(|c| !is_token_char(c));
        let prefixes = TokenKind::ALL.iter().map(|it| it.prefix()).chain([SETUP_TOKEN_PREFIX]);
        let secret_at = prefixes.filter_map(|it| Some(word.find(it)? + PREFIX_CHARS)).min();
        match secret_at.filter(|at| word.len() - at >= SECRET_CHARS_MIN) {
            Some(at) => redacted.extend([&word[..at], "[redacted]", &part[word.len()..]]),
            None => redacted.push_str(part),
        }
    }
    redacted
}

/// Generates a token and returns it with the hash under which it is stored.
pub fn generate_token(kind: TokenKind, rng: &dyn Rng) -> (Token, [u8; HASH_BYTES]) {
    let mut random = Zeroizing::new([0; RANDOM_BYTES]);
    rng.fill(&mut *random);
    // Preallocate, because reallocating would leave a copy of the token in memory.
    let mut text = Zeroizing::new(String::with_capacity(2 * TOKEN_CHARS));
    text.push_str(kind.prefix());
    URL_SAFE_NO_PAD.encode_string(random.as_slice(), &mut text);
    let hash = hash_of(&text);
    (Token(text), hash)
}

/// Returns the kind and hash of a token, or `None` if it is malformed. Does not check that the
/// token exists.
pub fn token_hash(text: &str) -> Option<(TokenKind, [u8; HASH_BYTES])> {
    let kind = TokenKind::ALL.into_iter().find(|kind| text.starts_with(kind.prefix()))?;
    if text.len() != TOKEN_CHARS {
        return None;
    }
    // Decode strictly, so that each token has exactly one encoding and therefore one hash.
    let mut random = Zeroizing::new([0; RANDOM_BYTES]);
    let decoded = URL_SAFE_NO_PAD.decode_slice(&text[PREFIX_CHARS..], &mut *random);
    (decoded == Ok(RANDOM_BYTES)).then(|| (kind, hash_of(text)))
}

/// The kind and hash of a token that a client has presented. The hash itself is a public id, so
/// this can be created only from the token.
#[derive(Clone, Copy)]
pub struct HashedToken(TokenKind, [u8; HASH_BYTES]);

impl HashedToken {
    /// Hashes a token, or returns `None` if it is malformed.
    pub fn new(text: &str) -> Option<Self> {
        token_hash(text).map(|(kind, hash)| Self(kind, hash))
    }

    pub fn into_parts(self) -> (TokenKind, [u8; HASH_BYTES]) {
        (self.0, self.1)
    }
}

/// Hashes tokens and remembers the last one, for a connection that presents it with every request.
#[derive(Default)]
pub struct TokenHasher {
    last: Option<(Zeroizing<[u64; TOKEN_WORDS]>, HashedToken)>,
}

impl TokenHasher {
    /// Returns the same as [`HashedToken::new`].
    pub fn hash(&mut self, text: &str) -> Option<HashedToken> {
        // The clients of a proxy share its connections, so compare in constant time.
        let words = to_words(text)?;
        if let Some((last_words, hashed)) = &self.last
            && bool::from(last_words.as_slice().ct_eq(words.as_slice()))
        {
            return Some(*hashed);
        }

        let hashed = HashedToken::new(text)?;
        self.last = Some((words, hashed));
        Some(hashed)
    }
}

/// Packs a token into words, which take fewer steps to compare than bytes. The last two words
/// overlap. Returns `None` if `text` has the wrong length.
fn to_words(text: &str) -> Option<Zeroizing<[u64; TOKEN_WORDS]>> {
    let bytes = <&[u8; TOKEN_CHARS]>::try_from(text.as_bytes()).ok()?;
    let word = |index: usize| {
        let start = (index * 8).min(TOKEN_CHARS - 8);
        u64::from_ne_bytes(std::array::from_fn(|offset| bytes[start + offset]))
    };
    Some(Zeroizing::new(std::array::from_fn(word)))
}

fn hash_of(text: &str) -> [u8; HASH_BYTES] {
    let hash = Sha256::digest(text.as_bytes());
    hash[..HASH_BYTES].try_into().expect("the slice has the length of the array")
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use crate::keys::tests::hex;
    use tertulia_base::rng::SystemRng;

    #[test]
    fn generated_token_matches_its_stored_hash() {
        for (kind, prefix) in [(TokenKind::Session, "tts_"), (TokenKind::ApiKey, "ttk_")] {
            let (token, hash) = generate_token(kind, &SystemRng);
            assert!(token.as_str().starts_with(prefix));
            assert_eq!(token.as_str().len(), TOKEN_CHARS);
            assert_eq!(token_hash(token.as_str()), Some((kind, hash)));
        }
    }

    #[test]
    fn malformed_token_has_no_hash() {
        let (token, _) = generate_token(TokenKind::Session, &SystemRng);
        let text = token.as_str();
        let non_canonical = format!("{}B", &text[..TOKEN_CHARS - 1]); // nonzero trailing bits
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
            assert!(token_hash(bad).is_none(), "{bad}");
        }
    }

    #[test]
    fn hasher_notices_a_change_of_any_character() {
        let original = format!("tts_{}", "A".repeat(43));
        let mut hasher = TokenHasher::default();
        for index in 0..TOKEN_CHARS {
            let mut changed = original.clone();
            changed.replace_range(index..=index, "E");
            let longer = format!("{original}A");

            for text in [&original, &original, &changed, &changed, &original, &longer] {
                let actual = hasher.hash(text).map(HashedToken::into_parts);
                assert_eq!(actual, token_hash(text), "{text}");
            }
        }
    }

    /// Changing the hash would invalidate every existing session and API key.
    #[test]
    fn hash_matches_golden_value() {
        let text = format!("tts_{}", "A".repeat(43));
        let (kind, hash) = token_hash(&text).unwrap();
        assert_eq!(kind, TokenKind::Session);
        assert_eq!(hex(&hash), GOLDEN_HASH);
    }

    const GOLDEN_HASH: &str = "91c76bff1b3a0b9149d52eaa4b3d651a";
}
