//! Steps that send, receive, settle and move messages through `/v1`.

use super::{Feature, Generator};
use crate::faults::Fault;
use crate::ledger::step::{Call, Protocol, REASON_PREFIX, REUSED_KEY, Step};
use crate::ledger::topology::{Place, is_queue, name_of, topic_of};
use crate::raw_messages::alternating_route;
use serde_json::{Value, json};

impl Generator {
    pub(super) fn body(&mut self) -> String {
        let padding = if self.uses(Feature::SizeLimits) { self.pick(&[0, 150, 1_100]) } else { 0 };
        self.unique("m") + &" ".repeat(padding)
    }

    pub(super) fn message(&mut self) -> Value {
        let mut message = json!({ "body": self.body() });
        if self.has(Feature::Topics) {
            self.maybe(&mut message, "routing_key", &["a", "a", "b"]);
            self.maybe(&mut message, "attributes", &[json!({ "k": "a" })]);
        }
        if self.has(Feature::Groups) && self.chance(80) {
            message["group_id"] = json!(self.pick(&["g", "h"]));
            self.maybe(&mut message, "priority", &[0, 5]);
        }
        if self.has(Feature::Keys) {
            let keys = [self.unique("k"), self.unique("k"), REUSED_KEY.to_owned()];
            self.maybe(&mut message, "dedup_id", &keys);
        }
        if self.has(Feature::Delays) && self.chance(30) {
            self.set_delay(&mut message);
        }
        if self.has(Feature::Ttls) {
            self.maybe(&mut message, "ttl_seconds", &[2, 8, 55]);
        }
        message
    }

    fn set_delay(&mut self, object: &mut Value) {
        let seconds = self.pick(&[0, 4, 4, 20, 75]);
        if self.chance(75) {
            object["delay_seconds"] = json!(seconds);
        } else {
            object["deliver_at"] = json!(format!("$time:{seconds}"));
        }
    }

    fn push_keyed(&mut self, mut call: Call) {
        call.idempotency_key = self.uses(Feature::Keys).then(|| self.unique("i"));
        self.push(call);
    }

    pub(super) fn send(&mut self) {
        let place = self.queue_or_topic();
        if is_queue(&place) && self.uses(Feature::Sqs) {
            return self.sqs_send(&place);
        }
        if !is_queue(&place) && self.uses(Feature::Sns) {
            return self.sns_publish(&place);
        }
        // Two bursts exceed the batch size of a transfer.
        let is_burst = self.next_number < 120 && self.has(Feature::Bursts);
        let count = if is_burst { 60 } else { self.pick(&[1, 2, 4, 6]) };
        let mut messages: Vec<_> = (0..count).map(|_| self.message()).collect();
        if count == 1 && messages[0].get("attributes").is_some() {
            messages[0]["attribute_types"] = json!({ "k": "String" });
            messages[0]["aws_trace_header"] = json!("Root=1");
        }
        let query = match self.rng.below(10) {
            0 => "?durability=all",
            1 => "?durability=quorum",
            2 if !is_queue(&place) => "?require_route=true",
            _ => "",
        };
        let route = if count == 1 { alternating_route(self.next_number) } else { "/messages" };
        let suffix = format!("{route}{query}");
        self.push_keyed(Call::v1("POST", &place, &suffix, json!({ "messages": messages })));
    }

    fn receive(&mut self, place: &str) {
        let mut request = json!({ "max_messages": self.pick(&[1, 3, 10]) });
        if self.has(Feature::Groups) {
            self.maybe(&mut request, "max_per_group", &[1, 3]);
        }
        self.maybe(&mut request, "from", &["ready", "ready", "dead"]);
        self.maybe(&mut request, "wait_seconds", &[0, 1]);
        if self.chance(15) {
            request["auto_ack"] = json!(true);
            return self.call("POST", place, "/leases", request);
        }
        self.maybe(&mut request, "lease_seconds", &[0, 1, 3, 10, 40]);
        self.push_keyed(Call::v1("POST", place, "/leases", request));
    }

    fn release(&mut self) -> Value {
        let mut release =
            json!({ "outcome": self.pick(&["requeue", "failed", "poison", "poison"]) });
        if self.has(Feature::Delays) && release["outcome"] != "poison" && self.chance(70) {
            release["delay_seconds"] = json!(self.pick(&[0, 3, 40, 75]));
        }
        if release["outcome"] != "requeue" {
            release["reason"] = json!(self.unique(REASON_PREFIX));
        }
        release
    }

    fn release_item(&mut self) -> Value {
        let mut item = self.release();
        item["receipt"] = json!("$receipt");
        item
    }

    fn settle(&mut self, place: &str) {
        let mut extension = json!({ "lease_seconds": self.pick(&[0, 5, 30]) });
        self.maybe(&mut extension, "fail_on_expiry", &[false, false, true]);
        let mut extend_item = extension.clone();
        extend_item["receipt"] = json!("$receipt");

        let release = self.release();
        let batch = json!({
            "ack": ["$receipt"],
            "extend": [extend_item],
            "release": [self.release_item()],
        });

        match self.rng.below(6) {
            0 | 1 => self.call("DELETE", place, "/leases/$receipt", Value::Null),
            2 => self.call("PATCH", place, "/leases/$receipt", extension),
            3 => self.call("POST", place, "/leases/$receipt/releases", release),
            4 => self.call("POST", place, "/settlements", batch),
            _ => self.call("POST", place, "/leases", json!({ "settlements": batch })),
        }
    }

    /// A consumer that may outlast its leases, and that leaves some messages unsettled.
    pub(super) fn work(&mut self) {
        let place = self.source();
        self.receive(&place);
        self.wait(&[0, 0, 2, 6]);
        for _ in 0..self.pick(&[1, 2, 3]) {
            self.settle(&place);
        }
    }

