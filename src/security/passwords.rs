//! Password hashing with scrypt.
//!
//! One hash needs 32 MiB and a core for a quarter of a second, so concurrency and queue length are
//! limited, and further requests are rejected. Every verification runs scrypt exactly once, so its
//! timing does not reveal which users exist.

use scrypt::password_hash::phc::{Output, PasswordHash, Salt};
use scrypt::password_hash::{PasswordHasher as _, PasswordVerifier as _};
use scrypt::{Params, Scrypt, phc::ALG_ID};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use tertulia_base::boxed;
use tertulia_base::env::{Spawn, blocking};
use tertulia_base::limits::{PASSWORD_HASH_CONCURRENCY, PASSWORD_HASH_QUEUE_MAX};
use tertulia_base::rng::Rng;
use tokio::sync::Semaphore;
use unicode_normalization::UnicodeNormalization as _;
use zeroize::Zeroizing;

const BLOCK_SIZE: u32 = 8;
/// The scrypt parameter `p`. The passes run sequentially.
const PARALLELISM: u32 = 3;
const SALT_BYTES: usize = 16;
/// Maximum memory that a stored hash may require, so that a corrupt hash cannot exhaust the
/// machine.
const MEMORY_BYTES_MAX: u64 = 512 << 20;
/// Maximum `p` that a stored hash may specify.
const PARALLELISM_MAX: u32 = 4;

/// The hashing queue is full. The caller should retry later.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("too many password checks are in progress")]
pub struct HashQueueFull;

/// Hashes and verifies passwords.
pub struct Passwords {
    params: Params,
    spawn: Arc<dyn Spawn>,
    rng: Arc<dyn Rng>,
    /// Used in place of the hash of an unknown user. It is random, so no password matches.
    dummy_hash: PasswordHash,
    /// Limits the hashes that are running or queued. The permit moves into the job, so a canceled
    /// caller frees no capacity while its job is still running.
    admitted: Arc<Semaphore>,
    /// Limits the running hashes, by default to `PASSWORD_HASH_CONCURRENCY`.
    running: Arc<Semaphore>,
    hash_count: AtomicU64,
}

impl Passwords {
    /// Creates a hasher with N = 2^`cost_log2`, r = 8 and p = 3.
    ///
    /// # Panics
    /// Panics if these parameters need more than 512 MiB.
    pub fn new(cost_log2: u8, spawn: Arc<dyn Spawn>, rng: Arc<dyn Rng>) -> Self {
        let params = Params::new(cost_log2, BLOCK_SIZE, PARALLELISM)
            .expect("r = 8 and p = 3 are valid for every practical cost");
        let dummy_hash = new_dummy_hash(params, &*rng);
        assert!(is_supported(&dummy_hash), "a password hash must not need more than 512 MiB");
        Self {
            params,
            spawn,
            rng,
            dummy_hash,
            admitted: Arc::new(Semaphore::new(PASSWORD_HASH_CONCURRENCY + PASSWORD_HASH_QUEUE_MAX)),
            running: Arc::new(Semaphore::new(PASSWORD_HASH_CONCURRENCY)),
            hash_count: AtomicU64::new(0),
        }
    }

    /// Sets the number of concurrent hashes, overriding [`PASSWORD_HASH_CONCURRENCY`].
    pub fn with_concurrency(self, concurrency: usize) -> Self {
        Self { running: Arc::new(Semaphore::new(concurrency)), ..self }
    }

    /// Hashes a password and returns the PHC string to store.
    ///
    /// # Errors
    /// Returns [`HashQueueFull`] if the queue is full.
    #[boxed]
    pub async fn hash(&self, password: &str) -> Result<String, HashQueueFull> {
        let scrypt = Scrypt::new_with_params(self.params);
        let salt: [u8; SALT_BYTES] = self.rng.bytes();
        self.run(password, move |password| {
            scrypt
                .hash_password_with_salt(password, &salt)
                .expect("scrypt accepts any password with a 16-byte salt")
                .to_string()
        })
        .await
    }

