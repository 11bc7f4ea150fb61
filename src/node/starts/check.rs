//! The starting node's side of the confirmation: queries its peers until a majority has recorded
//! the start, or until a response shows that this process must not run.

use super::{
    Failure, LayoutSummary, Moves, STARTS_CALL, StartPhase, StartRequest, StartResponse, Verdict,
};
use crate::addresses::{self, PLACEHOLDER};
use crate::bootstrap::serve_during;
use crate::config::Settings;
use crate::lost_member::NoticeReceiver;
use crate::peers::PeerNetwork;
use crate::reachability::{Causes, Reachability};
use crate::start_error::StartError;
use crate::startup::StartupState;
use crate::{identity, seeds};
use futures_util::StreamExt as _;
use futures_util::future::join_all;
use futures_util::stream::FuturesUnordered;
use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::time::Duration;
use tertulia_api_server::Readiness;
use tertulia_base::backoff::Backoff;
use tertulia_base::env::Rng;
use tertulia_base::ids::NodeId;
use tertulia_base::limits;
use tertulia_base::rules::{Rule, rule_on};
use tertulia_broker::cluster::diagnosis::{Diagnosis, Fault};
use tertulia_metadata::Layouts;
use tertulia_net::rpc::{Addresses, Class, DialError, Dialer, HandshakeError, PeerClient};
use tertulia_store::{RowOp, Table};
use tokio::sync::watch;
use tokio::time::{Instant, timeout};
use tokio_util::sync::CancellationToken;

/// Timeout for a request, during which the peer looks for this process.
const CALL_TIMEOUT: Duration = limits::START_PROBE_TIMEOUT.saturating_add(Duration::from_secs(2));
/// Maximum number of peers that one message describes.
const BLOCKERS_LISTED_MAX: usize = 8;

/// Waits until this process may speak for its node, and then stores its address. Waits
/// indefinitely, and serves peer calls in the meantime. The reporter later checks the members that
/// did not respond.
///
/// # Errors
/// Returns [`StartError::Copy`] if another process is running as this node, and
/// [`StartError::StaleData`], [`StartError::StaleCopy`] or [`StartError::Replaced`] if this data
/// directory must never vote again.
pub(crate) async fn verify_start(
    startup: &mut StartupState,
    settings: &Settings,
    peers: &PeerNetwork,
    ready: &watch::Sender<Readiness>,
    rng: &dyn Rng,
) -> Result<(), StartError> {
    let is_known_copy = startup.store.get(Table::Node, identity::COPY_KEY)?.is_some();

    // A new node cannot have lost any state, and a single node has no peers to query.
    if !startup.is_fresh && !peers.layouts.is_single_node() {
        let check = StartCheck {
            is_stale: startup.has_data_loss
                || peers.layouts.is_data_dir_stale()
                || (is_known_copy && peers.moves.is_moving()),
            startup,
            settings,
            dialer: &peers.dialer,
            addresses: &peers.addresses,
            layouts: &peers.layouts,
            layout: LayoutSummary::of(&peers.layouts),
            moves: &peers.moves,
            notices: &peers.notices,
            is_at_stored_address: None,
            verified: BTreeSet::new(),
            seen: BTreeMap::new(),
            blockers: BTreeMap::new(),
            reachability: &peers.reachability,
            outgoing: Causes::new(),
            incoming: Causes::new(),
        };
        let result =
            serve_during(peers.non_member_server(), &peers.endpoint, check.run(ready, rng)).await;

        // If the original is idle, the peers cannot tell that a copy is older. A supervisor would
        // restart the copy until the original is down for a moment, and it would then pass as a move.
        if matches!(result, Err(StartError::Copy { .. })) {
            startup.put(vec![identity::put(identity::COPY_KEY, &true)]).await?;
        }
        result?;
    }

    let node = startup.identity.node;
    let address = peers.moves.address();
    let stored = addresses::load([node], |key| startup.store.get(Table::Node, key))?;
    if is_known_copy || stored.get(&node).is_none_or(|stored| stored != address) {
        let unmark = RowOp::Delete { table: Table::Node, key: identity::COPY_KEY.into() };
        startup.put(vec![identity::put_address(node, address), unmark]).await?;
    }

    if let Some(former) = peers.moves.former_address() {
        tracing::info!(former, address, "the other members have accepted this node's new address");
    }
    peers.moves.finish();
    Ok(())
}

