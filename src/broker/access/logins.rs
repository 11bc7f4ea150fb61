//! Limits password guessing. Nodes broadcast each attempt, so a cluster allows no more guesses than
//! a single node would. The counts are held in memory only.

use super::password_cache::Fingerprint;
use super::rate_limits::RateLimiter;
use crate::{BrokerError, BrokerResult};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::{Arc, Weak};
use tertulia_base::env::Clock;
use tertulia_base::limits;
use tertulia_base::names::UserName;
use tertulia_base::shares::network_of;
use tertulia_metadata::Registers;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// The error returned when too many passwords are waiting to be hashed.
pub(super) const HASHERS_BUSY: BrokerError =
    BrokerError::Overloaded { reason: "too many password checks are in progress; retry shortly" };

/// A broadcast to the other nodes. Encoded with postcard.
#[derive(Serialize, Deserialize)]
enum Notice {
    /// The result of a password check.
    LoginAttempt { name: String, network: IpAddr, is_success: bool },
}

/// Cluster-wide login counts, based on the attempts that this node has seen or been told about.
/// Attempts are counted per username, whether or not the user exists.
struct LoginCounts {
    clock: Arc<dyn Clock>,
    failed_by_network: RateLimiter<(UserName, IpAddr)>,
    failed_by_name: RateLimiter<UserName>,
    /// Tracks the networks from which each user has logged in. The limiter serves as a set with
    /// expiring entries: its limit is 1, so a key that has reached the limit is in the set.
    known_networks: RateLimiter<(UserName, IpAddr)>,
}

impl LoginCounts {
    /// Counts a login attempt, and returns whether any count changed.
    fn add(&self, name: &UserName, network: IpAddr, is_success: bool) -> bool {
        let key = (name.clone(), network);
        let now_ms = self.clock.boottime_ms();
        if is_success {
            return self.known_networks.acquire(&key, now_ms).is_ok();
        }
        let is_counted = self.failed_by_network.acquire(&key, now_ms).is_ok();
        if is_counted {
            let _ = self.failed_by_name.acquire(name, now_ms);
        }
        is_counted
    }
}

/// The requests from one network that are checking the same username and password.
#[derive(Default)]
struct PendingGuess {
    requests: usize,
    /// Whether one of the requests has recorded the result.
    is_settled: bool,
}

type PendingGuesses = BTreeMap<UserName, BTreeMap<(Fingerprint, IpAddr), PendingGuess>>;

/// One request's attempt at a password.
///
/// It counts against the limits from the start, and becomes a failure if it is dropped without a
/// result, so closing the connection gains nothing. Concurrent attempts with the same password count
/// as one until they are settled.
pub(super) struct Guess<'a> {
    limiter: &'a LoginLimiter,
    pub(super) name: UserName,
    pub(super) address: IpAddr,
    key: (Fingerprint, IpAddr),
    is_first: bool,
    /// Whether no other password was being checked for this username at the start.
    is_alone: bool,
    /// Whether this request was settled or withdrawn.
    is_done: bool,
}

impl Guess<'_> {
    /// Returns whether no other request from this network was checking this password at the start.
    pub(super) fn is_first(&self) -> bool {
        self.is_first
    }

    /// Records whether the password is correct. A request records at most one failure.
    ///
    /// # Errors
    /// `RateLimited`, for either result, if other attempts have reached the limit in the meantime.
    pub(super) fn settle(&mut self, is_correct: bool) -> BrokerResult<()> {
        if self.is_done && !is_correct {
            return Ok(());
        }

        let mut pending = self.limiter.pending.lock();
        self.limiter.check(&self.name, self.address)?;
        self.limiter.record(&self.name, self.address, is_correct);

        if let Some(guess) = pending.get_mut(&self.name).and_then(|it| it.get_mut(&self.key)) {
            guess.is_settled = true;
        }
        self.is_done = true;
        Ok(())
    }

    /// Ends the attempt without a failure, because the node could not check the password. This has
    /// no effect if other passwords were pending, because the remaining allowance has then revealed
    /// whether this password is one of them.
    pub(super) fn withdraw(&mut self) {
        self.is_done |= self.is_alone;
    }
}

impl Drop for Guess<'_> {
    fn drop(&mut self) {
        let mut pending = self.limiter.pending.lock();
        let Some(guesses) = pending.get_mut(&self.name) else { return };
        let Some(guess) = guesses.get_mut(&self.key) else { return };

        if !self.is_done && !guess.is_settled {
            guess.is_settled = true;
            self.limiter.record(&self.name, self.address, false);
        }

        guess.requests -= 1;
        if guess.requests == 0 {
            guesses.remove(&self.key);
        }
        if guesses.is_empty() {
            pending.remove(&self.name);
        }
    }
}

