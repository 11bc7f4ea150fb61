//! Carries all of this node's watches on one peer. One call waits for their events, and short calls
//! send the changes. If any call fails, the session ends with all its watches, so nothing has to be
//! retransmitted.

use crate::operations::forward::{Forwarder, calls};
use crate::operations::wire::wait::{
    WatchChange, WatchEvent, WatchId, WatchSessionId, WatchTarget,
};
use crate::quorum::coordinator::Coordinator;
use crate::replica::readiness::Readiness;
use crate::replica::stream_cell::Notifier;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;
use tertulia_base::ids::NodeId;
use tertulia_base::tasks::OnStop;
use tokio::sync::{Notify, mpsc};
use tokio::time::{Instant, timeout_at};

/// How often the peer is notified of changes in the numbers of waiting consumers.
const COUNT_INTERVAL: Duration = Duration::from_secs(1);
/// Maximum number of queued wakeups per watch. Further ones are dropped, and the replica repeats
/// them if messages are left.
const WAKEUPS_MAX: usize = 8;

/// The latest session with each peer.
pub(super) struct Sessions {
    coordinator: Arc<Coordinator>,
    forwarder: Arc<Forwarder>,
    sessions: Mutex<BTreeMap<NodeId, Arc<Session>>>,
}

impl Sessions {
    pub(super) fn new(coordinator: &Arc<Coordinator>, forwarder: &Arc<Forwarder>) -> Self {
        Self {
            coordinator: coordinator.clone(),
            forwarder: forwarder.clone(),
            sessions: Mutex::default(),
        }
    }

    /// Starts a watch on a peer, for the consumers that wait on `notifier`.
    pub(super) fn register(
        &self,
        peer: NodeId,
        target: WatchTarget,
        notifier: &Arc<Notifier>,
    ) -> Registration {
        let mut sessions = self.sessions.lock();
        if let Some(session) = sessions.get(&peer)
            && let mut state = session.state.lock()
            && !state.has_ended
        {
            return session.add(&mut state, target, notifier);
        }

        let session = Arc::<Session>::default();
        session.state.lock().changes.push(WatchChange::Open);
        let registration = session.add(&mut session.state.lock(), target, notifier);
        sessions.insert(peer, session.clone());

        let replica = self.coordinator.replica();
        let id = WatchSessionId { node: replica.node(), nonce: self.coordinator.rng().u64() };
        let task = SessionTask { forwarder: self.forwarder.clone(), peer, id, session };
        replica.tasks().spawn(OnStop::Cancel, Box::pin(async move { _ = task.run().await }));
        registration
    }
}

#[derive(Default)]
struct Session {
    state: Mutex<State>,
    /// Notified when a change is queued.
    has_changes: Notify,
}

#[derive(Default)]
struct State {
    watches: BTreeMap<WatchId, Entry>,
    /// The changes since the last update started.
    changes: Vec<WatchChange>,
    last_id: WatchId,
    has_ended: bool,
}

struct Entry {
    wakeups: mpsc::Sender<Readiness>,
    notifier: Arc<Notifier>,
    /// The number of consumers that the peer knows of.
    consumers: usize,
}

impl Session {
    fn add(
        self: &Arc<Self>,
        state: &mut State,
        target: WatchTarget,
        notifier: &Arc<Notifier>,
    ) -> Registration {
        state.last_id.0 += 1;
        let id = state.last_id;
        let consumers = notifier.waiters.load(Relaxed);
        let (sender, wakeups) = mpsc::channel(WAKEUPS_MAX);
        state.watches.insert(id, Entry { wakeups: sender, notifier: notifier.clone(), consumers });
        state.changes.push(WatchChange::Add { id, target, consumers });
        self.has_changes.notify_one();
        Registration { wakeups, id, session: self.clone() }
    }
}

impl State {
    fn queue_counts(&mut self) {
        for (id, entry) in &mut self.watches {
            let consumers = entry.notifier.waiters.load(Relaxed);
            if std::mem::replace(&mut entry.consumers, consumers) != consumers {
                self.changes.push(WatchChange::Count { id: *id, consumers });
            }
        }
    }

    fn apply(&mut self, event: WatchEvent) {
        match event {
            WatchEvent::Wake(id, readiness) => {
                if let Some(entry) = self.watches.get(&id) {
                    let _ = entry.wakeups.try_send(readiness);
                }
            }
            WatchEvent::Ended(id) => drop(self.watches.remove(&id)),
        }
    }
}

/// A watch in a session. Dropping it removes the watch.
pub(super) struct Registration {
    /// Closes when the watch or the session ends.
    pub(super) wakeups: mpsc::Receiver<Readiness>,
    id: WatchId,
    session: Arc<Session>,
}

impl Drop for Registration {
    fn drop(&mut self) {
        let mut state = self.session.state.lock();
        if state.watches.remove(&self.id).is_some() {
            state.changes.push(WatchChange::Remove(self.id));
            self.session.has_changes.notify_one();
        }
    }
}

/// Makes the calls of a session. Its methods return `None` when the session must end.
struct SessionTask {
    forwarder: Arc<Forwarder>,
    peer: NodeId,
    id: WatchSessionId,
    session: Arc<Session>,
}

impl SessionTask {
    async fn run(self) -> Option<()> {
        self.update().await?;
        tokio::select! {
            result = self.send_changes() => result,
            result = self.receive_events() => result,
        }
    }

    async fn update(&self) -> Option<()> {
        let changes = std::mem::take(&mut self.session.state.lock().changes);
        if changes.is_empty() {
            return Some(());
        }
        let call = calls::update_watches(self.id, changes);
        let is_open = self.forwarder.call_node(self.peer, call).await?;
        is_open.then_some(())
    }

    async fn send_changes(&self) -> Option<()> {
        let mut count_at = Instant::now() + COUNT_INTERVAL;
        loop {
            let _ = timeout_at(count_at, self.session.has_changes.notified()).await;
            if Instant::now() >= count_at {
                count_at = Instant::now() + COUNT_INTERVAL;
                let mut state = self.session.state.lock();
                if state.watches.is_empty() && state.changes.is_empty() {
                    state.has_ended = true;
                    return None;
                }
                state.queue_counts();
            }

            self.update().await?;
        }
    }

    async fn receive_events(&self) -> Option<()> {
        loop {
            let events = self.forwarder.call_node(self.peer, calls::poll_watches(self.id)).await?;
            let mut state = self.session.state.lock();
            events.into_iter().for_each(|event| state.apply(event));
        }
    }
}

impl Drop for SessionTask {
    fn drop(&mut self) {
        let mut state = self.session.state.lock();
        state.has_ended = true;
        state.watches.clear();
        state.changes = Vec::new();
    }
}
