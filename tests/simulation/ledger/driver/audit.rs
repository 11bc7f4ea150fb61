//! Lists everything that the broker stores, and compares it with the ledger.

use super::traces::collect_reasons;
use super::{Checked, Driver};
use crate::clock::wall_ms;
use crate::faults::Fault;
use crate::ledger::Violation;
use crate::ledger::model::{Allowance, Lifetime, Location, Stored};
use crate::ledger::step::{Call, items, label_of, text};
use crate::ledger::topology::{Topology, has_attribute, is_queue, name_of, topic_of};
use serde_json::{Value, json};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;
use tertulia_base::limits::RECORD_CACHE_TTL;
use tokio::time::sleep;

/// The pauses before an audit is repeated. A listing is not atomic, and omits an expired message
/// before the broker has counted or dead-lettered it.
const RETRY_SECONDS: [u64; 4] = [1, 5, 12, 25];

/// What an audit has found.
#[derive(Default)]
pub struct Snapshot {
    pub started_ms: u64,
    pub stored: Vec<Stored>,
    /// The exported messages that topics keep for replay.
    pub kept: Vec<Value>,
    /// The reasons of the releases that the messages have recorded.
    pub reasons: BTreeSet<String>,
    expired_count: u64,
    pub start_count: u64,
}

impl Snapshot {
    pub fn describe(&self) -> String {
        let mut labels: BTreeMap<String, String> = BTreeMap::new();
        for Stored { label, location, .. } in &self.stored {
            let suffix = if location.is_dead { " (dead)" } else { "" };
            *labels.entry(name_of(&location.place).to_owned() + suffix).or_default() +=
                &format!(" {label}");
        }
        labels.iter().map(|(name, labels)| format!("{name}:{labels}; ")).collect()
    }
}

/// Returns the copies of a message that was exported from a queue or topic.
pub fn copies_of(message: &Value, stream: &str) -> Vec<Stored> {
    let copy = |place: String, delivery: &Value| {
        let is_dead = delivery["dead_reason"].is_string();
        let due_ms = delivery["retry_at_ms"].as_u64().or(message["due_at_ms"].as_u64());
        Stored {
            label: label_of(&message["content"]["body"]).to_owned(),
            location: Location { place, is_dead },
            lifetime: Lifetime {
                retained_from_ms: message["sent_at_ms"].as_u64().unwrap(),
                ttl_ends_ms: message["expires_at_ms"].as_u64().unwrap_or(u64::MAX),
            },
            due_ms: due_ms.filter(|ms| !is_dead && *ms > wall_ms()).unwrap_or(0),
            has_attribute: has_attribute(&message["content"]),
        }
    };
    if is_queue(stream) {
        return vec![copy(stream.to_owned(), &message["deliveries"][0])];
    }
    let path = |it: &Value| format!("{stream}/subscriptions/{}", text(&it["subscription"]));
    let kept = (message["kept"] == true).then(|| copy(stream.to_owned(), &Value::Null));
    items(&message["deliveries"]).iter().map(|it| copy(path(it), it)).chain(kept).collect()
}

impl Driver {
    pub(super) async fn audit(&mut self) -> Checked {
        let mut retries = RETRY_SECONDS.into_iter();
        loop {
            // A node may list settings that have changed a moment ago.
            let listed_ms = wall_ms() - RECORD_CACHE_TTL.as_secs() * 1_000;
            self.refresh_topology().await?;
            self.ledger.note_holds(&self.topology, listed_ms);
            self.poll_move_tasks().await?;
            let snapshot = self.take_snapshot().await?;
            self.log(&format!("audit: {}{} expired", snapshot.describe(), self.expiries.get()));
            // A temporary queue may have been deleted during the listing.
            if self.topology.places().any(|place| self.may_vanish(place)) {
                self.list_topology().await?;
            }
            self.check_traces(&snapshot)?;
            let Err(violation) = self.check(&snapshot) else {
                self.ledger.close_audit(snapshot.started_ms);
                self.last_audit = snapshot;
                return self.order.check(&self.sends);
            };
            sleep(Duration::from_secs(retries.next().ok_or(violation)?)).await;
        }
    }

    fn check(&mut self, snapshot: &Snapshot) -> Checked {
        for push in self.pushes.take().iter().filter(|push| push.status == Some(200)) {
            self.ledger.settle(label_of(&push.message["body"]), &push.path[1..]);
        }
        self.ledger.allow_settings(&self.topology, 0);
        self.ledger.reconcile(&snapshot.stored, wall_ms());
        if self.may_lack_majority() {
            self.ledger.excuse_unconfirmed();
        }
        self.note_crashes();

        // A process can stop between an expiry and its count.
        let counted = self.expiries.get() - self.last_audit.expired_count;
        self.ledger.check(if self.has_restarted() || self.may_lose_pages() {
            u64::MAX
        } else {
            counted
        })?;
        let check = |it: &Stored| self.finality.check(&it.label, &it.location.place, None);
        snapshot.stored.iter().try_for_each(check)
    }

    /// Returns whether a node has been down since the last audit.
    fn has_restarted(&self) -> bool {
        self.cluster.starts.get() > self.last_audit.start_count
            || !self.script.shared.restarting.borrow().is_empty()
    }

