//! Whole nodes that form a cluster over mTLS and TCP, by their settings alone.
#![allow(clippy::unwrap_used)]

use super::common::fault_disk::{FaultDisk, SMALL_STORE};
use super::common::one::{HERE, PASSWORD};
use super::common::process::Ports;
use serde_json::Value;
use std::net::{SocketAddr, TcpListener, UdpSocket};
use std::sync::Arc;
use std::time::Duration;
use tertulia_api::Readiness;
use tertulia_base::rng::SystemRng;
use tertulia_broker::cluster::layout::Ordered;
use tertulia_node::config::Settings;
use tertulia_node::{Node, Parts, StartError};
use tertulia_protocol::layout::changes::LayoutOrder;
use tertulia_security::ClusterSecret;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::task::JoinHandle;

/// Long enough for a loaded machine; a test that succeeds does not wait for it.
const PATIENCE: Duration = Duration::from_secs(60);

/// Three places for nodes, each with its addresses and its disk.
struct Places {
    secret: String,
    http: Vec<SocketAddr>,
    peers: Vec<SocketAddr>,
    disks: Vec<FaultDisk>,
    _ports: Ports,
}

impl Places {
    fn new() -> Self {
        let secret = ClusterSecret::generate(&SystemRng).to_base64().to_string();
        let disks = (0..3).map(|_| FaultDisk::new()).collect();
        let ports = Ports::claim();
        let [http, peers] =
            [0, 1].map(|first| (0..3).map(|at| ports.address(first + 2 * at)).collect());
        Self { secret, http, peers, disks, _ports: ports }
    }

    fn settings(&self, at: usize) -> Settings {
        let mut settings = Settings::default();
        settings.store.segment_bytes = SMALL_STORE.segment_bytes;
        settings.http.listen = self.http[at];
        settings.http.tls = false;
        settings.cluster.listen = Some(self.peers[at]);
        settings.cluster.seeds = self.peers.iter().map(ToString::to_string).collect();
        settings.cluster.expected = Some(3);
        settings
    }

    fn parts(&self, at: usize, secret: &str) -> Parts {
        let secret = ClusterSecret::parse(secret).unwrap();
        let disk = Arc::new(self.disks[at].clone());
        Parts { password_cost_log2: 4, ..Parts::system(disk, secret, Arc::new(String::new)) }
    }

    fn start(&self, at: usize) -> JoinHandle<Result<Node, StartError>> {
        self.start_with(at, &self.secret, self.settings(at))
    }

    /// Starts a node once its place is vacant. A start that failed or was aborted closes its sockets a moment
    /// later, and here no end of a process marks that moment.
    fn start_with(
        &self,
        at: usize,
        secret: &str,
        settings: Settings,
    ) -> JoinHandle<Result<Node, StartError>> {
        let (parts, http, peer) = (self.parts(at, secret), self.http[at], self.peers[at]);
        let is_vacant = move || {
            [http, peer].iter().all(|at| TcpListener::bind(at).is_ok())
                && UdpSocket::bind(peer).is_ok()
        };
        tokio::spawn(async move {
            while !is_vacant() {
                tokio::task::yield_now().await;
            }
            Node::start(parts, settings).await
        })
    }

    async fn started(&self, at: usize) -> Node {
        done(self.start(at)).await.unwrap()
    }

    /// Starts all three, which form a cluster.
    async fn born(&self) -> Vec<Node> {
        let starts: Vec<_> = (0..3).map(|at| self.start(at)).collect();
        let mut nodes = Vec::new();
        for start in starts {
            nodes.push(done(start).await.unwrap());
        }
        nodes
    }

    /// Asks `/readyz` until the answer contains these words.
    async fn says(&self, at: usize, words: &str) -> Value {
        let _ = rustls::crypto::aws_lc_rs::default_provider().install_default();
        let client = reqwest::Client::new();
        let mut last = Value::Null;
        let asking = async {
            loop {
                let url = format!("http://{}/readyz", self.http[at]);
                if let Ok(answer) = client.get(url).send().await {
                    last = answer.json().await.unwrap();
                    if last.to_string().contains(words) {
                        return;
                    }
                }
                tokio::task::yield_now().await;
            }
        };
        let found = tokio::time::timeout(PATIENCE, asking).await;
        assert!(found.is_ok(), "no `{words}` in {last}");
        last
    }
}

