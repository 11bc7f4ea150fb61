//! Serves the watches of other nodes. A watch takes turns with this node's consumers and with other
//! watches, so a message is reported to only one node.

use super::local::LocalWaiter;
use crate::operations::wire::wait::{
    WatchChange, WatchEvent, WatchId, WatchSessionId, WatchTarget,
};
use crate::quorum::coordinator::Coordinator;
use crate::replica::settings;
use crate::replica::stream_cell::{Side, StreamCell};
use futures_util::FutureExt as _;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::{Arc, Weak};
use std::time::Duration;
use tertulia_base::ids::NodeId;
use tertulia_base::limits::WATCH_POLL_TIMEOUT;
use tertulia_base::tasks::OnStop;
use tokio::sync::{Notify, oneshot, watch};
use tokio::time::timeout;

/// How long a session lasts while no call is waiting for its events.
const SESSION_TIMEOUT: Duration = Duration::from_secs(3);

/// The latest session of each peer.
pub(crate) struct WatchServer {
    coordinator: Arc<Coordinator>,
    sessions: Arc<Mutex<BTreeMap<NodeId, Arc<Session>>>>,
}

/// Dropping a session ends its watches.
struct Session {
    id: WatchSessionId,
    state: Mutex<State>,
    /// Notified when an event is queued.
    has_events: Notify,
    /// Whether a call is waiting for events.
    is_polled: watch::Sender<bool>,
}

#[derive(Default)]
struct State {
    /// The number of consumers of each watch. Dropping the sender ends the watch.
    watches: BTreeMap<WatchId, watch::Sender<usize>>,
    /// At most one wakeup per watch, because it then waits until its entry in `queued` is dropped.
    events: Vec<WatchEvent>,
    queued: Vec<oneshot::Sender<()>>,
    /// The former contents of `queued`, until the next call shows that the events have arrived.
    sent: Vec<oneshot::Sender<()>>,
}

/// Marks the end of a call, even if it is canceled.
struct PollGuard<'a>(&'a Session);

impl Drop for PollGuard<'_> {
    fn drop(&mut self) {
        self.0.is_polled.send_replace(false);
    }
}

impl WatchServer {
    pub(super) fn new(coordinator: &Arc<Coordinator>) -> Self {
        Self { coordinator: coordinator.clone(), sessions: Arc::default() }
    }

    fn session(&self, id: WatchSessionId) -> Option<Arc<Session>> {
        self.sessions.lock().get(&id.node).filter(|session| session.id == id).cloned()
    }

    /// Applies changes to a session. Returns `false` if it has ended.
    pub(crate) fn update(&self, session_id: WatchSessionId, changes: Vec<WatchChange>) -> bool {
        if matches!(changes.first(), Some(WatchChange::Open)) {
            self.open(session_id);
        }
        let Some(session) = self.session(session_id) else { return false };

        for change in changes {
            match change {
                WatchChange::Open => {}
                WatchChange::Add { id, target, consumers } => {
                    let (sender, consumers) = watch::channel(consumers);
                    session.state.lock().watches.insert(id, sender);
                    let coordinator = self.coordinator.clone();
                    let session = Arc::downgrade(&session);
                    let watch = ServedWatch { coordinator, session, id, target };
                    let tasks = self.coordinator.replica().tasks();
                    tasks.spawn(OnStop::Cancel, Box::pin(watch.run(consumers)));
                }
                WatchChange::Count { id, consumers } => {
                    if let Some(sender) = session.state.lock().watches.get(&id) {
                        sender.send_replace(consumers);
                    }
                }
                WatchChange::Remove(id) => drop(session.state.lock().watches.remove(&id)),
            }
        }
        true
    }

