//! Delivers the messages of the webhooks whose queue or topic this node dispatches.
//!
//! A webhook is an ordinary push consumer, so ordering, limits, retries and dead letters apply
//! unchanged. Two nodes may run it during a failover, but only one can lease a message.
//!
//! `tertulia_node::webhooks` sends the requests, and `tertulia_node::webhooks::addresses` decides
//! where they may go.

use super::{Call, CallOutcome, Endpoint, WebhookClient, Webhooks, stream_of};
use crate::messages::consumers::{ConsumerOptions, Handle};
use crate::object::key_name;
use crate::takeover::{TAKEOVER_INTERVAL, TakeoverScan};
use crate::{
    Action, BrokerError, BrokerResult, Caller, CloseMode, Consumer, FlowControl, LastOutcome,
    OutcomeKind, Reason, ReceivedMessage, ReleaseOutcome, SettleStatus, Settlement, SourceName,
    sha256,
};
use futures_util::stream::{self, StreamExt as _};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;
use tertulia_base::backoff::Backoff;
use tertulia_base::ids::Generation;
use tertulia_base::limits::WEBHOOK_RETRY_AFTER_SECONDS_MAX;
use tertulia_base::rules::{Rule, rule_on};
use tertulia_base::scheduler::Turn;
use tertulia_base::tasks::{OnStop, Step, Task, Wake};
use tertulia_protocol::record::{Record, RecordKey, Webhook, WorkKind};
use tokio::sync::watch;
use tokio::time::{sleep, timeout};
use tokio_util::sync::{CancellationToken, DropGuard};

const TASK: &str = "webhooks";

/// The minimum time between two checks. Every login changes a record and so triggers one.
const SCAN_INTERVAL_MIN: Duration = Duration::from_millis(50);
/// How much longer than its request's timeout a message is leased, which leaves time to settle it.
const LEASE_MARGIN_SECONDS: u32 = 5;
/// How long a leased message waits for a turn, before it returns to its queue.
const TURN_WAIT_MAX: Duration = Duration::from_secs(1);
/// The pauses after consecutive failures.
const BACKOFF: Backoff = Backoff::new(Duration::from_millis(100), Duration::from_secs(5));
/// The number of attempts to record an outcome. After that, the lease expires.
const SETTLE_ATTEMPTS: u32 = 5;

/// The last error of any run since the previous scan. An endpoint's failures are not errors of the
/// task, and are recorded with their messages.
type ErrorSlot = watch::Sender<Option<String>>;

/// One revision of a webhook that is running on this node.
struct Run {
    webhooks: Arc<Webhooks>,
    client: Arc<dyn WebhookClient>,
    key: RecordKey,
    /// The generation of the queue or subscription.
    generation: Generation,
    source: SourceName,
    webhook: Webhook,
    caller: Caller,
    /// Canceled when no further message may be delivered. Requests in progress finish.
    stop: CancellationToken,
    /// The number of requests that have failed since the last success.
    failures: AtomicU32,
    error: ErrorSlot,
}

fn source_name(key: &RecordKey) -> SourceName {
    match key_name(key).split_once('/') {
        Some((topic, name)) => SourceName::Subscription { topic: topic.into(), name: name.into() },
        None => SourceName::Queue(key_name(key).to_owned()),
    }
}

/// The state of a webhook that this node is responsible for.
enum State {
    /// Dropping the guard stops the run.
    Running(CancellationToken, DropGuard),
    Suspended(&'static str),
}

/// Starts a [`Run`] for each webhook that this node is responsible for.
struct Supervisor {
    webhooks: Arc<Webhooks>,
    takeover: TakeoverScan,
    /// By revision.
    states: BTreeMap<Generation, State>,
    error: ErrorSlot,
}

impl Task for Supervisor {
    const MOVES_MESSAGES: bool = true;