/// Decides whether a login attempt is allowed.
pub(super) struct LoginLimiter {
    counts: Arc<LoginCounts>,
    /// Each entry belongs to a request in progress on this node.
    pending: Mutex<PendingGuesses>,
    registers: Arc<Registers>,
}

impl LoginLimiter {
    /// Creates a limiter that also counts the attempts that other nodes report.
    pub(super) fn new(registers: &Arc<Registers>, clock: Arc<dyn Clock>) -> Self {
        let counts = Arc::new(LoginCounts {
            clock,
            failed_by_network: RateLimiter::per_minute(limits::FAILED_LOGINS_PER_MINUTE),
            failed_by_name: RateLimiter::per_minute(limits::FAILED_LOGINS_TOTAL_PER_MINUTE),
            known_networks: RateLimiter::new(limits::KNOWN_ADDRESS_TTL_MS, 1),
        });
        let remote_counts = counts.clone();
        registers.listen(move |bytes| {
            if let Ok(Notice::LoginAttempt { name, network, is_success }) =
                postcard::from_bytes(bytes)
                && let Ok(name) = UserName::parse(&name)
            {
                remote_counts.add(&name, network, is_success);
            }
        });
        Self { counts, pending: Mutex::default(), registers: registers.clone() }
    }

    /// Starts an attempt if the failures and the pending attempts together are below the limits.
    /// The decision does not depend on the password.
    pub(super) fn begin(
        &self,
        name: UserName,
        address: IpAddr,
        password: Fingerprint,
    ) -> BrokerResult<Guess<'_>> {
        let key = (password, network_of(address));
        let mut pending = self.pending.lock();

        let mut from_network = 0;
        let mut passwords = BTreeSet::new();
        for ((other, network), guess) in pending.get(&name).into_iter().flatten() {
            if !guess.is_settled {
                from_network += usize::from(*network == key.1);
                passwords.insert(*other);
            }
        }
        self.check_pending(&name, address, from_network, passwords.len())?;

        let is_alone = passwords.iter().all(|other| *other == password);
        let guess = pending.entry(name.clone()).or_default().entry(key).or_default();
        guess.requests += 1;
        let is_first = guess.requests == 1;
        Ok(Guess { limiter: self, name, address, key, is_first, is_alone, is_done: false })
    }

    /// Rejects a login if the username has reached its failure limit, either for this address or
    /// across all addresses. The second limit does not apply to an address from which the user has
    /// logged in before, so an attacker cannot lock the user out.
    fn check(&self, name: &UserName, address: IpAddr) -> BrokerResult<()> {
        self.check_pending(name, address, 0, 0)
    }

    /// Like [`Self::check`], but assumes that the given numbers of pending attempts will fail.
    fn check_pending(
        &self,
        name: &UserName,
        address: IpAddr,
        from_network: usize,
        total: usize,
    ) -> BrokerResult<()> {
        let LoginCounts { clock, failed_by_network, failed_by_name, known_networks } =
            &*self.counts;
        let key = (name.clone(), network_of(address));
        let now_ms = clock.boottime_ms();

        failed_by_network.check_pending(&key, from_network, now_ms)?;
        failed_by_name.check_pending(name, total, now_ms).or_else(|error| {
            let is_known_network = known_networks.check(&key, now_ms).is_err()
                || self.has_session(name, network_of(address));
            if is_known_network { Ok(()) } else { Err(error) }
        })
    }

    /// Returns whether the user has a session that was started from this network. Unlike the
    /// counts, sessions survive a restart.
    fn has_session(&self, name: &UserName, network: IpAddr) -> bool {
        let catalog = self.registers.catalog();
        let Some(id) = catalog.user(name).and_then(|it| Some(it.user()?.id)) else { return false };

        catalog
            .sessions_of(id)
            .iter()
            .filter_map(|(_, record)| record.session()?.address.parse().ok())
            .any(|address| network_of(address) == network)
    }

    /// Counts a password check locally and reports it to the other nodes.
    fn record(&self, name: &UserName, address: IpAddr, is_success: bool) {
        let network = network_of(address);
        if self.counts.add(name, network, is_success) {
            let attempt = Notice::LoginAttempt { name: name.to_string(), network, is_success };
            self.registers.notify(
                postcard::to_stdvec(&attempt).expect("a login attempt is always serializable"),
            );
        }
    }
}

