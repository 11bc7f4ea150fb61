//! A member's records of the other members' starts and addresses, and its checks of a new start.

use super::{Failure, LayoutSummary, Moves, StartPhase, StartRequest, StartResponse, Verdict};
use crate::start_error::StartError;
use crate::{addresses, identity};
use bytes::Bytes;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::Arc;
use tertulia_base::ids::NodeId;
use tertulia_base::limits;
use tertulia_base::rules::{Rule, rule_on};
use tertulia_metadata::Layouts;
use tertulia_net::resolver::LookupError;
use tertulia_net::rpc::{Addresses, Class, DialError, Dialer, Handler};
use tertulia_protocol::layout::starts::NodeStart;
use tertulia_store::{Store, Table, WriteClass};
use tokio::sync::watch;

/// This node's record of the other members' last starts.
pub(crate) struct PeerStarts {
    store: Store,
    layouts: Arc<Layouts>,
    /// Dials as a non-member, which is what a starting node accepts.
    dialer: Arc<Dialer>,
    addresses: watch::Sender<Addresses>,
    moves: Arc<Moves>,
    entries: Mutex<BTreeMap<NodeId, PeerStart>>,
}

#[derive(Clone, Copy)]
struct PeerStart {
    start: NodeStart,
    /// The start as last submitted to the store.
    submitted: Option<NodeStart>,
}

/// What responds for a node at an address.
enum Probe {
    /// The process with this nonce.
    Process(u64),
    /// Nothing, for this reason.
    Nothing(Failure),
    /// The address has not been resolved yet.
    Unknown(Failure),
}

impl PeerStarts {
    /// Loads the recorded starts from the store.
    ///
    /// # Errors
    /// Returns an error if a row cannot be read.
    pub(crate) fn open(
        store: Store,
        layouts: Arc<Layouts>,
        dialer: Arc<Dialer>,
        addresses: watch::Sender<Addresses>,
        moves: Arc<Moves>,
    ) -> Result<Arc<Self>, StartError> {
        let mut entries = BTreeMap::new();
        for node in layouts.current().layout.participants() {
            let row = store.get(Table::Node, &identity::peer_start_key(node));
            if let Some(row) = row? {
                let start = identity::read_peer_start(&row)?;
                entries.insert(node, PeerStart { start, submitted: Some(start) });
            }
        }

        let entries = Mutex::new(entries);
        Ok(Arc::new(Self { store, layouts, dialer, addresses, moves, entries }))
    }

    /// Returns the handler for [`STARTS_CALL`](super::STARTS_CALL).
    pub(crate) fn handler(self: Arc<Self>) -> Handler {
        Arc::new(move |body, _timeout| {
            let peer_starts = self.clone();
            Box::pin(async move {
                let request = postcard::take_from_bytes::<StartRequest>(&body).ok()?.0;
                let response = peer_starts.respond(&request).await?;
                postcard::to_stdvec(&response).ok().map(Bytes::from)
            })
        })
    }

    /// Takes the commit count and the address of a running peer, and returns whether its start is
    /// the recorded one. Any other start is ignored, because the peer must query the record before
    /// it is overwritten (RestoredNodesDoNotVote). Never waits for the disk.
    pub(super) fn update(&self, node: NodeId, address: &str, start: NodeStart) -> bool {
        let is_known = self.start_of(node).is_some_and(|known| known.is_same_start(&start));
        if is_known && self.layouts.current().layout.is_participant(node) {
            // If the store is full, the next report tries again.
            let _ = self.record(node, address, start);
            self.moves.record_start(node);
        }
        is_known
    }

    fn start_of(&self, node: NodeId) -> Option<NodeStart> {
        self.entries.lock().get(&node).map(|entry| entry.start)
    }

    /// Checks the requesting process, and records its start if it asks for that and passes. Returns
    /// `None` if the start could not be persisted.
    async fn respond(&self, request: &StartRequest) -> Option<StartResponse> {
        let verdict = self.check(request).await;
        let is_found = matches!(verdict, Verdict::Found { .. });

        // Copies of all members may not know of each other, but each of them calls this node.
        if is_found && request.phase == StartPhase::Moving {
            self.moves.record_move(request.node, &request.address);
        }

        if is_found && request.is_report {
            // Persist the start before responding. Otherwise, after this node restarts, the peer's
            // directory could be replaced by an older copy without being detected.
            self.record(request.node, &request.address, request.start)?;
            self.store.barrier().await.ok()?;
            self.moves.record_start(request.node);
        } else if request.phase == StartPhase::Confirmed {
            self.update(request.node, &request.address, request.start);
        }

        let (addresses, layout) = match request.phase {
            StartPhase::Confirmed => Default::default(),
            _ => (self.peer_addresses(), LayoutSummary::of(&self.layouts)),
        };
        Some(StartResponse {
            address: self.moves.address().to_owned(),
            addresses,
            layout,
            moves: self.moves.others(),
            start: self.start_of(request.node),
            verdict,
        })
    }

    fn peer_addresses(&self) -> BTreeMap<NodeId, String> {
        let known = self.addresses.borrow().clone();
        let entry = |node| Some((node, known.get(&node)?.name.clone()));
        self.layouts.peers().into_iter().filter_map(entry).collect()
    }

