//! Limits on guessing passwords. Nodes tell each other of every guess, so a cluster allows no more guesses
//! than a node alone; nothing of it is written to a disk.

use super::rate_limits::Rates;
use super::users::HASHERS_BUSY;
use crate::BrokerResult;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::{Arc, Mutex, PoisonError, Weak};
use tertulia_base::limits;
use tertulia_base::names::UserName;
use tertulia_base::seams::Clock;
use tertulia_base::shares::network_of;
use tertulia_metadata::Registers;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// What a node tells the others of a password that it has checked. Sent as postcard.
#[derive(Serialize, Deserialize)]
struct Notice {
    name: String,
    network: IpAddr,
    was_right: bool,
}

/// Logins at all nodes, as far as this node has heard of them. Names count whether or not a user has them.
struct LoginCounts {
    clock: Arc<dyn Clock>,
    failed_there: Rates<(UserName, IpAddr)>,
    failed_anywhere: Rates<UserName>,
    /// A name and a network have used up their one try here if the name has logged in from the network.
    succeeded: Rates<(UserName, IpAddr)>,
}

impl LoginCounts {
    /// Counts a login, and returns whether it has changed anything.
    fn add(&self, name: &UserName, network: IpAddr, was_right: bool) -> bool {
        let (there, now_ms) = ((name.clone(), network), self.clock.boottime_ms());
        if was_right {
            return self.succeeded.take(&there, now_ms).is_ok();
        }
        let is_counted = self.failed_there.take(&there, now_ms).is_ok();
        if is_counted {
            let _ = self.failed_anywhere.take(name, now_ms);
        }
        is_counted
    }
}

/// Decides whether a password may be tried.
pub(super) struct Guesses {
    counts: Arc<LoginCounts>,
    registers: Arc<Registers>,
}

impl Guesses {
    /// Counts from now on, also what other nodes tell.
    pub(super) fn new(registers: &Arc<Registers>, clock: Arc<dyn Clock>) -> Self {
        let counts = Arc::new(LoginCounts {
            clock,
            failed_there: Rates::new(limits::FAILED_LOGINS_PER_MINUTE),
            failed_anywhere: Rates::new(limits::FAILED_LOGINS_ANYWHERE_PER_MINUTE),
            succeeded: Rates::within(limits::FAMILIAR_MS, 1),
        });
        let heard = counts.clone();
        registers.listen(move |bytes| {
            if let Ok(Notice { name, network, was_right }) = postcard::from_bytes(bytes)
                && let Ok(name) = UserName::parse(&name)
            {
                heard.add(&name, network, was_right);
            }
        });
        Self { counts, registers: registers.clone() }
    }

    /// Refuses a name that has had its failures from this address, or from all together. The second limit
    /// does not hold for an address from which the user has logged in: a stranger must not lock the user out.
    ///
    /// # Errors
    /// `RateLimited`.
    pub(super) fn check(&self, name: &UserName, address: IpAddr) -> BrokerResult<()> {
        let LoginCounts { clock, failed_there, failed_anywhere, succeeded } = &*self.counts;
        let (there, now_ms) = ((name.clone(), network_of(address)), clock.boottime_ms());
        failed_there.check(&there, now_ms)?;
        failed_anywhere.check(name, now_ms).or_else(|refusal| {
            let is_familiar = succeeded.check(&there, now_ms).is_err() || self.has_session(&there);
            if is_familiar { Ok(()) } else { Err(refusal) }
        })
    }

    /// Whether a session of the user began in that network. Unlike the counts, sessions outlast a restart.
    fn has_session(&self, (name, network): &(UserName, IpAddr)) -> bool {
        let catalog = self.registers.catalog();
        let Some(id) = catalog.user(name).and_then(|it| Some(it.user()?.id)) else { return false };
        let sessions = catalog.sessions_of(id);
        let mut addresses =
            sessions.iter().filter_map(|(_, it)| it.session()?.address.parse().ok());
        addresses.any(|address| network_of(address) == *network)
    }

    /// Counts a password that was checked, here and at the other nodes.
    pub(super) fn note(&self, name: &UserName, address: IpAddr, was_right: bool) {
        let network = network_of(address);
        if self.counts.add(name, network, was_right) {
            let notice = Notice { name: name.to_string(), network, was_right };
            self.registers.notify(postcard::to_stdvec(&notice).expect("plain data always encodes"));
        }
    }
}

