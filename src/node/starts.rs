//! Asks the other members, before the node votes on anything, whether its folder is an older copy of
//! itself, and remembers their starts for them in turn. The rules are in `layout::starts` [R4, F14].

use super::bootstrap::{jittered, serve_during};
use super::deps::NodeDeps;
use super::http_listener::HttpListener;
use super::identity;
use super::lifecycle::StartupState;
use super::peers::PeerNetwork;
use super::start_error::{RECOVERY_HINT, StartError};
use bytes::Bytes;
use futures_util::future::join_all;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;
use tertulia_api::Readiness;
use tertulia_base::env::Rng;
use tertulia_base::ids::NodeId;
use tertulia_base::limits;
use tertulia_metadata::Layouts;
use tertulia_net::rpc::{Class, ClientPool, Handler, LocalIdentity, NO_CLUSTER};
use tertulia_protocol::layout::starts::{NodeStart, StartHistory};
use tertulia_store::{Store, Table, WriteClass};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

/// The kind of call by which a node asks what another remembers of it, and tells of its start. Nodes that
/// are in no cluster may make it too: until a node has the answer, it is in none.
pub(super) const STARTS_CALL: u16 = 101;

/// What a node says of itself. Only appended to.
#[derive(Debug, Serialize, Deserialize)]
struct StartRequest {
    node: NodeId,
    /// `None`: it only asks.
    start: Option<NodeStart>,
}

/// What another node answers.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
struct StartResponse {
    start: Option<NodeStart>,
    /// The node has lost its seat: that is decided.
    is_removed: bool,
}

/// What this node remembers of the starts of the other members.
pub(super) struct PeerStarts {
    store: Store,
    layouts: Arc<Layouts>,
    entries: Mutex<BTreeMap<NodeId, PeerStart>>,
}

#[derive(Clone, Copy)]
struct PeerStart {
    start: NodeStart,
    /// The start as it is on disk, where it outlasts a restart of this node.
    durable: Option<NodeStart>,
}

impl PeerStarts {
    /// Reads from the store what is remembered.
    ///
    /// # Errors
    /// When a row cannot be read.
    pub(super) fn open(store: Store, layouts: Arc<Layouts>) -> Result<Arc<Self>, StartError> {
        let mut entries = BTreeMap::new();
        for node in layouts.current().layout.participants() {
            let row = store.get(Table::Node, &identity::start_key(node));
            if let Some(row) = row? {
                let start = identity::read_start(&row)?;
                entries.insert(node, PeerStart { start, durable: Some(start) });
            }
        }
        Ok(Arc::new(Self { store, layouts, entries: Mutex::new(entries) }))
    }

    /// Answers what is remembered of a node, after it has told of its start. `None`: that could not be made
    /// durable, or the node is no member.
    async fn record(&self, request: StartRequest) -> Option<StartResponse> {
        let layout = &self.layouts.current().layout;
        if !layout.is_participant(request.node) {
            let is_removed = layout.former_members.contains(&request.node);
            return is_removed.then_some(StartResponse { start: None, is_removed });
        }
        let response_for = |start| StartResponse { start, is_removed: false };
        let entry = {
            let mut known = self.entries.lock().unwrap_or_else(PoisonError::into_inner);
            let previous = known.get(&request.node).copied();
            let Some(start) = request.start else {
                return Some(response_for(previous.map(|known| known.start)));
            };
            let start = NodeStart::merge(previous.map(|known| known.start), start);
            let entry = PeerStart { start, durable: previous.and_then(|known| known.durable) };
            known.insert(request.node, entry);
            entry
        };
        // The start is durable before it is answered: else the other node's folder could be replaced by an
        // older copy, unnoticed once this node has restarted.
        if entry.durable != Some(entry.start) {
            let row = identity::put_start(request.node, &entry.start);
            let admission = self.store.admit(WriteClass::Reserve, row.bytes()).ok()?;
            // A greater number of commits alone is noted without counting as a commit that others have to
            // know: else two idle nodes would tell each other of new commits for ever.
            let is_same = entry.durable.is_some_and(|durable| durable.is_same(&entry.start));
            let write = match is_same {
                true => self.store.submit_internal(admission, vec![row]),
                false => self.store.submit(admission, vec![row]),
            };
            write.await.ok()?;
            let mut known = self.entries.lock().unwrap_or_else(PoisonError::into_inner);
            if let Some(known) = known.get_mut(&request.node) {
                known.durable = Some(entry.start);
            }
        }
        Some(response_for(Some(entry.start)))
    }

