//! Translates requests and their responses into changes of the ledger.

use super::audit::copies_of;
use super::{Checked, Driver};
use crate::clock::{parse_ms, wall_ms};
use crate::connection::Reply;
use crate::ledger::Violation;
use crate::ledger::client::Client;
use crate::ledger::finality::{Delivery, Scope};
use crate::ledger::model::{Allowance, Location};
use crate::ledger::sends::Span;
use crate::ledger::step::{Call, Protocol, USERS, items, label_of, text};
use crate::ledger::topology::{Place, is_queue, is_topic, name_of, queue, topic_of};
use serde_json::{Value, json};
use std::fmt;
use tertulia_base::limits::REVOCATION_TIMEOUT;
use tokio::time::sleep;

/// How long a request with an unknown outcome may still take effect.
pub const UNKNOWN_OUTCOME_MS: u64 = 30_000;

/// What an operation can do to messages.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Effect {
    Send,
    Receive,
    Acknowledge,
    Release,
    SettleBatch,
    DeleteMessage,
    Reschedule,
    Move,
    StartMoveTask,
    Export,
    Restore,
    Purge,
    Delete,
    DeleteUser,
    Configure,
    StartBackgroundClient,
    /// The operation excuses nothing.
    None,
}

impl Effect {
    pub fn of(operation: &str) -> Self {
        match operation.replace("_subscription_", "_").as_str() {
            "send_messages"
            | "publish_messages"
            | "send_raw_message"
            | "publish_raw_message"
            | "publishMessage"
            | "sendMessage"
            | "ws:send"
            | "ws:publish"
            | "sns:Publish"
            | "sns:PublishBatch"
            | "sqs:SendMessage"
            | "sqs:SendMessageBatch" => Self::Send,
            "receive_messages" | "stream_messages" | "consumeMessage" | "ws:subscribe"
            | "sqs:ReceiveMessage" => Self::Receive,
            "ack_message" | "ws:ack" => Self::Acknowledge,
            "release_message" | "force_release_message" | "ws:release" => Self::Release,
            "settle_messages" => Self::SettleBatch,
            "delete_message" | "sqs:DeleteMessage" | "sqs:DeleteMessageBatch" => {
                Self::DeleteMessage
            }
            "reschedule_message" | "retry_queue" | "retry_subscription" => Self::Reschedule,
            "move_messages" | "redrive_queue" | "redrive_subscription" => Self::Move,
            "start_move_task" | "sqs:StartMessageMoveTask" => Self::StartMoveTask,
            "export_messages" | "export_definitions" => Self::Export,
            "import_messages" => Self::Restore,
            "purge_queue" | "purge_subscription" | "sqs:PurgeQueue" => Self::Purge,
            "delete_queue"
            | "delete_topic"
            | "delete_subscription"
            | "deleteQueue"
            | "deleteTopic"
            | "sns:DeleteTopic"
            | "sns:Unsubscribe"
            | "sqs:DeleteQueue" => Self::Delete,
            "delete_user" => Self::DeleteUser,
            "put_queue"
            | "put_topic"
            | "put_subscription"
            | "update_queue"
            | "update_topic"
            | "update_subscription"
            | "import_definitions"
            | "createQueue"
            | "createTopic"
            | "subscribeToTopic"
            | "vinculateQueue"
            | "sns:CreateTopic"
            | "sns:Subscribe"
            | "sns:SetTopicAttributes"
            | "sns:SetSubscriptionAttributes"
            | "sqs:CreateQueue"
            | "sqs:SetQueueAttributes" => Self::Configure,
            "put_queue_schedule" | "put_topic_schedule" | "put_queue_webhook" | "put_webhook" => {
                Self::StartBackgroundClient
            }
            _ => Self::None,
        }
    }
}

/// A request and its response.
#[derive(Clone)]
pub struct Exchange {
    pub call: Call,
    /// `None` if the response was lost.
    pub status: Option<u16>,
    pub response: Value,
    pub started_ms: u64,
    pub ended_ms: u64,
    pub span: Span,
}

impl Exchange {
    pub async fn perform(client: &mut Client, call: Call) -> Self {
        let started_ms = wall_ms();
        let start = client.next_event();
        let (status, response) = match client.call(&call).await {
            Reply::Response(status, body) => (Some(status), body),
            Reply::NotSent => (None, json!({ "outcome": "not_stored" })),
            Reply::Lost => (None, Value::Null),
        };

        let span = Span { start, end: client.next_event() };
        Self { call, status, response, started_ms, ended_ms: wall_ms(), span }
    }

