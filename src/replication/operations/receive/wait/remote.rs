//! Waits on another node's replica. All consumers on one side of a reader share a watch, which
//! follows the stream's dispatcher through failures and layout changes.

use super::sessions::Sessions;
use crate::operations::forward::Forwarder;
use crate::operations::wire::wait::WatchTarget;
use crate::quorum::coordinator::{Coordinator, StreamRef};
use crate::quorum::routing::Route;
use crate::replica::keyed_receives::KeyedReceives;
use crate::replica::readiness::Readiness;
use crate::replica::settings;
use crate::replica::stream_cell::Notifier;
use futures_util::FutureExt as _;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::Duration;
use tertulia_base::ids::{NodeId, RequesterId};
use tertulia_base::tasks::OnStop;
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

/// Minimum delay before the next attempt, after the watch has failed on every replica.
const RETRY_DELAY: Duration = Duration::from_millis(500);
/// How often a watch checks that it is still needed, and on the right node.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// How long a watch stays on another replica before it tries the preferred one again.
const FALLBACK_DURATION: Duration = Duration::from_secs(30);

/// This node's watches. Bounded by the consumers that are waiting or have just timed out.
pub(super) struct RemoteWatches {
    coordinator: Arc<Coordinator>,
    sessions: Sessions,
    /// A watch gains consumers and ends only under this lock.
    watches: Mutex<BTreeMap<WatchTarget, Arc<Watch>>>,
}

impl RemoteWatches {
    pub(super) fn new(coordinator: &Arc<Coordinator>, forwarder: &Arc<Forwarder>) -> Arc<Self> {
        Arc::new(Self {
            coordinator: coordinator.clone(),
            sessions: Sessions::new(coordinator, forwarder),
            watches: Mutex::default(),
        })
    }

    /// Adds a consumer to the watch on `target`, and starts the watch if there is none.
    pub(super) fn join(self: &Arc<Self>, target: WatchTarget) -> RemoteWaiter {
        let mut watches = self.watches.lock();
        let is_new = !watches.contains_key(&target);
        let watch = watches.entry(target).or_insert_with(|| Watch::new(self, target)).clone();
        watch.notifier.waiters.fetch_add(1, Relaxed);
        drop(watches);
        if is_new {
            let task = WatchTask(watch.clone());
            self.coordinator.replica().tasks().spawn(OnStop::Ignore, Box::pin(task.run()));
        }
        RemoteWaiter { watch, has_wakeup: AtomicBool::new(false) }
    }
}

struct Watch {
    registry: Arc<RemoteWatches>,
    target: WatchTarget,
    notifier: Arc<Notifier>,
    keyed_receives: KeyedReceives,
    /// Whether the replica could not count its messages, so that a consumer that gets one must wake
    /// the next.
    wakes_in_turn: AtomicBool,
    ended: CancellationToken,
}

/// Runs a watch, and ends it even after a panic. Its consumers then listen again.
struct WatchTask(Arc<Watch>);

impl WatchTask {
    async fn run(self) {
        self.0.ended.run_until_cancelled(self.0.follow_route()).await;
    }
}

impl Drop for WatchTask {
    fn drop(&mut self) {
        self.0.end_if(|_| true);
    }
}

impl Watch {
    fn new(registry: &Arc<RemoteWatches>, target: WatchTarget) -> Arc<Self> {
        Arc::new(Self {
            registry: registry.clone(),
            target,
            notifier: Arc::default(),
            keyed_receives: KeyedReceives::default(),
            wakes_in_turn: AtomicBool::new(false),
            ended: CancellationToken::new(),
        })
    }

    fn end_if(&self, condition: fn(&Notifier) -> bool) {
        let mut watches = self.registry.watches.lock();
        if !self.ended.is_cancelled() && condition(&self.notifier) {
            watches.remove(&self.target);
            self.ended.cancel();
            self.notifier.signal.notify_waiters();
        }
    }

