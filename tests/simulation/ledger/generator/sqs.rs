//! Steps that use the SQS API.

use super::{Feature, Generator};
use crate::ledger::step::{Call, Protocol};
use crate::ledger::topology::name_of;
use serde_json::{Value, json};

pub(super) fn arn(place: &str) -> String {
    format!("arn:aws:sqs:us-east-1:000000000000:{}", name_of(place))
}

pub(super) fn is_fifo(place: &str) -> bool {
    place.ends_with(".fifo")
}

fn batch(mut entries: Vec<Value>) -> Value {
    for (index, entry) in entries.iter_mut().enumerate() {
        entry["Id"] = json!(index.to_string());
    }
    json!({ "Entries": entries })
}

impl Generator {
    pub(super) fn sqs(&mut self, action: &str, place: &str, mut body: Value) {
        if action != "CreateQueue" && !action.ends_with("MoveTask") {
            body["QueueUrl"] = json!(name_of(place));
        }
        self.push(Call::new(Protocol::Sqs, action, place, body).by(self.owner));
    }

    fn sqs_attributes(&mut self, place: &str) -> Value {
        let mut attributes = json!({ "VisibilityTimeout": self.pick(&["0", "2", "2", "10"]) });
        self.maybe(&mut attributes, "ReceiveMessageWaitTimeSeconds", &["0", "1"]);
        if self.has(Feature::ShortRetention) {
            self.maybe(&mut attributes, "MessageRetentionPeriod", &["60"]);
        }
        if self.uses(Feature::Delays) {
            self.maybe(&mut attributes, "DelaySeconds", &["0", "3", "40"]);
        }
        if self.has(Feature::SizeLimits) {
            self.maybe(&mut attributes, "MaximumMessageSize", &["1024"]);
        }
        if let Some(target) = self.dead_letter_queue(place) {
            let count = self.pick(&[1, 1, 2]);
            let policy = json!({ "deadLetterTargetArn": arn(&target), "maxReceiveCount": count });
            attributes["RedrivePolicy"] = json!(policy.to_string());
        }
        if is_fifo(place) {
            self.maybe(&mut attributes, "ContentBasedDeduplication", &["true", "false"]);
            self.maybe(&mut attributes, "DeduplicationScope", &["queue", "messageGroup"]);
        }
        attributes
    }

    pub(super) fn sqs_create(&mut self, place: &str) {
        let mut attributes = self.sqs_attributes(place);
        if is_fifo(place) {
            attributes["FifoQueue"] = json!("true");
        }
        let request = json!({ "QueueName": name_of(place), "Attributes": attributes });
        self.sqs("CreateQueue", place, request);
    }

    pub(super) fn sqs_update(&mut self, place: &str) {
        let request = json!({ "Attributes": self.sqs_attributes(place) });
        self.sqs("SetQueueAttributes", place, request);
    }

    fn sqs_message(&mut self, place: &str) -> Value {
        let mut message = json!({ "MessageBody": self.body() });
        if is_fifo(place) {
            message["MessageGroupId"] = json!(self.pick(&["g", "h"]));
            message["MessageDeduplicationId"] = json!(self.unique("k"));
        } else if self.uses(Feature::Delays) {
            message["DelaySeconds"] = json!(self.pick(&[0, 4, 50]));
        }
        message
    }

    pub(super) fn sqs_send(&mut self, place: &str) {
        let mut messages: Vec<_> = (0..4).map(|_| self.sqs_message(place)).collect();
        if self.chance(30) {
            self.sqs("SendMessage", place, messages.remove(0));
        } else {
            self.sqs("SendMessageBatch", place, batch(messages));
        }
    }

    fn sqs_receive(&mut self, place: &str) {
        let count = self.pick(&[1, 3, 10]);
        let mut request = json!({ "MaxNumberOfMessages": count, "AttributeNames": ["All"] });
        self.maybe(&mut request, "VisibilityTimeout", &[0, 1, 5]);
        self.maybe(&mut request, "WaitTimeSeconds", &[0, 1]);
        if is_fifo(place) && self.chance(30) {
            request["ReceiveRequestAttemptId"] = json!(self.unique("i"));
        }
        self.sqs("ReceiveMessage", place, request);
    }

    /// A slow worker, which may prefetch and so receive its own messages again.
    pub(super) fn sqs_work(&mut self) {
        let place = self.queue();
        self.sqs_receive(&place);
        self.wait(&[0, 3, 6]);
        if self.chance(40) {
            self.sqs_receive(&place);
        }
        let mut entry = json!({ "ReceiptHandle": self.pick(&["$receipt", "$receipt:oldest"]) });
        let mut action = "DeleteMessage";
        if self.chance(30) {
            action = "ChangeMessageVisibility";
            entry["VisibilityTimeout"] = json!(self.pick(&[0, 0, 5, 40]));
        }
        if self.chance(50) {
            self.sqs(action, &place, entry);
        } else {
            self.sqs(&format!("{action}Batch"), &place, batch(vec![entry; 3]));
        }
    }

    /// Sends a FIFO dead letter back with the deduplication id that it came with, as tools do.
    pub(super) fn sqs_resend(&mut self) {
        let source = self.queues[0].clone();
        self.sqs_send(&source);
        let Some(place) = self.dead_letter_queue(&source).filter(|it| is_fifo(it)) else { return };
        for _ in 0..2 {
            self.sqs("ReceiveMessage", &source, json!({ "VisibilityTimeout": 0 }));
        }
        self.sqs_receive(&place);
        let mut message = self.sqs_message(&source);
        message["MessageDeduplicationId"] = json!("$dead_letter_key");
        self.sqs("SendMessage", &source, message);
        self.sqs("DeleteMessage", &place, json!({ "ReceiptHandle": "$receipt" }));
    }

    pub(super) fn sqs_move_task(&mut self, place: &str, target: &str) {
        let mut request = json!({ "SourceArn": arn(place) });
        self.maybe(&mut request, "DestinationArn", &[arn(target)]);
        self.maybe(&mut request, "MaxNumberOfMessagesPerSecond", &[1]);
        self.sqs("StartMessageMoveTask", place, request);
        if self.chance(60) {
            self.sqs("CancelMessageMoveTask", place, json!({ "TaskHandle": "$task" }));
        }
    }
}