    pub fn is_confirmed(&self) -> bool {
        matches!(self.status, Some(200..300))
    }

    pub fn is_rejected(&self) -> bool {
        let is_client_error = matches!(self.status, Some(400..500)) && !self.is_running_purge();
        is_client_error || self.is_not_stored()
    }

    /// Returns whether a purge continues in the background. SQS reports that as an error.
    fn is_running_purge(&self) -> bool {
        self.response["in_progress"] == true
            || self.response["__type"]
                .as_str()
                .is_some_and(|it| it.ends_with("PurgeQueueInProgress"))
    }

    /// The errors of SQS and SNS have no field for the outcome, but their message states it.
    pub fn is_not_stored(&self) -> bool {
        self.response["outcome"] == "not_stored"
            || (self.status == Some(503)
                && self.response["message"].to_string().contains("nothing was stored"))
    }

    pub fn is_unknown(&self) -> bool {
        !self.is_confirmed() && !self.is_rejected()
    }

    /// Returns the time until which the request may take effect.
    fn until_ms(&self) -> u64 {
        wall_ms() + if self.is_unknown() { UNKNOWN_OUTCOME_MS } else { 0 }
    }

    /// Returns the entries of an SQS or SNS request, each with whether it succeeded.
    pub fn aws_entries(&self) -> Vec<(&Value, bool)> {
        let successful = items(&self.response["Successful"]);
        let succeeded = |entry: &Value| successful.iter().any(|it| it["Id"] == entry["Id"]);
        let body = &self.call.body;
        match body["Entries"].as_array().or(body["PublishBatchRequestEntries"].as_array()) {
            Some(entries) => entries.iter().map(|it| (it, succeeded(it))).collect(),
            None => vec![(body, self.is_confirmed())],
        }
    }

    /// Returns the received messages, in the form of `/v1`.
    pub fn received_messages(&self) -> Vec<Value> {
        if self.response["empty"] == false {
            return vec![json!({ "body": self.response["message"] })];
        }
        let convert = |it: &Value| {
            let body = unwrap_body(&it["Body"], "Message");
            json!({ "body": body, "receipt": it["ReceiptHandle"] })
        };
        let from_sqs = items(&self.response["Messages"]).iter().map(convert);
        from_sqs.chain(items(&self.response["messages"]).iter().cloned()).collect()
    }
}

/// Returns a plain body as it is, and otherwise the field of the JSON object that wraps it.
pub fn unwrap_body(body: &Value, field: &str) -> Value {
    serde_json::from_str::<Value>(text(body)).map_or_else(|_| body.clone(), |it| it[field].clone())
}

/// The fields of a response that the history shows.
const SHOWN_FIELDS: &str = "results settlements status code detail outcome message messages body \
    receipt Messages Body ReceiptHandle Failed Id Code moved_count skipped_count retried_count";

/// Replaces padding with its length, and shortens receipts.
fn abbreviate(text: &str) -> String {
    match text.trim_end() {
        label if label.len() < text.len() => format!("{label}+{}", text.len() - label.len()),
        _ if text.len() > 64 && !text.contains([' ', '{']) => {
            format!("…{}", &text[text.len() - 6..])
        }
        _ => text.to_owned(),
    }
}

fn summarize(value: &Value, is_shown: fn(&str) -> bool) -> String {
    match value {
        Value::Null => String::new(),
        Value::String(text) => abbreviate(text),
        Value::Array(items) => {
            let items: Vec<_> = items.iter().map(|it| summarize(it, is_shown)).collect();
            format!("[{}]", items.join(" "))
        }
        Value::Object(fields) => {
            let shown = fields.iter().filter(|(name, _)| is_shown(name));
            let fields: Vec<_> =
                shown.map(|(name, it)| format!("{name}={}", summarize(it, is_shown))).collect();
            format!("{{{}}}", fields.join(" "))
        }
        _ => value.to_string(),
    }
}

impl fmt::Display for Exchange {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Call { user, target, body, .. } = &self.call;
        let target = target.split('/').map(abbreviate).collect::<Vec<_>>().join("/");
        let body = summarize(body, |name| name != "definitions");
        let status = self.status.map_or("no response".to_owned(), |it| it.to_string());
        let response =
            summarize(&self.response, |name| SHOWN_FIELDS.split(' ').any(|it| it == name));
        write!(f, "by {user}: {target} {body} -> {status} {response}")
    }
}

