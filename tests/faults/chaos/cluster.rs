//! Real processes that form a cluster, and the faults that befall them.

use crate::common::process::{Ports, Process, run};
use futures_util::future::join_all;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;
use tempfile::TempDir;
use tertulia_base::rng::SystemRng;
use tertulia_security::ClusterSecret;

/// How many nodes a cluster has, unless a test says otherwise.
pub const NODES: usize = 3;
/// By how much a node's wall clock is wrong, where libfaketime is loaded.
pub const CLOCK: &str = "clock";

/// The addresses of a node.
pub struct Place {
    /// The network namespace that it lives in; `None`: this one.
    pub namespace: Option<String>,
    /// For clients; the other nodes use the port after it.
    pub address: SocketAddr,
}

pub struct Cluster {
    folder: TempDir,
    secret: String,
    places: Vec<Place>,
    /// Settings beside those that every cluster needs.
    settings: Vec<(String, String)>,
    nodes: Vec<Option<Process>>,
    ports: Option<Ports>,
}

impl Drop for Cluster {
    fn drop(&mut self) {
        if std::thread::panicking() {
            for (at, node) in self.nodes.iter().enumerate() {
                let log = node.as_ref().map(Process::log).unwrap_or_default();
                let last: Vec<&str> = log.lines().rev().take(20).collect();
                eprintln!("node {at} said last:");
                last.iter().rev().for_each(|line| eprintln!("  {line}"));
            }
        }
    }
}

impl Cluster {
    /// Starts three nodes that form a cluster, on this machine's loopback.
    pub async fn born() -> Self {
        Self::born_of(NODES).await
    }

    /// Starts so many nodes, five at most, that form a cluster on this machine's loopback.
    pub async fn born_of(nodes: usize) -> Self {
        let mut cluster = Self::on_loopback(nodes);
        cluster.start_all().await;
        cluster
    }

    /// Starts one node that is a cluster alone, and two that found it and are no members yet.
    pub async fn of_one() -> Self {
        let mut cluster = Self::on_loopback(NODES);
        cluster.start_alone().await;
        cluster
    }

    fn on_loopback(nodes: usize) -> Self {
        let ports = Ports::claim();
        // Four ports for a node: two of its own, and two for a copy of it.
        let place = |at| Place { namespace: None, address: ports.address(4 * at) };
        let places = (0..nodes).map(place).collect();
        let mut cluster = Self::unborn(places, Vec::new());
        cluster.ports = Some(ports);
        cluster
    }

    /// Folders alone: no node is started yet.
    pub fn unborn(places: Vec<Place>, settings: Vec<(String, String)>) -> Self {
        let secret = ClusterSecret::generate(&SystemRng).to_base64().to_string();
        let (folder, nodes) = (tempfile::tempdir().unwrap(), places.iter().map(|_| None).collect());
        Self { folder, secret, places, settings, nodes, ports: None }
    }

    /// The folder of a node.
    pub fn folder(&self, at: usize) -> PathBuf {
        let folder = self.folder.path().join(format!("node-{at}"));
        std::fs::create_dir_all(&folder).unwrap();
        folder
    }

    /// Starts a node from its folder, or as a new one if that is empty.
    async fn process(&self, at: usize) -> Process {
        self.process_among(at, &self.places).await
    }

    /// Starts a node from its folder, with the addresses of these nodes as its seeds.
    async fn process_among(&self, at: usize, known: &[Place]) -> Process {
        let folder = self.folder(at);
        let settings = self.settings_of(at, known);
        let settings: Vec<_> = settings.iter().map(|(k, v)| (k.as_str(), v.as_str())).collect();
        match &self.places[at].namespace {
            Some(namespace) => Process::start_in(namespace, &folder, &settings).await,
            None => Process::start(&folder, &settings).await,
        }
    }

    fn settings_of(&self, at: usize, known: &[Place]) -> Vec<(String, String)> {
        let peers = |place: &Place| {
            let port = place.address.port() + 1;
            SocketAddr::new(place.address.ip(), port).to_string()
        };
        let seeds = known.iter().map(peers).collect::<Vec<_>>().join(",");
        let clock = self.folder(at).join(CLOCK).display().to_string();
        let settings = [
            ("TERTULIA_SECRET", self.secret.clone()),
            ("TERTULIA_HTTP__LISTEN", self.places[at].address.to_string()),
            ("TERTULIA_CLUSTER__LISTEN", peers(&self.places[at])),
            ("TERTULIA_CLUSTER__SEEDS", seeds),
            ("TERTULIA_CLUSTER__BOOTSTRAP_EXPECT", known.len().to_string()),
            ("FAKETIME_TIMESTAMP_FILE", clock),
        ];
        let settings = settings.map(|(name, value)| (name.to_owned(), value)).into_iter();
        settings.chain(self.settings.iter().cloned()).collect()
    }