    fn open(&self, id: WatchSessionId) {
        let (is_polled, mut polls) = watch::channel(false);
        let session = Session { id, state: Mutex::default(), has_events: Notify::new(), is_polled };
        self.sessions.lock().insert(id.node, Arc::new(session));

        let sessions = self.sessions.clone();
        let expire = async move {
            loop {
                let is_polled = *polls.borrow_and_update();
                let poll_time = if is_polled { WATCH_POLL_TIMEOUT } else { Duration::ZERO };
                let change = timeout(poll_time + SESSION_TIMEOUT, polls.changed()).await;
                if !matches!(change, Ok(Ok(()))) {
                    break;
                }
            }
            sessions.lock().retain(|_, session| session.id != id);
        };
        self.coordinator.replica().tasks().spawn(OnStop::Cancel, Box::pin(expire));
    }

    /// Waits up to [`WATCH_POLL_TIMEOUT`] for the events of a session. Returns `None` if it has ended.
    pub(crate) async fn poll(&self, id: WatchSessionId) -> Option<Vec<WatchEvent>> {
        let session = self.session(id)?;
        session.is_polled.send_replace(true);
        let _guard = PollGuard(&session);
        session.state.lock().sent.clear();
        let has_events = async {
            while session.state.lock().events.is_empty() {
                session.has_events.notified().await;
            }
        };
        let _ = timeout(WATCH_POLL_TIMEOUT, has_events).await;
        let mut state = session.state.lock();
        state.sent = std::mem::take(&mut state.queued);
        Some(std::mem::take(&mut state.events))
    }
}

/// One watch. Dropping it tells the peer that it has ended, unless the peer has removed it.
struct ServedWatch {
    coordinator: Arc<Coordinator>,
    session: Weak<Session>,
    id: WatchId,
    target: WatchTarget,
}

impl ServedWatch {
    fn is_replica(&self) -> bool {
        let stream = self.coordinator.find_stream(self.target.stream);
        stream.is_some_and(|stream| self.coordinator.is_replica(&stream))
    }

    async fn run(self, mut consumers: watch::Receiver<usize>) {
        if !self.is_replica() {
            return;
        }
        let Ok(cell) = self.coordinator.replica().cell(self.target.stream).await else { return };
        let mut waiter = LocalWaiter::new(cell.clone(), self.target, *consumers.borrow());
        let notifier = waiter.notifier.clone();

        let count_until_removed = async {
            while consumers.changed().await.is_ok() {
                waiter.set_consumers(*consumers.borrow());
            }
        };
        tokio::select! {
            biased;
            () = count_until_removed => {}
            () = self.report_messages(&cell, &notifier.signal) => {}
        }
    }

    /// Reports the current messages and then the new ones, for as long as this replica can.
    async fn report_messages(&self, cell: &Arc<StreamCell>, signal: &Notify) {
        let replica = self.coordinator.replica();
        let WatchTarget { stream, reader, side } = self.target;

        // The first check covers a notification that is left over, so discard that.
        let _ = signal.notified().now_or_never();
        loop {
            // This sees `notify_waiters` from now on, but gets in line only when it is awaited. A
            // peer that has stopped responding therefore takes no further wakeups from others.
            let notified = signal.notified();
            if cell.is_poisoned() || !self.is_replica() {
                return;
            }

            let is_paused = side == Side::Ready
                && settings::delivery(replica.catalog(), stream, reader)
                    .is_some_and(|it| it.paused);
            let readiness = replica.readiness(cell, reader, side);
            if readiness.needs_receive() && !is_paused {
                let _ = self.report(WatchEvent::Wake(self.id, readiness)).await;
            }

            notified.await;
        }
    }

    /// Queues an event. The returned channel closes once the peer has received it.
    fn report(&self, event: WatchEvent) -> oneshot::Receiver<()> {
        let (sender, receiver) = oneshot::channel();
        if let Some(session) = self.session.upgrade() {
            let mut state = session.state.lock();
            state.events.push(event);
            state.queued.push(sender);
            session.has_events.notify_one();
        }
        receiver
    }
}

impl Drop for ServedWatch {
    fn drop(&mut self) {
        let Some(session) = self.session.upgrade() else { return };
        let was_listed = session.state.lock().watches.remove(&self.id).is_some();
        if was_listed {
            drop(self.report(WatchEvent::Ended(self.id)));
        }
    }
}
