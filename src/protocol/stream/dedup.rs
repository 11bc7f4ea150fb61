//! What replicas exchange about keyed messages, and when one is forgotten: when its deduplication window
//! is over and no replica has it open [F1]. Its key is free as soon as the window is over.

use super::known_keys::Identity;
use super::{Position, SetFingerprint, Stream};
use crate::crdt::context::DotSet;
use crate::crdt::dot::{DedupWindow, Dot, KeyedId};
use crate::op::Change;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use tertulia_base::ids::SubscriptionId;
use tertulia_base::rules::{Rule, rule_on};

/// What replicas exchange about one keyed message.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeyedSummary {
    /// Its name.
    pub id: KeyedId,
    /// Its content, stamp and window.
    pub identity: Identity,
    /// The readers that are not done with it; empty: it is settled.
    pub pending: Vec<SubscriptionId>,
    /// Whether the replica has leased it to a consumer, or a reader is done with it.
    pub is_delivered: bool,
}

impl Stream {
    /// The message of which a send with this window and content is a retry, if this replica has it.
    #[must_use]
    pub fn find_original(
        &self,
        window: DedupWindow,
        content_mac: &[u8; 32],
    ) -> Option<(KeyedId, &Identity)> {
        self.identities.overlapping(window).find(|(_, it)| it.content_mac == *content_mac)
    }

    /// Whether a deduplication key is occupied during a window.
    #[must_use]
    pub fn is_key_taken(&self, window: DedupWindow) -> bool {
        self.identities.overlapping(window).next().is_some()
    }

    /// Whether no reader has a keyed message open, and its window is over. A purged message may still be
    /// stored here until it is swept.
    pub(super) fn is_finished(&self, id: KeyedId, identity: &Identity, now_ms: u64) -> bool {
        identity.window.is_expired(self.offset.wall_ms(now_ms)) && !self.is_pending_keyed(id)
    }

    /// Whether any reader has a keyed message open.
    pub(super) fn is_pending_keyed(&self, id: KeyedId) -> bool {
        let dot = Dot::Keyed(id);
        self.sizes.contains(dot) && self.readers.values().any(|reader| reader.pending.contains(dot))
    }

    /// One digest per bucket that is not empty. Leaves out settled messages whose window is over, as each
    /// replica forgets them at its own pace.
    #[must_use]
    pub fn keyed_digests(&self, now_ms: u64) -> BTreeMap<u8, u64> {
        let mut buckets: BTreeMap<u8, u64> = BTreeMap::new();
        for (id, identity) in self.identities.iter() {
            if !self.is_finished(id, identity, now_ms) {
                let bucket = buckets.entry(id.0[0]).or_default();
                *bucket = bucket.wrapping_add(self.keyed_digest(id, identity));
            }
        }
        buckets
    }

    /// Runs for up to a million keys, so it allocates nothing. Clients cannot choose its input.
    fn keyed_digest(&self, id: KeyedId, identity: &Identity) -> u64 {
        let mut digest = 0xcbf2_9ce4_8422_2325;
        let mut mix = |bytes: &[u8]| {
            for word in bytes.chunks_exact(8) {
                let word =
                    u64::from_le_bytes(word.try_into().expect("chunks_exact yields 8 bytes"));
                digest = (digest ^ word).wrapping_mul(0x9e37_79b9_7f4a_7c15);
                digest ^= digest >> 32;
            }
        };
        mix(&id.0);
        mix(&identity.window.until_ms.to_le_bytes());
        let readers = self.readers.iter();
        readers
            .filter(|(_, it)| it.pending.contains(Dot::Keyed(id)))
            .for_each(|(id, _)| mix(&id.0));
        digest
    }

    /// How many subscriptions got the message that is remembered under a key.
    #[must_use]
    pub fn matched_count(&self, dot: Dot) -> Option<usize> {
        self.identities.get(dot.key()?).map(|identity| identity.matched_count)
    }

    /// Up to `max` keyed messages of a bucket after the given one, rising. While messages are in doubt,
    /// settled ones are left out: a message that was lost with a damaged row looks settled, too [R13].
    #[must_use]
    pub fn keyed_summaries(
        &self,
        bucket: u8,
        after: Option<KeyedId>,
        max: usize,
    ) -> Vec<KeyedSummary> {
        let summarize = |(id, identity): (KeyedId, &Identity)| KeyedSummary {
            id,
            identity: identity.clone(),
            pending: self.pending_readers(Dot::Keyed(id)),
            is_delivered: self.is_delivered(id),
        };
        self.identities.bucket(bucket, after).map(summarize).take(max).collect()
    }

    /// Those of another replica's keyed messages that this replica lacks and may store.
    #[must_use]
    pub fn missing_keyed(&self, summaries: &[KeyedSummary]) -> Vec<KeyedId> {
        let is_missing = |summary: &&KeyedSummary| {
            !summary.pending.is_empty()
                && !self.identities.contains(summary.id)
                && self.may_admit(summary.id, summary.identity.window)
        };
        summaries.iter().filter(is_missing).map(|summary| summary.id).collect()
    }

