//! What replicas exchange about keyed messages, and when a key is forgotten: when its deduplication window
//! is over and no replica has its message open [F1].

use super::known_keys::Identity;
use super::link_copies::COPY_MS;
use super::{Place, SetMark, Stream};
use crate::crdt::context::DotSet;
use crate::crdt::dot::{Dot, KeyedId};
use crate::message::envelope::Original;
use crate::op::Change;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::sync::Arc;
use tertulia_base::hlc::Hlc;
use tertulia_base::ids::SubscriptionId;
use tertulia_base::rules::{Rule, rule_on};

/// What replicas exchange about one keyed message.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeyedFact {
    /// Its name.
    pub id: KeyedId,
    /// The keyed hash of its content [F2].
    pub content_mac: [u8; 32],
    /// Its stamp.
    pub hlc: Hlc,
    /// The original, if this is a copy made by a link.
    pub original: Option<Arc<Original>>,
    /// The readers that are not done with it; empty: it is settled.
    pub open: Vec<SubscriptionId>,
    /// How long ago it was stored, in ms.
    pub age_ms: u64,
    /// How many subscriptions got it.
    pub matched: usize,
}

impl Stream {
    /// Sets the deduplication window, in ms, from the current settings.
    pub fn remember_for(&mut self, dedup_ms: u64) {
        self.dedup_ms = dedup_ms;
    }

    fn is_window_over(&self, age_ms: u64, is_copy: bool) -> bool {
        age_ms >= if is_copy { COPY_MS } else { self.dedup_ms }
    }

    /// Whether no reader has a keyed message open, and its window is over. A purged message may still be
    /// stored here until it is swept.
    pub(super) fn is_ended(&self, id: KeyedId, identity: &Identity, now_ms: u64) -> bool {
        self.is_window_over(identity.age_ms(now_ms), identity.original.is_some())
            && !self.is_waiting(id)
    }

    /// Whether any reader has a keyed message open.
    pub(super) fn is_waiting(&self, id: KeyedId) -> bool {
        let dot = Dot::Keyed(id);
        self.sizes.contains(dot) && self.readers.values().any(|reader| reader.open.contains(dot))
    }

    /// Whether a send under a known key is a new message [F1]: by this replica's clock, and also by the
    /// stamps, as other replicas would otherwise take it for a retry.
    pub(super) fn is_sent_anew(&self, id: KeyedId, hlc: Hlc, now_ms: u64) -> bool {
        let own = self.identities.get(id);
        self.is_retiring(id, now_ms) && own.is_some_and(|own| self.is_later(hlc, own.hlc))
    }

    /// Whether a key is past its window and settled here, and only remembered because another replica may
    /// still have its message open. Never true for copies made by links.
    pub(super) fn is_retiring(&self, id: KeyedId, now_ms: u64) -> bool {
        let ended = |it: &Identity| it.original.is_none() && self.is_ended(id, it, now_ms);
        self.identities.get(id).is_some_and(ended)
    }

    /// Whether a stamp is so much later than another one under the same key that it belongs to a new
    /// message, sent after the first one's window. The stamps of one message and its retries are closer.
    pub(super) fn is_later(&self, hlc: Hlc, than: Hlc) -> bool {
        hlc.wall_ms.saturating_sub(than.wall_ms) >= self.dedup_ms.max(1)
    }

    /// Whether a send came after the window of the known message under its key. If that message is open
    /// here only because this replica missed its acknowledgement, the send is a new message.
    pub(super) fn is_before(&self, known: &Identity, hlc: Hlc, now_ms: u64) -> bool {
        known.original.is_none()
            && self.is_window_over(known.age_ms(now_ms), false)
            && self.is_later(hlc, known.hlc)
    }

    /// Whether the message that is remembered here under this key is a later one, sent after the window of
    /// the message at the given place.
    pub(super) fn has_successor(&self, (hlc, dot): Place) -> bool {
        let own = dot.key().and_then(|id| self.identities.get(id));
        own.is_some_and(|own| own.original.is_none() && self.is_later(own.hlc, hlc))
    }