    async fn step(&mut self) -> Step {
        let Self { webhooks, takeover, states, error } = self;
        let all = webhooks.ctx.catalog.webhook_sources();
        let sources = takeover.select(all.clone(), |(_, record)| stream_of(record));

        let mut previous = std::mem::take(states);
        for (key, record) in &sources {
            let Some(webhook) = record.webhook() else { continue };
            let state = previous.remove(&webhook.revision);
            if state.is_none() {
                webhooks.note_takeover(key, webhook);
            }
            let reconcile = || webhooks.reconcile(key, record, webhook, state, error);
            if let Ok(state) = webhooks.ctx.tasks.isolate_sync(TASK, record.generation, reconcile) {
                states.insert(webhook.revision, state);
            }
        }
        // This stops the runs of the revisions that are gone, or that another node now runs.
        drop(previous);

        for (key, record) in &all {
            webhooks.note_existing(key, record);
        }
        webhooks.update_gauges(states);

        let error = error.send_replace(None);
        if takeover.is_idle() {
            return Step::next(Wake::EVENT);
        }
        Step::next(Wake::event_or(TAKEOVER_INTERVAL)).error(error)
    }

    async fn event(&mut self) {
        self.takeover.changed().await;
        sleep(SCAN_INTERVAL_MIN).await;
    }
}

impl Webhooks {
    /// Starts running webhooks. Without one, the task wakes up only when a record changes.
    pub(crate) fn start_webhooks(self: Arc<Self>) {
        self.ctx.tasks.clone().start(TASK, move || Supervisor {
            webhooks: self.clone(),
            takeover: TakeoverScan::new(&self.lookup, &self.ctx.catalog),
            states: BTreeMap::new(),
            error: watch::Sender::default(),
        });
    }

    fn update_gauges(&self, states: &BTreeMap<Generation, State>) {
        let kinds = states.keys().filter_map(|revision| self.outcomes.local_kind(*revision));
        let failing = kinds.filter(|kind| *kind == OutcomeKind::Failed).count();
        metrics::gauge!("tertulia_webhooks_failing").set(failing as f64);

        let suspended = states.values().filter(|it| matches!(it, State::Suspended(_))).count();
        metrics::gauge!("tertulia_webhooks").set((states.len() - suspended) as f64);
        metrics::gauge!("tertulia_webhooks_suspended").set(suspended as f64);
    }

    /// Starts, keeps or suspends a webhook.
    fn reconcile(
        self: &Arc<Self>,
        key: &RecordKey,
        record: &Record,
        webhook: &Webhook,
        state: Option<State>,
        error: &ErrorSlot,
    ) -> State {
        let source = source_name(key);
        let caller = match (self.check_webhook(source.as_source(), record, webhook), state) {
            (Ok(_), Some(State::Running(stop, guard))) if !stop.is_cancelled() => {
                return State::Running(stop, guard);
            }
            (Ok(caller), _) => caller,
            (Err(reason), state) => {
                if !matches!(state, Some(State::Suspended(previous)) if previous == reason) {
                    tracing::warn!(source = key_name(key), reason, "suspended a webhook");
                }
                return State::Suspended(reason);
            }
        };

        let stop = self.ctx.stopping.child_token();
        if let Some(client) = self.client.clone() {
            let run = Run {
                webhooks: self.clone(),
                client,
                key: key.clone(),
                generation: record.generation,
                source,
                webhook: webhook.clone(),
                caller,
                stop: stop.clone(),
                failures: AtomicU32::new(0),
                error: error.clone(),
            };
            self.ctx.tasks.spawn(OnStop::Finish, Box::pin(run.run()));
        }
        State::Running(stop.clone(), stop.drop_guard())
    }
}

impl Run {
    async fn run(self) {
        let _restart = self.stop.clone().drop_guard();
        let work = Box::pin(self.consume());
        if let Ok(Err(error)) = self.webhooks.ctx.tasks.isolate(TASK, self.generation, work).await {
            tracing::warn!(source = key_name(&self.key), %error, "failed to start a webhook; will retry");
            self.error.send_replace(Some(format!("failed to start a webhook: {error}")));
        }
    }