impl Driver {
    pub(super) async fn record(&mut self, effect: Effect, exchange: &Exchange) -> Checked {
        let Exchange { call, response, .. } = exchange;
        self.note_crashes();
        self.check_settlement_is_decided(effect, exchange)?;

        // These requests may fail after a part of their work, unless they say that they did not.
        let has_parts = !call.body["settlements"].is_null() || !call.body["definitions"].is_null();
        let did_nothing = if has_parts { exchange.is_not_stored() } else { exchange.is_rejected() };
        if did_nothing && effect != Effect::Send {
            return Ok(());
        }
        let until_ms = exchange.until_ms();
        match effect {
            Effect::Send => self.record_send(exchange),
            Effect::Receive => {
                self.record_batch(exchange, &call.body["settlements"], &response["settlements"]);
                self.record_receive(exchange)?;
            }
            Effect::Acknowledge => {
                let scope = exchange.is_confirmed().then_some(Scope::Everywhere);
                self.record_settlement(&self.subject(call), scope);
            }
            Effect::Release => self.record_release(exchange, &self.subject(call), &call.body),
            Effect::SettleBatch => self.record_batch(exchange, &call.body, response),
            Effect::DeleteMessage if call.protocol == Protocol::Sqs => {
                self.record_sqs_delete(exchange)
            }
            Effect::DeleteMessage => {
                let scope = exchange.is_confirmed().then_some(Scope::Place);
                self.record_settlement(&self.subject(call), scope);
            }
            Effect::Reschedule => {
                self.ledger.allow(Allowance::Reschedule(call.place.clone()), until_ms)
            }
            Effect::Move | Effect::StartMoveTask => self.record_move(effect, exchange),
            Effect::Export => {
                self.bind("$backup", &response["messages"]);
                self.bind("$definitions", &response["definitions"]);
            }
            Effect::Restore if exchange.is_confirmed() => {
                let messages = items(&call.body["messages"]).iter();
                for copy in messages.flat_map(|it| copies_of(it, &call.place)) {
                    self.ledger.note_attribute(&copy.label, copy.has_attribute);
                    self.ledger.confirm(&copy.label, copy.location, copy.lifetime);
                }
            }
            Effect::Purge => self.record_purge(exchange).await?,
            Effect::Delete => {
                let discards = call.parameter("messages").is_none_or(|it| it == "discard");
                self.record_deletion(&call.place, discards, until_ms);
                // A drain dead-letters exhausted messages without waiting for a receive.
                self.note_receive(&call.place, u64::MAX);
            }
            Effect::DeleteUser => self.record_user_deletion(exchange).await,
            Effect::Configure => self.record_configuration(exchange).await?,
            Effect::StartBackgroundClient => {
                self.last_receive_ms.insert(call.place.clone(), u64::MAX);
                self.background_clients.push(call.clone());
            }
            Effect::Restore | Effect::None => {}
        }
        Ok(())
    }

    /// A worker repeats a settlement until it has an outcome, so only a fault may leave that unknown.
    fn check_settlement_is_decided(&self, effect: Effect, exchange: &Exchange) -> Checked {
        let response = &exchange.response;
        let has_unknown =
            |batch: &Value| items(&batch["results"]).iter().any(|it| it["status"] == "unknown");
        let is_unknown = match effect {
            Effect::Acknowledge | Effect::Release => response["outcome"] == "unknown",
            Effect::SettleBatch => has_unknown(response),
            Effect::Receive => has_unknown(&response["settlements"]),
            _ => false,
        };

        if is_unknown && self.faults.is_empty() {
            return Err(Violation::new("unknown settlement without a fault", exchange.to_string()));
        }
        Ok(())
    }

    fn bind(&mut self, placeholder: &'static str, value: &Value) {
        if !value.is_null() {
            self.bindings.values.insert(placeholder, value.clone());
        }
    }

    /// Returns the message whose receipt or id is in a request's path or frame.
    fn subject(&self, call: &Call) -> Delivery {
        let mut candidates = call.target.split('/').chain(call.body["receipt"].as_str());
        candidates.find_map(|it| self.bindings.deliveries.get(it)).unwrap().clone()
    }

    fn delivery(&self, receipt: &Value) -> Delivery {
        self.bindings.deliveries[text(receipt)].clone()
    }

