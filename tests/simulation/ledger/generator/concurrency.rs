//! Steps in which several producers and consumers work at once, against tiny limits.

use super::{Feature, Generator};
use crate::faults::Fault;
use crate::ledger::step::{
    Batch, Call, Consumer, FILLER_PREFIX, Outage, Producer, Protocol, Rush, Step,
};
use crate::ledger::topology::{Place, is_queue, name_of};
use serde_json::{Value, json};

const FILLER_BYTES: usize = 2_400;

fn single_batch(target: &str, messages: &[Value], pause_ms: u64) -> Producer {
    let call = Call::v1("POST", target, "/messages", json!({ "messages": messages }));
    Producer { batches: vec![Batch { pause_ms, call, attempts_max: 1 }], retry_pause_ms: 0 }
}

impl Generator {
    /// Adds the features without which there is no order to check, or no limit to meet.
    pub(super) fn prepare_for_rushes(&mut self) {
        self.features.extend([Feature::Rushes, Feature::Groups, Feature::SizeLimits]);
        if self.nodes > 1 && self.chance(70) {
            self.features.push(Feature::Topics);
        }
    }

    pub(super) fn rush(&mut self) {
        if self.nodes > 1 && self.has(Feature::Topics) && self.chance(60) {
            self.rush_at_lagging_replica();
        } else {
            self.mixed_rush();
        }
    }

    fn mixed_rush(&mut self) {
        let queue = self.queues[0].clone();
        let is_published =
            self.has(Feature::Topics) && self.chance(if self.nodes > 1 { 85 } else { 50 });
        let target = if is_published { self.topic.clone() } else { queue.clone() };
        let max_bytes = self.pick(&[400, 1_500, 1_500, 3_000]);
        self.tighten_limits(&queue, &target, max_bytes);

        let mut rush = Rush { outages: self.outages(), ..Rush::default() };
        for _ in 0..self.pick(&[1, 2, 2, 3]) {
            rush.producers.push(self.producer(&target));
        }
        for _ in 0..self.pick(&[1, 1, 2]) {
            rush.consumers.push(self.consumer(&queue));
        }
        if let Some(subscription) = self.subscriptions.get(1).filter(|_| is_published).cloned() {
            rush.consumers.push(self.consumer(&subscription));
        }
        self.steps.push(Step::Rush(rush));
    }

    /// Fills a linked queue while a node is down, and publishes when that node recovers. For a moment,
    /// it is the only replica below `max_bytes`.
    fn rush_at_lagging_replica(&mut self) {
        let queue = self.queues[0].clone();
        let topic = self.topic.clone();
        self.tighten_limits(&queue, &topic, FILLER_BYTES as u64 + 400);

        // Each fault comes with a time at which the node is down, and the time of its recovery.
        let node = self.node();
        let (fault, filled_ms, recovered_ms) = match self.rng.below(8) {
            0 => (Fault::Freeze { node, ms: 2_000 }, 800, 2_000),
            1 => (Fault::Freeze { node, ms: 8_000 }, 7_000, 8_000),
            2..6 => (Fault::Kill { node, down_ms: 2_000 }, 500, 2_200),
            _ => (Fault::Restart { node }, 250, 800),
        };
        let outage = Outage { pause_ms: 0, fault, duration_ms: recovered_ms + 1_500 };
        let mut rush = Rush { outages: vec![outage], ..Rush::default() };

        // The small messages take up the room that the large one leaves.
        let paddings = [FILLER_BYTES].into_iter().chain([0; 9]);
        let fillers: Vec<_> = paddings.map(|padding| self.filler(padding)).collect();
        rush.producers.push(single_batch(&queue, &fillers, filled_ms));

        // A link forwards a new batch at once only if its group has no backlog.
        for _ in 0..6 {
            let group = self.unique("g");
            // Repair treats messages with and without keys differently.
            let messages = [10, 50, 90].map(|percent| self.small_message(&group, percent));
            let pause_ms = recovered_ms - 100 + self.rng.below(500);
            rush.producers.push(single_batch(&topic, &messages, pause_ms));
        }

        let request = json!({ "max_messages": 10, "lease_seconds": 10, "wait_seconds": 3 });
        let receive = Call::v1("POST", &queue, "/leases", request);
        let consumer = Consumer { receive, work_ms: 0, rounds_max: 10, failing_round: None };
        rush.consumers = vec![consumer; 2];
        self.steps.push(Step::Rush(rush));
    }

    fn filler(&mut self, padding: usize) -> Value {
        json!({ "body": self.unique(FILLER_PREFIX) + &" ".repeat(padding), "group_id": "f" })
    }

    fn small_message(&mut self, group: &str, keyed_percent: u64) -> Value {
        let mut message = self.plain_message();
        message["body"] = json!(self.unique("m"));
        message["group_id"] = json!(group);
        if self.chance(keyed_percent) {
            message["dedup_id"] = json!(self.unique("k"));
        }
        message
    }

    /// Returns a message that passes the filter of every subscription.
    fn plain_message(&mut self) -> Value {
        json!({ "body": self.body(), "routing_key": "a", "attributes": { "k": "a" } })
    }