    /// Answers the others.
    pub(super) fn handler(self: &Arc<Self>) -> Handler {
        let peer_starts = self.clone();
        Arc::new(move |body, _timeout| {
            let peer_starts = peer_starts.clone();
            Box::pin(async move {
                let request = postcard::take_from_bytes::<StartRequest>(&body).ok()?.0;
                let response = peer_starts.record(request).await?;
                postcard::to_stdvec(&response).ok().map(Bytes::from)
            })
        })
    }
}

/// The answers of the nodes that answer in time.
struct StartResponses {
    /// The nodes that answered.
    responders: BTreeSet<NodeId>,
    /// What each of them remembers of the node.
    starts: Vec<NodeStart>,
    /// How many of them are members: a newcomer remembers nothing yet.
    members: usize,
    /// One of them says that the node has lost its seat.
    is_removed: bool,
}

/// Asks some of the others what they remember of `node`, and tells them of `start`.
async fn query_peers(
    (clients, layouts): (&ClientPool, &Layouts),
    node: NodeId,
    start: Option<NodeStart>,
    (timeout, should_query): (Duration, impl Fn(&NodeId) -> bool),
) -> StartResponses {
    let body = postcard::to_stdvec(&StartRequest { node, start })
        .expect("serializing a start cannot fail");
    let body = Bytes::from(body);
    let current = layouts.current();
    let calls = current.peers.iter().copied().filter(should_query).map(|peer| {
        let (client, body) = (clients.get(peer), body.clone());
        async move {
            let call = client.call(Class::Control, STARTS_CALL, body, timeout);
            Some((peer, postcard::from_bytes::<StartResponse>(&call.await.ok()?).ok()?))
        }
    });
    let responses: Vec<_> = join_all(calls).await.into_iter().flatten().collect();
    let members = responses.iter().filter(|(peer, _)| current.layout.is_member(*peer)).count();
    let is_removed = responses.iter().any(|(_, it)| it.is_removed);
    let responders = responses.iter().map(|(peer, _)| *peer).collect();
    let starts = responses.into_iter().filter_map(|(_, it)| it.start).collect();
    StartResponses { responders, starts, members, is_removed }
}

/// Finds out whether the node may vote: asks a majority of the members what they remember of it, and tells
/// as many of this start. Waits for them as long as it takes, and answers their calls meanwhile. Members
/// that do not answer now are asked later, by [`StartReporter`].
///
/// # Errors
/// [`StartError::StaleData`], [`StartError::Replaced`]: it may not, ever again.
pub(super) async fn verify_start(
    deps: &NodeDeps,
    startup: &mut StartupState,
    listener: &HttpListener,
    peers: &PeerNetwork,
) -> Result<(), StartError> {
    if peers.layouts.is_data_dir_stale() {
        return Err(StartError::StaleData { node: startup.identity.node });
    }
    // A new node has nothing to forget, and without other members there is none to ask.
    if !peers.layouts.is_voter() || peers.layouts.is_single_node() || startup.is_fresh {
        return Ok(());
    }
    let local = LocalIdentity { cluster: NO_CLUSTER, ..peers.local };
    let server = peers.non_member_server(local, &listener.spawn);
    let clients = peers.client_pool(local, deps, &listener.spawn);
    let required = peers.layouts.current().layout.len() / 2;
    let layouts = &peers.layouts;
    let check =
        StartCheck { startup, clients, layouts, required, ready: &listener.ready, rng: &*deps.rng };
    serve_during(server, &peers.endpoint, check.run()).await
}

struct StartCheck<'a> {
    startup: &'a mut StartupState,
    clients: ClientPool,
    layouts: &'a Layouts,
    /// How many of the others make a majority with this node.
    required: usize,
    ready: &'a tokio::sync::watch::Sender<Readiness>,
    rng: &'a dyn Rng,
}