    fn record_receive(&mut self, exchange: &Exchange) -> Checked {
        let Exchange { call, response, started_ms, .. } = exchange;
        let place = &call.place;
        let is_auto_ack = call.body["auto_ack"] == true || call.target.starts_with("/consume");
        if is_auto_ack && exchange.is_unknown() {
            self.ledger.allow(Allowance::Discard(place.clone()), exchange.until_ms());
        }
        self.bind("$consumer", &response["consumer"]);
        self.note_receive(
            place,
            if response["consumer"].is_null() { *started_ms } else { u64::MAX },
        );
        for attributes in items(&response["Messages"]).iter().map(|it| &it["Attributes"]) {
            if attributes["DeadLetterQueueSourceArn"].is_string() {
                self.bind("$dead_letter_key", &attributes["MessageDeduplicationId"]);
            }
        }
        if !self.move_tasks.is_empty() {
            self.finality.record_move(wall_ms());
        }
        let messages = exchange.received_messages();
        self.record_order(exchange, &messages);
        for message in messages {
            let delivery = Delivery {
                label: label_of(&message["body"]).to_owned(),
                place: place.clone(),
                id: message["id"].as_str().map(str::to_owned),
                received_ms: *started_ms,
            };
            self.check_was_stored(&delivery.label, place)?;
            self.finality.check(&delivery.label, place, delivery.id.as_deref())?;
            if is_auto_ack {
                self.record_settlement(&delivery, Some(Scope::Everywhere));
                continue;
            }
            let receipt = text(&message["receipt"]).to_owned();
            let key = (place.clone(), call.protocol == Protocol::Sqs);
            self.bindings.receipts.entry(key).or_default().push(receipt.clone());
            self.bindings.deliveries.insert(receipt, delivery);
        }
        Ok(())
    }

    pub(super) fn note_receive(&mut self, place: &str, at_ms: u64) {
        let last_ms = self.last_receive_ms.entry(place.to_owned()).or_default();
        *last_ms = at_ms.max(*last_ms);
    }

    /// `scope` is `None` if the outcome is unknown.
    fn record_settlement(&mut self, delivery: &Delivery, scope: Option<Scope>) {
        self.ledger.settle(&delivery.label, &delivery.place);
        if let Some(scope) = scope {
            self.finality.settle(delivery, scope);
        }
    }

    fn record_release(&mut self, exchange: &Exchange, delivery: &Delivery, release: &Value) {
        self.note_receive(&delivery.place, exchange.started_ms);
        self.ledger.end_backoff(&delivery.label, &delivery.place, exchange.started_ms);
        if let Some(seconds @ 1..) = release["delay_seconds"].as_u64()
            && exchange.is_confirmed()
        {
            let until_ms = exchange.started_ms + seconds * 1_000;
            self.ledger.delay(&delivery.label, &delivery.place, until_ms);
        }
    }

    fn record_batch(&mut self, exchange: &Exchange, request: &Value, response: &Value) {
        let status = |receipt: &Value| {
            let result = items(&response["results"]).iter().find(|it| it["receipt"] == *receipt);
            result.map_or("unknown", |it| text(&it["status"]))
        };
        for receipt in items(&request["ack"]) {
            match status(receipt) {
                "done" => self.record_settlement(&self.delivery(receipt), Some(Scope::Everywhere)),
                "unknown" => self.record_settlement(&self.delivery(receipt), None),
                _ => {}
            }
        }
        for release in
            items(&request["release"]).iter().filter(|it| status(&it["receipt"]) == "done")
        {
            self.record_release(exchange, &self.delivery(&release["receipt"]), release);
        }
    }

    fn record_sqs_delete(&mut self, exchange: &Exchange) {
        let place = &exchange.call.place;
        for (entry, is_done) in exchange.aws_entries() {
            let is_rejected = |it: &Value| it["Id"] == entry["Id"] && it["SenderFault"] == true;
            if items(&exchange.response["Failed"]).iter().any(is_rejected) {
                continue;
            }
            let delivery = self.delivery(&entry["ReceiptHandle"]);
            // With this setting, a late job becomes a dead letter only at the next receive.
            let is_in_place = self.last_receive_ms.get(place) == Some(&delivery.received_ms)
                && self.topology.setting(place, "dead_letter_on_receive") == true
                && !self.topology.dead_letters_expired(place);
            let scope = if is_in_place { Scope::Everywhere } else { Scope::Place };
            self.record_settlement(&delivery, is_done.then_some(scope));
        }
    }

    fn record_move(&mut self, effect: Effect, exchange: &Exchange) {
        let Exchange { call, response, .. } = exchange;
        let name = call.body["to"].as_str().or(call.body["DestinationArn"].as_str());
        let target = name.and_then(|it| it.rsplit(':').next()).map(queue);
        self.allow_move(&call.place, target.as_deref(), exchange.until_ms());
        self.note_receive(&call.place, u64::MAX);
        if effect == Effect::StartMoveTask {
            self.bind("$task", response.get("task_id").unwrap_or(&response["TaskHandle"]));
            self.move_tasks.insert((call.place.clone(), target));
        }
    }