    /// Starts a node; returns when it says where it serves.
    pub async fn start(&mut self, at: usize) {
        self.nodes[at] = Some(self.process(at).await);
    }

    /// Starts a node with one more setting.
    pub async fn start_with(&mut self, at: usize, name: &str, value: String) {
        self.settings.push((name.to_owned(), value));
        self.start(at).await;
        self.settings.pop();
    }

    /// The value of a metric without labels at a node; `None`: the node does not tell it.
    pub async fn metric(&self, at: usize, name: &str) -> Option<f64> {
        let answer = self.client().get(format!("{}/metrics", self.urls()[at])).send().await;
        let text = answer.ok()?.text().await.ok()?;
        text.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(' ')?.parse().ok())
    }

    /// Starts a node that ends by itself; returns what it said.
    pub async fn fails_to_start(&self, at: usize) -> String {
        let settings = self.settings_of(at, &self.places);
        let settings: Vec<_> = settings.iter().map(|(k, v)| (k.as_str(), v.as_str())).collect();
        run(&self.folder(at), &settings, &["serve"]).await.unwrap_err()
    }

    /// Starts a node that may not get ready, and waits for nothing.
    pub fn begin(&mut self, at: usize) {
        let settings = self.settings_of(at, &self.places);
        let settings: Vec<_> = settings.iter().map(|(k, v)| (k.as_str(), v.as_str())).collect();
        self.nodes[at] = Some(Process::begin(&self.folder(at), &settings));
    }

    /// Starts the copy of a node's folder, with the settings of that node and other ports.
    pub fn begin_copy(&self, at: usize) -> Process {
        let mut settings = self.settings_of(at, &self.places);
        let ip = self.places[at].address.ip();
        let port = self.places[at].address.port() + 2;
        for (name, port) in
            [("TERTULIA_HTTP__LISTEN", port), ("TERTULIA_CLUSTER__LISTEN", port + 1)]
        {
            settings.push((name.to_owned(), SocketAddr::new(ip, port).to_string()));
        }
        let settings: Vec<_> = settings.iter().map(|(k, v)| (k.as_str(), v.as_str())).collect();
        Process::begin(&self.folder(at + NODES), &settings)
    }

    /// The folder in which a node keeps everything.
    pub fn store(&self, at: usize) -> PathBuf {
        self.folder(at).join("data/store")
    }

    /// Runs `tertulia cluster recover` over the folder of a node, with the stores of others.
    pub async fn recover(&self, at: usize, with: &[PathBuf]) -> Result<String, String> {
        let settings = self.settings_of(at, &self.places);
        let settings: Vec<_> = settings.iter().map(|(k, v)| (k.as_str(), v.as_str())).collect();
        let with: Vec<String> =
            with.iter().map(|store| format!("--with={}", store.display())).collect();
        let mut arguments = vec!["cluster", "recover", "--yes"];
        arguments.extend(with.iter().map(String::as_str));
        run(&self.folder(at), &settings, &arguments).await
    }

    /// Starts a node that is a cluster alone, and the others, which find it and are no members yet.
    pub async fn start_alone(&mut self) {
        self.nodes[0] = Some(self.process_among(0, &self.places[..1]).await);
        for at in 1..NODES {
            self.start(at).await;
        }
    }

    /// Starts all nodes at once, as each needs the others to get ready.
    pub async fn start_all(&mut self) {
        let all = join_all((0..self.places.len()).map(|at| self.process(at))).await;
        self.nodes = all.into_iter().map(Some).collect();
    }

    pub fn node(&mut self, at: usize) -> &mut Process {
        self.nodes[at].as_mut().unwrap()
    }

    pub fn kill_all(&mut self) {
        self.nodes.iter_mut().flatten().for_each(Process::kill);
    }

    /// kill -9, and the disk is gone too.
    pub fn wipe(&mut self, at: usize) {
        self.node(at).kill();
        std::fs::remove_dir_all(self.folder(at).join("data")).unwrap();
    }

    /// Where each node serves clients.
    pub fn urls(&self) -> Vec<String> {
        self.places.iter().map(|place| format!("https://{}", place.address)).collect()
    }

    /// A client that trusts all nodes.
    pub fn client(&self) -> reqwest::Client {
        let has_disk = |node: &&Process| node.ca().exists();
        self.nodes.iter().flatten().find(has_disk).unwrap().client(None)
    }

    /// Waits until a node's `/readyz` answers this.
    pub async fn says(&self, at: usize, status: u16) -> serde_json::Value {
        let (client, url) = (self.client(), format!("{}/readyz", self.urls()[at]));
        let asking = async {
            loop {
                if let Ok(answer) = client.get(&url).send().await
                    && answer.status() == status
                {
                    return answer.json().await.unwrap();
                }
                tokio::time::sleep(Duration::from_millis(20)).await;
            }
        };
        tokio::time::timeout(Duration::from_secs(60), asking).await.expect("it says so in time")
    }
}