impl StartCheck<'_> {
    async fn run(self) -> Result<(), StartError> {
        let node = self.startup.identity.node;
        let (mut verified, mut backoff) = (BTreeSet::new(), limits::BOOTSTRAP_BACKOFF_MIN);
        loop {
            // A node that is told of this start forgets the one before, so it is asked about that one
            // first.
            let remote = self.query(None, |peer| !verified.contains(peer)).await?;
            if remote.starts.iter().any(|remote| self.startup.starts.is_behind(remote)) {
                return Err(StartError::StaleData { node });
            }
            verified.extend(remote.responders);
            let layout = &self.layouts.current().layout;
            let members = verified.iter().filter(|peer| layout.is_member(**peer)).count();
            if members >= self.required {
                if self.startup.has_data_loss {
                    return Err(StartError::StaleData { node });
                }
                let start = self.startup.start;
                if !self.startup.starts.contains(&start) {
                    self.startup.starts.push(start);
                    self.startup.put(vec![identity::put_starts(&self.startup.starts)]).await?;
                }
                let remote = self.query(Some(start), |peer| verified.contains(peer)).await?;
                // Another process was faster, with another copy of this folder.
                if remote.starts.iter().any(|remote| !remote.is_same(&start)) {
                    return Err(StartError::StaleData { node });
                }
                if remote.members >= self.required {
                    return Ok(());
                }
            }
            self.report_waiting(members);
            tokio::time::sleep(jittered(backoff, self.rng)).await;
            backoff = (backoff * 2).min(limits::BOOTSTRAP_BACKOFF_MAX);
        }
    }

    async fn query(
        &self,
        start: Option<NodeStart>,
        should_query: impl Fn(&NodeId) -> bool,
    ) -> Result<StartResponses, StartError> {
        let node = self.startup.identity.node;
        let options = (limits::BOOTSTRAP_CALL_TIMEOUT, should_query);
        let responses = query_peers((&self.clients, self.layouts), node, start, options).await;
        if responses.is_removed { Err(StartError::Replaced { node }) } else { Ok(responses) }
    }

    fn report_waiting(&self, responded: usize) {
        let Self { required, .. } = self;
        let reason = format!(
            "verifying this node's last start with its peers; {responded} responded, {required} required. \
             {RECOVERY_HINT}"
        );
        let next = Readiness::Starting(reason);
        if *self.ready.borrow() != next {
            tracing::warn!(responded, required, "too few peers responded to verify the last start");
            self.ready.send_replace(next);
        }
    }
}

/// Tells the others how far this start has come, so that they notice when its folder is replaced by an
/// older copy.
pub(super) struct StartReporter {
    node: NodeId,
    start: NodeStart,
    /// The starts that the others may know of.
    starts: StartHistory,
    store: Store,
    /// Cancelled when a later start of this node is under way elsewhere.
    superseded: CancellationToken,
}

impl StartReporter {
    /// Of a node whose folder knows of these starts; the last one is under way.
    pub(super) fn new(
        node: NodeId,
        (start, starts): (NodeStart, StartHistory),
        (store, superseded): (Store, CancellationToken),
    ) -> Self {
        Self { node, start, starts, store, superseded }
    }

    /// Worker: runs for ever, or until it hears that a later start of this node is under way elsewhere.
    /// Pauses while the node has no vote, or there are no other members.
    pub(super) async fn run(mut self, clients: ClientPool, layouts: Arc<Layouts>) {
        let mut verified = BTreeSet::new();
        loop {
            let version = layouts.current().layout.version;
            if layouts.is_data_dir_stale() {
                return self.shut_down();
            }
            if !layouts.is_voter() || layouts.is_single_node() {
                layouts.wait_for_newer(version).await;
                continue;
            }
            if !self.persist_start().await {
                tokio::time::sleep(limits::COMMIT_REPORT_INTERVAL).await;
                continue;
            }
            let current = NodeStart { commit: self.store.last_external_commit(), ..self.start };
            // A slow member must not delay the next report to the others: an older copy that is newer than
            // the last report goes unnoticed.
            let (interval, started_at) = (limits::COMMIT_REPORT_INTERVAL, Instant::now());
            let cluster = (&clients, &*layouts);
            let should_query = |peer: &NodeId| verified.contains(peer);
            let (remote, unverified) = tokio::join!(
                query_peers(cluster, self.node, Some(current), (interval, should_query)),
                // A member that was away when this node started may know that its folder is an older copy.
                query_peers(
                    cluster,
                    self.node,
                    None,
                    (interval, |peer: &NodeId| !should_query(peer))
                ),
            );
            let is_older =
                |remote: &NodeStart| !remote.is_same(&current) && self.starts.is_behind(remote);
            if remote.starts.iter().any(|remote| !remote.is_same(&current))
                || unverified.starts.iter().any(is_older)
            {
                return self.shut_down();
            }
            if !unverified.responders.is_empty() {
                // They are told of this start at once, not only after the next period.
                verified.extend(unverified.responders);
                continue;
            }
            tokio::time::sleep_until(started_at + interval).await;
        }
    }

    /// Ends the node: its folder is not the latest one.
    fn shut_down(&self) {
        tracing::error!(
            "another process started with a copy of this node's data directory, or this directory is an older copy"
        );
        self.superseded.cancel();
    }

    /// Makes this start durable before any member is told of it. A node that became a member just now has
    /// not done that yet.
    async fn persist_start(&mut self) -> bool {
        if self.starts.contains(&self.start) {
            return true;
        }
        let mut starts = self.starts.clone();
        starts.push(self.start);
        let row = identity::put_starts(&starts);
        let Ok(admission) = self.store.admit(WriteClass::Reserve, row.bytes()) else {
            return false;
        };
        if self.store.submit(admission, vec![row]).await.is_err() {
            return false;
        }
        self.starts = starts;
        true
    }
}
