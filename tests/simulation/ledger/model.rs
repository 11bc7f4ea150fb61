//! The ledger, which checks conservation. It uses none of the broker's code.
//!
//! The ledger has an entry for each confirmed message in each place that should have it. It does not
//! predict when the broker transfers or expires a message. Instead, it collects what the requests
//! and settings have allowed since the last audit, and the next audit must explain every entry.

use super::Violation;
use super::topology::{Place, Topology, is_topic};
use std::collections::{BTreeMap, BTreeSet};

/// How far the clocks of the client and the nodes may differ.
const CLOCK_SLACK_MS: u64 = 500;

/// The first word of a body, which identifies a message in every place.
pub type Label = String;

/// The dead letters of a place, or its other messages.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Location {
    pub place: Place,
    pub is_dead: bool,
}

impl Location {
    pub fn live(place: &str) -> Self {
        Self { place: place.to_owned(), is_dead: false }
    }

    pub fn dead(place: &str) -> Self {
        Self { place: place.to_owned(), is_dead: true }
    }
}

/// Lower bounds on the times that determine when a message expires.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Lifetime {
    pub retained_from_ms: u64,
    /// `u64::MAX` without a TTL.
    pub ttl_ends_ms: u64,
}

impl Lifetime {
    fn earliest(self, other: Self) -> Self {
        Self {
            retained_from_ms: self.retained_from_ms.min(other.retained_from_ms),
            ttl_ends_ms: self.ttl_ends_ms.min(other.ttl_ends_ms),
        }
    }

    pub fn ends_ms(self, retention_ms: u64) -> u64 {
        self.ttl_ends_ms.min(self.retained_from_ms + retention_ms)
    }
}

/// A message that an audit found in the broker.
#[derive(Clone, Debug)]
pub struct Stored {
    pub label: Label,
    pub location: Location,
    /// Used only if the ledger does not know how the message got there.
    pub lifetime: Lifetime,
    /// The end of a delay or backoff in progress, or 0.
    pub due_ms: u64,
    pub has_attribute: bool,
}

/// Something that the broker may do to messages.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Allowance {
    Transfer {
        from: Location,
        to: Location,
    },
    Expire {
        location: Location,
        retention_ms: u64,
        /// The retention does not count from before this time, when a hold was still in force.
        held_until_ms: u64,
    },
    Discard(Place),
    /// Drop the messages of a link that have the attribute, or those that lack it.
    Filter {
        location: Location,
        has_attribute: bool,
    },
    /// End the delays in a place early.
    Reschedule(Place),
    /// Give old messages to a new subscription.
    Replay,
}

#[derive(Debug)]
struct Entry {
    location: Location,
    lifetime: Lifetime,
    missing_since_ms: Option<u64>,
}

#[derive(Default)]
pub struct Ledger {
    entries: BTreeMap<Label, Vec<Entry>>,
    confirmed: BTreeSet<Label>,
    /// The messages with the attribute that filter policies test.
    with_attribute: BTreeSet<Label>,
    /// The places in which each message was acknowledged or deleted.
    settled: BTreeMap<Label, BTreeSet<Place>>,
    /// The originals whose copies have already arrived. A crash can interrupt a transfer there, and
    /// the copy may expire before the transfer is repeated.
    copied: BTreeSet<(Label, Location)>,
    /// Each allowance ends with the first audit that starts after its time.
    allowances: BTreeMap<Allowance, u64>,
    /// The last time at which each place was known to hold back its dead letters.
    held_until_ms: BTreeMap<Place, u64>,
    /// The start of the last successful audit.
    audited_ms: u64,
}

impl Ledger {
    pub fn confirm(&mut self, label: &str, location: Location, lifetime: Lifetime) {
        self.confirmed.insert(label.to_owned());
        let entry = Entry { location, lifetime, missing_since_ms: None };
        self.entries.entry(label.to_owned()).or_default().push(entry);
    }

    pub fn note_attribute(&mut self, label: &str, has_attribute: bool) {
        self.with_attribute.extend(has_attribute.then(|| label.to_owned()));
    }

    pub fn is_confirmed(&self, label: &str) -> bool {
        self.confirmed.contains(label)
    }