    /// Whether another replica reports an earlier message under a key than the one here. Stamps alone do
    /// not show it, as the wall clocks of nodes may differ: the window must also be over at the reporting
    /// replica, which only then takes a send for a new message [F1, F11].
    pub(super) fn is_earlier(&self, fact: &KeyedFact, own: &Identity) -> bool {
        own.original.is_none()
            && self.is_window_over(fact.age_ms, false)
            && self.is_later(own.hlc, fact.hlc)
    }

    /// One digest per bucket that is not empty. Leaves out settled messages whose window is over, as each
    /// replica forgets them at its own pace.
    #[must_use]
    pub fn keyed_digests(&self, now_ms: u64) -> BTreeMap<u8, u64> {
        let mut buckets: BTreeMap<u8, u64> = BTreeMap::new();
        for (id, identity) in self.identities.iter() {
            if !self.is_ended(id, identity, now_ms) {
                let bucket = buckets.entry(id.0[0]).or_default();
                *bucket = bucket.wrapping_add(self.digest_of_keyed(id, identity));
            }
        }
        buckets
    }

    /// Runs for up to a million keys, so it allocates nothing. Clients cannot choose its input.
    fn digest_of_keyed(&self, id: KeyedId, identity: &Identity) -> u64 {
        let mut digest = 0xcbf2_9ce4_8422_2325;
        let mut mix = |bytes: &[u8]| {
            for word in bytes.chunks_exact(8) {
                let word = u64::from_le_bytes(word.try_into().expect("eight bytes"));
                digest = (digest ^ word).wrapping_mul(0x9e37_79b9_7f4a_7c15);
                digest ^= digest >> 32;
            }
        };
        mix(&id.0);
        mix(&identity.content_mac);
        let readers = self.readers.iter();
        readers.filter(|(_, it)| it.open.contains(Dot::Keyed(id))).for_each(|(id, _)| mix(&id.0));
        digest
    }

    /// The keyed hash of the content that a keyed message has here.
    #[must_use]
    pub fn content_mac(&self, dot: Dot) -> Option<[u8; 32]> {
        let Dot::Keyed(id) = dot else { return None };
        self.identities.get(id).map(|identity| identity.content_mac)
    }

    /// How many subscriptions got the message that is remembered under a key.
    #[must_use]
    pub fn matched(&self, dot: Dot) -> Option<usize> {
        self.identities.get(dot.key()?).map(|identity| identity.matched)
    }

    /// Up to `max` keyed messages of a bucket after the given one, rising. While messages are in doubt,
    /// settled ones are left out: a message that was lost with a damaged row looks settled, too [R13].
    #[must_use]
    pub fn keyed_facts(
        &self,
        bucket: u8,
        after: Option<KeyedId>,
        max: usize,
        now_ms: u64,
    ) -> Vec<KeyedFact> {
        let fact = |(id, identity): (KeyedId, &Identity)| KeyedFact {
            id,
            content_mac: identity.content_mac,
            hlc: identity.hlc,
            original: identity.original.clone(),
            open: self.open_for_whom(Dot::Keyed(id)),
            age_ms: identity.age_ms(now_ms),
            matched: identity.matched,
        };
        let is_told = |fact: &KeyedFact| !self.is_suspect || !fact.open.is_empty();
        self.identities.bucket(bucket, after).map(fact).filter(is_told).take(max).collect()
    }

    /// Those of another replica's keyed messages whose payload this replica lacks.
    #[must_use]
    pub fn lacks_keyed(&self, facts: &[KeyedFact]) -> Vec<KeyedId> {
        let lacks = |fact: &&KeyedFact| !fact.open.is_empty() && self.may_take(fact.id, fact.hlc);
        facts.iter().filter(lacks).map(|fact| fact.id).collect()
    }

    /// The places of those of some keyed messages that are known here, in the order given.
    #[must_use]
    pub fn keyed_places(&self, ids: &[KeyedId]) -> Vec<Place> {
        let place = |id: &KeyedId| Some((self.identities.get(*id)?.hlc, Dot::Keyed(*id)));
        ids.iter().filter_map(place).collect()
    }

    /// Whether a keyed message is new here: its key is unknown, or the known message under it is over.
    pub(super) fn may_take(&self, id: KeyedId, hlc: Hlc) -> bool {
        let Some(own) = self.identities.get(id) else { return true };
        own.original.is_none() && self.is_later(hlc, own.hlc) && !self.is_waiting(id)
    }