    /// Returns whether `password` matches the PHC string. If `phc` is `None` (an unknown user) or
    /// invalid, this does the same amount of work and returns `false`.
    ///
    /// # Errors
    /// Returns [`HashQueueFull`] if the queue is full.
    #[boxed]
    pub async fn verify(&self, password: &str, phc: Option<&str>) -> Result<bool, HashQueueFull> {
        let stored = phc.and_then(|phc| PasswordHash::new(phc).ok()).filter(is_supported);
        let is_known = stored.is_some();
        let hash = stored.unwrap_or_else(|| self.dummy_hash.clone());
        self.run(password, move |password| {
            // `verify_password` takes the parameters from the hash and compares in constant time.
            let is_match = Scrypt::default().verify_password(password, &hash).is_ok();
            is_match & is_known
        })
        .await
    }

    /// Returns how many times scrypt has run.
    pub fn hash_count(&self) -> u64 {
        self.hash_count.load(Ordering::Relaxed)
    }

    async fn run<T: Send + 'static>(
        &self,
        password: &str,
        work: impl FnOnce(&[u8]) -> T + Send + 'static,
    ) -> Result<T, HashQueueFull> {
        let admitted = Arc::clone(&self.admitted).try_acquire_owned().map_err(|_| HashQueueFull)?;
        let running = Arc::clone(&self.running)
            .acquire_owned()
            .await
            .expect("this semaphore is never closed");

        let password = normalize(password);
        self.hash_count.fetch_add(1, Ordering::Relaxed);
        metrics::counter!("tertulia_password_hashes_total").increment(1);

        let work = move || {
            let _permits = (admitted, running);
            work(password.as_bytes())
        };
        Ok(blocking(&*self.spawn, work).await)
    }
}

/// Normalizes a password to Unicode NFC (RFC 8265), because keyboards encode `ñ` as either one or
/// two code points.
pub(super) fn normalize(password: &str) -> Zeroizing<String> {
    // NFC at most triples the length. Reallocating would leave copies of the password in memory.
    let mut normalized = Zeroizing::new(String::with_capacity(3 * password.len()));
    normalized.extend(password.nfc());
    normalized
}

fn new_dummy_hash(params: Params, rng: &dyn Rng) -> PasswordHash {
    PasswordHash {
        algorithm: ALG_ID,
        version: None,
        params: params.try_into().expect("the scrypt parameters fit in a PHC string"),
        salt: Some(Salt::new(&rng.bytes::<SALT_BYTES>()).expect("16 bytes is a valid salt length")),
        hash: Some(Output::new(&rng.bytes::<32>()).expect("32 bytes is a valid hash length")),
    }
}

