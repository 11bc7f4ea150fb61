//! The encrypted container of a backup file. It knows nothing about what the chunks contain.
//!
//! ```text
//! header: "TERTULIA-BACKUP\n", version (1), scrypt cost (1), salt (32), key check (16), checksum (4)
//! chunk:  is_last (1), length (4, big-endian), AES-256-GCM ciphertext and tag (length)
//! ```
//!
//! Each chunk has its own key, derived from its number, so a chunk that is missing, repeated or out
//! of order fails to decrypt. Only the last chunk is marked as such, which reveals truncation. The
//! checksum only serves to tell a damaged header from a wrong passphrase.
//!
//! This format is frozen. Any change needs a new version.

use super::ciphers::{self, NONCE_BYTES, TAG_BYTES};
use super::keys::subkey;
use super::passwords::normalize;
use super::signing::sha256;
use aes_gcm::Aes256Gcm;
use std::io::{self, Read, Write};
use tertulia_base::env::Rng;
use zeroize::Zeroizing;

const MAGIC: &[u8; 16] = b"TERTULIA-BACKUP\n";
const VERSION: u8 = 1;
/// The base-2 logarithm of scrypt's `N` for new files. It takes 64 MiB.
pub const COST_LOG2: u8 = 16;
/// The highest cost that a reader accepts. It takes 1 GiB.
const COST_LOG2_MAX: u8 = 20;
const BLOCK_SIZE: u32 = 8;
const PARALLELISM: u32 = 2;
const SALT_BYTES: usize = 32;
const CHECKSUM_BYTES: usize = 4;
/// The size of the header up to and including the salt.
const PARAMETERS_BYTES: usize = MAGIC.len() + 2 + SALT_BYTES;
const HEADER_BYTES: usize = PARAMETERS_BYTES + TAG_BYTES + CHECKSUM_BYTES;
const PREFIX_BYTES: usize = 5;
/// The maximum size of a chunk with its tag, which bounds a reader's memory.
const CHUNK_BYTES_MAX: usize = 64 << 20;
/// Each key encrypts only once.
const NONCE: [u8; NONCE_BYTES] = [0; NONCE_BYTES];

/// The reason why a backup cannot be read.
#[derive(Debug, thiserror::Error)]
pub enum ReadError {
    #[error("the file is not a Tertulia backup")]
    NotABackup,
    #[error("the backup has format version {0}, which this version cannot read; upgrade Tertulia")]
    UnknownVersion(u8),
    #[error("the passphrase is wrong")]
    WrongPassphrase,
    #[error("the backup is damaged at or after byte {0}; use another copy")]
    Damaged(u64),
    #[error("the backup is truncated or damaged: it ends too early; use another copy")]
    Truncated,
    #[error(transparent)]
    Io(#[from] io::Error),
}

/// The key of one file.
struct FileKey(Zeroizing<[u8; 32]>);

impl FileKey {
    /// Returns `None` if the cost is out of range.
    fn derive(passphrase: &str, cost_log2: u8, salt: &[u8]) -> Option<Self> {
        let cost_log2 = Some(cost_log2).filter(|it| (1..=COST_LOG2_MAX).contains(it))?;
        let params = scrypt::Params::new(cost_log2, BLOCK_SIZE, PARALLELISM).ok()?;
        let mut key = Zeroizing::new([0; 32]);
        scrypt::scrypt(normalize(passphrase).as_bytes(), salt, &params, &mut *key).ok()?;
        Some(Self(key))
    }

    /// Returns the cipher of a chunk. Number 0 is the header's key check.
    fn cipher(&self, number: u64) -> Aes256Gcm {
        ciphers::cipher(&subkey(&self.0, &[b"tertulia/1 backup", &number.to_be_bytes()]))
    }
}

/// Writes a backup, one chunk at a time.
pub struct Writer<W> {
    output: W,
    key: FileKey,
    number: u64,
}

impl<W: Write> Writer<W> {
    /// Derives the key, which takes a fraction of a second, and writes the header.
    ///
    /// # Errors
    /// Fails if the write fails or the cost is out of range.
    pub fn new(mut output: W, passphrase: &str, cost_log2: u8, rng: &dyn Rng) -> io::Result<Self> {
        let salt = rng.bytes::<SALT_BYTES>();
        let key = FileKey::derive(passphrase, cost_log2, &salt)
            .ok_or_else(|| io::Error::other("the scrypt cost is out of range"))?;

        let parameters = [MAGIC.as_slice(), &[VERSION, cost_log2], &salt].concat();
        let mut header = parameters.clone();
        ciphers::encrypt_into(&key.cipher(0), &NONCE, &parameters, &[], &mut header);
        let checksum = sha256(&header);
        header.extend_from_slice(&checksum[..CHECKSUM_BYTES]);

        output.write_all(&header)?;
        Ok(Self { output, key, number: 0 })
    }

