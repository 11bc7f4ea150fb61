//! Records the attempts to send each message, and the deliveries to which the law of order applies.

use super::Driver;
use super::effects::{Exchange, unwrap_body};
use crate::clock::{parse_ms, wall_ms};
use crate::ledger::client::RESPONSE_TIMEOUT;
use crate::ledger::model::{Lifetime, Location};
use crate::ledger::order::Sighting;
use crate::ledger::sends::{Link, Outcome, Sent, Span};
use crate::ledger::step::{Protocol, REUSED_KEY, items, label_of};
use crate::ledger::topology::{Place, Topology, has_attribute, is_queue, topic_of};
use serde_json::{Value, json};

/// Converts an SQS or SNS message to the form of `/v1`.
fn from_aws(entry: &Value) -> Value {
    let body = entry.get("MessageBody").cloned();
    json!({
        "body": body.unwrap_or_else(|| unwrap_body(&entry["Message"], "sqs")),
        "attributes": { "k": entry["MessageAttributes"]["k"]["StringValue"] },
        "delay_seconds": entry["DelaySeconds"],
        "group_id": entry["MessageGroupId"],
        "dedup_id": entry["MessageDeduplicationId"],
    })
}

impl Exchange {
    /// Returns the messages of a send in the form of `/v1`, each with its outcome.
    pub(super) fn attempts(&self) -> Vec<(Value, Outcome)> {
        if matches!(self.call.protocol, Protocol::Sqs | Protocol::Sns) {
            let entries = self.aws_entries().into_iter();
            return entries
                .map(|(it, is_sent)| (from_aws(it), self.aws_outcome(it, is_sent)))
                .collect();
        }
        if let Some(body) = self.call.parameter("message") {
            return vec![(json!({ "body": body }), self.request_outcome())];
        }

        let messages = items(&self.call.body["messages"]).iter().enumerate();
        messages.map(|(index, it)| (it.clone(), self.message_outcome(index, it))).collect()
    }

    fn request_outcome(&self) -> Outcome {
        if self.is_confirmed() {
            Outcome::Stored
        } else if self.is_rejected() {
            Outcome::Rejected { is_retryable: true }
        } else {
            Outcome::Unknown
        }
    }

    fn message_outcome(&self, index: usize, message: &Value) -> Outcome {
        let result = &self.response["results"][index];
        match result["status"].as_str() {
            None => self.request_outcome(),
            Some("stored") => Outcome::Stored,
            Some("duplicate") if message["dedup_id"] == REUSED_KEY => Outcome::SharedKey,
            Some("duplicate") => Outcome::Duplicate,
            Some("failed") => Outcome::Rejected { is_retryable: result["retryable"] == true },
            Some(_) => Outcome::Unknown,
        }
    }

    fn aws_outcome(&self, entry: &Value, is_sent: bool) -> Outcome {
        let failure = items(&self.response["Failed"]).iter().find(|it| it["Id"] == entry["Id"]);
        match failure {
            _ if is_sent => Outcome::Stored,
            Some(failure) if failure["SenderFault"] == true => {
                Outcome::Rejected { is_retryable: true }
            }
            Some(_) => Outcome::Unknown,
            None => self.request_outcome(),
        }
    }
}

/// Returns the links of a topology, each with its subscription.
fn links(topology: &Topology) -> impl Iterator<Item = (&Place, Link)> {
    topology.places().filter_map(|place| {
        let id = format!("{place} {}", topology.field(place, "created_at"));
        Some((place, Link { queue: topology.link_target(place)?, id }))
    })
}

impl Driver {
    /// Records a send, whether or not it succeeded.
    pub(super) fn record_send(&mut self, exchange: &Exchange) {
        let target = &exchange.call.place;
        let window_ms = self.topology.setting_ms(target, "dedup_window_seconds");

        for (index, (message, outcome)) in exchange.attempts().into_iter().enumerate() {
            let label = label_of(&message["body"]);
            let new = self.first_attempt(exchange, index, &message);
            let sent = self.sends.entry(label.to_owned()).or_insert(new);
            let was_confirmed = sent.confirmed.is_some();

            // An attempt may be stored long after it began.
            let latest_ms = exchange.ended_ms + RESPONSE_TIMEOUT.as_millis() as u64;
            let has_key =
                exchange.call.idempotency_key.is_some() || message["dedup_id"].is_string();
            let is_deduplicated = has_key && latest_ms < sent.first_attempt_ms + window_ms;
            let copies_before = sent.copies_max;
            sent.record_attempt(outcome, exchange.span.end, is_deduplicated);

            // The ledger needs an entry for each copy, or it would apply one's delay to all.
            let sent = sent.clone();
            if sent.confirmed.is_some() {
                for _ in if was_confirmed { copies_before } else { 0 }..sent.copies_max {
                    self.confirm(&message, &sent);
                }
            }

            if sent.copies_max > 1 {
                self.finality.record_second_copy(label);
            } else if outcome.is_confirmed() && !was_confirmed && is_queue(target) {
                self.finality.record_send_to_queue(label);
            }
        }
    }

