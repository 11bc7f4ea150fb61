//! Runs the steps of a history in turn, and keeps the ledger up to date.

mod audit;
mod concurrency;
mod effects;
mod placeholders;
mod progress;
mod sending;
mod traces;

use super::Violation;
use super::client::Client;
use super::expiries::ExpiryCounter;
use super::finality::Finality;
use super::model::Ledger;
use super::order::Order;
use super::process::extend_time_limit;
use super::sends::Sends;
use super::step::{Call, Step, USERS};
use super::topology::{Place, Topology};
use crate::clock::{sim_now, wall_ms};
use crate::cluster::Cluster;
use crate::connection::Reply;
use crate::directed::Script;
use crate::endpoint::{self, Pushes};
use crate::faults::Fault;
use audit::Snapshot;
use common::fault_disk::Xorshift;
use effects::{Effect, Exchange};
use placeholders::Bindings;
use serde_json::Value;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::time::Duration;
use tokio::time::sleep;
use traces::Traces;

/// Well below the shortest retention, so that a message cannot enter a queue and expire there
/// between two audits.
const AUDIT_INTERVAL_MS: u64 = 30_000;

type Checked<T = ()> = Result<T, Violation>;

pub struct Driver {
    script: Rc<Script>,
    cluster: Rc<Cluster>,
    client: Client,
    expiries: ExpiryCounter,
    pushes: Pushes,
    pub ledger: Ledger,
    finality: Finality,
    sends: Sends,
    order: Order,
    traces: Traces,
    bindings: Bindings,
    topology: Topology,
    /// The time until which the topology may differ from the last listing.
    topology_changes_until_ms: u64,
    /// The places whose deletion was requested.
    deleted: BTreeSet<Place>,
    /// Until when a node may still list each deleted place, by its name and time of creation.
    listed_until_ms: BTreeMap<(Place, String), u64>,
    /// The source and destination of each move task that may be running.
    move_tasks: BTreeSet<(Place, Option<Place>)>,
    /// The time until which a move or redrive may have added messages to each place.
    moved_until_ms: BTreeMap<Place, u64>,
    /// The queues that a `dead_letter_queue` has ever named.
    dead_letter_queues: BTreeSet<Place>,
    /// When each place last had a receive, or another reason to dead-letter an exhausted message.
    last_receive_ms: BTreeMap<Place, u64>,
    /// The schedules and webhooks, as the requests that created them.
    background_clients: Vec<Call>,
    /// The faults that have been injected.
    faults: Vec<Fault>,
    last_audit: Snapshot,
    /// The indexes of the steps that succeeded.
    pub succeeded: Vec<usize>,
}

impl Driver {
    pub async fn new(
        script: Rc<Script>,
        cluster: Rc<Cluster>,
        expiries: ExpiryCounter,
        seed: u64,
    ) -> Self {
        let mut rng = Xorshift::new(seed);
        let statuses = [Some(200), Some(200), Some(500), Some(429), None];
        let pushes = endpoint::start(move || statuses[rng.below(5) as usize]).await;
        Self {
            client: Client::new(&script.shared, seed, script.nodes),
            script,
            cluster,
            expiries,
            pushes,
            ledger: Ledger::default(),
            finality: Finality::default(),
            sends: Sends::new(),
            order: Order::default(),
            traces: Traces::default(),
            bindings: Bindings::default(),
            topology: Topology::default(),
            topology_changes_until_ms: 0,
            deleted: BTreeSet::new(),
            listed_until_ms: BTreeMap::new(),
            move_tasks: BTreeSet::new(),
            moved_until_ms: BTreeMap::new(),
            dead_letter_queues: BTreeSet::new(),
            last_receive_ms: BTreeMap::new(),
            background_clients: Vec::new(),
            faults: Vec::new(),
            last_audit: Snapshot::default(),
            succeeded: Vec::new(),
        }
    }

    pub async fn run(&mut self, steps: Vec<Step>) -> Checked {
        for user in USERS {
            self.client.register(user).await;
        }
        self.audit().await?;
        for (index, step) in steps.into_iter().enumerate() {
            extend_time_limit(self.script.nodes);
            match step {
                Step::Call(call) => {
                    if self.script.nodes > 1 && index.is_multiple_of(3) {
                        self.client.switch_node();
                    }
                    if self.execute(call).await?.is_some() {
                        self.succeeded.push(index);
                    }
                }
                Step::Rush(rush) => self.run_rush(rush).await?,
                Step::Wait { seconds } => self.wait(seconds * 1_000).await?,
                Step::Inject(faults) => {
                    self.faults.extend(faults.clone());
                    self.script.inject(faults).await;
                    // A request on the old connection would have an unknown outcome.
                    self.client.switch_node();
                }
                Step::Disconnect => {
                    self.log("streams closed");
                    self.client.close_streams();
                }
            }
        }
        self.check_watch().await?;
        self.check_progress().await
    }

    fn log(&self, event: &str) {
        self.script.shared.log(sim_now(), event);
    }

    async fn wait(&mut self, ms: u64) -> Checked {
        let end_ms = wall_ms() + ms;
        if ms >= AUDIT_INTERVAL_MS {
            self.audit().await?;
        }
        while wall_ms() < end_ms {
            let audit_ms = self.last_audit.started_ms + AUDIT_INTERVAL_MS;
            sleep(Duration::from_millis(end_ms.min(audit_ms).saturating_sub(wall_ms()))).await;
            if audit_ms <= end_ms {
                self.audit().await?;
            }
        }
        Ok(())
    }

    /// Sends a call and records its effects. Returns the response if it succeeded.
    async fn execute(&mut self, call: Call) -> Checked<Option<Value>> {
        let operation = call.operation();
        let effect = Effect::of(&operation);
        // A request to discard or filter must not excuse the loss of earlier or later messages.
        let discards = matches!(effect, Effect::Purge | Effect::Delete | Effect::DeleteUser)
            || (operation == "update_subscription" && call.body["filter_policy"].is_string());
        let replays = call.body.get("start").or(call.body.get("start_at")).is_some();
        if discards || replays {
            self.audit().await?;
        } else if !self.ledger.is_empty() || !matches!(effect, Effect::Configure) {
            self.refresh_topology().await?;
        }
        let Some(call) = self.resolve(call).await else { return Ok(None) };
        let objects = self.objects_before(effect, &call).await?;

        // A password reset revokes the user's API key.
        let is_reset =
            |user: &&str| call.place.ends_with(*user) && call.body["password"].is_string();
        let reset_user = USERS.into_iter().find(is_reset);
        let exchange = Exchange::perform(&mut self.client, call).await;
        self.log(&format!("{operation} {exchange}"));
        self.watch_for_traces(effect, &exchange, objects).await?;
        self.record(effect, &exchange).await?;

        if let Some(user) = reset_user {
            self.client.register(user).await;
        }
        if discards && !exchange.is_rejected() {
            self.audit().await?;
        }
        Ok(exchange.is_confirmed().then_some(exchange.response))
    }

    /// Repeats a request that is safe to repeat until it succeeds. Returns `Null` for a 404.
    async fn require(&mut self, call: &Call) -> Checked<Value> {
        let deadline_ms = wall_ms() + 90_000;
        loop {
            match self.client.call(call).await {
                Reply::Response(200..300, body) => return Ok(body),
                Reply::Response(404, _) => return Ok(Value::Null),
                reply if wall_ms() > deadline_ms => {
                    let kind = format!("{} keeps failing", call.operation());
                    return Err(Violation::new(&kind, format!("{call:?}: {reply:?}")));
                }
                _ => sleep(Duration::from_secs(1)).await,
            }
        }
    }
}
