//! Nodes that gossip over real sockets.

#![allow(clippy::unwrap_used)]
use super::*;
use futures_util::future::BoxFuture;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use tertulia_base::rng::SystemRng;
use tertulia_base::seams::{Net as _, SystemNet, SystemSpawn};
use tertulia_base::sizes::pin;
use tertulia_security::{ClusterSecret, Keys};
use tokio::task::AbortHandle;

const PATIENCE: Duration = Duration::from_secs(60);

/// Spawns tasks that a test can end.
#[derive(Default)]
struct Ending(std::sync::Mutex<Vec<AbortHandle>>);

impl Spawn for Ending {
    fn task(&self, task: BoxFuture<'static, ()>) {
        self.0.lock().unwrap().push(tokio::spawn(task).abort_handle());
    }
    fn blocking(&self, work: Box<dyn FnOnce() + Send>) {
        SystemSpawn.blocking(work);
    }
    fn dedicated(&self, name: &'static str, task: BoxFuture<'static, ()>) {
        SystemSpawn.dedicated(name, task);
    }
}

struct Started {
    gossip: Membership,
    tasks: Ending,
    at: SocketAddr,
    records: Arc<AtomicU64>,
}

impl Started {
    fn end(&self) {
        self.tasks.0.lock().unwrap().iter().for_each(AbortHandle::abort);
    }

    async fn until(&self, met: impl FnMut(&Members) -> bool) -> Members {
        let mut members = self.gossip.members();
        let found = tokio::time::timeout(PATIENCE, members.wait_for(met)).await;
        found.expect("gossip gets there").unwrap().clone()
    }
}

async fn start(secret: &ClusterSecret, node: u64, boot: u64, seeds: &[SocketAddr]) -> Started {
    let keys = Keys::derive(secret, "prod");
    let socket = SystemNet.bind_datagrams("127.0.0.1:0".parse().unwrap()).await.unwrap();
    let (at, node, boot) = (socket.local_addr(), NodeId(node), Boot(boot));
    let me = Member {
        boot,
        rpc: Some(at),
        http: "localhost:7420".to_owned(),
        zone: Zone::parse("hall-1").ok(),
        version: "1.2.3".to_owned(),
        layout: Some(ViewId { version: 1, hash: 0xfeed }),
        records: None,
        replaces: None,
        ailments: Ailments::default(),
        is_alive: true,
    };
    let records = Arc::new(AtomicU64::new(node.0));
    let parts = MembershipParts {
        node,
        me,
        cluster_name: "prod".to_owned(),
        seeds: seeds.iter().map(ToString::to_string).collect(),
        socket,
        sealer: DatagramSealer::new(&keys, node, boot, &SystemRng),
        condition: Box::new({
            let records = records.clone();
            let (is_disk_full, damaged_streams) = (node.0 == 2, node.0);
            let (streams_to_copy, seconds_ahead) = (7, -9);
            let ailments = Ailments {
                is_disk_full,
                is_disk_low: true,
                damaged_streams,
                streams_to_copy,
                seconds_ahead,
                ..Ailments::default()
            };
            move || (records.load(Ordering::SeqCst), ailments)
        }),
    };
    let tasks = Ending::default();
    let gossip = Membership::default();
    gossip.start(parts, &tasks).await.unwrap();
    Started { gossip, tasks, at, records }
}

fn alive(members: &Members, node: u64) -> bool {
    members.get(&NodeId(node)).is_some_and(|member| member.is_alive)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn nodes_hear_of_each_other_and_a_node_started_again_is_the_same_one() {
    let secret = ClusterSecret::generate(&SystemRng);
    let one = start(&secret, 1, 1, &[]).await;
    let two = start(&secret, 2, 1, &[one.at]).await;
    let three = start(&secret, 3, 4, &[one.at]).await;
    let known = two.until(|all| (1..=3).all(|node| alive(all, node))).await;
    let third = &known[&NodeId(3)];
    let layout = Some(ViewId { version: 1, hash: 0xfeed });
    assert_eq!((third.boot, third.rpc, third.layout), (Boot(4), Some(three.at), layout));
    assert_eq!(
        (third.zone.as_ref().map(Zone::as_str), third.http.as_str()),
        (Some("hall-1"), "localhost:7420")
    );
    assert_eq!(third.records, Some(3));
    let ailing = Ailments {
        is_disk_low: true,
        damaged_streams: 3,
        streams_to_copy: 7,
        seconds_ahead: -9,
        ..Ailments::default()
    };
    assert_eq!(third.ailments, ailing);
    three.records.store(u64::MAX - 1, Ordering::SeqCst);
    two.until(|all| all[&NodeId(3)].records == Some(u64::MAX - 1)).await;
    three.end();
    let known = two.until(|all| !alive(all, 3)).await;
    assert_eq!(known[&NodeId(3)].rpc, Some(three.at), "it is remembered");
    let again = start(&secret, 3, 5, &[one.at]).await;
    let known = two.until(|all| alive(all, 3)).await;
    assert_eq!(known.len(), 3, "one node, whatever its starts");
    assert_eq!((known[&NodeId(3)].boot, known[&NodeId(3)].rpc), (Boot(5), Some(again.at)));
    assert!(!one.gossip.died().is_cancelled());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_of_another_secret_is_never_heard_of() {
    let (ours, theirs) = (ClusterSecret::generate(&SystemRng), ClusterSecret::generate(&SystemRng));
    let one = start(&ours, 1, 1, &[]).await;
    let stranger = start(&theirs, 9, 1, &[one.at]).await;
    let noise = SystemNet.bind_datagrams("127.0.0.1:0".parse().unwrap()).await.unwrap();
    for bytes in [0, 1, 60, 1_200, 9_000] {
        noise.send(&vec![1; bytes], one.at).await.unwrap();
    }
    let two = start(&ours, 2, 1, &[one.at, stranger.at]).await;
    let known = one.until(|all| alive(all, 2)).await;
    assert!(!known.contains_key(&NodeId(9)));
    let known = two.until(|all| alive(all, 1)).await;
    assert!(!known.contains_key(&NodeId(9)));
}

/// Each node keeps these facts about every other one, and sends changes twice a second.
#[test]
fn r38_what_is_told_of_a_node_is_small() {
    let usual = Member {
        boot: Boot(12),
        rpc: Some("192.168.100.101:7421".parse().unwrap()),
        http: "broker-1.example.com:7420".to_owned(),
        zone: Zone::parse("hall-1").ok(),
        version: "1.2.3".to_owned(),
        layout: Some(ViewId { version: 12, hash: u64::MAX }),
        records: Some(u64::MAX),
        replaces: None,
        ailments: Ailments::default(),
        is_alive: true,
    };
    let told = facts(&usual);
    let keys: Vec<&str> = told.iter().map(|(key, _)| key.as_str()).collect();
    assert_eq!(keys, ["rpc", "http", "zone", "version", "layout", "records", "ails"], "at most 16");
    pin(
        "what is told of a node",
        told.iter().map(|(key, value)| key.len() + value.len()).sum(),
        137,
    );
}
