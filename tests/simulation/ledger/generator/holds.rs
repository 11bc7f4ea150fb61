//! Steps that hold messages back for longer than their retention, and then end the hold with a
//! change of settings.

use super::{Feature, Generator};
use crate::ledger::step::Call;
use crate::ledger::topology::{is_queue, name_of, queue, topic_of};
use serde_json::{Value, json};

impl Generator {
    pub(super) fn end_hold(&mut self) {
        let place = self.source();
        let stream = topic_of(&place).unwrap_or(&place);
        self.call("PATCH", stream, "", json!({ "retention_seconds": 60 }));
        let messages = [self.message(), self.message()];
        self.call("POST", stream, "/messages", json!({ "messages": messages }));

        if self.chance(60) {
            self.clear_dead_letter_queue(&place);
        } else {
            self.lower_backoff(&place);
        }

        if self.uses(Feature::Restarts) {
            self.restart();
        }
        self.wait(&[30]);
    }

    fn clear_dead_letter_queue(&mut self, place: &str) {
        let missing = queue("missing");
        self.push(Call::v1("PUT", &missing, "", json!({})).by(self.owner));
        self.call("PATCH", place, "", json!({ "dead_letter_queue": name_of(&missing) }));
        self.call("DELETE", &missing, "", Value::Null);
        self.fail_next(place, Some("poison"));

        self.wait(&[70]);
        if is_queue(place) && self.uses(Feature::Sqs) {
            self.sqs("SetQueueAttributes", place, json!({ "Attributes": { "RedrivePolicy": "" } }));
        } else {
            self.call("PATCH", place, "", json!({ "dead_letter_queue": "" }));
        }
    }

    fn lower_backoff(&mut self, place: &str) {
        let config =
            json!({ "backoff_min_seconds": 90, "backoff_max_seconds": 90, "max_failures": 0 });
        self.call("PATCH", place, "", config);
        let outcome = self.pick(&[Some("failed"), None]);
        self.fail_next(place, outcome);

        self.wait(&[70]);
        let seconds = self.pick(&[0, 1]);
        let config = json!({ "backoff_min_seconds": seconds, "backoff_max_seconds": seconds });
        self.call("PATCH", place, "", config);
    }

    /// Receives a message, and releases it with `outcome`, or lets its lease expire.
    fn fail_next(&mut self, place: &str, outcome: Option<&str>) {
        self.call("POST", place, "/leases", json!({ "lease_seconds": 3 }));
        if let Some(outcome) = outcome {
            self.call("POST", place, "/leases/$receipt/releases", json!({ "outcome": outcome }));
        }
    }
}