    /// A consumer whose message is purged, and then forgotten, before it settles.
    pub(super) fn outlive_key(&mut self) {
        let place = self.queue();
        let message = json!({ "body": self.body(), "dedup_id": self.unique("k"), "group_id": "g" });
        self.call("PATCH", &place, "", json!({ "dedup_window_seconds": 5 }));
        self.call("POST", &place, "/messages", json!({ "messages": [message] }));

        self.call("POST", &place, "/leases", json!({ "max_messages": 10, "lease_seconds": 40 }));
        self.call("DELETE", &place, "/messages", Value::Null);
        self.wait(&[35, 50]);
        self.settle(&place);
    }

    pub(super) fn fail_batch(&mut self) {
        let place = self.source();
        self.release_batch(&place);
    }

    fn release_batch(&mut self, place: &str) {
        let count = self.pick(&[1, 3, 6]);
        self.call("POST", place, "/leases", json!({ "max_messages": count, "lease_seconds": 5 }));
        let releases = vec![self.release_item(); count];
        self.call("POST", place, "/settlements", json!({ "release": releases }));
    }

    pub(super) fn stream(&mut self) {
        let place = self.source();
        let query = self.pick(&["max_in_flight=1", "max_in_flight=3&lease_seconds=3"]);
        self.call("GET", &place, &format!("/stream?{query}"), Value::Null);
        self.settle(&place);
        if self.chance(40) {
            self.call("DELETE", "consumers", "/$consumer", Value::Null);
        }
        self.maybe_disconnect();
    }

    fn maybe_disconnect(&mut self) {
        self.wait(&[0, 0, 5]);
        if self.chance(70) {
            self.steps.push(Step::Disconnect);
        }
    }

    fn frame(&mut self, op: &str, place: &str, body: Value) {
        self.push(Call::new(Protocol::WebSocket, op, place, body));
    }

    pub(super) fn websocket(&mut self) {
        let target = self.queue_or_topic();
        let (op, kind) = if is_queue(&target) { ("send", "queue") } else { ("publish", "topic") };
        let messages = [self.message(), self.message()];
        self.frame(op, &target, json!({ kind: name_of(&target), "messages": messages }));
        let place = self.source();
        let mut request = match topic_of(&place) {
            Some(topic) => json!({ "topic": name_of(topic), "subscription": name_of(&place) }),
            None => json!({ "queue": name_of(&place) }),
        };
        request["credit"] = json!(2);
        self.frame("subscribe", &place, request);
        for _ in 0..3 {
            let (op, body) = match self.rng.below(5) {
                0 => ("ack", json!({ "receipt": "$receipt", "defer": self.chance(50) })),
                1 => ("extend", json!({ "receipt": "$receipt", "lease_seconds": 5 })),
                2 => ("release", self.release_item()),
                3 => ("credit", json!({ "consumer": "$consumer", "credit": 2 })),
                _ => ("unsubscribe", json!({ "consumer": "$consumer" })),
            };
            self.frame(op, &place, body);
        }
        self.maybe_disconnect();
    }

    fn selection(&mut self) -> Value {
        self.pick(&[json!({}), json!({ "max_messages": 2 }), json!({ "message_ids": ["$id"] })])
    }

    fn other_queue(&mut self, place: &str) -> Place {
        let others: Vec<_> = self.queues.iter().filter(|it| *it != place).cloned().collect();
        self.pick(&others)
    }

    pub(super) fn move_or_redrive(&mut self) {
        let mut request = self.selection();
        let mut place = self.queue_or_subscription();
        if is_queue(&place) && self.chance(40) {
            request["to"] = json!(name_of(&self.other_queue(&place)));
            return self.call("POST", &place, "/moves", request);
        }
        if self.chance(50) {
            place = self.dead_letter_queue(&place).unwrap_or(place);
        }
        self.call("POST", &place, "/redrives", request);
    }

    pub(super) fn move_task(&mut self) {
        let place = self.queue();
        let target = self.other_queue(&place);
        if self.uses(Feature::Sqs) {
            return self.sqs_move_task(&target, &place);
        }
        let mut request = json!({});
        if self.chance(70) {
            request["to"] = json!(name_of(&target));
        }
        self.maybe(&mut request, "max_messages_per_second", &[1, 100]);
        let restarts = self.has(Feature::Restarts);
        if restarts {
            // On a fast disk, the task would finish before the restart.
            let sync_ms = self.pick(&[20, 40, 80]);
            let slow = |node| Fault::SlowSync { node, sync_ms, ms: 2_000 };
            self.steps.push(Step::Inject((0..self.nodes).map(slow).collect()));
        }
        self.push(Call::v1("POST", &place, "/move-tasks", request).by(self.owner));
        if restarts {
            self.restart();
        }
        if self.chance(40) {
            self.call("DELETE", &place, "/move-tasks/$task", Value::Null);
        }
    }

    /// An operator's change to individual messages.
    pub(super) fn edit(&mut self) {
        let queue = self.queue();
        let source = self.source();
        match self.rng.below(4) {
            0 => {
                let place = self.queue_or_subscription();
                self.call("DELETE", &place, "/messages/$id", Value::Null);
            }
            1 => {
                let mut request = json!({});
                self.set_delay(&mut request);
                self.release_batch(&queue);
                self.call("PATCH", &queue, "/messages/$id:ready_at", request);
            }
            2 => {
                let release = self.release();
                self.receive(&source);
                self.call("POST", &source, "/messages/$id:leased_by/releases", release);
            }
            _ => {
                let selection = self.selection();
                self.release_batch(&source);
                self.call("POST", &source, "/retries", selection);
            }
        }
    }
}
