//! The set of a topic's readers.

use super::repair::fnv;
use crate::fixed::fixed_struct;
use crate::record::{Filter, record};
use std::collections::{BTreeMap, BTreeSet};
use tertulia_base::ids::SubscriptionId;

record! {
    /// The subscriptions of a topic. The set is versioned and always replaced as a whole
    /// [SubscriptionSetsAreVersioned].
    #[derive(Clone, Debug, Default, PartialEq, Eq)]
    pub struct SubscriptionSet from SubscriptionSetInit {
        /// Incremented on every change. Version 0 means that the topic has never had a subscription.
        version: u64,
        /// The filter of each subscription, and of [`SubscriptionId::HISTORY`] if the topic keeps its
        /// messages. It may be a [`Filter::reference`].
        filters: BTreeMap<SubscriptionId, Filter>,
        /// Subscriptions that are still being backfilled with older messages. If a message is not
        /// pending for one of them on some replica, that does not prove that the subscription has
        /// settled it.
        backfilling: BTreeSet<SubscriptionId>,
        /// The `keep_epoch` of the topic's record that `filters` reflects. Only a higher one may start
        /// or stop the keeping of messages [KeepEpochsOnlyIncrease].
        keep_epoch: u64,
    }
}

fixed_struct!(Encode for SubscriptionSet { version, filters, backfilling } except { keep_epoch, unknown });
fixed_struct!(Encode for Filter { routing_key, attributes });

/// The version and hash of a subscription set. Replicas use it to compare their sets.
pub type SetFingerprint = (u64, u64);

impl SubscriptionSet {
    /// Returns the version and hash of the subscription set. Equal versions with different hashes
    /// mean that two sets were decided under one version, which must never happen
    /// [SubscriptionSetsAreVersioned].
    pub fn fingerprint(&self) -> SetFingerprint {
        (self.version, fnv(self))
    }
}

/// Marks a reference. No valid pattern starts with an empty segment.
const REFERENCE_PREFIX: char = '.';

impl Filter {
    /// Returns the entry of a subscription set that stands for the filter in the record of the
    /// subscription `name` [MissingFiltersAreFetched].
    pub fn reference(name: &str) -> Self {
        Self { routing_key: Some(format!("{REFERENCE_PREFIX}{name}")), ..Self::default() }
    }

    /// Returns the name of the subscription, if this is a [`Self::reference`].
    pub fn referenced_name(&self) -> Option<&str> {
        self.routing_key.as_ref()?.strip_prefix(REFERENCE_PREFIX)
    }
}

/// The subscription set of a replica, with its fingerprint computed once.
#[derive(Debug)]
pub struct ActiveSet {
    set: SubscriptionSet,
    fingerprint: SetFingerprint,
}

impl ActiveSet {
    /// Returns [`SubscriptionSet::fingerprint`].
    pub fn fingerprint(&self) -> SetFingerprint {
        self.fingerprint
    }
}

impl From<SubscriptionSet> for ActiveSet {
    fn from(set: SubscriptionSet) -> Self {
        Self { fingerprint: set.fingerprint(), set }
    }
}

impl std::ops::Deref for ActiveSet {
    type Target = SubscriptionSet;

    fn deref(&self) -> &SubscriptionSet {
        &self.set
    }
}
