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
pub const CLOCK_FILE: &str = "clock";

/// The addresses of a node.
pub struct Endpoint {
    /// The network namespace that it lives in; `None`: this one.
    pub namespace: Option<String>,
    /// For clients; the other nodes use the port after it.
    pub address: SocketAddr,
}

pub struct Cluster {
    dir: TempDir,
    secret: String,
    endpoints: Vec<Endpoint>,
    /// Settings beside those that every cluster needs.
    settings: Vec<(String, String)>,
    nodes: Vec<Option<Process>>,
    ports: Option<Ports>,
}

impl Drop for Cluster {
    fn drop(&mut self) {
        if std::thread::panicking() {
            for (index, node) in self.nodes.iter().enumerate() {
                let log = node.as_ref().map(Process::log).unwrap_or_default();
                let tail: Vec<&str> = log.lines().rev().take(20).collect();
                eprintln!("last log lines of node {index}:");
                tail.iter().rev().for_each(|line| eprintln!("  {line}"));
            }
        }
    }
}

impl Cluster {
    /// Starts three nodes that form a cluster, on this machine's loopback.
    pub async fn bootstrap() -> Self {
        Self::bootstrap_with(NODES).await
    }

    /// Starts so many nodes, five at most, that form a cluster on this machine's loopback.
    pub async fn bootstrap_with(nodes: usize) -> Self {
        let mut cluster = Self::on_loopback(nodes);
        cluster.start_all().await;
        cluster
    }

    /// Starts one node that is a cluster alone, and two that found it and are no members yet.
    pub async fn single_node() -> Self {
        let mut cluster = Self::on_loopback(NODES);
        cluster.start_single_node().await;
        cluster
    }

    fn on_loopback(nodes: usize) -> Self {
        let ports = Ports::reserve();
        // Four ports for a node: two of its own, and two for a copy of it.
        let endpoint = |index| Endpoint { namespace: None, address: ports.address(4 * index) };
        let endpoints = (0..nodes).map(endpoint).collect();
        let mut cluster = Self::new(endpoints, Vec::new());
        cluster.ports = Some(ports);
        cluster
    }

    /// Folders alone: no node is started yet.
    pub fn new(endpoints: Vec<Endpoint>, settings: Vec<(String, String)>) -> Self {
        let secret = ClusterSecret::generate(&SystemRng).to_base64().to_string();
        let (dir, nodes) = (tempfile::tempdir().unwrap(), endpoints.iter().map(|_| None).collect());
        Self { dir, secret, endpoints, settings, nodes, ports: None }
    }

    /// The folder of a node.
    pub fn node_dir(&self, index: usize) -> PathBuf {
        let dir = self.dir.path().join(format!("node-{index}"));
        std::fs::create_dir_all(&dir).unwrap();
        dir
    }

    /// Starts a node from its folder, or as a new one if that is empty.
    async fn launch(&self, index: usize) -> Process {
        self.launch_with_seeds(index, &self.endpoints).await
    }

    /// Starts a node from its folder, with the addresses of these nodes as its seeds.
    async fn launch_with_seeds(&self, index: usize, seed_nodes: &[Endpoint]) -> Process {
        let dir = self.node_dir(index);
        let settings = self.settings_for(index, seed_nodes);
        let settings: Vec<_> = settings.iter().map(|(k, v)| (k.as_str(), v.as_str())).collect();
        match &self.endpoints[index].namespace {
            Some(namespace) => Process::start_in(namespace, &dir, &settings).await,
            None => Process::start(&dir, &settings).await,
        }
    }

    fn settings_for(&self, index: usize, seed_nodes: &[Endpoint]) -> Vec<(String, String)> {
        let peer_address = |endpoint: &Endpoint| {
            let port = endpoint.address.port() + 1;
            SocketAddr::new(endpoint.address.ip(), port).to_string()
        };
        let seeds = seed_nodes.iter().map(peer_address).collect::<Vec<_>>().join(",");
        let clock = self.node_dir(index).join(CLOCK_FILE).display().to_string();
        let settings = [
            ("TERTULIA_SECRET", self.secret.clone()),
            ("TERTULIA_HTTP__LISTEN", self.endpoints[index].address.to_string()),
            ("TERTULIA_CLUSTER__LISTEN", peer_address(&self.endpoints[index])),
            ("TERTULIA_CLUSTER__SEEDS", seeds),
            ("TERTULIA_CLUSTER__BOOTSTRAP_EXPECT", seed_nodes.len().to_string()),
            ("FAKETIME_TIMESTAMP_FILE", clock),
        ];
        let settings = settings.map(|(name, value)| (name.to_owned(), value)).into_iter();
        settings.chain(self.settings.iter().cloned()).collect()
    }

    /// Starts a node; returns when it says where it serves.
    pub async fn start(&mut self, index: usize) {
        self.nodes[index] = Some(self.launch(index).await);
    }

