//! A broker, a clock and users for the broker's tests.
#![allow(clippy::unwrap_used)]

use super::cluster::ClusterParts;
use super::{Broker, BrokerParts, BrokerSettings, Caller, Credential, Refusal};
use std::net::{IpAddr, Ipv4Addr};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use tertulia_base::clock::ServiceClock;
use tertulia_base::cluster_clock::ClusterClock;
use tertulia_base::hlc::HlcClock;
use tertulia_base::ids::{Boot, NodeId};
use tertulia_base::rng::SystemRng;
use tertulia_base::roster::Roster;
use tertulia_base::seams::{Clock, Rng, Spawn, SystemSpawn};
use tertulia_metadata::testing::{Nodes, registers_alone};
use tertulia_metadata::{Layouts, Registers};
use tertulia_net::membership::Members;
use tertulia_protocol::layout::members::Layout;
use tertulia_protocol::record::{Kind, Record, RecordKey};
use tertulia_replication::Replication;
use tertulia_replication::quorum::coordinator::CoordinatorParts;
use tertulia_replication::quorum::peers::Peers;
use tertulia_replication::replica::timers::Timers;
use tertulia_replication::replica::{Replica, ReplicaParts};
use tertulia_security::{ClusterSecret, Keys, Passwords, ReceiptSealer};
use tertulia_store::{Store, scratch};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

/// The client address in tests.
pub const HERE: IpAddr = IpAddr::V4(Ipv4Addr::new(192, 0, 2, 1));
/// Another client address.
pub const THERE: IpAddr = IpAddr::V4(Ipv4Addr::new(192, 0, 2, 2));
/// The password of every user that `user` makes.
pub const PASSWORD: &str = "correct horse";

/// A clock that tests move.
#[derive(Default)]
pub struct TestClock {
    boottime_ms: AtomicU64,
    ahead_ms: AtomicU64,
}

impl TestClock {
    /// Sets how far the wall clock alone is ahead.
    pub fn set_ahead_ms(&self, ms: u64) {
        self.ahead_ms.store(ms, Ordering::Relaxed);
    }

    /// Advances both the wall clock and the boot clock.
    pub fn advance_ms(&self, ms: u64) {
        self.boottime_ms.fetch_add(ms, Ordering::Relaxed);
    }
}

impl Clock for TestClock {
    fn wall_ms(&self) -> u64 {
        1_700_000_000_000 + self.boottime_ms() + self.ahead_ms.load(Ordering::Relaxed)
    }
    fn boottime_ms(&self) -> u64 {
        self.boottime_ms.load(Ordering::Relaxed)
    }
    fn kernel_boot_id(&self) -> u64 {
        1
    }
}

/// A broker with open registration and no configured administrator, over an empty store.
pub fn broker() -> Arc<Broker> {
    broker_and_clock().0
}

/// A broker as `broker` makes it, and its clock.
pub fn broker_and_clock() -> (Arc<Broker>, Arc<TestClock>) {
    broker_with(BrokerSettings {
        registration: crate::RegistrationPolicy::Open,
        admin_configured: false,
    })
}

/// A broker with these settings over an empty store, and its clock.
pub fn broker_with(settings: BrokerSettings) -> (Arc<Broker>, Arc<TestClock>) {
    let store = scratch();
    broker_on(store.clone(), registers_alone(ME, store), settings)
}

/// A broker whose records are decided among these nodes; it is the first of them.
pub fn broker_among(nodes: &Nodes) -> Arc<Broker> {
    broker_at(nodes, ME)
}

/// The broker of one of these nodes. It shares its records with the others, and keeps messages alone.
pub fn broker_at(nodes: &Nodes, node: NodeId) -> Arc<Broker> {
    let (store, registers) = nodes.start_on_disk(node);
    broker_on(
        store,
        registers,
        BrokerSettings { registration: crate::RegistrationPolicy::Open, admin_configured: false },
    )
    .0
}