/// Limits concurrent password hashes per address, so that one address cannot starve the rest.
#[derive(Default)]
pub(super) struct HashLimiter(Mutex<BTreeMap<IpAddr, Weak<Semaphore>>>);

impl HashLimiter {
    /// Waits for a permit to hash a password for this address.
    ///
    /// # Errors
    /// Returns `Overloaded` after [`limits::PASSWORD_PERMIT_TIMEOUT`].
    pub(super) async fn acquire(&self, address: IpAddr) -> BrokerResult<OwnedSemaphorePermit> {
        let acquire = self.semaphore_for(network_of(address)).acquire_owned();
        let permit = tokio::time::timeout(limits::PASSWORD_PERMIT_TIMEOUT, acquire).await;
        permit.ok().and_then(Result::ok).ok_or(HASHERS_BUSY)
    }

    fn semaphore_for(&self, network: IpAddr) -> Arc<Semaphore> {
        let mut semaphores = self.0.lock();
        semaphores.get(&network).and_then(Weak::upgrade).unwrap_or_else(|| {
            semaphores.retain(|_, semaphore| semaphore.strong_count() > 0);
            let semaphore = Arc::new(Semaphore::new(limits::PASSWORD_HASHES_PER_ADDRESS));
            semaphores.insert(network, Arc::downgrade(&semaphore));
            semaphore
        })
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use crate::testing::{CLIENT_IP, OTHER_IP, PASSWORD, broker, broker_at, user};
    use crate::{Broker, BrokerError};
    use futures_util::future::join_all;
    use tertulia_metadata::testing::{MEMBERS, TestCluster};

    fn attacker_ip(last_octet: u8) -> IpAddr {
        IpAddr::from([198, 51, 100, last_octet])
    }

    async fn is_limited(broker: &Broker, password: &str, address: IpAddr) -> bool {
        let result = broker.credentials.log_in("ana", password, 60, address).await;
        matches!(result, Err(BrokerError::RateLimited { .. }))
    }

    #[tokio::test]
    async fn attackers_cannot_lock_out_known_address() {
        let broker = broker();
        user(&broker, "ana").await;
        broker.authenticator.authenticate_basic("ana", PASSWORD, CLIENT_IP).await.unwrap();
        for last_octet in 0..10 {
            assert!(!is_limited(&broker, PASSWORD, attacker_ip(100 + last_octet)).await);
            for _ in 0..limits::FAILED_LOGINS_PER_MINUTE {
                assert!(!is_limited(&broker, "a wrong one", attacker_ip(last_octet)).await);
            }
            assert!(is_limited(&broker, PASSWORD, attacker_ip(last_octet)).await);
        }
        assert!(
            is_limited(&broker, PASSWORD, OTHER_IP).await,
            "the limit is 100 failures across all addresses"
        );
        broker.credentials.log_in("ana", PASSWORD, 60, CLIENT_IP).await.unwrap();
        // A restarted node still knows the addresses of existing sessions.
        let restarted = LoginLimiter::new(&broker.deps.registers, broker.deps.clock.clone());
        let ana = UserName::parse("ana").unwrap();
        (0..100).for_each(|last_octet| restarted.record(&ana, attacker_ip(last_octet), false));
        assert!(
            restarted.check(&ana, CLIENT_IP).is_ok() && restarted.check(&ana, OTHER_IP).is_err()
        );
    }

    /// The runtime is single-threaded, so each broadcast arrives before the query that follows it
    /// returns.
    #[tokio::test]
    async fn failed_logins_are_counted_across_nodes() {
        let nodes = TestCluster::default();
        let brokers = MEMBERS.map(|node| broker_at(&nodes, node));
        for broker in brokers.iter().cycle().take(limits::FAILED_LOGINS_PER_MINUTE as usize) {
            assert!(!is_limited(broker, "a wrong one", OTHER_IP).await);
        }
        for broker in &brokers {
            assert!(is_limited(broker, "a wrong one", OTHER_IP).await);
        }
    }

    #[tokio::test]
    async fn login_flood_does_not_block_other_addresses() {
        let broker = broker();
        user(&broker, "ana").await;
        let names: Vec<String> = (0..100).map(|n| format!("guess{n}")).collect();
        let flood =
            names.iter().map(|name| broker.credentials.log_in(name, "a wrong one", 60, OTHER_IP));
        let (flood, login) = tokio::join!(
            join_all(flood),
            broker.credentials.log_in("ana", PASSWORD, 60, CLIENT_IP)
        );
        assert!(login.is_ok());
        assert!(flood.iter().all(|result| matches!(result, Err(BrokerError::BadCredentials))));
    }
}