    /// Ends a watch without consumers, after which the replica wakes one on another node if a
    /// message is left. An idle watch stays for the next long poll, unless it holds a notification.
    fn end_if_unused(&self) {
        self.end_if(|notifier| {
            notifier.waiters.load(Relaxed) == 0
                && (!notifier.is_idle() || notifier.signal.notified().now_or_never().is_some())
        });
    }

    fn wake(&self, readiness: Readiness) {
        self.notifier.set_idle(false);
        self.wakes_in_turn.store(readiness == Readiness::Unknown, Relaxed);
        self.notifier.notify(if let Readiness::Ready(count) = readiness { count } else { 1 });
        self.end_if_unused();
    }

    /// Returns the stream and its replicas in preference order, or `None` if the reader was deleted
    /// or this node can serve it.
    fn route(&self) -> Option<(StreamRef, Vec<NodeId>)> {
        let coordinator = &self.registry.coordinator;
        let WatchTarget { stream, reader, .. } = self.target;
        settings::delivery(coordinator.replica().catalog(), stream, reader)?;
        let stream = coordinator.find_stream(stream)?;
        match coordinator.route_to_replica(&stream) {
            Route::Local => None,
            Route::Remote(nodes) => Some((stream, nodes)),
        }
    }

    async fn follow_route(&self) {
        while let Some((stream, nodes)) = self.route() {
            tokio::select! {
                () = self.watch_in_order(&stream, &nodes) => {}
                () = self.wait_for_new_route(nodes.first()) => {}
            }
            self.end_if_unused();
        }
    }

    async fn wait_for_new_route(&self, preferred: Option<&NodeId>) {
        loop {
            sleep(CHECK_INTERVAL).await;
            self.end_if_unused();
            if self.route().is_none_or(|(_, nodes)| nodes.first() != preferred) {
                return;
            }
        }
    }

    /// Watches each replica until it fails. A replica reports the messages that it has when the
    /// watch starts, so moving on loses no wakeup.
    async fn watch_in_order(&self, stream: &StreamRef, nodes: &[NodeId]) {
        let coordinator = &self.registry.coordinator;
        for (index, node) in nodes.iter().enumerate() {
            tokio::select! {
                () = self.watch_on(*node) => {}
                () = coordinator.wait_for_failure(*node, stream, Duration::ZERO) => {}
                () = sleep(FALLBACK_DURATION), if index > 0 => return,
            }
        }
        // A receive tells the consumers what is wrong.
        self.wake(Readiness::Unknown);
        sleep(RETRY_DELAY + coordinator.rng().duration_below(RETRY_DELAY)).await;
    }

    async fn watch_on(&self, node: NodeId) {
        let mut registration = self.registry.sessions.register(node, self.target, &self.notifier);
        while let Some(readiness) = registration.wakeups.recv().await {
            self.wake(readiness);
        }
    }
}

/// A consumer's share of a watch.
pub(super) struct RemoteWaiter {
    watch: Arc<Watch>,
    /// Whether the consumer must wake another one if it leaves now.
    has_wakeup: AtomicBool,
}

impl RemoteWaiter {
    pub(super) fn notifier(&self) -> &Notifier {
        &self.watch.notifier
    }

    pub(super) fn keyed_receives(&self) -> &KeyedReceives {
        &self.watch.keyed_receives
    }

    pub(super) fn has_ended(&self) -> bool {
        self.watch.ended.is_cancelled()
    }

    pub(super) fn has_wakeup(&self) -> bool {
        self.has_wakeup.load(Relaxed)
    }

    pub(super) fn set_wakeup(&self, has_wakeup: bool) {
        self.has_wakeup.store(has_wakeup, Relaxed);
    }

    pub(super) fn record_delivery(&self, request: Option<RequesterId>) {
        self.set_wakeup(self.watch.wakes_in_turn.load(Relaxed));
        if let Some(request) = request {
            self.watch.keyed_receives.notify_granted(request);
        }
    }
}

impl Drop for RemoteWaiter {
    fn drop(&mut self) {
        if self.has_wakeup() {
            self.notifier().notify(1);
        }
        self.notifier().waiters.fetch_sub(1, Relaxed);
        self.watch.end_if_unused();
    }
}