    async fn consume(&self) -> BrokerResult<()> {
        let webhooks = &self.webhooks;
        let source = self.source.as_source();
        let info = webhooks.sources.authorize_consumer(&self.caller, source).await?;
        let endpoint = Endpoint::decrypt(&info.stream.key, &self.webhook)?;

        let lease_seconds = (self.webhook.timeout_seconds + LEASE_MARGIN_SECONDS).cast_signed();
        let options = ConsumerOptions {
            source: self.source.clone(),
            lease_seconds: Some(lease_seconds.max(info.delivery.lease_seconds)),
            flow_control: FlowControl::Credit(self.webhook.max_in_flight as usize),
        };
        let mut consumer = webhooks.consumers.consume(self.caller.clone(), options).await?;

        let handle = consumer.handle();
        let next = |consumer| self.next(consumer, info.delivery.lease_seconds);
        let deliver =
            |message| self.deliver(&handle, &endpoint, message, info.delivery.lease_seconds);
        stream::unfold(&mut consumer, next).for_each_concurrent(None, deliver).await;
        consumer.close(CloseMode::Requeue).await;
        Ok(())
    }

    /// Waits for a message that may be delivered. Returns `None` if the run must end.
    async fn next<'a>(
        &self,
        consumer: &'a mut Consumer,
        lease_seconds: i32,
    ) -> Option<(ReceivedMessage, &'a mut Consumer)> {
        let message = self.stop.run_until_cancelled(consumer.next()).await.and_then(Result::ok);
        // The consumer has just refreshed the records that this check reads.
        let is_current = self.is_current(lease_seconds);
        match message {
            Some(message) if is_current => return Some((message, consumer)),
            Some(message) => consumer.withdraw(&message),
            None => {}
        }

        consumer.handle().cancel();
        self.stop.cancel();
        None
    }

    /// Returns whether the webhook and the lease setting are unchanged, and the webhook's creator
    /// still has the permissions (WebhooksUseCurrentRecord).
    fn is_current(&self, lease_seconds: i32) -> bool {
        let webhooks = &self.webhooks;
        let is_unchanged = |record: Arc<Record>| {
            let queue = record.queue().map(|queue| queue.config.lease_seconds);
            let subscription =
                record.subscription().map(|subscription| subscription.config.lease_seconds);
            record.webhook() == Some(&self.webhook)
                && queue.or(subscription) == Some(lease_seconds)
                && !webhooks.ctx.access.has_suspended(&record, WorkKind::Webhook)
        };
        !rule_on(Rule::WebhooksUseCurrentRecord)
            || (webhooks.ctx.catalog.live(&self.key).is_some_and(is_unchanged)
                && webhooks.receivable_source(&self.caller, self.source.as_source()).is_ok())
    }

    /// Waits for a turn to call the endpoint. Returns `None` if that takes too long, or the message
    /// may no longer be delivered.
    async fn wait_for_turn(&self, lease_seconds: i32) -> Option<Turn> {
        let wait = timeout(TURN_WAIT_MAX, self.webhooks.calls.turn(self.caller.user));
        let turn = self.stop.run_until_cancelled(wait).await?;
        let turn = turn.inspect_err(|_| count_request("throttled")).ok()?;
        self.is_current(lease_seconds).then_some(turn)
    }

    /// Delivers a message and records the outcome. It then lets the consumer lease another message.
    async fn deliver(
        &self,
        consumer: &Handle,
        endpoint: &Endpoint,
        message: ReceivedMessage,
        lease_seconds: i32,
    ) {
        let receipt = message.receipt.clone().unwrap_or_default();
        let pause_exponent = match self.wait_for_turn(lease_seconds).await {
            Some(turn) => {
                let outcome = self.call(endpoint, message).await;
                drop(turn);
                let pause_exponent = self.count(&outcome);
                self.settle(&receipt, outcome).await;
                // The endpoint extends the lease of an accepted message, so stop renewing it.
                consumer.forget(&receipt);
                pause_exponent
            }
            None => {
                consumer.withdraw(&receipt);
                Some(3)
            }
        };

        // Without a pause, an endpoint that is down would fail the whole backlog at full speed.
        if let Some(exponent) = pause_exponent {
            self.stop.run_until_cancelled(self.pause(exponent)).await;
        }

        // This cannot fail: the credit never exceeds `max_in_flight`, which is below its limit.
        let _ = consumer.add_credit(1);
    }

