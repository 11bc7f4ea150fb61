//! Authentication and authorization: users, sessions, API keys, permissions and rate limits.

pub mod api_keys;
mod claims;
mod credentials;
pub(super) mod deleted_users;
pub(super) mod first_admin;
pub(super) mod last_admin;
mod logins;
mod name_limits;
pub mod oidc;
pub(super) mod password_cache;
mod passwords;
pub mod permissions;
pub mod quotas;
pub(super) mod rate_limits;
pub mod sessions;
pub mod signatures;
mod task_creators;
pub mod users;

use super::records::Records;
use super::{BrokerDeps, BrokerSettings};
use parking_lot::Mutex;
use password_cache::PasswordCache;
use rate_limits::RateLimiter;
use std::net::IpAddr;
use std::sync::Arc;
use tertulia_base::env::{Clock, Rng};
use tertulia_base::ids::UserId;
use tertulia_base::limits;
use tertulia_metadata::{Catalog, KeyLocks, Layouts, Registers};
use tertulia_security::{Keys, Passwords};

/// Manages users and their credentials, and authorizes callers.
pub struct Access {
    records: Arc<Records>,
    catalog: Arc<Catalog>,
    registers: Arc<Registers>,
    keys: Arc<Keys>,
    passwords: Arc<Passwords>,
    token_verifier: Option<Arc<dyn oidc::TokenVerifier>>,
    layouts: Arc<Layouts>,
    clock: Arc<dyn Clock>,
    /// Cached because the system clock reads it from a file.
    kernel_boot_id: u64,
    rng: Arc<dyn Rng>,
    settings: BrokerSettings,
    password_cache: PasswordCache,
    over_limit_users: sessions::OverLimitUsers,
    login_limiter: logins::LoginLimiter,
    hash_limiter: logins::HashLimiter,
    /// Counts the requests of users that have a request quota.
    request_rate: RateLimiter<UserId>,
    /// See [`Self::lock_creations`].
    creation_locks: KeyLocks,
    /// Counts password checks per address.
    login_rate: RateLimiter<IpAddr>,
    /// Counts the OIDC tokens per address that failed verification.
    invalid_token_rate: RateLimiter<IpAddr>,
    /// Counts wrong request signatures per address.
    invalid_signature_rate: RateLimiter<IpAddr>,
    signing_keys: signatures::SigningKeys,
    /// Counts the requests per OIDC subject whose username belongs to another subject.
    name_conflict_rate: RateLimiter<Vec<u8>>,
    /// Counts registrations per address.
    registration_rate: RateLimiter<IpAddr>,
    /// Held during changes that may remove the last administrator or promote the first, so that two
    /// administrators cannot both succeed in removing each other concurrently.
    pub(super) admin_lock: tokio::sync::Mutex<()>,
    missing_users: deleted_users::MissingUsers,
    /// When this node first noticed that the cluster has no administrator, in ms on the boot-time
    /// clock.
    no_admin_since_ms: Mutex<Option<u64>>,
}

impl Access {
    pub(super) fn new(deps: &BrokerDeps, records: &Arc<Records>) -> Self {
        Self {
            records: records.clone(),
            catalog: deps.registers.catalog().clone(),
            registers: deps.registers.clone(),
            keys: deps.keys.clone(),
            passwords: deps.passwords.clone(),
            token_verifier: deps.token_verifier.clone(),
            layouts: deps.replication.coordinator.layouts().clone(),
            clock: deps.clock.clone(),
            kernel_boot_id: deps.clock.kernel_boot_id(),
            rng: deps.rng.clone(),
            settings: deps.settings.clone(),
            password_cache: PasswordCache::new(&*deps.rng),
            over_limit_users: sessions::OverLimitUsers::default(),
            login_limiter: logins::LoginLimiter::new(&deps.registers, deps.clock.clone()),
            hash_limiter: logins::HashLimiter::default(),
            request_rate: RateLimiter::new(1_000, u32::MAX),
            creation_locks: KeyLocks::default(),
            login_rate: RateLimiter::per_minute(limits::LOGINS_PER_MINUTE),
            invalid_token_rate: RateLimiter::new(10_000, limits::OIDC_FAILURES_PER_10_SECONDS),
            invalid_signature_rate: RateLimiter::new(10_000, signatures::FAILURES_PER_10_SECONDS),
            signing_keys: signatures::SigningKeys::default(),
            name_conflict_rate: RateLimiter::new(
                10_000,
                limits::OIDC_NAME_CONFLICTS_PER_10_SECONDS,
            ),
            registration_rate: RateLimiter::per_minute(limits::REGISTRATIONS_PER_MINUTE),
            admin_lock: tokio::sync::Mutex::new(()),
            missing_users: deleted_users::MissingUsers::default(),
            no_admin_since_ms: Mutex::default(),
        }
    }
}