async fn done(start: JoinHandle<Result<Node, StartError>>) -> Result<Node, StartError> {
    tokio::time::timeout(PATIENCE, start).await.expect("it starts").unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn f13_three_nodes_form_a_cluster_and_keep_their_ids_across_restarts() {
    let places = Places::new();
    let nodes = places.born().await;
    let ids: Vec<_> = nodes.iter().map(Node::id).collect();
    for (at, node) in nodes.iter().enumerate() {
        places.says(at, "\"ready\":true").await;
        assert_eq!(node.replication().coordinator.layouts().others().len(), 2);
        // Gossip finds all members.
        let mut members = node.members();
        let all = members
            .wait_for(|all| ids.iter().all(|id| all.get(id).is_some_and(|member| member.is_alive)));
        tokio::time::timeout(PATIENCE, all).await.expect("all are alive").unwrap();
    }
    for node in nodes {
        node.stop().await;
    }
    // Each is the member it was; but first others have to confirm that its folder is no older copy [R4].
    let alone = places.start(1);
    places.says(1, "asks the other nodes what they remember of its last start").await;
    let (one, three) = (places.start(0), places.start(2));
    for (start, id) in [one, alone, three].into_iter().zip(ids) {
        assert_eq!(done(start).await.unwrap().id(), id);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn f13_before_the_cluster_forms_a_node_serves_nothing_and_names_missing_founders() {
    let places = Places::new();
    let (one, two) = (places.start(0), places.start(1));
    let third = places.peers[2].to_string();
    let said = places.says(0, &format!("{third} does not answer")).await;
    assert_eq!((said["status"].as_i64(), said["code"].as_str()), (Some(503), Some("starting")));
    // The second node may not listen yet.
    places.says(1, "starting").await;
    let url = format!("http://{}/v1/queues", places.http[1]);
    let refused = reqwest::Client::new().get(url).send().await.unwrap();
    assert_eq!(refused.json::<Value>().await.unwrap()["code"], "starting");
    let three = places.start(2);
    let mut nodes = Vec::new();
    for start in [one, two, three] {
        nodes.push(done(start).await.unwrap());
    }
    // Only when all have started: a node that still lacks the vote of one that ends would wait for it.
    for node in nodes {
        node.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn f13_other_seeds_and_another_secret_hold_the_birth_up_and_are_named() {
    let places = Places::new();
    let one = places.start(0);
    let mut settings = places.settings(1);
    settings.cluster.seeds.remove(&places.peers[2].to_string());
    settings.cluster.expected = Some(2);
    let two = places.start_with(1, &places.secret, settings);
    let other = ClusterSecret::generate(&SystemRng).to_base64().to_string();
    let three = places.start_with(2, &other, places.settings(2));
    let said = places.says(0, "does not name").await;
    let (second, third) = (places.peers[1].to_string(), places.peers[2].to_string());
    let detail = said["detail"].as_str().unwrap();
    assert!(detail.contains(&format!("{second} has other cluster.seeds")), "{detail}");
    assert!(detail.contains(&format!("{third} does not answer")), "{detail}");
    for start in [one, two, three] {
        assert!(!start.is_finished());
        start.abort();
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn r1_an_emptied_disk_is_a_new_node_and_no_member() {
    let mut places = Places::new();
    let mut nodes = places.born().await;
    let gone = nodes.pop().unwrap();
    let id = gone.id();
    gone.stop().await;
    places.disks[2] = FaultDisk::new();
    let gateway = places.started(2).await;
    assert_ne!(gateway.id(), id);
    assert!(matches!(gateway.readiness(), Readiness::NotAMember(_)));
    assert_eq!(places.says(2, "not-a-member").await["status"], 503);
    gateway.stop().await;
    // It stays no member, and can tell that alone.
    for node in nodes {
        node.stop().await;
    }
    let again = places.started(2).await;
    assert!(matches!(again.readiness(), Readiness::NotAMember(_)));
    again.stop().await;
}

/// A member starts again whatever its seeds say by now: it remembers where the others are.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn f13_a_member_starts_again_with_all_seeds_some_itself_or_none() {
    let places = Places::new();
    let mut nodes = places.born().await;
    let all: Vec<String> = places.peers.iter().map(ToString::to_string).collect();
    for (seeds, expected) in [(&all[..1], Some(3)), (&all[2..], Some(1)), (&[], None)] {
        let gone = nodes.pop().unwrap();
        let id = gone.id();
        gone.stop().await;
        let mut settings = places.settings(2);
        settings.cluster.seeds = seeds.iter().cloned().collect();
        settings.cluster.expected = expected;
        let again = places.start_with(2, &places.secret, settings);
        let again = done(again).await.unwrap();
        assert_eq!(again.id(), id);
        assert!(again.replication().coordinator.layouts().votes());
        places.says(2, "\"ready\":true").await;
        nodes.push(again);
    }
}

/// A node that was started before its cluster was formed, alone or with others, gets ready all the same.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn f13_a_node_started_before_the_cluster_formed_gets_ready_after_a_restart() {
    for early in [&[0][..], &[2, 1], &[0, 1, 2]] {
        let mut places = Places::new();
        for at in early {
            let waiting = places.start(*at);
            places.says(*at, "does not answer").await;
            waiting.abort();
            let _ = waiting.await;
            places.disks[*at] = places.disks[*at].outlive();
        }
        let nodes = places.born().await;
        for at in 0..nodes.len() {
            places.says(at, "\"ready\":true").await;
        }
    }
}

/// A node that was a cluster alone, and that was never used, joins the others like a new one; a node with
/// users or queues never does.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn f13_a_node_born_alone_joins_like_a_new_one_if_it_holds_nothing() {
    let places = Places::new();
    let alone = |at: usize| {
        let mut settings = places.settings(at);
        (settings.cluster.seeds, settings.cluster.expected) = Default::default();
        places.start_with(at, &places.secret, settings)
    };
    let nodes = [done(alone(0)).await.unwrap(), done(alone(1)).await.unwrap()];
    nodes[0].broker().access.register(None, HERE, "ana", PASSWORD).await.unwrap();
    let [used, unused] = nodes;
    unused.stop().await;
    let refused = done(places.start(1)).await.err().unwrap();
    assert!(matches!(refused, StartError::Unused { .. }), "{refused}");
    // The used node stays what it is, whatever its seeds.
    let id = used.id();
    used.stop().await;
    let other = done(alone(1)).await.unwrap();
    let again = places.started(0).await;
    assert_eq!(again.id(), id);
    places.says(0, "\"ready\":true").await;
    // What the other node holds by now would be lost.
    let by = again.broker().access.authenticate_basic("ana", PASSWORD, HERE).await.unwrap();
    let order = LayoutOrder::Join { node: other.id(), weight: 1, zone: None };
    let ordered = Ordered { order, accepts_loss: false, is_dry: false };
    let refused = again.broker().cluster.change_layout(&by, ordered).await.unwrap_err();
    let refused = format!("{refused:?}");
    assert!(refused.contains("a cluster of its own"), "{refused}");
    other.stop().await;
    // An unused node with another secret has nothing to lose either.
    let secret = ClusterSecret::generate(&SystemRng).to_base64().to_string();
    let refused = done(places.start_with(1, &secret, places.settings(1))).await.err().unwrap();
    assert!(matches!(refused, StartError::Unused { .. }), "{refused}");
    again.stop().await;
    let refused = done(places.start_with(0, &secret, places.settings(0))).await.err().unwrap();
    assert!(matches!(refused, StartError::WrongSecret { .. }), "{refused}");
}

/// A node alone does not need its port for other nodes, which may be taken.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_alone_starts_though_its_port_for_others_is_taken() {
    let places = Places::new();
    let taken = TcpListener::bind(places.peers[0]).unwrap();
    let mut settings = places.settings(0);
    (settings.cluster.seeds, settings.cluster.expected) = Default::default();
    let start = Node::start(places.parts(0, &places.secret), settings);
    let node = done(tokio::spawn(start)).await.unwrap();
    places.says(0, "\"ready\":true").await;
    assert_eq!(node.peers_addr(), None);
    node.stop().await;
    drop(taken);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_port_for_nodes_tells_a_stranger_nothing() {
    let places = Places::new();
    let nodes = places.born().await;
    let mut tcp = tokio::net::TcpStream::connect(places.peers[0]).await.unwrap();
    tcp.write_all(b"GET / HTTP/1.1\r\nhost: a\r\n\r\n").await.unwrap();
    let mut answer = Vec::new();
    // A TLS alert at most, then the end.
    let read = tokio::time::timeout(PATIENCE, tcp.read_to_end(&mut answer)).await.unwrap();
    assert!(read.is_err() || !answer.starts_with(b"HTTP"), "{answer:?}");
    assert!(answer.len() < 16, "{answer:?}");
    for node in nodes {
        node.stop().await;
    }
}