/// The responses of one round, by peer.
type Responses = Vec<(NodeId, StartResponse)>;

struct StartCheck<'a> {
    startup: &'a mut StartupState,
    settings: &'a Settings,
    dialer: &'a Dialer,
    addresses: &'a watch::Sender<Addresses>,
    layouts: &'a Layouts,
    /// The newest layout that this node or a peer knows. The stored one may be long outdated.
    layout: LayoutSummary,
    moves: &'a Moves,
    notices: &'a NoticeReceiver,
    /// Whether the data directory is known to be outdated.
    is_stale: bool,
    /// Whether this process is at the member's stored address, once a peer has found it.
    is_at_stored_address: Option<bool>,
    /// The peers that have found this process, and know of nothing that it has lost.
    verified: BTreeSet<NodeId>,
    /// The address that each peer has reported for itself.
    seen: BTreeMap<NodeId, String>,
    /// Why each of the other peers has not confirmed this start.
    blockers: BTreeMap<NodeId, String>,
    reachability: &'a Reachability,
    /// Why this node cannot connect to peers.
    outgoing: Causes,
    /// Why peers cannot connect to this node.
    incoming: Causes,
}

impl StartCheck<'_> {
    async fn run(
        mut self,
        ready: &watch::Sender<Readiness>,
        rng: &dyn Rng,
    ) -> Result<(), StartError> {
        let started_at = Instant::now();
        let mut backoff =
            Backoff::new(limits::BOOTSTRAP_BACKOFF_MIN, limits::BOOTSTRAP_BACKOFF_MAX);
        let mut last_warning = None;

        while let Some(reason) = self.attempt().await? {
            // Nodes that start together always wait for each other briefly, so warn only after a
            // while.
            let is_overdue = started_at.elapsed() >= limits::PEER_START_GRACE;
            if (is_overdue || self.moves.is_moving()) && last_warning.as_ref() != Some(&reason) {
                tracing::warn!("{reason}");
                last_warning = Some(reason.clone());
            }

            ready.send_replace(Readiness::Starting(reason));
            tokio::time::sleep(backoff.next_delay(rng)).await;
        }
        Ok(())
    }

    /// Runs one round. Returns what the node is waiting for, or `None` if it may continue.
    async fn attempt(&mut self) -> Result<Option<String>, StartError> {
        if !self.layouts.is_voter() {
            return self.check_non_voter().await;
        }
        if let Some(former) = self.moves.former_address() {
            let (original, may_move) = tokio::join!(self.find_original(&former), self.may_move());
            original?;
            if let Err(blocker) = may_move
                && rule_on(Rule::MovingMajoritiesWait)
            {
                return Ok(Some(self.describe_move(&former, blocker)));
            }
        }

        // A peer that has confirmed this move may have heard of others since.
        if self.moves.is_moving() {
            self.verified.clear();
        }

        // Reporting this start overwrites a peer's record of the previous one, so query that
        // record first.
        let unverified = self.peers().difference(&self.verified).copied().collect();
        let missing = self.required().saturating_sub(self.count_members(&self.verified));
        let responses = self.call_peers(unverified, false, missing).await;
        self.check_history(&responses)?;
        self.verified.extend(Self::confirming(&responses));
        self.learn_peers(&responses);

        if self.moves.is_moving() {
            let moves = responses.iter().flat_map(|(_, response)| &response.moves);
            moves.for_each(|(node, address)| self.moves.record_move(*node, address));
            if self.is_majority_moving() && rule_on(Rule::MovingMajoritiesWait) {
                self.verified.clear();
            }
        }

        if self.count_members(&self.verified) >= self.required() && self.announce().await? {
            return Ok(None);
        }

        self.search_peers().await?;
        Ok(Some(self.describe_wait().await))
    }

    /// Takes a newer layout from `responses`, and the addresses that this node lacks.
    fn learn_peers(&mut self, responses: &Responses) {
        for (_, response) in responses {
            let is_newer = response.layout.version > self.layout.version;
            if is_newer && response.layout.participants.contains(&self.node()) {
                self.layout = response.layout.clone();
            }
        }

        let peers = self.peers();
        self.blockers.retain(|peer, _| peers.contains(peer));
        self.outgoing.retain(|peer, _| peers.contains(peer));
        self.incoming.retain(|peer, _| peers.contains(peer));
        self.take_addresses(responses, &(&peers - &self.peers_with_address()));
    }

    /// Takes the addresses of `nodes` from `responses`. They are stored once those nodes report them.
    fn take_addresses(&self, responses: &Responses, nodes: &BTreeSet<NodeId>) {
        for (peer, response) in responses {
            let reported = response.addresses.iter().chain([(peer, &response.address)]);
            for (node, address) in reported.filter(|(node, _)| nodes.contains(node)) {
                self.addresses.send_if_modified(|known| addresses::set(known, *node, address));
            }
        }
    }

    /// Asks other nodes where the peers are, after too few have responded at the known addresses.
    async fn search_peers(&mut self) -> Result<(), StartError> {
        // The members may have moved or been replaced while this node was down. Those that are
        // running call its address, which a copy elsewhere never notices.
        if let Some(contact) = self.notices.contact().filter(|_| !self.moves.is_moving()) {
            let mut responses = self.query_seeds([contact.clone()].into()).await;
            responses.retain(|(_, response)| response.address == contact);
            self.check_history(&responses)?;
            self.learn_peers(&responses);
            self.take_addresses(&responses, &self.outgoing.keys().copied().collect());
        }

        // A node that stops just after it has begun to join has stored no addresses. The seeds of a
        // copy may lead to the original cluster, whose addresses `set-addresses` has deleted. That
        // command leaves enough addresses for a majority, so such a node never asks.
        if self.count_members(&self.peers_with_address()) < self.required() {
            let responses = self.query_seeds(self.settings.other_seeds()).await;
            self.learn_peers(&responses);
        }
        Ok(())
    }

    /// A node that does not vote needs no majority. Its directory may predate its own join, though,
    /// so it asks whether its id has become that of a member.
    async fn check_non_voter(&mut self) -> Result<Option<String>, StartError> {
        let seeds = self.settings.other_seeds();
        let (mut results, of_seeds) = tokio::join!(
            self.query_all(self.peers(), false, 1),
            join_all(seeds.iter().map(|seed| self.query_seed(seed)))
        );

        let mut failures = String::new();
        for (seed, result) in seeds.iter().zip(of_seeds) {
            match result {
                Ok((peer, response)) => results.push((peer, Ok(response))),
                Err(reason) => failures += &format!("; {seed}: {reason}"),
            }
        }
        let responses = self.record_blockers(results);
        self.check_history(&responses)?;

        let is_doubted = responses
            .iter()
            .any(|(_, it)| matches!(it.verdict, Verdict::NotFound(_) | Verdict::Unreachable(..)));
        if is_doubted && self.is_at_stored_address.is_none() {
            return Ok(Some(self.describe_wait().await));
        }
        if self.is_stale {
            return Err(self.stale_error());
        }

        // Gossip would reach the seeds as soon as they return, without this check.
        let is_unchecked = responses.is_empty() && !seeds.is_empty();
        let is_waiting = is_unchecked && rule_on(Rule::OnlyConfirmedProcessesSpeak);
        Ok(is_waiting.then(|| format!("waiting for a member of the cluster to respond{failures}")))
    }

    fn node(&self) -> NodeId {
        self.startup.identity.node
    }

    fn peers(&self) -> BTreeSet<NodeId> {
        &self.layout.participants - &[self.node()].into()
    }

    fn peers_with_address(&self) -> BTreeSet<NodeId> {
        let known = self.addresses.borrow();
        self.peers().into_iter().filter(|peer| known.contains_key(peer)).collect()
    }

    /// Returns the number of other members that must confirm this start. They form a majority
    /// together with this node, or without it if it has moved. Of two members, one must do.
    fn required(&self) -> usize {
        let others = self.count_members(&self.peers());
        let half = self.layout.members.len() / 2;
        if self.moves.is_moving() { others.min(half + 1) } else { half }
    }

    /// Counts the members among `peers`. Joining nodes have recorded no starts yet.
    fn count_members(&self, peers: &BTreeSet<NodeId>) -> usize {
        peers.intersection(&self.layout.members).count()
    }

    /// Returns the peers whose responses confirm this process.
    fn confirming(responses: &Responses) -> BTreeSet<NodeId> {
        responses.iter().filter(|(_, it)| it.is_found()).map(|(peer, _)| *peer).collect()
    }

    /// Fails if another process responds for this node at its former address.
    async fn find_original(&self, former: &str) -> Result<(), StartError> {
        let find = self.dialer.find(self.node(), former, Class::Control);
        match timeout(limits::START_PROBE_TIMEOUT, find).await {
            Ok(Err(DialError::Handshake { error: HandshakeError::DuplicateIdentity, .. }))
                if rule_on(Rule::OnlyConfirmedProcessesSpeak) =>
            {
                Err(StartError::Copy { node: self.node(), original: former.to_owned() })
            }
            _ => Ok(()),
        }
    }

    /// Checks that this node may ask the members at their stored addresses to accept its new one.
    /// It must not if it appears to be part of a copy of the whole cluster (MovingMajoritiesWait).
    async fn may_move(&self) -> Result<(), &'static str> {
        let stored = self.dialer.addresses.borrow().clone();
        let mut seeds = self.settings.other_seeds();
        if self.is_majority_moving() {
            seeds.retain(|seed| stored.values().all(|peer| peer.name != *seed));
        }
        let responses = self.query_seeds(seeds).await;

        let mut seeds = self.settings.cluster.seeds.iter();
        let mut leads_to_member = seeds.any(|seed| stored.values().any(|peer| peer.name == *seed));
        for (peer, response) in responses {
            if stored.get(&peer).is_some_and(|stored| stored.name == response.address) {
                leads_to_member = true;
            } else {
                self.moves.record_move(peer, &response.address);
            }
        }

        if self.is_majority_moving() {
            return Err(
                "it has seen a majority of the members at new addresses. If only this node has \
                 moved, stop any copy of another member's data directory, and restart this node",
            );
        }
        let has_seeds = self.settings.cluster.seeds.iter().any(|it| it != self.moves.address());
        if has_seeds && !leads_to_member {
            return Err(
                "none of cluster.seeds leads to a member at its stored address. If only this node \
                 has moved, add the current address of another member to cluster.seeds",
            );
        }
        Ok(())
    }

    fn is_majority_moving(&self) -> bool {
        let moving = self.moves.new_addresses().into_keys().collect();
        self.count_members(&moving) > self.layout.members.len() / 2
    }

    /// Fails if the responses show that this process must not run.
    fn check_history(&mut self, responses: &Responses) -> Result<(), StartError> {
        let mut recorded = responses.iter().filter_map(|(_, response)| response.start);
        self.is_stale |= recorded.any(|start| self.startup.starts.is_behind(&start));
        self.check_verdicts(responses)
    }

    fn check_verdicts(&mut self, responses: &Responses) -> Result<(), StartError> {
        let node = self.node();
        for (_, response) in responses {
            match &response.verdict {
                Verdict::Duplicate(original) => {
                    return Err(StartError::Copy { node, original: original.clone() });
                }
                Verdict::Removed => return Err(StartError::Replaced { node }),
                Verdict::Found { is_at_stored_address } => {
                    *self.is_at_stored_address.get_or_insert(false) |= is_at_stored_address;
                }
                Verdict::NotFound(_) | Verdict::Unreachable(..) | Verdict::NotAMember => {}
            }
        }

        // Only the node at the member's address gives up an outdated store, so wait until a peer
        // has said where this process is.
        if self.is_stale && self.is_at_stored_address.is_some() {
            return Err(self.stale_error());
        }
        Ok(())
    }

    fn stale_error(&self) -> StartError {
        let node = self.node();

        // A backup may predate a move, so the peers know better than the directory.
        if self.is_at_stored_address.unwrap_or(!self.moves.is_moving()) {
            StartError::StaleData { node }
        } else {
            StartError::StaleCopy { node }
        }
    }

    /// Persists this start and reports it to the verified peers. Returns whether enough of them
    /// have recorded it.
    async fn announce(&mut self) -> Result<bool, StartError> {
        // If no peer is required, none may have responded.
        if self.is_stale {
            return Err(self.stale_error());
        }

        let start = self.startup.start;
        if !self.startup.starts.contains(&start) {
            self.startup.starts.push(start);
            self.startup.put(vec![identity::put_start_history(&self.startup.starts)]).await?;
        }

        let responses = self.call_peers(self.verified.clone(), true, self.required()).await;
        let recorded_by = Self::confirming(&responses);

        // Another process may have started first, using a copy of this data directory.
        self.is_stale = responses.iter().any(|(peer, response)| {
            recorded_by.contains(peer) && response.start.is_none_or(|it| !it.is_same_start(&start))
        });
        self.check_verdicts(&responses)?;
        Ok(self.count_members(&recorded_by) >= self.required())
    }

    /// Like [`Self::query_all`], but returns only the responses, and remembers the failures.
    async fn call_peers(
        &mut self,
        peers: BTreeSet<NodeId>,
        is_report: bool,
        required: usize,
    ) -> Responses {
        let results = self.query_all(peers, is_report, required).await;
        self.record_blockers(results)
    }

    /// Calls `peers` at their stored addresses. Any of them may know that this node's data is
    /// outdated, so this waits for all that it can connect to. Once `required` members have
    /// confirmed, connecting gets only a moment longer, or a dead machine would delay every restart.
    async fn query_all(
        &self,
        peers: BTreeSet<NodeId>,
        is_report: bool,
        mut required: usize,
    ) -> Vec<(NodeId, Result<StartResponse, Failure>)> {
        let has_enough = &CancellationToken::new();
        let query = |peer| async move {
            let client = self.connect(peer, has_enough).await;
            (peer, async { self.call(&client?, is_report).await.map_err(Failure::from) }.await)
        };
        let mut calls: FuturesUnordered<_> = peers.into_iter().map(query).collect();

        let mut results = Vec::new();
        loop {
            if required == 0 {
                has_enough.cancel();
            }
            let Some((peer, result)) = calls.next().await else { return results };

            let is_found = result.as_ref().is_ok_and(StartResponse::is_found);
            if is_found && self.layout.members.contains(&peer) {
                required = required.saturating_sub(1);
            }
            results.push((peer, result));
        }
    }

    async fn connect(
        &self,
        peer: NodeId,
        has_enough: &CancellationToken,
    ) -> Result<PeerClient, Failure> {
        let address = self.dialer.addresses.borrow().get(&peer).cloned();
        let name = address.ok_or_else(|| "its address is unknown".to_owned())?.name;

        let grace = async {
            has_enough.cancelled().await;
            tokio::time::sleep(limits::PEER_WAIT_TIMEOUT).await;
        };
        tokio::select! {
            biased;
            result = self.dialer.find(peer, &name, Class::Control) => {
                result.map(|(client, _)| client).map_err(Failure::from)
            }
            _ = timeout(limits::BOOTSTRAP_CALL_TIMEOUT, grace) => {
                Err(Failure::timed_out(self.dialer, &name))
            }
        }
    }

    /// Queries `seeds`, and returns the responses of those that know this node.
    async fn query_seeds(&self, seeds: BTreeSet<String>) -> Responses {
        let results = join_all(seeds.iter().map(|seed| self.query_seed(seed))).await;
        results.into_iter().flatten().filter(|(_, it)| it.verdict != Verdict::NotAMember).collect()
    }

    /// Queries whichever node responds at `seed`.
    async fn query_seed(&self, seed: &str) -> Result<(NodeId, StartResponse), String> {
        let connect = timeout(limits::BOOTSTRAP_CALL_TIMEOUT, seeds::connect(self.dialer, seed));
        let connected = connect.await.map_err(|_| Failure::timed_out(self.dialer, seed).reason)?;
        let (node, client) = connected.map_err(|error| error.to_string())?;
        Ok((node, self.call(&client, false).await?))
    }

    async fn call(&self, client: &PeerClient, is_report: bool) -> Result<StartResponse, String> {
        let request = StartRequest {
            node: self.node(),
            address: self.moves.address().to_owned(),
            start: self.startup.start,
            is_report,
            phase: if self.moves.is_moving() { StartPhase::Moving } else { StartPhase::Starting },
        };

        let response = client.call(STARTS_CALL, request.encode(), CALL_TIMEOUT).await;
        let bytes = response.map_err(|error| error.to_string())?;
        postcard::from_bytes(&bytes).map_err(|error| error.to_string())
    }

    fn record_blockers(
        &mut self,
        results: Vec<(NodeId, Result<StartResponse, Failure>)>,
    ) -> Responses {
        let mut responses = Responses::new();
        for (peer, result) in results {
            self.outgoing.remove(&peer);
            self.incoming.remove(&peer);

            let blocker = match result.as_ref().map(|response| &response.verdict) {
                Err(Failure { reason, cause }) => {
                    self.outgoing.extend(cause.map(|cause| (peer, cause)));
                    Some(reason.clone())
                }
                Ok(Verdict::Unreachable(reason, cause)) => {
                    self.incoming.insert(peer, *cause);
                    Some(reason.clone())
                }
                Ok(Verdict::NotFound(reason)) => Some(reason.clone()),
                Ok(Verdict::NotAMember) => Some("it does not know this node yet".to_owned()),
                Ok(_) => None,
            };
            match blocker {
                Some(blocker) => self.blockers.insert(peer, blocker),
                None => self.blockers.remove(&peer),
            };

            if let Ok(response) = result {
                self.seen.insert(peer, response.address.clone());
                responses.push((peer, response));
            }
        }
        responses
    }

    async fn describe_wait(&self) -> String {
        let stored = self.dialer.addresses.borrow().clone();
        let describe = |(peer, blocker): (&NodeId, &String)| match stored.get(peer) {
            Some(stored) => format!("; {peer} ({}): {blocker}", stored.name),
            None => format!("; {peer}: {blocker}"),
        };
        let blockers: String =
            self.blockers.iter().take(BLOCKERS_LISTED_MAX).map(describe).collect();

        let confirmed = self.count_members(&self.verified);
        let advice = self.advice().await;
        let progress =
            format!("{confirmed} confirmed, {} required{blockers}. {advice}", self.required());
        match self.moves.former_address() {
            Some(former) => self.describe_move(
                &former,
                &format!(
                    "too few members have accepted that at their stored addresses; {progress}"
                ),
            ),
            None => format!(
                "waiting for peers to confirm that this node's data is up to date; {progress}"
            ),
        }
    }

    /// Returns what an operator can do about the peers that have not confirmed this start.
    async fn advice(&self) -> String {
        let active = self.layouts.current();
        let assessment =
            self.reachability.check(&active.layout, &self.outgoing, &self.incoming).await;

        let stored = self.dialer.addresses.borrow().clone();
        let mut diagnoses = Vec::new();
        for (peer, cause) in &self.outgoing {
            let fault = Fault::of(*cause, false, |node| !self.layout.participants.contains(&node));
            diagnoses
                .extend(stored.get(peer).map(|it| Diagnosis { address: it.name.clone(), fault }));
        }
        assessment.advice(&diagnoses)
    }

    /// Explains why a node with a new address is waiting, and what an operator can do.
    fn describe_move(&self, former: &str, blocker: &str) -> String {
        let mut known = self.seen.clone();
        known.extend(self.moves.new_addresses());
        let argument = |node: &NodeId| {
            format!(" {node}={}", known.get(node).map_or(PLACEHOLDER, String::as_str))
        };
        let arguments: String = self.layout.members.iter().map(argument).collect();

        let recommendation = if former.parse::<SocketAddr>().is_ok() {
            ". Set cluster.advertise to a host name, so that a new IP address needs no command"
        } else {
            ""
        };
        format!(
            "this node's address has changed from {former} to {}, and {blocker}. If a majority of \
             the members have new addresses, stop them and run `tertulia cluster \
             set-addresses{arguments}` on each{recommendation}",
            self.moves.address()
        )
    }
}