/// Returns whether `hash` is a complete scrypt hash within the resource limits. Its parameters may
/// differ from the current ones.
fn is_supported(hash: &PasswordHash) -> bool {
    let param = |name: &str| hash.params.get_decimal(name);
    let (Some(cost_log2), Some(block_size), Some(parallelism)) =
        (param("ln"), param("r"), param("p"))
    else {
        return false;
    };

    let memory = 1u64
        .checked_shl(cost_log2)
        .and_then(|blocks| blocks.checked_mul(128 * u64::from(block_size)));
    hash.algorithm == ALG_ID
        && hash.version.is_none()
        && hash.salt.is_some()
        && hash.hash.is_some()
        && (1..=PARALLELISM_MAX).contains(&parallelism)
        && memory.is_some_and(|bytes| (1..=MEMORY_BYTES_MAX).contains(&bytes))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use futures_util::future::BoxFuture;
    use futures_util::poll;
    use std::sync::Mutex;
    use tertulia_base::env::SystemSpawn;
    use tertulia_base::rng::SystemRng;

    fn passwords(cost_log2: u8) -> Passwords {
        Passwords::new(cost_log2, Arc::new(SystemSpawn), Arc::new(SystemRng))
    }

    /// Queues blocking work until `run_all` is called.
    #[derive(Default)]
    struct DeferredSpawn(Mutex<Vec<Box<dyn FnOnce() + Send>>>);

    impl DeferredSpawn {
        fn waiting(&self) -> usize {
            self.0.lock().unwrap().len()
        }

        fn run_all(&self) {
            for work in std::mem::take(&mut *self.0.lock().unwrap()) {
                work();
            }
        }
    }

    impl Spawn for DeferredSpawn {
        fn task(&self, _: BoxFuture<'static, ()>) {}
        fn blocking(&self, work: Box<dyn FnOnce() + Send>) {
            self.0.lock().unwrap().push(work);
        }
        fn dedicated(&self, _: &'static str, _: BoxFuture<'static, ()>) {}
    }

    #[tokio::test]
    async fn every_verification_runs_scrypt_once() {
        let passwords = passwords(6);
        let phc = passwords.hash("correct horse").await.unwrap();
        assert!(phc.starts_with("$scrypt$ln=6,r=8,p=3$"), "{phc}");
        assert_eq!(passwords.hash_count(), 1);
        let checks = [
            ("correct horse", Some(phc.as_str()), true),
            ("correct horsf", Some(&phc), false),
            ("", Some(&phc), false),
            ("correct horse", None, false),
            ("correct horse", Some("no phc"), false),
        ];
        for (runs, (password, phc, expected)) in (2..).zip(checks) {
            assert_eq!(passwords.verify(password, phc).await, Ok(expected));
            assert_eq!(passwords.hash_count(), runs);
        }
    }

    #[tokio::test]
    async fn hashes_are_salted() {
        let passwords = passwords(4);
        let first = passwords.hash("same").await.unwrap();
        assert_ne!(first, passwords.hash("same").await.unwrap());
    }

    #[tokio::test]
    async fn hashes_with_other_costs_verify() {
        let phc = passwords(5).hash("pässword").await.unwrap();
        assert_eq!(passwords(7).verify("pässword", Some(&phc)).await, Ok(true));
        // Generated by passlib with N = 2^16.
        let foreign = "$scrypt$ln=16,r=8,p=1$aM15713r3Xsvxbi31lqr1Q$nFNh2CVHVjNldFVKDHDlm4CbdRSCdEBsjjJxD+iCs5E";
        assert_eq!(passwords(4).verify("password", Some(foreign)).await, Ok(true));
    }

    #[test]
    fn hash_with_unsupported_parameters_is_rejected() {
        let tail = "$aM15713r3Xsvxbi31lqr1Q$nFNh2CVHVjNldFVKDHDlm4CbdRSCdEBsjjJxD+iCs5E";
        let is_accepted =
            |head: &str| is_supported(&PasswordHash::new(&format!("{head}{tail}")).unwrap());
        assert!(is_accepted("$scrypt$ln=17,r=8,p=1"));
        assert!(is_accepted("$scrypt$ln=19,r=8,p=1"));
        for bad in [
            "$scrypt$ln=20,r=8,p=1",
            "$scrypt$ln=63,r=8,p=1",
            "$scrypt$ln=64,r=8,p=1",
            "$scrypt$ln=17,r=4294967295,p=1",
            "$scrypt$ln=17,r=0,p=1",
            "$scrypt$ln=17,r=8,p=5",
            "$scrypt$ln=17,r=8",
            "$argon2id$ln=17,r=8,p=1",
        ] {
            assert!(!is_accepted(bad), "{bad}");
        }
    }

    #[tokio::test]
    async fn concurrency_and_queue_are_bounded() {
        let deferred = Arc::new(DeferredSpawn::default());
        let spawn = Arc::clone(&deferred) as Arc<dyn Spawn>;
        let passwords = Passwords::new(4, spawn, Arc::new(SystemRng));
        let mut callers: Vec<_> = (0..PASSWORD_HASH_CONCURRENCY + PASSWORD_HASH_QUEUE_MAX)
            .map(|_| Box::pin(passwords.hash("x")))
            .collect();
        for caller in &mut callers {
            assert!(poll!(caller).is_pending());
        }
        assert_eq!(deferred.waiting(), PASSWORD_HASH_CONCURRENCY);
        assert_eq!(passwords.hash("x").await, Err(HashQueueFull));
        assert_eq!(passwords.verify("x", None).await, Err(HashQueueFull));

        // Canceling a running hash frees no capacity until the job finishes.
        drop(callers.remove(0));
        assert_eq!(passwords.hash("x").await, Err(HashQueueFull));
        // Canceling a queued hash does free capacity.
        drop(callers.pop());
        let mut late = Box::pin(passwords.verify("x", None));
        assert!(poll!(&mut late).is_pending());

        while !callers.is_empty() {
            deferred.run_all();
            let mut pending = Vec::new();
            for mut caller in callers {
                if poll!(&mut caller).is_pending() {
                    pending.push(caller);
                }
                assert!(deferred.waiting() <= PASSWORD_HASH_CONCURRENCY);
            }
            callers = pending;
        }
        assert!(poll!(&mut late).is_pending());
        deferred.run_all();
        assert_eq!(late.await, Ok(false));
    }
}