    async fn call(&self, endpoint: &Endpoint, message: ReceivedMessage) -> CallOutcome {
        // Two subscriptions may deliver the same message to one endpoint, so the id covers both the
        // source and the message.
        let hash = sha256(&[self.generation.0, message.uuid].concat());
        let id = format!("msg_{}", base16ct::lower::encode_string(&hash[..16]));
        let timeout = Duration::from_secs(self.webhook.timeout_seconds.into());
        let call = Call { endpoint, user: self.caller.user, id, timeout };

        match self.client.deliver(call, message).await {
            CallOutcome::Accepted if endpoint.ack_on_202 => CallOutcome::Processed,
            outcome => outcome,
        }
    }

    /// Updates the metrics and the last outcome. After a failure, returns the number of failures
    /// just before it.
    fn count(&self, outcome: &CallOutcome) -> Option<u32> {
        let (kind, reason) = match outcome {
            CallOutcome::Processed => (OutcomeKind::Processed, None),
            CallOutcome::Accepted => (OutcomeKind::Accepted, None),
            CallOutcome::RetryAfter(_) => (OutcomeKind::Deferred, Some("the endpoint is busy")),
            CallOutcome::Failed(reason) => (OutcomeKind::Failed, Some(reason.as_str())),
        };

        count_request(kind.name());
        let last = LastOutcome::new(kind, self.webhooks.ctx.clock.wall_ms(), reason);
        self.webhooks.outcomes.record(&self.key, self.webhook.revision, last);

        let Some(reason) = reason else {
            self.failures.store(0, Ordering::Relaxed);
            return None;
        };
        let failures = self.failures.fetch_add(1, Ordering::Relaxed);
        if failures >= 8 && failures.is_power_of_two() {
            tracing::warn!(
                source = key_name(&self.key),
                reason,
                failures,
                "a webhook is not delivering messages"
            );
        }
        Some(failures)
    }

    async fn settle(&self, receipt: &str, outcome: CallOutcome) {
        let release = |outcome, delay_seconds| Action::Release { outcome, delay_seconds };
        let (action, reason) = match outcome {
            // The endpoint settles the message itself.
            CallOutcome::Accepted => return,
            CallOutcome::Processed => (Action::Ack, None),
            CallOutcome::RetryAfter(delay) => {
                let seconds = delay.as_secs().clamp(1, WEBHOOK_RETRY_AFTER_SECONDS_MAX);
                (release(ReleaseOutcome::Requeue, seconds.try_into().ok()), None)
            }
            CallOutcome::Failed(reason) => {
                (release(ReleaseOutcome::Failed, None), Some(Reason(reason)))
            }
        };
        let settlement = Settlement { reason, ..Settlement::new(receipt.to_owned(), action) };

        for attempt in 0..SETTLE_ATTEMPTS {
            let source = self.source.as_source();
            let result =
                self.webhooks.settler.settle(&self.caller, source, vec![settlement.clone()]).await;
            match result.as_deref() {
                Ok([SettleStatus::Unknown | SettleStatus::Rejected(_)])
                | Err(BrokerError::Overloaded { .. } | BrokerError::NotEnoughReplicas { .. }) => {
                    self.pause(attempt).await;
                }
                _ => return,
            }
        }

        let error = "failed to record a webhook's response: too few replicas accepted it";
        self.error.send_replace(Some(error.to_owned()));
    }

    async fn pause(&self, exponent: u32) {
        sleep(BACKOFF.after(exponent).next_delay(&*self.webhooks.ctx.rng)).await;
    }
}

fn count_request(outcome: &'static str) {
    metrics::counter!("tertulia_webhook_deliveries_total", "outcome" => outcome).increment(1);
}
