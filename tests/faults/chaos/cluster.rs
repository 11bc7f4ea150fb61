//! A cluster of real processes, with helpers for injecting faults.

use common::eventually::eventually;
use common::process::{Ports, Process, run};
use futures_util::future::join_all;
use serde_json::json;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;
use tempfile::TempDir;
use tertulia_base::rng::SystemRng;
use tertulia_security::ClusterSecret;

/// The default number of nodes.
pub const NODES: usize = 3;
/// The file from which libfaketime, if it is loaded, reads a node's wall clock offset.
pub const CLOCK_FILE: &str = "clock";

/// The network location of a node.
pub struct Endpoint {
    /// The node's network namespace. `None` means the current one.
    pub namespace: Option<String>,
    /// The client address. Peers use the next port.
    pub address: SocketAddr,
}

pub struct Cluster {
    dir: TempDir,
    secret: String,
    endpoints: Vec<Endpoint>,
    /// Settings in addition to those that every cluster needs.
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
    /// Bootstraps a three-node cluster on the loopback interface.
    pub async fn bootstrap() -> Self {
        Self::bootstrap_with(NODES).await
    }

    /// Bootstraps a cluster of up to five nodes on the loopback interface.
    pub async fn bootstrap_with(nodes: usize) -> Self {
        let mut cluster = Self::on_loopback(nodes);
        cluster.start_all().await;
        cluster
    }

    /// Starts a single-node cluster, and two nodes that discover it but are not members yet.
    pub async fn single_node() -> Self {
        let mut cluster = Self::on_loopback(NODES);
        cluster.start_single_node().await;
        cluster
    }

    fn on_loopback(nodes: usize) -> Self {
        let ports = Ports::reserve();
        // Each node gets four ports: two for itself and two for its clone (see `spawn_clone`).
        let endpoint = |index| Endpoint { namespace: None, address: ports.address(4 * index) };
        let endpoints = (0..nodes).map(endpoint).collect();
        let mut cluster = Self::new(endpoints, Vec::new());
        cluster.ports = Some(ports);
        cluster
    }

    /// Creates the cluster's directory without starting any node.
    pub fn new(endpoints: Vec<Endpoint>, settings: Vec<(String, String)>) -> Self {
        let secret = ClusterSecret::generate(&SystemRng).to_base64().to_string();
        let dir = tempfile::tempdir().unwrap();
        let nodes = endpoints.iter().map(|_| None).collect();
        Self { dir, secret, endpoints, settings, nodes, ports: None }
    }

    /// Returns a node's directory, creating it if necessary.
    pub fn node_dir(&self, index: usize) -> PathBuf {
        let dir = self.dir.path().join(format!("node-{index}"));
        std::fs::create_dir_all(&dir).unwrap();
        dir
    }

    /// Starts a node from its directory. If the directory is empty, it starts as a new node.
    async fn launch(&self, index: usize) -> Process {
        self.launch_with_seeds(index, &self.endpoints).await
    }