    pub fn confirmed_count(&self) -> usize {
        self.confirmed.len()
    }

    pub fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }

    pub fn settle(&mut self, label: &str, place: &str) {
        self.settled.entry(label.to_owned()).or_default().insert(place.to_owned());
    }

    /// Records an accepted delay, unless the place has several copies that it could apply to.
    pub fn delay(&mut self, label: &str, place: &str, until_ms: u64) {
        let entries = self.entries.get_mut(label).into_iter().flatten();
        let mut copies: Vec<_> = entries.filter(|it| it.location.place == place).collect();
        if let [entry] = &mut copies[..]
            && !entry.location.is_dead
        {
            entry.lifetime.retained_from_ms = until_ms;
        }
    }

    /// Records that a release may have ended the backoff of an expired lease.
    pub fn end_backoff(&mut self, label: &str, place: &str, at_ms: u64) {
        let entries = self.entries.get_mut(label).into_iter().flatten();
        for entry in entries.filter(|it| it.location.place == place) {
            entry.lifetime.retained_from_ms = entry.lifetime.retained_from_ms.min(at_ms);
        }
    }

    pub fn allow(&mut self, allowance: Allowance, until_ms: u64) {
        let end_ms = self.allowances.entry(allowance).or_default();
        *end_ms = until_ms.max(*end_ms);
    }

    /// Records the holds of settings that were still in force at `at_ms`.
    pub fn note_holds(&mut self, topology: &Topology, at_ms: u64) {
        let holding = topology.places().filter(|place| topology.holds_dead_letters(place));
        self.held_until_ms.extend(holding.map(|place| (place.clone(), at_ms)));
    }

    /// Allows the backoffs to end early wherever a setting for them was lowered.
    pub fn allow_new_backoffs(&mut self, old: &Topology, new: &Topology, until_ms: u64) {
        for place in old.places() {
            let is_lower = |name| new.setting_ms(place, name) < old.setting_ms(place, name);
            if is_lower("backoff_min_seconds") || is_lower("backoff_max_seconds") {
                self.allow(Allowance::Reschedule(place.clone()), until_ms);
            }
        }
    }

    /// Allows what the broker does by itself under these settings.
    pub fn allow_settings(&mut self, topology: &Topology, until_ms: u64) {
        for place in topology.places() {
            let held_until_ms = self.held_until_ms.get(place).copied().unwrap_or(0);
            let mut allow = |allowance| self.allow(allowance, until_ms);
            let live = || Location::live(place);
            let dead = || Location::dead(place);
            let retention_ms = topology.retention_ms(place);
            if !topology.dead_letters_expired(place) {
                allow(Allowance::Expire { location: live(), retention_ms, held_until_ms: 0 });
            }
            if is_topic(place) {
                if retention_ms == 0 {
                    allow(Allowance::Discard(place.clone()));
                }
                continue;
            }
            allow(Allowance::Transfer { from: live(), to: dead() });
            if let Some(target) = topology.link_target(place) {
                allow(Allowance::Transfer { from: live(), to: Location::live(&target) });
            }
            for has_attribute in [true, false] {
                if topology.filters_out(place, has_attribute) {
                    allow(Allowance::Filter { location: live(), has_attribute });
                }
            }
            if let Some(target) = topology.dead_letter_queue(place) {
                allow(Allowance::Transfer { from: dead(), to: Location::live(&target) });
            }
            if !topology.holds_dead_letters(place) {
                allow(Allowance::Expire { location: dead(), retention_ms, held_until_ms });
            }
        }
    }

    /// Returns every location that an entry's message may have reached.
    fn reachable<'a>(&'a self, entry: &'a Entry) -> Vec<(&'a Location, Lifetime)> {
        let mut reached = vec![(&entry.location, entry.lifetime)];
        let mut index = 0;
        while let Some(&(location, lifetime)) = reached.get(index) {
            index += 1;
            for allowance in self.allowances.keys() {
                let to = match allowance {
                    Allowance::Transfer { from, to } if from == location => to,
                    Allowance::Reschedule(place) if *place == location.place => location,
                    _ => continue,
                };
                // Every transfer restarts the retention, and dead-lettering removes the TTL.
                let ttl_ends_ms = if to.is_dead { u64::MAX } else { lifetime.ttl_ends_ms };
                let next = (to, Lifetime { retained_from_ms: self.audited_ms, ttl_ends_ms });
                if !reached.contains(&next) {
                    reached.push(next);
                }
            }
        }
        reached
    }

    fn was_removed_on_request(&self, label: &str, place: &Place) -> bool {
        self.settled.get(label).is_some_and(|places| places.contains(place))
            || self.allowances.contains_key(&Allowance::Discard(place.clone()))
    }

    fn may_be_filtered(&self, label: &str, at: &Location) -> bool {
        let has_attribute = self.with_attribute.contains(label);
        self.allowances.contains_key(&Allowance::Filter { location: at.clone(), has_attribute })
    }

    fn may_expire(&self, at: &Location, lifetime: Lifetime, now_ms: u64) -> bool {
        self.allowances.keys().any(|it| {
            let Allowance::Expire { location, retention_ms, held_until_ms } = it else {
                return false;
            };
            let retained_from_ms = lifetime.retained_from_ms.max(*held_until_ms);
            let ends_ms = Lifetime { retained_from_ms, ..lifetime }.ends_ms(*retention_ms);
            location == at && ends_ms <= now_ms + CLOCK_SLACK_MS
        })
    }

    /// Replaces the entries with the messages that the broker has. Entries that neither one of those
    /// nor a request explains remain, and are marked as missing.
    pub fn reconcile(&mut self, stored: &[Stored], now_ms: u64) {
        let mut next: BTreeMap<Label, Vec<Entry>> = BTreeMap::new();
        let mut lifetimes: Vec<Option<Lifetime>> = vec![None; stored.len()];
        for (label, entries) in &self.entries {
            let copies: Vec<_> = (0..stored.len()).filter(|i| stored[*i].label == *label).collect();
            for entry in entries {
                let mut is_explained =
                    self.copied.contains(&(label.clone(), entry.location.clone()));
                for (location, lifetime) in self.reachable(entry) {
                    for &i in copies.iter().filter(|i| stored[**i].location == *location) {
                        lifetimes[i] = Some(lifetimes[i].unwrap_or(lifetime).earliest(lifetime));
                        is_explained = true;
                    }
                    is_explained = is_explained
                        || self.was_removed_on_request(label, &location.place)
                        || self.may_be_filtered(label, location);
                }
                if !is_explained {
                    next.entry(label.clone()).or_default().push(Entry {
                        location: entry.location.clone(),
                        lifetime: entry.lifetime,
                        missing_since_ms: entry.missing_since_ms.or(Some(now_ms)),
                    });
                }
            }
        }
        let has_replay = self.allowances.contains_key(&Allowance::Replay);
        for (message, lifetime) in stored.iter().zip(lifetimes) {
            self.note_attribute(&message.label, message.has_attribute);
            let mut lifetime = lifetime.unwrap_or(message.lifetime);
            if has_replay || !self.confirmed.contains(&message.label) {
                lifetime = lifetime.earliest(message.lifetime);
            }
            lifetime.retained_from_ms = lifetime.retained_from_ms.max(message.due_ms);
            let location = message.location.clone();
            let entry = Entry { location, lifetime, missing_since_ms: None };
            next.entry(message.label.clone()).or_default().push(entry);
        }
        self.entries = next;
        let keys = stored.iter().map(|it| (it.label.clone(), it.location.clone()));
        let is_copied =
            |key: &(Label, Location)| self.copied.contains(key) || self.has_copy(&key.0, &key.1);
        self.copied = keys.filter(is_copied).collect();
    }

    /// Forgets the missing messages that were never confirmed. An earlier audit may have found one on
    /// its only replica.
    pub fn excuse_unconfirmed(&mut self) {
        for (label, entries) in &mut self.entries {
            entries.retain(|it| it.missing_since_ms.is_none() || self.confirmed.contains(label));
        }
        self.entries.retain(|_, entries| !entries.is_empty());
    }

    /// Returns whether a message is also in another place to which `from` transfers it.
    fn has_copy(&self, label: &str, from: &Location) -> bool {
        self.entries[label].iter().filter(|it| it.missing_since_ms.is_none()).any(|it| {
            let transfer = Allowance::Transfer { from: from.clone(), to: it.location.clone() };
            it.location.place != from.place && self.allowances.contains_key(&transfer)
        })
    }

    /// Checks that every missing message was due to expire, and that the broker has counted it.
    /// `counted` is the number of expiries that it has reported since the last audit.
    pub fn check(&self, counted: u64) -> Result<(), Violation> {
        let mut expired = BTreeSet::new();
        for (label, entries) in &self.entries {
            for entry in entries {
                let Some(missing_ms) = entry.missing_since_ms else { continue };
                let mut reachable = self.reachable(entry).into_iter();
                if !reachable.any(|(at, lifetime)| self.may_expire(at, lifetime, missing_ms)) {
                    let kind = if counted > 0 { "lost or expired early" } else { "lost" };
                    let age_s =
                        (missing_ms as i64 - entry.lifetime.retained_from_ms as i64) / 1_000;
                    let place = &entry.location.place;
                    let detail = format!("{label} left {place} {age_s} s into its retention");
                    return Err(Violation::at(kind, &entry.location, detail));
                }
                // No consumer misses a message that was only kept for replay.
                if !is_topic(&entry.location.place) {
                    expired.insert(label);
                }
            }
        }
        if expired.len() as u64 > counted {
            let detail = format!("{expired:?} are gone, but {counted} expiries were counted");
            return Err(Violation::new("expired without being counted", detail));
        }
        Ok(())
    }

    /// Ends a successful audit whose last listing began at `started_ms`.
    pub fn close_audit(&mut self, started_ms: u64) {
        self.audited_ms = started_ms;
        self.allowances.retain(|_, until_ms| *until_ms > started_ms);
        self.entries.retain(|_, entries| {
            entries.retain(|entry| entry.missing_since_ms.is_none());
            !entries.is_empty()
        });
    }
}

