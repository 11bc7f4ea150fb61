//! The seams, bundled: what a node needs of the world.

use std::sync::Arc;
use tertulia_api::Readiness;
use tertulia_base::clock::SystemClock;
use tertulia_base::container;
use tertulia_base::env::{Clock, Disk, Net, Rng, Spawn, SystemNet, SystemSpawn};
use tertulia_base::ids::NodeId;
use tertulia_base::memory::MemoryPlan;
use tertulia_base::rng::SystemRng;
use tertulia_security::ClusterSecret;
use tokio::sync::watch;

/// scrypt's cost in production: N = 2^15, 32 MiB. With p = 3 OWASP rates that like N = 2^17 with p = 1, which would
/// not fit into a small container.
pub const PASSWORD_COST_LOG2: u8 = 15;

/// What a node is started with beside its settings.
pub struct NodeDeps {
    /// The network.
    pub net: Arc<dyn Net>,
    /// The files under the store.
    pub disk: Arc<dyn Disk>,
    /// The clocks.
    pub clock: Arc<dyn Clock>,
    /// Entropy.
    pub rng: Arc<dyn Rng>,
    /// Tasks and threads.
    pub spawn: Arc<dyn Spawn>,
    /// What every key of the cluster is derived from.
    pub secret: ClusterSecret,
    /// The first administrator's password, when one is configured.
    pub admin_password: Option<zeroize::Zeroizing<String>>,
    /// scrypt's cost; only tests lower it.
    pub password_cost_log2: u8,
    /// How the memory is shared out that the process may use.
    pub memory: MemoryPlan,
    /// Renders the metrics.
    pub metrics: Arc<dyn Fn() -> String + Send + Sync>,
    /// Whether nodes speak TLS with each other. Only a simulation turns it off.
    pub peer_tls: bool,
    /// The member whose damaged store this node's store has replaced. The node joins that cluster in its place, and
    /// never bootstraps one.
    pub replaces: Option<NodeId>,
    /// Called once the store is known to be this node's, before the API answers; with whether the node
    /// knows of no administrator.
    pub before_serving: Option<Hook>,
    /// Gets the node's readiness, from the beginning of its start.
    pub readiness: watch::Sender<Readiness>,
}

/// Something that is done once, and may fail with a reason.
pub type Hook = Box<dyn FnOnce(bool) -> Result<(), String> + Send + Sync>;

impl NodeDeps {
    /// The operating system's parts around a disk and a secret.
    #[must_use]
    pub fn system(
        disk: Arc<dyn Disk>,
        secret: ClusterSecret,
        metrics: Arc<dyn Fn() -> String + Send + Sync>,
    ) -> Self {
        Self {
            net: Arc::new(SystemNet),
            disk,
            clock: Arc::new(SystemClock),
            rng: Arc::new(SystemRng),
            spawn: Arc::new(SystemSpawn),
            secret,
            admin_password: None,
            password_cost_log2: PASSWORD_COST_LOG2,
            memory: MemoryPlan::for_limit(container::memory_limit()),
            metrics,
            peer_tls: true,
            replaces: None,
            before_serving: None,
            readiness: watch::Sender::default(),
        }
    }
}