    /// Starts a node from its directory, with the given nodes as its seeds.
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
            // For `tests/harness/faults.c`, if it is loaded.
            ("FAULT_DIR", self.node_dir(index).display().to_string()),
        ];
        let settings = settings.map(|(name, value)| (name.to_owned(), value)).into_iter();
        settings.chain(self.settings.iter().cloned()).collect()
    }

    /// Starts a node and waits until it prints its address.
    pub async fn start(&mut self, index: usize) {
        self.nodes[index] = Some(self.launch(index).await);
    }

    /// Starts a node with one additional setting.
    pub async fn start_with(&mut self, index: usize, name: &str, value: String) {
        self.settings.push((name.to_owned(), value));
        self.start(index).await;
        self.settings.pop();
    }

    /// Returns the value of an unlabeled metric on a node, or `None` if the node does not report
    /// it.
    pub async fn metric(&self, index: usize, name: &str) -> Option<f64> {
        let response = self.client().get(format!("{}/metrics", self.urls()[index])).send().await;
        let text = response.ok()?.text().await.ok()?;
        text.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(' ')?.parse().ok())
    }

    /// Starts a node that is expected to exit with an error, and returns its stderr.
    pub async fn start_expecting_failure(&self, index: usize) -> String {
        let settings = self.settings_for(index, &self.endpoints);
        let settings: Vec<_> = settings.iter().map(|(k, v)| (k.as_str(), v.as_str())).collect();
        run(&self.node_dir(index), &settings, &["serve"]).await.unwrap_err()
    }

    /// Starts a node without waiting for it to become ready.
    pub fn spawn(&mut self, index: usize) {
        let settings = self.settings_for(index, &self.endpoints);
        let settings: Vec<_> = settings.iter().map(|(k, v)| (k.as_str(), v.as_str())).collect();
        self.nodes[index] = Some(Process::spawn(&self.node_dir(index), &settings));
    }

    /// Starts a clone of a node, with the same settings but different ports. The caller must have
    /// copied the node's store to the directory of node `index + NODES`.
    pub fn spawn_clone(&self, index: usize) -> Process {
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

    /// Returns the directory of a node's store.
    pub fn store_dir(&self, index: usize) -> PathBuf {
        self.node_dir(index).join("data/store")
    }

    /// Runs `tertulia cluster recover` on a node's directory, merging the stores in `merge_from`.
    pub async fn recover(&self, index: usize, merge_from: &[PathBuf]) -> Result<String, String> {
        let settings = self.settings_for(index, &self.endpoints);
        let settings: Vec<_> = settings.iter().map(|(k, v)| (k.as_str(), v.as_str())).collect();
        let merge_from: Vec<String> =
            merge_from.iter().map(|store| format!("--merge-from={}", store.display())).collect();
        let mut arguments = vec!["cluster", "recover", "--yes"];
        arguments.extend(merge_from.iter().map(String::as_str));
        run(&self.node_dir(index), &settings, &arguments).await
    }

    /// Starts the first node as a single-node cluster, and then the other nodes, which discover it
    /// but are not members yet.
    pub async fn start_single_node(&mut self) {
        self.nodes[0] = Some(self.launch_with_seeds(0, &self.endpoints[..1]).await);
        for index in 1..NODES {
            self.start(index).await;
            self.wait_for_discovery(index).await;
        }
    }

    /// Waits until a non-member has found the members. `/readyz` cannot tell, because it fails until
    /// the node joins. But only the members can confirm that a user does not exist.
    async fn wait_for_discovery(&self, index: usize) {
        let client = self.client();
        let url = format!("{}/v1/sessions", self.urls()[index]);
        let credentials = json!({ "username": "unknown", "password": "not a password" });

        let is_rejected = async || {
            let response = client.post(&url).json(&credentials).send().await;
            response.is_ok_and(|response| response.status() == 401)
        };
        eventually("the new node finds the cluster", Duration::from_secs(60), is_rejected).await;
    }

    /// Starts all nodes concurrently, because no node can become ready without its peers.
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

    /// Kills a node and deletes its data.
    pub fn wipe(&mut self, index: usize) {
        self.node(index).kill();
        std::fs::remove_dir_all(self.node_dir(index).join("data")).unwrap();
    }

    /// Returns each node's base URL.
    pub fn urls(&self) -> Vec<String> {
        self.endpoints.iter().map(|endpoint| format!("https://{}", endpoint.address)).collect()
    }

    /// Returns a client that trusts all nodes.
    pub fn client(&self) -> reqwest::Client {
        let has_ca_file = |node: &&Process| node.ca().exists();
        self.nodes.iter().flatten().find(has_ca_file).unwrap().client(None)
    }

    /// Waits until a node's `/readyz` returns this status, and returns the response body.
    pub async fn wait_for_readyz(&self, index: usize, status: u16) -> serde_json::Value {
        let client = self.client();
        let url = format!("{}/readyz", self.urls()[index]);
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