    /// Takes over which keyed messages another replica has settled, by reader. Does nothing if its set of
    /// readers differs [R36].
    pub fn merge_keyed(&mut self, set: SetMark, facts: &[KeyedFact], now_ms: u64) -> Vec<Change> {
        let mut changes = Vec::new();
        if set != self.set.mark() {
            return changes;
        }
        let ids = self.begun();
        for fact in facts {
            let dot = Dot::Keyed(fact.id);
            match self.identities.get(fact.id) {
                // Its window is over: this replica may have forgotten it already.
                None if fact.open.is_empty()
                    && self.is_window_over(fact.age_ms, fact.original.is_some()) => {}
                None if fact.open.is_empty() => {
                    let (content_mac, hlc) = (fact.content_mac, fact.hlc);
                    let received_ms = now_ms.saturating_sub(fact.age_ms);
                    let original = fact.original.clone();
                    let identity =
                        Identity { content_mac, hlc, received_ms, original, matched: fact.matched };
                    self.identities.insert(fact.id, identity.clone());
                    changes.push(Change::PutIdentity(fact.id, identity));
                }
                Some(own) if self.is_earlier(fact, own) => {}
                Some(own) if own.content_mac == fact.content_mac => {
                    for id in ids.iter().filter(|id| !fact.open.contains(id)) {
                        let one = DotSet::from_iter([dot]);
                        self.settle_dots(*id, &one, now_ms, &mut changes);
                    }
                }
                // Unknown and open: it comes with its payload. Another content: see `contents`.
                _ => {}
            }
        }
        changes
    }

    /// How many keyed messages are remembered.
    #[must_use]
    pub fn remembered_keys(&self) -> usize {
        self.identities.len()
    }

    /// Keyed messages that could be forgotten, if no other replica has them open [F1].
    #[must_use]
    pub fn retirable(&self, now_ms: u64, max: usize) -> Vec<KeyedId> {
        let is_settled = |id| !self.sizes.contains(Dot::Keyed(id));
        self.identities.retirable(now_ms, self.dedup_ms, max, is_settled)
    }

    /// Whether each of some keyed messages is settled here, asked before their keys are forgotten. Unknown
    /// ones may be on their way: repair does not store them for a while, nor earlier messages under their
    /// keys.
    pub fn are_over(&mut self, places: &[Place], now_ms: u64) -> Vec<bool> {
        let mut ids = Vec::with_capacity(places.len());
        for (hlc, dot) in places {
            let Dot::Keyed(id) = dot else { return Vec::new() };
            if !self.identities.contains(*id) {
                self.denied.insert(*id, *hlc, now_ms);
            }
            ids.push(*id);
        }
        self.are_settled(&ids)
    }

    /// Whether neither repair nor a lease request may bring a keyed message for now.
    pub(super) fn is_denied(&self, id: KeyedId, hlc: Hlc, now_ms: u64) -> bool {
        self.denied.get(id, now_ms).is_some_and(|denied| !self.is_later(hlc, denied))
    }

    /// Whether each of some keyed messages is settled here, and its payload removed.
    #[must_use]
    pub fn are_settled(&self, ids: &[KeyedId]) -> Vec<bool> {
        let is_settled = |id: &KeyedId| !self.sizes.contains(Dot::Keyed(*id));
        ids.iter().map(|id| !rule_on(Rule::KeysWaitForAllReplicas) || is_settled(id)).collect()
    }

    /// Forgets keyed messages that no replica has open and whose window is over.
    pub fn retire(&mut self, ids: &[KeyedId], now_ms: u64) -> Vec<Change> {
        let mut changes = Vec::new();
        for id in ids {
            // The sweep finds the rows of purged messages by their stamps, so these are still needed.
            let dot = Dot::Keyed(*id);
            let is_left = self.sizes.contains(dot)
                || self.readers.values().any(|reader| reader.purged.contains(dot));
            let ended = |identity: &Identity| !is_left && self.is_ended(*id, identity, now_ms);
            if self.identities.get(*id).is_some_and(ended) && self.identities.remove(*id) {
                changes.push(Change::DeleteIdentity(*id));
            }
        }
        changes
    }
}