    fn tighten_limits(&mut self, queue: &str, target: &str, max_bytes: u64) {
        let mut config = json!({ "max_bytes": max_bytes });
        if self.chance(80) {
            config["paused"] = json!(false);
            config["delay_seconds"] = json!(0);
            config["max_message_bytes"] = json!(4_096);
        }
        self.call("PATCH", queue, "", config);

        if target != queue && self.chance(70) {
            let config =
                json!({ "max_bytes": self.pick(&[0, 0, 4_000]), "max_message_bytes": 4_096 });
            self.call("PATCH", target, "", config);
        }
        if self.uses(Feature::Quotas) {
            self.set_quotas();
        }
    }

    /// Draws failures that follow each other, so that only one node is affected at a time.
    fn outages(&mut self) -> Vec<Outage> {
        let count = if self.nodes > 1 { self.pick(&[1, 2, 2]) } else { self.pick(&[0, 0, 0, 1]) };
        (0..count).map(|_| self.outage()).collect()
    }

    fn outage(&mut self) -> Outage {
        let node = self.node();
        let ms = self.pick(&[500, 1_500, 3_000, 6_000]);
        let fault = match self.rng.below(10) {
            0..6 if self.nodes > 1 => Fault::Freeze { node, ms },
            6 if self.nodes > 1 => Fault::Pause { node, ms },
            7 if self.has(Feature::Crashes) => self.power_loss(node, ms),
            _ => Fault::Restart { node },
        };
        Outage { pause_ms: self.rng.below(1_500), fault, duration_ms: ms }
    }

    fn producer(&mut self, target: &Place) -> Producer {
        let count = if self.nodes > 1 { self.pick(&[3, 5]) } else { self.pick(&[1, 2, 3]) };
        let batches = (0..count).map(|_| self.batch(target)).collect();
        Producer { batches, retry_pause_ms: self.pick(&[100, 400, 1_000]) }
    }

    fn batch(&mut self, target: &Place) -> Batch {
        let call = if is_queue(target) && self.uses(Feature::Sqs) {
            self.sqs_send(target);
            self.take_call()
        } else if !is_queue(target) && self.uses(Feature::Sns) {
            self.sns_publish(target);
            self.take_call()
        } else {
            self.native_batch(target)
        };

        // Each retry stores the messages without a key again.
        let is_keyed = call.idempotency_key.is_some() || call.body["messages"].is_null();
        let attempts_max = if is_keyed { 4 } else { 2 };
        let pause_ms_max = if self.nodes > 1 { 2_000 } else { 500 };
        Batch { call, attempts_max, pause_ms: self.rng.below(pause_ms_max) }
    }

    fn take_call(&mut self) -> Call {
        match self.steps.pop() {
            Some(Step::Call(call)) => call,
            step => panic!("{step:?} is not a call"),
        }
    }

    fn native_batch(&mut self, target: &Place) -> Call {
        let keyed_percent = self.pick(&[0, 50, 50, 100]);
        let count = self.pick(&[2, 4, 6]);
        let messages: Vec<_> = (0..count).map(|_| self.grouped_message(keyed_percent)).collect();

        if self.chance(20) {
            let (op, kind) =
                if is_queue(target) { ("send", "queue") } else { ("publish", "topic") };
            let body = json!({ kind: name_of(target), "messages": messages });
            return Call::new(Protocol::WebSocket, op, target, body);
        }

        let mut call = Call::v1("POST", target, "/messages", json!({ "messages": messages }));
        call.idempotency_key = self.chance(30).then(|| self.unique("i"));
        call
    }

    fn grouped_message(&mut self, keyed_percent: u64) -> Value {
        // Most messages are plain, because one delay would hold back its group for the whole rush.
        let mut message = if self.chance(10) { self.message() } else { self.plain_message() };

        message["group_id"] = json!(self.pick(&["g", "g", "g", "h"]));
        if self.chance(keyed_percent) {
            message["dedup_id"] = json!(self.unique("k"));
        }
        message
    }

    fn consumer(&mut self, place: &str) -> Consumer {
        let count = self.pick(&[1, 3, 10, 10]);
        let lease_seconds = self.pick(&[2, 10, 10]);
        let wait_seconds = if self.nodes > 1 { 3 } else { 1 };

        let receive = if is_queue(place) && self.uses(Feature::Sqs) {
            let request = json!({
                "MaxNumberOfMessages": count,
                "VisibilityTimeout": lease_seconds,
                "WaitTimeSeconds": wait_seconds,
            });
            self.sqs("ReceiveMessage", place, request);
            self.take_call()
        } else {
            let request = json!({
                "max_messages": count,
                "max_per_group": self.pick(&[1, count, count]),
                "lease_seconds": lease_seconds,
                "wait_seconds": wait_seconds,
            });
            Call::v1("POST", place, "/leases", request)
        };

        Consumer {
            receive,
            work_ms: self.pick(&[0, 100, 400, 1_000]),
            rounds_max: if self.nodes > 1 { 20 } else { 6 },
            failing_round: self.chance(30).then_some(2),
        }
    }
}
