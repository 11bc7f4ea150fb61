//! Checks that a request with the outcome `not_stored` leaves no trace, even after a restart.
//!
//! - The definitions, the places and the move tasks stay as they were before the request.
//! - A message whose every send or import was rejected is never listed or delivered, and neither is
//!   the reason of a rejected release.
//! - A message does not reach another queue, unless a move or dead-lettering may have taken it there.
//!
//! A rejected request also excuses nothing in the ledger, so conservation fails if an acknowledgment,
//! deletion, purge or move removes a message after all.

use super::audit::Snapshot;
use super::effects::{Effect, Exchange, UNKNOWN_OUTCOME_MS};
use super::{Checked, Driver};
use crate::clock::wall_ms;
use crate::ledger::Violation;
use crate::ledger::step::{Call, Protocol, REASON_PREFIX, items, label_of};
use crate::ledger::topology::is_queue;
use serde_json::{Value, json};
use std::collections::BTreeSet;

/// One line for each object other than a message.
type Objects = BTreeSet<String>;

/// A request that was not stored, and the objects before it.
struct Watch {
    call: Call,
    before: Objects,
    /// Whether the broker may have deleted an idle or drained place by itself.
    may_shrink: bool,
}

#[derive(Default)]
pub struct Traces {
    /// Lasts until another request changes an object.
    watch: Option<Watch>,
    /// The time until which an earlier request may change an object.
    unsettled_until_ms: u64,
    /// The labels of rejected imports, and the reasons of rejected releases.
    forbidden: BTreeSet<String>,
}

fn changes_objects(effect: Effect, call: &Call) -> bool {
    match effect {
        Effect::Configure
        | Effect::Delete
        | Effect::DeleteUser
        | Effect::StartBackgroundClient
        | Effect::StartMoveTask => true,
        Effect::None => {
            call.protocol != Protocol::WebSocket
                && !call.target.contains("/leases/")
                && !call.target.starts_with("ChangeMessageVisibility")
        }
        _ => false,
    }
}

/// Adds the reasons of releases that a request or an exported message contains, at any depth.
pub fn collect_reasons(value: &Value, found: &mut BTreeSet<String>) {
    found.extend(value.as_str().filter(|it| it.starts_with(REASON_PREFIX)).map(str::to_owned));
    let fields = value.as_object().into_iter().flat_map(|it| it.values());
    for part in fields.chain(items(value)) {
        collect_reasons(part, found);
    }
}

impl Driver {
    /// Returns the objects before a request, if it changes any and a fault may make it fail.
    pub(super) async fn objects_before(
        &mut self,
        effect: Effect,
        call: &Call,
    ) -> Checked<Option<Objects>> {
        if !changes_objects(effect, call) {
            return Ok(None);
        }
        self.check_watch().await?;

        if self.faults.is_empty() || wall_ms() < self.traces.unsettled_until_ms {
            return Ok(None);
        }
        self.list_objects(call).await.map(Some)
    }

    /// Notes what a request must not have done, and checks the objects.
    pub(super) async fn watch_for_traces(
        &mut self,
        effect: Effect,
        exchange: &Exchange,
        before: Option<Objects>,
    ) -> Checked {
        let call = &exchange.call;
        if !exchange.is_not_stored() {
            if changes_objects(effect, call) {
                self.traces.watch = None;
                if exchange.is_unknown() || exchange.status == Some(202) {
                    self.traces.unsettled_until_ms = wall_ms() + UNKNOWN_OUTCOME_MS;
                }
            }
            return Ok(());
        }

        if effect == Effect::Restore {
            let labels =
                items(&call.body["messages"]).iter().map(|it| label_of(&it["content"]["body"]));
            self.traces.forbidden.extend(labels.map(str::to_owned));
        } else {
            collect_reasons(&call.body, &mut self.traces.forbidden);
        }

        if let Some(before) = before {
            let may_shrink = self.topology.places().any(|place| self.may_vanish(place));
            self.traces.watch = Some(Watch { call: call.clone(), before, may_shrink });
            self.check_watch().await?;
        }
        Ok(())
    }

    pub(super) async fn check_watch(&mut self) -> Checked {
        let Some(watch) = self.traces.watch.take() else { return Ok(()) };
        let after = self.list_objects(&watch.call).await?;

        let added: Vec<_> = after.difference(&watch.before).collect();
        let removed: Vec<_> = watch.before.difference(&after).collect();
        if !added.is_empty() || !(removed.is_empty() || watch.may_shrink) {
            let kind = format!("{} was not stored, but took effect", watch.call.operation());
            return Err(Violation::new(&kind, format!("added {added:?}, removed {removed:?}")));
        }

        self.traces.watch = Some(watch);
        Ok(())
    }

    /// Lists the definitions, and what they omit about the place of `call`.
    async fn list_objects(&mut self, call: &Call) -> Checked<Objects> {
        let mut objects = Objects::new();
        let mut export = Call::v1("POST", "definitions/exports", "", json!({}));
        loop {
            let page = self.require(&export).await?;
            for (kind, list) in page["definitions"].as_object().into_iter().flatten() {
                objects.extend(items(list).iter().map(|it| format!("{kind} {it}")));
            }
            let Some(cursor) = page["next_cursor"].as_str() else { break };
            export.body["cursor"] = json!(cursor);
        }

        // A listing shows a subscription that is starting, and a queue that is draining.
        let list = call.place.rsplit_once('/').map_or("", |(list, _)| list);
        if list == "queues" || list.starts_with("topics") {
            let page = self.require(&Call::v1("GET", list, "", Value::Null)).await?;
            let describe =
                |it: &Value| format!("{list} {} {} {}", it["name"], it["created_at"], it["state"]);
            objects.extend(items(&page["items"]).iter().map(describe));
        }

        if Effect::of(&call.operation()) == Effect::StartMoveTask {
            let tasks = Call::v1("GET", &call.place, "/move-tasks", Value::Null);
            let page = self.require(&tasks).await?;
            objects
                .extend(items(&page["items"]).iter().map(|it| format!("task {}", it["task_id"])));
        }
        Ok(objects)
    }

    /// Checks a message that was delivered or listed.
    pub(super) fn check_was_stored(&self, label: &str, place: &str) -> Checked {
        let sent = self.sends.get(label);
        if sent.is_some_and(|it| it.copies_max == 0) || self.traces.forbidden.contains(label) {
            return Err(Violation::new("rejected, but stored", format!("{label} is in {place}")));
        }

        let is_stray = sent.is_some_and(|it| is_queue(&it.target) && it.target != place)
            && !self.moved_until_ms.contains_key(place)
            && !self.dead_letter_queues.contains(place);
        if is_stray {
            return Err(Violation::new(
                "moved without a request",
                format!("{label} is in {place}"),
            ));
        }
        Ok(())
    }

    pub(super) fn check_traces(&self, snapshot: &Snapshot) -> Checked {
        if let Some(reason) = snapshot.reasons.intersection(&self.traces.forbidden).next() {
            let detail = format!("a message has the reason {reason}");
            return Err(Violation::new("release was not stored, but took effect", detail));
        }
        snapshot
            .stored
            .iter()
            .try_for_each(|it| self.check_was_stored(&it.label, &it.location.place))
    }
}
