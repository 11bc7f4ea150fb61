//! The HTTP listener for clients. It opens first of all: a node that reads its store, or waits for other nodes,
//! has to answer probes and say what it does.

use super::certificate::Freshener;
use super::links::NodeTasks;
use super::parts::Parts;
use super::start_error::StartError;
use super::wiring::{self, spawn_worker};
use crate::config::Settings;
use std::net::SocketAddr;
use std::sync::{Arc, OnceLock};
use tertulia_api::httpd::{Httpd, Options};
use tertulia_api::{Readiness, Starting};
use tertulia_base::memory::Memory;
use tertulia_base::roster::Roster;
use tertulia_base::seams::Spawn;
use tertulia_security::Keys;
use tokio::sync::{mpsc, oneshot, watch};
use tokio_util::sync::{CancellationToken, DropGuard};
use tokio_util::task::TaskTracker;

/// The open HTTP listener, and all that ends with the node.
pub(super) struct Entrance {
    /// Where clients connect.
    pub local: SocketAddr,
    /// Whether the node takes requests.
    pub ready: watch::Sender<Readiness>,
    /// Answers clients before the API is there.
    pub starting: Arc<Starting>,
    /// Cancelled to end the work for clients.
    pub stopping: CancellationToken,
    /// Cancelled to end the workers.
    pub workers: CancellationToken,
    /// The workers.
    pub tasks: TaskTracker,
    /// The server.
    pub server: TaskTracker,
    /// Spawns tasks that end with the workers.
    pub spawn: Arc<dyn Spawn>,
    /// The memory that clients make this node hold.
    pub memory: Memory,
    /// The state of each worker.
    pub roster: Arc<Roster>,
    /// Asks the worker of the certificate to look now; empty where there is none.
    pub look: Option<mpsc::Sender<oneshot::Sender<()>>>,
}

impl Entrance {
    /// Listens and answers that the node is starting.
    ///
    /// # Errors
    /// [`StartError::Certificate`], [`StartError::Listen`].
    pub(super) async fn open(
        parts: &Parts,
        settings: &Settings,
        keys: &Keys,
    ) -> Result<Self, StartError> {
        let fresh = if settings.http.tls {
            wiring::uncertified(settings).into_iter().for_each(|why| tracing::warn!("{why}"));
            Some(Freshener::begin(parts, settings, keys, wiring::hosts(settings)).await?)
        } else {
            None
        };
        let at = settings.http.listen;
        let listener =
            parts.net.bind(at).await.map_err(|error| StartError::Listen { at, error })?;
        let (tasks, workers) = (TaskTracker::new(), CancellationToken::new());
        let roster = Roster::new(parts.clock.clone());
        let own =
            NodeTasks { spawn: parts.spawn.clone(), tasks: tasks.clone(), stop: workers.clone() };
        let ready = parts.readiness.clone();
        let starting = Arc::new(Starting {
            node: OnceLock::new(),
            ready: ready.subscribe(),
            metrics: parts.metrics.clone(),
            metrics_access: settings.http.metrics,
            rng: parts.rng.clone(),
            behind: OnceLock::new(),
        });
        let tls = fresh.as_ref().map(Freshener::config);
        let look = fresh.map(|fresh| {
            let (look, asked) = mpsc::channel(1);
            let worker = roster.enter("certificate");
            spawn_worker(parts, &tasks, &workers, Box::pin(fresh.run(asked, worker)));
            look
        });
        let (local, stopping) = (listener.local_addr(), CancellationToken::new());
        let server = TaskTracker::new();
        let options = Options {
            proxies: settings.http.trusted_proxies.clone(),
            idle_time: settings.http.idle,
            memory: Memory::planned(parts.memory),
            ..Options::default()
        };
        let memory = options.memory.clone();
        let serving = Httpd::serve(
            listener,
            tls,
            starting.app(),
            options,
            parts.spawn.clone(),
            stopping.clone(),
            settings.shutdown.grace,
        );
        parts.spawn.task(Box::pin(server.track_future(serving)));
        let spawn = Arc::new(own);
        Ok(Self {
            local,
            ready,
            starting,
            stopping,
            workers,
            tasks,
            server,
            spawn,
            look,
            roster,
            memory,
        })
    }

    /// Guards that end all that runs when they are dropped.
    pub(super) fn closes(&self) -> [DropGuard; 2] {
        [self.stopping.clone().drop_guard(), self.workers.clone().drop_guard()]
    }
}