    fn first_attempt(&self, exchange: &Exchange, index: usize, message: &Value) -> Sent {
        let target = &exchange.call.place;
        let forwards = |place: &str| {
            topic_of(place) == Some(target.as_str()) && self.topology.matches(place, message)
        };
        Sent {
            target: target.clone(),
            group: message["group_id"].as_str().map(str::to_owned),
            first_attempt: exchange.span.start,
            first_attempt_ms: exchange.started_ms,
            index,
            links: links(&self.topology).filter(|it| forwards(it.0)).map(|it| it.1).collect(),
            ..Sent::default()
        }
    }

    /// Enters one copy of a message into the ledger. Its deadlines may count from the first attempt.
    fn confirm(&mut self, message: &Value, sent: &Sent) {
        let after = |name: &str| Some(sent.first_attempt_ms + message[name].as_u64()? * 1_000);
        let default_delay_ms = self.topology.setting_ms(&sent.target, "delay_seconds");
        let due_ms = message.get("deliver_at").map(parse_ms).or(after("delay_seconds"));
        let lifetime = Lifetime {
            retained_from_ms: due_ms.unwrap_or(sent.first_attempt_ms + default_delay_ms),
            ttl_ends_ms: after("ttl_seconds").unwrap_or(u64::MAX),
        };

        let label = label_of(&message["body"]);
        self.ledger.note_attribute(label, has_attribute(message));
        for place in self.topology.recipients(&sent.target, message) {
            self.ledger.confirm(label, Location::live(&place), lifetime);
        }
    }

    /// Notes the routes that are new since `old`. A new link may forward earlier messages, because it
    /// replays them or because it was created some time before it was listed.
    pub(super) fn note_routes(&mut self, old: &Topology) {
        for (place, link) in links(&self.topology) {
            if links(old).all(|(_, known)| known != link) {
                let published = self.sends.values_mut();
                for sent in published.filter(|it| topic_of(place) == Some(it.target.as_str())) {
                    sent.links.insert(link.clone());
                }
            }
        }

        let targets = self.topology.places().filter_map(|it| self.topology.dead_letter_route(it));
        self.dead_letter_queues.extend(targets);
    }

    /// Records the messages of a receive, except those that may be copies from another place.
    pub(super) fn record_order(&mut self, exchange: &Exchange, messages: &[Value]) {
        let Exchange { call, span, .. } = exchange;
        let place = &call.place;
        if self.topology.setting(place, "ordering") != "group" || call.body["from"] == "dead" {
            return;
        }

        // The group is blocked until the lease ends, so if that is after the response, the time that
        // a long poll has waited does not count.
        let lease_seconds = call.body["lease_seconds"].as_u64();
        let lease_ms =
            lease_seconds.or(call.body["VisibilityTimeout"].as_u64()).unwrap_or(0) * 1_000;
        let is_leased = exchange.ended_ms < exchange.started_ms + lease_ms;
        let span = if is_leased { Span { start: span.end, ..*span } } else { *span };

        for (index, message) in messages.iter().enumerate() {
            let label = label_of(&message["body"]);
            let id = message["id"].as_str().map(str::to_owned);
            if self.is_original(label, place, message) {
                self.order.record(place, label, Sighting { span, index, id });
            }
        }
    }

    fn is_original(&self, label: &str, place: &str, message: &Value) -> bool {
        let Some(sent) = self.sends.get(label) else { return false };

        // Nothing marks the copy that a move or redrive has made.
        let moved_until_ms = if self.move_tasks.is_empty() {
            self.moved_until_ms.get(place).copied().unwrap_or(0)
        } else {
            wall_ms()
        };

        // Only `/v1` marks every dead letter, and only `/v1` has ids. Dead letters go to later queues,
        // so none returns to the queue that it was sent to.
        let may_be_dead_letter = if message["id"].is_string() {
            message["dead_letter"].is_object()
        } else {
            sent.target != place && self.dead_letter_queues.contains(place)
        };
        sent.first_attempt_ms > moved_until_ms && !may_be_dead_letter
    }
}