    /// Appends a chunk.
    ///
    /// # Errors
    /// Fails if the write fails or the chunk has 64 MiB or more.
    pub fn write(&mut self, plaintext: &[u8]) -> io::Result<()> {
        self.write_chunk(plaintext, false)
    }

    /// Marks the backup as complete, and returns the output.
    ///
    /// # Errors
    /// Fails if the write fails.
    pub fn finish(mut self) -> io::Result<W> {
        self.write_chunk(&[], true).map(|()| self.output)
    }

    fn write_chunk(&mut self, plaintext: &[u8], is_last: bool) -> io::Result<()> {
        let length = plaintext.len() + TAG_BYTES;
        if length > CHUNK_BYTES_MAX {
            return Err(io::Error::other("a chunk is too large"));
        }

        let prefix = [[u8::from(is_last)].as_slice(), &(length as u32).to_be_bytes()].concat();
        let mut chunk = prefix.clone();
        self.number += 1;
        let cipher = self.key.cipher(self.number);
        ciphers::encrypt_into(&cipher, &NONCE, &prefix, plaintext, &mut chunk);
        self.output.write_all(&chunk)
    }
}

/// Reads a backup, one authenticated chunk at a time.
pub struct Reader<R> {
    input: R,
    key: FileKey,
    number: u64,
    offset: u64,
    is_finished: bool,
}

impl<R: Read> Reader<R> {
    /// Reads the header and checks the passphrase.
    ///
    /// # Errors
    /// See [`ReadError`].
    pub fn new(mut input: R, passphrase: &str) -> Result<Self, ReadError> {
        let header = read_up_to(&mut input, HEADER_BYTES)?;
        if !header.starts_with(MAGIC) {
            return Err(ReadError::NotABackup);
        }
        if header.len() < HEADER_BYTES {
            return Err(ReadError::Truncated);
        }

        let (fields, checksum) = header.split_at(HEADER_BYTES - CHECKSUM_BYTES);
        // A later version must keep the checksum here, so that it is not reported as damage.
        if sha256(fields)[..CHECKSUM_BYTES] != *checksum {
            return Err(ReadError::Damaged(0));
        }

        let (parameters, key_check) = fields.split_at(PARAMETERS_BYTES);
        let version = header[MAGIC.len()];
        let cost_log2 = header[MAGIC.len() + 1];
        if version != VERSION {
            return Err(ReadError::UnknownVersion(version));
        }

        let key = FileKey::derive(passphrase, cost_log2, &parameters[MAGIC.len() + 2..])
            .ok_or(ReadError::Damaged(0))?;
        ciphers::decrypt(&key.cipher(0), &NONCE, parameters, key_check)
            .ok_or(ReadError::WrongPassphrase)?;

        Ok(Self { input, key, number: 0, offset: HEADER_BYTES as u64, is_finished: false })
    }

    /// Returns the number of bytes that have been read and authenticated.
    pub fn offset(&self) -> u64 {
        self.offset
    }

    /// Returns the next chunk, or `None` once the whole file has proved to be intact.
    ///
    /// # Errors
    /// See [`ReadError`].
    pub fn read(&mut self) -> Result<Option<Vec<u8>>, ReadError> {
        if self.is_finished {
            return Ok(None);
        }

        let prefix = read_up_to(&mut self.input, PREFIX_BYTES)?;
        let [is_last, length @ ..] =
            <[u8; PREFIX_BYTES]>::try_from(prefix.as_slice()).map_err(|_| ReadError::Truncated)?;
        let length = u32::from_be_bytes(length) as usize;
        if length > CHUNK_BYTES_MAX {
            return Err(ReadError::Damaged(self.offset));
        }

        let ciphertext = read_up_to(&mut self.input, length)?;
        if ciphertext.len() < length {
            return Err(ReadError::Truncated);
        }

        self.number += 1;
        let plaintext =
            ciphers::decrypt(&self.key.cipher(self.number), &NONCE, &prefix, &ciphertext)
                .ok_or(ReadError::Damaged(self.offset))?;
        self.offset += (PREFIX_BYTES + length) as u64;

        if is_last == 0 {
            return Ok(Some(plaintext));
        }

        // Nothing may follow the last chunk.
        self.is_finished = read_up_to(&mut self.input, 1)?.is_empty();
        if self.is_finished { Ok(None) } else { Err(ReadError::Damaged(self.offset)) }
    }
}

/// Reads `count` bytes, or fewer at the end of the input.
fn read_up_to(input: &mut impl Read, count: usize) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::with_capacity(count);
    input.take(count as u64).read_to_end(&mut bytes).map(|_| bytes)
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;
    use tertulia_base::rng::SystemRng;