mod tests {
    use super::*;
    use serde_json::json;

    /// Returns the kind of violation if a message that entered `location` at time 0 is gone.
    fn verdict(location: Location, now_ms: u64, counted: u64) -> Option<String> {
        let config = json!({ "retention_seconds": 60, "dead_letter_queue": "b" });
        let topology = Topology(BTreeMap::from([
            ("queues/a".to_owned(), json!({ "config": config })),
            ("queues/b".to_owned(), json!({ "config": { "retention_seconds": 600 } })),
        ]));
        let mut ledger = Ledger::default();
        ledger.allow_settings(&topology, now_ms);
        ledger.confirm("m", location, Lifetime { retained_from_ms: 0, ttl_ends_ms: u64::MAX });
        ledger.reconcile(&[], now_ms);
        ledger.check(counted).err().map(|it| it.kind)
    }

    #[test]
    fn filter_policy_explains_only_messages_that_do_not_match() {
        let link = "topics/t/subscriptions/s";
        let config = json!({ "filter_policy": crate::ledger::topology::WITH_ATTRIBUTE });
        let topology = Topology(BTreeMap::from([(link.to_owned(), json!({ "config": config }))]));
        for is_match in [true, false] {
            let mut ledger = Ledger::default();
            ledger.allow_settings(&topology, 0);
            let lifetime = Lifetime { retained_from_ms: 60_000, ttl_ends_ms: u64::MAX };
            ledger.confirm("m", Location::live(link), lifetime);
            ledger.note_attribute("m", is_match);
            ledger.reconcile(&[], 0);
            assert_eq!(ledger.check(0).is_err(), is_match);
        }
    }

    #[test]
    fn only_a_due_and_counted_expiry_explains_a_missing_message() {
        let live = || Location::live("queues/a");
        assert_eq!(verdict(live(), 60_000, 1), None);
        assert!(verdict(live(), 60_000, 0).unwrap().contains("counted"));
        assert!(verdict(live(), 50_000, 1).unwrap().contains("lost"));
        assert!(verdict(Location::dead("queues/a"), 60_000, 1).unwrap().contains("lost"));
    }
}