    /// Starts a node with one more setting.
    pub async fn start_with(&mut self, index: usize, name: &str, value: String) {
        self.settings.push((name.to_owned(), value));
        self.start(index).await;
        self.settings.pop();
    }

    /// The value of a metric without labels at a node; `None`: the node does not tell it.
    pub async fn metric(&self, index: usize, name: &str) -> Option<f64> {
        let response = self.client().get(format!("{}/metrics", self.urls()[index])).send().await;
        let text = response.ok()?.text().await.ok()?;
        text.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(' ')?.parse().ok())
    }

    /// Starts a node that ends by itself; returns what it said.
    pub async fn start_expecting_failure(&self, index: usize) -> String {
        let settings = self.settings_for(index, &self.endpoints);
        let settings: Vec<_> = settings.iter().map(|(k, v)| (k.as_str(), v.as_str())).collect();
        run(&self.node_dir(index), &settings, &["serve"]).await.unwrap_err()
    }

    /// Starts a node that may not get ready, and waits for nothing.
    pub fn spawn(&mut self, index: usize) {
        let settings = self.settings_for(index, &self.endpoints);
        let settings: Vec<_> = settings.iter().map(|(k, v)| (k.as_str(), v.as_str())).collect();
        self.nodes[index] = Some(Process::spawn(&self.node_dir(index), &settings));
    }

    /// Starts the copy of a node's folder, with the settings of that node and other ports.
    pub fn spawn_copy(&self, index: usize) -> Process {
        let mut settings = self.settings_for(index, &self.endpoints);
        let ip = self.endpoints[index].address.ip();
        let port = self.endpoints[index].address.port() + 2;
        for (name, port) in
            [("TERTULIA_HTTP__LISTEN", port), ("TERTULIA_CLUSTER__LISTEN", port + 1)]
        {
            settings.push((name.to_owned(), SocketAddr::new(ip, port).to_string()));
        }
        let settings: Vec<_> = settings.iter().map(|(k, v)| (k.as_str(), v.as_str())).collect();
        Process::spawn(&self.node_dir(index + NODES), &settings)
    }

    /// The folder in which a node keeps everything.
    pub fn store_dir(&self, index: usize) -> PathBuf {
        self.node_dir(index).join("data/store")
    }

    /// Runs `tertulia cluster recover` over the folder of a node, with the stores of others.
    pub async fn recover(&self, index: usize, merge_from: &[PathBuf]) -> Result<String, String> {
        let settings = self.settings_for(index, &self.endpoints);
        let settings: Vec<_> = settings.iter().map(|(k, v)| (k.as_str(), v.as_str())).collect();
        let merge_from: Vec<String> =
            merge_from.iter().map(|store| format!("--merge-from={}", store.display())).collect();
        let mut arguments = vec!["cluster", "recover", "--yes"];
        arguments.extend(merge_from.iter().map(String::as_str));
        run(&self.node_dir(index), &settings, &arguments).await
    }

    /// Starts a node that is a cluster alone, and the others, which find it and are no members yet.
    pub async fn start_single_node(&mut self) {
        self.nodes[0] = Some(self.launch_with_seeds(0, &self.endpoints[..1]).await);
        for index in 1..NODES {
            self.start(index).await;
        }
    }

    /// Starts all nodes at once, as each needs the others to get ready.
    pub async fn start_all(&mut self) {
        let processes = join_all((0..self.endpoints.len()).map(|index| self.launch(index))).await;
        self.nodes = processes.into_iter().map(Some).collect();
    }

    pub fn node(&mut self, index: usize) -> &mut Process {
        self.nodes[index].as_mut().unwrap()
    }

    pub fn kill_all(&mut self) {
        self.nodes.iter_mut().flatten().for_each(Process::kill);
    }

    /// kill -9, and the disk is gone too.
    pub fn wipe(&mut self, index: usize) {
        self.node(index).kill();
        std::fs::remove_dir_all(self.node_dir(index).join("data")).unwrap();
    }

    /// Where each node serves clients.
    pub fn urls(&self) -> Vec<String> {
        self.endpoints.iter().map(|endpoint| format!("https://{}", endpoint.address)).collect()
    }

    /// A client that trusts all nodes.
    pub fn client(&self) -> reqwest::Client {
        let has_disk = |node: &&Process| node.ca().exists();
        self.nodes.iter().flatten().find(has_disk).unwrap().client(None)
    }

    /// Waits until a node's `/readyz` answers this.
    pub async fn wait_for_readyz(&self, index: usize, status: u16) -> serde_json::Value {
        let (client, url) = (self.client(), format!("{}/readyz", self.urls()[index]));
        let poll = async {
            loop {
                if let Ok(response) = client.get(&url).send().await
                    && response.status() == status
                {
                    return response.json().await.unwrap();
                }
                tokio::time::sleep(Duration::from_millis(20)).await;
            }
        };
        tokio::time::timeout(Duration::from_secs(60), poll)
            .await
            .expect("/readyz should return the expected status before the timeout")
    }
}
