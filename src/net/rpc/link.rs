//! A link to one other node: a connection per class of calls, made on the first call and made again
//! whenever it breaks, for as long as the node's address is known.

use super::dialing::{Dial, Whereabouts};
use super::{CallingNode, Class, PeerClient, RpcError};
use bytes::Bytes;
use futures_util::future::BoxFuture;
use metrics::Counter;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tertulia_base::ids::NodeId;
use tertulia_base::limits;
use tertulia_base::seams::{Rng, Spawn};
use tokio::sync::watch;
use tokio::time::Instant;

/// What a link is made of.
#[derive(Clone)]
pub struct LinkParts {
    /// The far end.
    pub node: NodeId,
    /// Reaches it.
    pub dial: Arc<dyn Dial>,
    /// Runs the link; ends with the node.
    pub spawn: Arc<dyn Spawn>,
    /// Adds jitter to the pauses, so that nodes do not dial in step.
    pub rng: Arc<dyn Rng>,
}

/// A link to one other node.
pub struct PeerLink {
    lines: [Arc<ClassConnection>; Class::ALL.len()],
}

impl PeerLink {
    /// A link; it connects when it is called.
    #[must_use]
    pub fn new(parts: &LinkParts) -> Arc<Self> {
        Arc::new(Self { lines: Class::ALL.map(|class| ClassConnection::new(parts.clone(), class)) })
    }

    fn line(&self, class: Class) -> &Arc<ClassConnection> {
        let at = Class::ALL.iter().position(|c| *c == class);
        &self.lines[at.expect("every class is in the list of all")]
    }
}

impl CallingNode for PeerLink {
    fn call(
        &self,
        class: Class,
        kind: u16,
        body: Bytes,
        deadline: Duration,
    ) -> BoxFuture<'_, Result<Bytes, RpcError>> {
        Box::pin(self.line(class).call(kind, body, deadline))
    }

    /// Also true for a node that was never called.
    fn is_up(&self) -> bool {
        self.lines.iter().all(|line| line.is_up())
    }
}

/// The state of a line.
#[derive(Clone)]
enum LinkState {
    /// An attempt is under way. `again`: the last one failed; else nothing bad is known yet.
    Dialing { again: bool },
    /// Calls can be made.
    Up(Arc<PeerClient>),
    /// The last attempt, at this address, failed. The next one is not made before this time, unless the
    /// node moves or is started again.
    Down(Instant, Option<Whereabouts>),
    /// This node stops.
    Over,
}

/// The connection of one class.
struct ClassConnection {
    parts: LinkParts,
    class: Class,
    begun: AtomicBool,
    /// Looked up once: finding a metric by name costs as much as a frame.
    calls: Counter,
    bytes: Counter,
    /// Written by [`ClassConnection::keep`] alone.
    state: watch::Sender<LinkState>,
}

/// Resets the line when the task that keeps it ends.
struct Keeps {
    line: Arc<ClassConnection>,
    /// The far node has no address any more; else this node stops.
    is_gone: bool,
}

impl Keeps {
    async fn run(mut self) {
        self.line.keep().await;
        self.is_gone = true;
    }
}

impl Drop for Keeps {
    fn drop(&mut self) {
        if self.is_gone {
            // As if the node had never been called. The state goes first, or it would overwrite that of a
            // new task.
            self.line.state.send_replace(LinkState::Dialing { again: false });
            self.line.begun.store(false, Ordering::Release);
        } else {
            // Calls must not wait for this line any more.
            self.line.state.send_replace(LinkState::Over);
        }
    }
}

impl ClassConnection {
    fn new(parts: LinkParts, class: Class) -> Arc<Self> {
        let (state, _) = watch::channel(LinkState::Dialing { again: false });
        let name = class.name();
        let calls = metrics::counter!("tertulia_peer_calls_total", "class" => name);
        let bytes = metrics::counter!("tertulia_peer_bytes_total", "class" => name);
        Arc::new(Self { parts, class, begun: AtomicBool::new(false), calls, bytes, state })
    }

    fn is_up(&self) -> bool {
        match &*self.state.borrow() {
            LinkState::Dialing { again } => !again,
            LinkState::Up(client) => CallingNode::is_up(&**client),
            LinkState::Down(..) | LinkState::Over => false,
        }
    }