    /// Allows a move to `target`, or a redrive if there is none.
    pub(super) fn allow_move(&mut self, source: &str, target: Option<&str>, until_ms: u64) {
        self.finality.record_move(until_ms);
        let is_target = |place: &&Place| match target {
            Some(target) => *place == target,
            None => *place == source || (is_queue(source) && !is_topic(place)),
        };
        for place in self.topology.places().filter(is_target) {
            // A link passes on what was redriven into its subscription.
            for reached in [place.clone()].into_iter().chain(self.topology.link_target(place)) {
                let moved_until_ms = self.moved_until_ms.entry(reached).or_default();
                *moved_until_ms = until_ms.max(*moved_until_ms);
            }

            for from in [Location::live(source), Location::dead(source)] {
                let transfer = Allowance::Transfer { from, to: Location::live(place) };
                self.ledger.allow(transfer, until_ms);
            }
        }
    }

    fn expect_topology_change(&mut self, until_ms: u64) {
        self.topology_changes_until_ms = self.topology_changes_until_ms.max(until_ms);
    }

    /// A purge that continues in the background must finish without being repeated.
    async fn record_purge(&mut self, exchange: &Exchange) -> Checked {
        let place = &exchange.call.place;
        let deadline_ms = wall_ms() + 120_000;
        while exchange.is_running_purge() {
            // Until then, a node may not know that the purge has started.
            sleep(REVOCATION_TIMEOUT).await;
            let view = self.require(&Call::v1("GET", place, "", Value::Null)).await?;
            if view["purge_in_progress"].is_null() {
                break;
            }
            if wall_ms() > deadline_ms {
                return Err(Violation::new("a purge does not finish", format!("{place}: {view}")));
            }
        }

        self.ledger.allow(Allowance::Discard(place.clone()), exchange.until_ms());
        Ok(())
    }

    fn record_deletion(&mut self, place: &str, discards: bool, until_ms: u64) {
        self.expect_topology_change(until_ms);
        for place in self.topology.with_dependents(place) {
            if discards {
                self.ledger.allow(Allowance::Discard(place.clone()), until_ms);
            }
            self.deleted.insert(place);
        }
    }

    async fn record_user_deletion(&mut self, exchange: &Exchange) {
        let user = USERS.into_iter().find(|it| *it == name_of(&exchange.call.place)).unwrap();
        self.expect_topology_change(exchange.until_ms());
        if exchange.call.parameter("owned") == Some("delete") {
            let topology = self.topology.clone();
            for place in topology.places().filter(|it| topology.field(it, "owner") == user) {
                self.record_deletion(place, true, exchange.until_ms());
            }
        }
        self.client.register(user).await;
    }

    async fn record_configuration(&mut self, exchange: &Exchange) -> Checked {
        let Exchange { call, response, .. } = exchange;
        let place = &call.place;

        if response["config"].is_object() && !self.topology.is_temporary(place) {
            let mut topology = self.topology.clone();
            topology.0.insert(place.clone(), response.clone());
            self.set_topology(topology)?;
        } else {
            self.expect_topology_change(exchange.until_ms());
            self.refresh_topology().await?;
        }
        self.last_receive_ms.values_mut().for_each(|ms| *ms = exchange.started_ms.max(*ms));
        let earliest = (call.body["start"] == "earliest").then_some(0);
        if let Some(start_ms) = call.body.get("start_at").map(parse_ms).or(earliest) {
            self.ledger.allow(Allowance::Replay, exchange.until_ms());
            if exchange.status == Some(201) {
                self.record_replay(place, start_ms);
            }
        }
        Ok(())
    }

    /// A new subscription must get the matching messages that its topic still keeps.
    fn record_replay(&mut self, place: &str, start_ms: u64) {
        let topic = topic_of(place).unwrap();
        let keep_ms = self.topology.retention_ms(topic);
        for message in &self.last_audit.kept {
            let copy = copies_of(message, topic).pop().unwrap();
            if copy.lifetime.retained_from_ms >= start_ms
                && copy.lifetime.ends_ms(keep_ms) > wall_ms() + 1_000
                && self.topology.matches(place, &message["content"])
            {
                self.ledger.confirm(&copy.label, Location::live(place), copy.lifetime);
            }
        }
    }
}