    /// A lost index page interrupts the work on its queue, as a crash would.
    fn may_lose_pages(&self) -> bool {
        self.faults
            .iter()
            .any(|it| matches!(it, Fault::CorruptPages { .. } | Fault::StalePage { .. }))
    }

    pub(super) fn note_crashes(&mut self) {
        let is_crash = |it: &Fault| matches!(it, Fault::Kill { .. } | Fault::PowerLoss { .. });
        if (self.faults.iter().any(is_crash) && self.has_restarted()) || self.may_lose_pages() {
            self.finality.record_failure();
        }
    }

    /// Uses the export, because it also lists kept messages and those of suspended subscriptions.
    async fn take_snapshot(&mut self) -> Checked<Snapshot> {
        let mut snapshot = Snapshot {
            started_ms: wall_ms(),
            expired_count: self.expiries.get(),
            start_count: self.cluster.starts.get(),
            ..Snapshot::default()
        };
        // Follow the direction of links and dead letters, so that no message is missed in transit.
        let mut streams: Vec<_> =
            self.topology.places().filter(|it| topic_of(it).is_none()).cloned().collect();
        streams.sort_by_key(|it| is_queue(it));
        for stream in streams {
            let kind = if is_queue(&stream) { "queue" } else { "topic" };
            let request = json!({ "kind": kind, "name": name_of(&stream) });
            let mut call = Call::v1("POST", "backup/exports", "", request);
            loop {
                let page = self.require(&call).await?;
                for message in items(&page["messages"]) {
                    snapshot.stored.extend(copies_of(message, &stream));
                    collect_reasons(&message["deliveries"], &mut snapshot.reasons);
                    snapshot.kept.extend((message["kept"] == true).then(|| message.clone()));
                }
                let Some(cursor) = page["next_cursor"].as_str() else { break };
                call.body["cursor"] = json!(cursor);
            }
        }
        Ok(snapshot)
    }

    async fn poll_move_tasks(&mut self) -> Checked {
        for task in self.move_tasks.clone() {
            let (source, target) = &task;
            let list = self.require(&Call::v1("GET", source, "/move-tasks", Value::Null)).await?;
            // The last batch of a canceled task still finishes.
            self.allow_move(source, target.as_deref(), wall_ms() + 2_000);
            if !items(&list["items"])
                .iter()
                .any(|it| matches!(it["state"].as_str(), Some("running" | "suspended")))
            {
                self.move_tasks.remove(&task);
            }
        }
        Ok(())
    }

    pub(super) fn may_vanish(&self, place: &str) -> bool {
        self.topology.is_temporary(place) || self.topology.is_draining(place)
    }

    pub(super) async fn refresh_topology(&mut self) -> Checked {
        if self.topology_changes_until_ms > 0 {
            if self.topology_changes_until_ms <= wall_ms() {
                self.topology_changes_until_ms = 0;
            }
            self.list_topology().await?;
        }
        Ok(())
    }

    pub(super) async fn list_topology(&mut self) -> Checked {
        let mut topology = Topology::default();
        let mut lists = vec!["queues".to_owned(), "topics".to_owned()];
        while let Some(list) = lists.pop() {
            let page = self.require(&Call::v1("GET", &list, "", Value::Null)).await?;
            for view in items(&page["items"]) {
                let place = format!("{list}/{}", text(&view["name"]));
                lists.extend((list == "topics").then(|| format!("{place}/subscriptions")));
                topology.0.insert(place, view.clone());
            }
        }
        self.set_topology(topology)
    }

    /// Checks that only a request or `idle_seconds` has deleted the places that are gone.
    pub(super) fn set_topology(&mut self, topology: Topology) -> Checked {
        let old = std::mem::replace(&mut self.topology, topology);
        self.ledger.allow_settings(&old, wall_ms());
        // A node may report a backoff by the old settings for as long as it caches them.
        let applied_ms = wall_ms() + RECORD_CACHE_TTL.as_secs() * 1_000;
        self.ledger.allow_new_backoffs(&old, &self.topology, applied_ms);
        self.note_routes(&old);
        let is_gone =
            |it: &&String| old.field(it, "created_at") != self.topology.field(it, "created_at");
        let gone: Vec<_> = old.places().filter(is_gone).collect();
        for place in gone.iter().filter(|it| old.is_temporary(it)) {
            for place in old.with_dependents(place) {
                self.ledger.allow(Allowance::Discard(place.clone()), wall_ms());
                self.deleted.insert(place);
                self.topology_changes_until_ms = self.topology_changes_until_ms.max(wall_ms());
            }
        }
        for place in gone {
            self.finality.forget(place);
            self.order.forget(place);
            self.last_receive_ms.remove(place);

            // A node that still has the record in its cache lists the place, which then vanishes twice.
            let key = (place.clone(), old.field(place, "created_at").to_string());
            let was_stale = self.listed_until_ms.get(&key).is_some_and(|ms| wall_ms() <= *ms);
            self.listed_until_ms.entry(key).or_insert(applied_ms);
            if !self.deleted.remove(place) && !was_stale {
                return Err(Violation::new("deleted without a request", place.clone()));
            }
        }
        Ok(())
    }
}