    async fn call(
        self: &Arc<Self>,
        kind: u16,
        body: Bytes,
        deadline: Duration,
    ) -> Result<Bytes, RpcError> {
        if !self.begun.swap(true, Ordering::Acquire) {
            let keeps = Keeps { line: self.clone(), is_gone: false };
            self.parts.spawn.task(Box::pin(keeps.run()));
        }
        let now = Instant::now();
        let ends = now + deadline;
        let patience = ends.min(now + limits::PEER_WAIT_TIME);
        loop {
            let client = self.client(patience).await.ok_or(RpcError::NotSent)?;
            let left = ends.saturating_duration_since(Instant::now());
            match client.call(kind, body.clone(), left).await {
                // The connection broke just now: a new one is made soon.
                Err(RpcError::NotSent) if !client.is_open() && Instant::now() < patience => {}
                answer => {
                    let answered = answer.as_ref().map_or(0, Bytes::len);
                    self.calls.increment(1);
                    self.bytes.increment((body.len() + answered) as u64);
                    return answer;
                }
            }
        }
    }

    /// The connection, if there is one until then.
    async fn client(&self, until: Instant) -> Option<Arc<PeerClient>> {
        let mut state = self.state.subscribe();
        let settled = state.wait_for(|state| match state {
            LinkState::Dialing { .. } => false,
            LinkState::Up(client) => client.is_open(),
            // Not worth waiting for, unless there is news that the line's keeper has not seen yet.
            LinkState::Down(next, tried) => *next >= until && self.address() == *tried,
            LinkState::Over => true,
        });
        match &*tokio::time::timeout_at(until, settled).await.ok()?.ok()? {
            LinkState::Up(client) => Some(client.clone()),
            LinkState::Dialing { .. } | LinkState::Down(..) | LinkState::Over => None,
        }
    }

    /// Keeps the line up: one attempt at a time, with a growing back-off. Returns once the node's address
    /// is withdrawn. If the node comes back, the next call starts this anew.
    async fn keep(&self) {
        let node = self.parts.node;
        let mut pause = limits::PEER_PAUSE_MIN;
        // The last error that was logged: each is logged once, not at every attempt.
        let mut said = None;
        let mut tried = None;
        loop {
            // Read before the attempt: an address that changes meanwhile is tried at once.
            let before = std::mem::replace(&mut tried, self.address());
            if before.is_some() && tried.is_none() {
                return;
            }
            match self.parts.dial.dial(node, self.class).await {
                Ok(client) => {
                    said = None;
                    let began = Instant::now();
                    let client = Arc::new(client);
                    self.state.send_replace(LinkState::Up(client.clone()));
                    client.closed().await;
                    metrics::counter!("tertulia_peer_lost_total").increment(1);
                    tracing::info!(%node, class = ?self.class, "the connection is gone");
                    if began.elapsed() >= limits::PEER_PAUSE_MAX {
                        pause = limits::PEER_PAUSE_MIN;
                        self.state.send_replace(LinkState::Dialing { again: false });
                        continue;
                    }
                }
                Err(error) => {
                    let why = error.to_string();
                    if said.as_ref() != Some(&why) {
                        // One warning for a node, and not one for each of its connections.
                        if self.class == Class::Control {
                            tracing::warn!(%node, error = why, "not connected");
                        } else {
                            tracing::debug!(%node, class = ?self.class, error = why, "not connected");
                        }
                        said = Some(why);
                    }
                }
            }
            self.pause(pause, tried).await;
            // A node that was just started may not listen yet, so it is tried again soon.
            pause = match self.address() == tried {
                true => (pause * 2).min(limits::PEER_PAUSE_MAX),
                false => limits::PEER_PAUSE_MIN,
            };
        }
    }

    /// The node's address and last start, if they are known.
    fn address(&self) -> Option<Whereabouts> {
        self.parts.dial.addresses().borrow().get(&self.parts.node).copied()
    }

    /// Waits for the back-off, or until the node has another address or is started again.
    async fn pause(&self, pause: Duration, tried: Option<Whereabouts>) {
        let half = pause / 2;
        let by_chance =
            (*self.parts.rng).u64() % u64::try_from(half.as_millis()).unwrap_or(1).max(1);
        let next = Instant::now() + half + Duration::from_millis(by_chance);
        let node = self.parts.node;
        let mut addresses = self.parts.dial.addresses();
        self.state.send_replace(LinkState::Down(next, tried));
        let moved = addresses.wait_for(|all| all.get(&node).copied() != tried);
        let moved = async {
            if moved.await.is_err() {
                // No addresses are published any more.
                std::future::pending::<()>().await;
            }
        };
        let _ = tokio::time::timeout_at(next, moved).await;
        self.state.send_replace(LinkState::Dialing { again: true });
    }
}

#[cfg(test)]
#[path = "link_tests.rs"]
mod tests;
