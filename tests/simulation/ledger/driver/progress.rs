//! Checks progress: once producers stop, consumers can empty the broker. Every limit stays as it is,
//! and a full disk stays full.

use super::{Checked, Driver};
use crate::clock::wall_ms;
use crate::faults::Fault;
use crate::ledger::Violation;
use crate::ledger::model::{Location, Stored};
use crate::ledger::process::extend_time_limit;
use crate::ledger::step::{Call, Protocol, USERS, items, text};
use crate::ledger::topology::{is_topic, topic_of};
use serde_json::{Value, json};
use std::collections::BTreeSet;
use std::time::Duration;
use tokio::time::sleep;

/// How long messages that are due may stay where they are. It exceeds the longest lease.
const STALL_MS_MAX: u64 = 55_000;

impl Driver {
    pub(super) async fn check_progress(&mut self) -> Checked {
        self.log("producers stop, and pauses and suspensions are lifted");
        self.client.close_streams();
        for call in std::mem::take(&mut self.background_clients) {
            let delete =
                Call::new(Protocol::Http("DELETE"), &call.target, &call.place, Value::Null);
            self.require(&delete).await?;
        }
        self.resume_delivery().await?;
        self.audit().await?;
        let mut progressed_ms = wall_ms();
        let mut pause_ms = 0;
        // Nothing else limits the time, so neither a cycle nor endless copying may count as progress.
        let mut seen = BTreeSet::from([self.last_audit.describe()]);
        let stored_max = 2 * self.last_audit.stored.len() + 100;
        loop {
            let locations = self.locations_to_empty();
            let Some(first) = locations.first() else { return Ok(()) };
            let before = self.last_audit.describe();
            let due_ms = self.last_audit.stored.iter().map(|it| it.due_ms).max().unwrap_or(0);
            progressed_ms = progressed_ms.max(due_ms);
            let is_overdue = wall_ms() > progressed_ms + STALL_MS_MAX;
            let mut has_consumed = false;
            for location in &self.with_unconfirmed(&locations) {
                has_consumed |= self.consume(location).await?;
            }
            pause_ms = if has_consumed { 0 } else { (2 * pause_ms).clamp(3_000, 15_000) };
            sleep(Duration::from_millis(pause_ms)).await;
            self.audit().await?;
            if self.last_audit.stored.len() <= stored_max && seen.insert(self.last_audit.describe())
            {
                extend_time_limit(self.script.nodes);
                progressed_ms = progressed_ms.max(wall_ms());
            } else if is_overdue {
                return Err(Violation::at("stuck", first, before));
            }
        }
    }

    async fn resume_delivery(&mut self) -> Checked {
        self.list_topology().await?;
        let topology = self.topology.clone();
        for place in topology.places() {
            if topology.setting(place, "paused") == true {
                self.require(&Call::v1("PATCH", place, "", json!({ "paused": false }))).await?;
            }
            for policy in ["policy", "redrive_allow_policy"] {
                if topology.setting(place, policy).is_string() {
                    self.require(&Call::v1("PATCH", place, "", json!({ policy: "" }))).await?;
                }
            }
            if topology.field(place, "status") != "suspended" {
                continue;
            }
            for user in USERS {
                let enable = json!({ "disabled": false });
                self.require(&Call::v1("PATCH", &format!("users/{user}"), "", enable)).await?;
            }
            let owner = topology.field(place, "owner");
            let target = topology.link_target(place);
            if target.is_some() {
                let resume = json!({ "resource": place });
                let user = format!("users/{}", text(owner));
                self.require(&Call::v1("POST", &user, "/work/resumptions", resume)).await?;
            }
            for (object, permission) in
                [(topic_of(place), "subscribe"), (target.as_deref(), "send")]
            {
                if let Some(object) = object.filter(|it| topology.field(it, "owner") != owner) {
                    let suffix = format!("/grants/{}", text(owner));
                    let grant = json!({ "permissions": [permission] });
                    self.require(&Call::v1("PUT", object, &suffix, grant)).await?;
                }
            }
        }
        Ok(())
    }

    /// Dead letters that stay in place come last, because a few of them must not block other
    /// messages. They may do so once they fill their queue, or amount to a batch.
    fn locations_to_empty(&self) -> BTreeSet<Location> {
        let are_few = self.last_audit.stored.iter().filter(|it| it.location.is_dead).count() < 50;
        let can_wait = |it: &Location| {
            it.is_dead
                && are_few
                && self.topology.dead_letter_queue(&it.place).is_none()
                && self.topology.setting(&it.place, "max_bytes").as_u64().unwrap_or(0) == 0
        };
        let is_owed =
            |it: &&Stored| !self.may_lack_majority() || self.ledger.is_confirmed(&it.label);
        let locations = self.last_audit.stored.iter().filter(is_owed).map(|it| it.location.clone());
        let (last, first): (BTreeSet<_>, BTreeSet<_>) =
            locations.filter(|it| !is_topic(&it.place)).partition(can_wait);
        if first.is_empty() { last } else { first }
    }

    /// Returns whether an unconfirmed send may stay on a minority, because full disks prevent its repair.
    pub(super) fn may_lack_majority(&self) -> bool {
        self.script.nodes > 1 && self.faults.iter().any(|it| matches!(it, Fault::DiskFull { .. }))
    }

    /// Adds the places that hold only unconfirmed messages, which occupy space too.
    fn with_unconfirmed(&self, locations: &BTreeSet<Location>) -> BTreeSet<Location> {
        let unconfirmed =
            self.last_audit.stored.iter().filter(|it| !self.ledger.is_confirmed(&it.label));
        unconfirmed
            .map(|it| &it.location)
            .filter(|it| !is_topic(&it.place))
            .chain(locations)
            .cloned()
            .collect()
    }

    /// A link has no consumers, so its dead letters are deleted one by one.
    async fn delete_dead_letters(&mut self, place: &str) -> Checked<bool> {
        let delete = Call::v1("DELETE", place, "/messages/$id:dead_letter", Value::Null);
        let mut count = 0;
        while count < 100 && self.execute(delete.clone()).await?.is_some() {
            count += 1;
        }
        Ok(count > 0)
    }

    /// Acknowledges the available messages, unless it is up to the broker to transfer them. Returns
    /// whether there were any.
    async fn consume(&mut self, location: &Location) -> Checked<bool> {
        let place = &location.place;
        let target = match location.is_dead {
            true => self.topology.dead_letter_queue(place),
            false => self.topology.link_target(place),
        };
        let is_due = |it: &Stored| it.location == *location && it.due_ms <= wall_ms();
        if target.is_some() || !self.last_audit.stored.iter().any(is_due) {
            return Ok(false);
        }
        if self.topology.link_target(place).is_some() {
            return self.delete_dead_letters(place).await;
        }
        let mut request = json!({ "max_messages": 100, "lease_seconds": 10, "wait_seconds": 0 });
        if location.is_dead {
            request["from"] = json!("dead");
        } else if self.topology.setting(place, "ordering") == "group" {
            request["max_per_group"] = json!(10);
        }
        for round in 0..20 {
            let response =
                self.execute(Call::v1("POST", place, "/leases", request.clone())).await?;
            let count = response.map_or(0, |it| items(&it["messages"]).len());
            if count == 0 {
                return Ok(round > 0);
            }
            request["settlements"] = json!({ "ack": vec!["$receipt"; count] });
        }
        let last = request["settlements"].take();
        self.execute(Call::v1("POST", place, "/settlements", last)).await?;
        Ok(true)
    }
}
