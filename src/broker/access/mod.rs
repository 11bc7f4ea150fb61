//! Authentication and authorization: users, sessions, API keys, rights, and rate limits.

pub(super) mod absent;
pub mod api_keys;
pub(super) mod first_admin;
pub(super) mod last_admin;
mod logins;
pub(super) mod password_cache;
pub mod quotas;
pub(super) mod rate_limits;
pub mod rights;
pub mod sessions;
pub mod users;

use super::records::Records;
use super::{BrokerParts, BrokerSettings};
use password_cache::BasicCache;
use rate_limits::Rates;
use std::net::IpAddr;
use std::sync::{Arc, Mutex};
use tertulia_base::ids::UserId;
use tertulia_base::limits;
use tertulia_base::seams::{Clock, Rng};
use tertulia_metadata::{Catalog, Layouts, Registers};
use tertulia_security::{Keys, Passwords};

/// Knows the users and their credentials, and what each caller may do.
pub struct Access {
    records: Arc<Records>,
    catalog: Arc<Catalog>,
    registers: Arc<Registers>,
    keys: Arc<Keys>,
    passwords: Arc<Passwords>,
    layouts: Arc<Layouts>,
    clock: Arc<dyn Clock>,
    /// Read once: the system reads it from a file.
    kernel_boot_id: u64,
    rng: Arc<dyn Rng>,
    settings: BrokerSettings,
    basic: BasicCache,
    crowded: sessions::Crowded,
    guesses: logins::Guesses,
    hashing: logins::Turns,
    /// Requests of the users that have a quota of them.
    requests: Rates<UserId>,
    /// Passwords checked, by address.
    logins: Rates<IpAddr>,
    /// Registrations, by address.
    registrations: Rates<IpAddr>,
    /// Held during changes that may remove the last administrator or make the first one: two administrators
    /// that remove each other at once must not both succeed.
    pub(super) admins: tokio::sync::Mutex<()>,
    missed: absent::AbsentUsers,
    /// Since when this node has found no administrator in the cluster, on the boot-time clock, in ms.
    no_admin_since_ms: Mutex<Option<u64>>,
}

impl Access {
    pub(super) fn new(parts: &BrokerParts, records: &Arc<Records>) -> Self {
        Self {
            records: records.clone(),
            catalog: parts.registers.catalog().clone(),
            registers: parts.registers.clone(),
            keys: parts.keys.clone(),
            passwords: parts.passwords.clone(),
            layouts: parts.replication.coordinator.layouts().clone(),
            clock: parts.clock.clone(),
            kernel_boot_id: parts.clock.kernel_boot_id(),
            rng: parts.rng.clone(),
            settings: parts.settings.clone(),
            basic: BasicCache::new(&*parts.rng),
            crowded: sessions::Crowded::default(),
            guesses: logins::Guesses::new(&parts.registers, parts.clock.clone()),
            hashing: logins::Turns::default(),
            requests: Rates::within(1_000, u32::MAX),
            logins: Rates::new(limits::LOGINS_PER_MINUTE),
            registrations: Rates::new(limits::REGISTRATIONS_PER_MINUTE),
            admins: tokio::sync::Mutex::new(()),
            missed: absent::AbsentUsers::default(),
            no_admin_since_ms: Mutex::default(),
        }
    }
}