    const PASSPHRASE: &str = "contrase\u{f1}a de prueba";
    const CHUNKS: [&[u8]; 3] = [b"first", b"again", b"third"];
    const CHUNK_BYTES: usize = PREFIX_BYTES + 5 + TAG_BYTES;

    fn backup() -> Vec<u8> {
        let mut writer = Writer::new(Vec::new(), PASSPHRASE, 1, &SystemRng).unwrap();
        CHUNKS.iter().for_each(|chunk| writer.write(chunk).unwrap());
        writer.finish().unwrap()
    }

    fn read(file: &[u8], passphrase: &str) -> Result<Vec<Vec<u8>>, ReadError> {
        let mut reader = Reader::new(file, passphrase)?;
        std::iter::from_fn(|| reader.read().transpose()).collect()
    }

    #[test]
    fn only_the_passphrase_opens_a_backup() {
        let file = backup();
        assert_eq!(read(&file, PASSPHRASE).unwrap(), CHUNKS);
        assert_eq!(read(&file, "contrasen\u{303}a de prueba").unwrap(), CHUNKS);
        assert!(matches!(read(&file, "another one"), Err(ReadError::WrongPassphrase)));
        assert!(!file.windows(5).any(|it| CHUNKS.contains(&it)));
    }

    #[test]
    fn every_flipped_bit_is_reported_as_damage() {
        let file = backup();
        for bit in 0..8 * file.len() {
            let mut damaged = file.clone();
            damaged[bit / 8] ^= 1 << (bit % 8);
            match read(&damaged, PASSPHRASE) {
                Err(ReadError::NotABackup) => assert!(bit / 8 < MAGIC.len()),
                Err(ReadError::Damaged(offset)) => assert!(offset <= bit as u64 / 8),
                Err(ReadError::Truncated) => {}
                other => panic!("bit {bit}: {other:?}"),
            }
        }
    }

    #[test]
    fn truncation_at_every_byte_is_detected() {
        let file = backup();
        for length in MAGIC.len()..file.len() {
            let result = read(&file[..length], PASSPHRASE);
            assert!(matches!(result, Err(ReadError::Truncated)), "{length}: {result:?}");
        }
    }

    #[test]
    fn chunks_cannot_be_reordered_dropped_repeated_or_replaced() {
        let file = backup();
        let other = backup();
        let split = |file: &[u8]| -> Vec<Vec<u8>> {
            file[HEADER_BYTES..].chunks(CHUNK_BYTES).map(<[u8]>::to_vec).collect()
        };
        let chunks = [split(&file), split(&other)].concat();
        let read_in = |order: &[usize]| {
            let mut edited = file[..HEADER_BYTES].to_vec();
            order.iter().for_each(|index| edited.extend(&chunks[*index]));
            read(&edited, PASSPHRASE)
        };
        assert!(read_in(&[0, 1, 2, 3]).is_ok());
        let orders: [&[usize]; 6] = [
            &[1, 0, 2, 3],
            &[0, 2, 3],
            &[0, 1, 3],
            &[0, 0, 1, 2, 3],
            &[0, 5, 2, 3],
            &[0, 1, 2, 3, 3],
        ];
        for order in orders {
            assert!(matches!(read_in(order), Err(ReadError::Damaged(_))), "{order:?}");
        }
    }

    #[test]
    fn later_version_and_excessive_cost_are_rejected() {
        let with_byte = |index: usize, value: u8| {
            let mut file = backup();
            let end = HEADER_BYTES - CHECKSUM_BYTES;
            file[index] = value;
            let checksum = sha256(&file[..end]);
            file[end..HEADER_BYTES].copy_from_slice(&checksum[..CHECKSUM_BYTES]);
            read(&file, PASSPHRASE)
        };
        assert!(matches!(with_byte(MAGIC.len(), 2), Err(ReadError::UnknownVersion(2))));
        assert!(matches!(with_byte(MAGIC.len() + 1, 40), Err(ReadError::Damaged(0))));
    }
}