/// Lets each address have only a few passwords hashed at a time, so that other addresses get their turn.
#[derive(Default)]
pub(super) struct Turns(Mutex<BTreeMap<IpAddr, Weak<Semaphore>>>);

impl Turns {
    /// Waits for a turn of an address, which lasts until the permit is dropped.
    ///
    /// # Errors
    /// `Overloaded` after [`limits::PASSWORD_TURN_TIME`].
    pub(super) async fn take(&self, address: IpAddr) -> BrokerResult<OwnedSemaphorePermit> {
        let turns = self.of(network_of(address)).acquire_owned();
        let turn = tokio::time::timeout(limits::PASSWORD_TURN_TIME, turns).await;
        turn.ok().and_then(Result::ok).ok_or(HASHERS_BUSY)
    }

    fn of(&self, network: IpAddr) -> Arc<Semaphore> {
        let mut all = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        all.get(&network).and_then(Weak::upgrade).unwrap_or_else(|| {
            all.retain(|_, turns| turns.strong_count() > 0);
            let turns = Arc::new(Semaphore::new(limits::PASSWORD_HASHES_PER_ADDRESS));
            all.insert(network, Arc::downgrade(&turns));
            turns
        })
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use crate::testing::{HERE, PASSWORD, THERE, broker, broker_at, user};
    use crate::{Broker, Refusal};
    use futures_util::future::join_all;
    use tertulia_metadata::testing::{MEMBERS, Nodes};

    fn stranger(last: u8) -> IpAddr {
        IpAddr::from([198, 51, 100, last])
    }

    async fn is_limited(broker: &Broker, password: &str, from: IpAddr) -> bool {
        let tried = broker.access.log_in("ana", password, 60, from).await;
        matches!(tried, Err(Refusal::RateLimited { .. }))
    }

    #[tokio::test]
    async fn guesses_from_elsewhere_lock_out_no_address_that_has_logged_in() {
        let broker = broker();
        user(&broker, "ana").await;
        broker.access.authenticate_basic("ana", PASSWORD, HERE).await.unwrap();
        for last in 0..10 {
            assert!(!is_limited(&broker, PASSWORD, stranger(100 + last)).await);
            for _ in 0..limits::FAILED_LOGINS_PER_MINUTE {
                assert!(!is_limited(&broker, "a wrong one", stranger(last)).await);
            }
            assert!(is_limited(&broker, PASSWORD, stranger(last)).await);
        }
        assert!(is_limited(&broker, PASSWORD, THERE).await, "a hundred guesses are the limit");
        broker.access.log_in("ana", PASSWORD, 60, HERE).await.unwrap();
        // A node that has started since knows the addresses of sessions.
        let restarted = Guesses::new(&broker.access.registers, broker.access.clock.clone());
        let ana = UserName::parse("ana").unwrap();
        (0..100).for_each(|last| restarted.note(&ana, stranger(last), false));
        assert!(restarted.check(&ana, HERE).is_ok() && restarted.check(&ana, THERE).is_err());
    }

    /// On one thread: a notice has arrived before the query that follows it is answered.
    #[tokio::test]
    async fn guesses_at_all_nodes_add_up() {
        let nodes = Nodes::default();
        let brokers = MEMBERS.map(|node| broker_at(&nodes, node));
        for broker in brokers.iter().cycle().take(limits::FAILED_LOGINS_PER_MINUTE as usize) {
            assert!(!is_limited(broker, "a wrong one", THERE).await);
        }
        for broker in &brokers {
            assert!(is_limited(broker, "a wrong one", THERE).await);
        }
    }

    #[tokio::test]
    async fn a_flood_from_one_address_keeps_no_other_address_from_logging_in() {
        let broker = broker();
        user(&broker, "ana").await;
        let names: Vec<String> = (0..100).map(|n| format!("guess{n}")).collect();
        let flood = names.iter().map(|name| broker.access.log_in(name, "a wrong one", 60, THERE));
        let (flood, right) =
            tokio::join!(join_all(flood), broker.access.log_in("ana", PASSWORD, 60, HERE));
        assert!(right.is_ok());
        assert!(flood.iter().all(|tried| matches!(tried, Err(Refusal::BadCredentials))));
    }
}