    /// The places of those of some keyed messages that are known here, in the order given.
    #[must_use]
    pub fn keyed_positions(&self, ids: &[KeyedId]) -> Vec<Position> {
        let position = |id: &KeyedId| Some((self.identities.get(*id)?.hlc, Dot::Keyed(*id)));
        ids.iter().filter_map(position).collect()
    }

    /// The windows of those of some keyed messages that are known here, in the order given.
    #[must_use]
    pub fn dedup_windows(&self, ids: &[KeyedId]) -> Vec<(KeyedId, DedupWindow)> {
        ids.iter().filter_map(|id| Some((*id, self.identities.get(*id)?.window))).collect()
    }

    /// Takes over which keyed messages another replica has settled, by reader. Does nothing if its set of
    /// readers differs [R36].
    pub fn merge_keyed(
        &mut self,
        fingerprint: SetFingerprint,
        summaries: &[KeyedSummary],
        now_ms: u64,
    ) -> Vec<Change> {
        let mut changes = Vec::new();
        if fingerprint != self.subscriptions.fingerprint() {
            return changes;
        }
        let readers = self.backfilled_readers();
        for KeyedSummary { id, identity: remote, pending, .. } in summaries {
            let Some(local) = self.identities.get(*id) else {
                // An open one comes with its payload. One whose window is over may be forgotten here already.
                let is_expired = remote.window.is_expired(self.offset.wall_ms(now_ms));
                if pending.is_empty()
                    && !is_expired
                    && self.admit(*id, remote.window, now_ms, &mut changes)
                {
                    self.put_identity(*id, remote.clone(), &mut changes);
                }
                continue;
            };
            // Two coordinators have stamped the send. The window counts from its first attempt.
            if remote.window.until_ms < local.window.until_ms {
                let identity = Identity { window: remote.window, ..local.clone() };
                self.put_identity(*id, identity, &mut changes);
            }
            for reader in readers.iter().filter(|reader| !pending.contains(reader)) {
                let dots = DotSet::from_iter([Dot::Keyed(*id)]);
                self.settle_dots(*reader, &dots, now_ms, &mut changes);
            }
        }
        changes
    }

    pub(super) fn put_identity(
        &mut self,
        id: KeyedId,
        identity: Identity,
        changes: &mut Vec<Change>,
    ) {
        self.identities.insert(id, identity.clone());
        changes.push(Change::PutIdentity(id, identity));
    }

    /// How many keyed messages are remembered.
    #[must_use]
    pub fn dedup_key_count(&self) -> usize {
        self.identities.len()
    }

    /// Keyed messages that could be forgotten, if no other replica has them open [F1]. Their windows ended at least
    /// `grace_ms` ago.
    #[must_use]
    pub fn retirable_keys(&self, now_ms: u64, grace_ms: u64, max: usize) -> Vec<KeyedId> {
        let expired = self.identities.expired_at(self.offset.wall_ms(now_ms), grace_ms);
        expired.filter(|id| !self.sizes.contains(Dot::Keyed(*id))).take(max).collect()
    }

    /// Whether another replica may forget each of some keyed messages. Unknown ones may be on their way: repair
    /// does not store them for a while.
    pub fn vote_on_retirement(
        &mut self,
        messages: &[(KeyedId, DedupWindow)],
        now_ms: u64,
    ) -> Vec<bool> {
        let wall_ms = self.offset.wall_ms(now_ms);
        let may_forget = |(id, window): &(KeyedId, DedupWindow)| {
            let is_needed = if self.identities.contains(*id) {
                self.sizes.contains(Dot::Keyed(*id))
            } else {
                self.deny_list.insert(*id, now_ms);
                // A send that lost its key to this message is dropped only while the winner is remembered.
                self.identities.overlapping(*window).any(|(other, _)| self.is_pending_keyed(other))
            };
            window.is_expired(wall_ms) && !(is_needed && rule_on(Rule::KeyGcRequiresAllReplicas))
        };
        messages.iter().map(may_forget).collect()
    }

    /// Whether each of some keyed messages is settled here, and its payload removed.
    #[must_use]
    pub fn are_settled(&self, ids: &[KeyedId]) -> Vec<bool> {
        ids.iter().map(|id| !self.sizes.contains(Dot::Keyed(*id))).collect()
    }

    /// Forgets keyed messages that no replica has open and whose window is over.
    pub fn retire_keys(&mut self, ids: &[KeyedId], now_ms: u64) -> Vec<Change> {
        let mut changes = Vec::new();
        for id in ids {
            // The sweep finds the rows of purged messages by their stamps, so these are still needed.
            let dot = Dot::Keyed(*id);
            let has_rows = self.sizes.contains(dot)
                || self.readers.values().any(|reader| reader.purged.contains(dot));
            let is_retirable =
                |identity: &Identity| !has_rows && self.is_finished(*id, identity, now_ms);
            if self.identities.get(*id).is_some_and(is_retirable) && self.identities.remove(*id) {
                changes.push(Change::DeleteIdentity(*id));
            }
        }
        changes
    }
}