fn broker_on(
    store: Store,
    registers: Arc<Registers>,
    settings: BrokerSettings,
) -> (Arc<Broker>, Arc<TestClock>) {
    let clock = Arc::new(TestClock { boottime_ms: 1_000_000.into(), ..TestClock::default() });
    let rng = Arc::new(SystemRng);
    let keys = Arc::new(Keys::derive(&ClusterSecret::parse(&"A".repeat(44)).unwrap(), "test"));
    let replication = replication(store, &registers, &keys, &(clock.clone() as Arc<dyn Clock>));
    let broker = Broker::new(&BrokerParts {
        registers,
        receipts: Arc::new(ReceiptSealer::new(&keys, ME, Boot(1), &SystemRng)),
        stopping: CancellationToken::new(),
        memory: tertulia_base::memory::Memory::default(),
        keys,
        passwords: Arc::new(Passwords::new(4, Arc::new(SystemSpawn), rng.clone())),
        clock: clock.clone(),
        rng,
        replication,
        cluster: ClusterParts {
            node: ME,
            address: "localhost:7420".to_owned(),
            zone: None,
            layout: Layout::alone(ME),
            members: watch::channel(Members::new()).1,
        },
        roster: Roster::new(clock.clone()),
        settings,
    });
    (Arc::new(broker), clock)
}

const ME: NodeId = NodeId(1);

fn replication(
    store: Store,
    registers: &Arc<Registers>,
    keys: &Arc<Keys>,
    clock: &Arc<dyn Clock>,
) -> Replication {
    let spawn: Arc<dyn Spawn> = Arc::new(SystemSpawn);
    let rng: Arc<dyn Rng> = Arc::new(SystemRng);
    let layouts = Layouts::first(ME, &Layout::alone(ME), true);
    let service = Arc::new(ServiceClock::resume(clock.clone(), None));
    let lapses = Timers::new(service.clone());
    let replica = Replica::new(ReplicaParts {
        node: ME,
        boot: Boot(1),
        store,
        catalog: registers.catalog().clone(),
        hlc: Arc::new(HlcClock::new(clock.clone(), ME, None)),
        service,
        spawn,
        lapses,
        layouts: layouts.clone(),
        // Few, so that tests cover streams that are unloaded and loaded again.
        streams_max: 2,
        damaged: Arc::default(),
    });
    let (keys, clock) = (keys.clone(), ClusterClock::new(clock.clone()));
    let peers = Peers::new();
    let members = watch::channel(Members::new()).1;
    Replication::new(CoordinatorParts { replica, peers, layouts, members, keys, clock, rng })
}

/// Registers a user. The first one of a broker becomes its administrator.
pub async fn user(broker: &Broker, name: &str) -> Caller {
    let entry = broker.access.register(None, HERE, name, PASSWORD).await.unwrap();
    let (name, _) = broker.records.catalog.user_by_id(entry.value.id).unwrap();
    let admin = entry.value.admin;
    Caller {
        user: entry.value.id,
        name,
        admin,
        credential: Credential::Password { version: entry.value.password_version },
        origin: HERE.into(),
    }
}

/// Logs a user in.
pub async fn log_in(broker: &Broker, name: &str) -> Caller {
    let new = broker.access.log_in(name, PASSWORD, 600, HERE).await.unwrap();
    broker.access.authenticate_bearer(new.token.as_str(), HERE).await.unwrap()
}

/// The record of a live queue.
pub fn queue_record(broker: &Broker, name: &str) -> Arc<Record> {
    broker.records.catalog.live(&RecordKey::new(Kind::Queue, name)).unwrap()
}

/// The first field that is wrong.
pub fn fault(refusal: &Refusal) -> &str {
    match refusal {
        Refusal::Invalid(faults) => &faults[0].field,
        other => panic!("{other}"),
    }
}

/// The set of a topic's subscriptions, as its record has it.
pub fn readers_of(
    broker: &Broker,
    topic: tertulia_base::ids::Generation,
) -> tertulia_protocol::stream::SubscriptionSet {
    use tertulia_protocol::record::{Kind, RecordKey, Value};
    match broker
        .records
        .catalog
        .get(&RecordKey::new(Kind::Readers, topic.0))
        .map(|it| it.value.clone())
    {
        Some(Value::Readers(set)) => set,
        other => panic!("no set of readers: {other:?}"),
    }
}