    async fn check(&self, request: &StartRequest) -> Verdict {
        let active = self.layouts.current();
        if active.layout.former_members.contains(&request.node) {
            return Verdict::Removed;
        }
        if !active.layout.is_participant(request.node) {
            return Verdict::NotAMember;
        }

        let stored = self.addresses.borrow().get(&request.node).map(|peer| peer.name.clone());
        let former_address = stored.filter(|stored| *stored != request.address);
        match request.phase {
            StartPhase::Moving if self.moves.is_moving() && rule_on(Rule::MovingMajoritiesWait) => {
                self.moves.record_move(request.node, &request.address);
                Verdict::NotFound("its own address has changed too".to_owned())
            }
            StartPhase::Starting | StartPhase::Moving
                if rule_on(Rule::OnlyConfirmedProcessesSpeak) =>
            {
                self.locate(request, former_address).await
            }
            _ => Verdict::Found { is_at_stored_address: former_address.is_none() },
        }
    }

    /// Looks for the requesting process at its address, and for another one there and at
    /// `former_address`. Only a response counts, never what gossip or a connection remembers: the
    /// previous process may have been killed a moment ago (OnlyConfirmedProcessesSpeak).
    async fn locate(&self, request: &StartRequest, former_address: Option<String>) -> Verdict {
        let StartRequest { node, address, start, .. } = request;
        let probe_former = async {
            let former = former_address.as_ref()?;
            Some((former, self.probe(*node, former).await))
        };
        let (current, former) = tokio::join!(self.probe(*node, address), probe_former);

        match (current, former) {
            (_, Some((former, Probe::Process(nonce)))) if nonce != start.nonce => {
                self.report_copy(request, former)
            }
            (Probe::Process(nonce), _) if nonce != start.nonce => {
                self.report_copy(request, address)
            }
            (Probe::Nothing(failure) | Probe::Unknown(failure), _) => {
                let reason = format!("it cannot reach this node at {address} ({})", failure.reason);
                match failure.cause {
                    Some(cause) => Verdict::Unreachable(reason, cause),
                    None => Verdict::NotFound(reason),
                }
            }
            (_, Some((former, Probe::Unknown(Failure { reason, .. })))) => {
                Verdict::NotFound(format!("it cannot check the old address {former} ({reason})"))
            }
            (Probe::Process(_), former) => {
                Verdict::Found { is_at_stored_address: former.is_none() }
            }
        }
    }

    fn report_copy(&self, request: &StartRequest, original: &str) -> Verdict {
        tracing::warn!(
            node = %request.node,
            original,
            copy = request.address,
            "rejected a process that was started on a copy of a running member's data directory"
        );
        Verdict::Duplicate(original.to_owned())
    }

    async fn probe(&self, node: NodeId, address: &str) -> Probe {
        let find = self.dialer.find(node, address, Class::Control);
        match tokio::time::timeout(limits::START_PROBE_TIMEOUT, find).await {
            Ok(Ok((_client, remote))) => Probe::Process(remote.nonce),
            Ok(Err(error @ DialError::Lookup { error: LookupError::TimedOut, .. })) => {
                Probe::Unknown(error.into())
            }
            Ok(Err(error)) => Probe::Nothing(error.into()),
            Err(_) => Probe::Nothing(Failure::timed_out(&self.dialer, address)),
        }
    }

    /// Records a start and its address, unless a later start is known. Submits the change to the
    /// store without waiting for it, and returns `None` if the store is full.
    fn record(&self, node: NodeId, address: &str, reported: NodeStart) -> Option<()> {
        // Hold the lock while submitting, so that the store gets a node's starts in order.
        let mut entries = self.entries.lock();
        let entry = entries.entry(node).or_insert(PeerStart { start: reported, submitted: None });
        entry.start = NodeStart::merge(Some(entry.start), reported);
        if !entry.start.is_same_start(&reported) {
            return Some(());
        }

        self.addresses.send_if_modified(|known| addresses::set(known, node, address));
        if entry.submitted != Some(entry.start) {
            self.submit(node, address, *entry)?;
            entry.submitted = Some(entry.start);
        }
        Some(())
    }

    /// Submits a peer's start to the store. Returns `None` if the store is full.
    fn submit(&self, node: NodeId, address: &str, entry: PeerStart) -> Option<()> {
        let is_same_start = entry.submitted.is_some_and(|it| it.is_same_start(&entry.start));

        // An address never changes while its process runs.
        let mut rows = vec![identity::put_peer_start(node, &entry.start)];
        if !is_same_start {
            rows.push(identity::put_address(node, address));
        }
        let bytes = rows.iter().map(|row| row.bytes()).sum();
        let admission = self.store.admit(WriteClass::Reserve, bytes).ok()?;

        // If only the commit count changed, use an internal write, which is not reported to
        // peers. Otherwise two idle nodes would report new commits to each other forever.
        if is_same_start {
            drop(self.store.submit_internal(admission, rows));
        } else {
            drop(self.store.submit(admission, rows));
        }
        Some(())
    }
}
