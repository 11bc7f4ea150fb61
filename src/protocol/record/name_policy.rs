//! The cluster's rules for who may own which names. They are a single record, so concurrent
//! reservations are decided one after the other.

use super::{Kind, RecordKey, record};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use tertulia_base::ids::UserId;

/// Refers to a user. A later user with the same name is a different one.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct UserRef {
    pub id: UserId,
    /// Locates the user's record.
    pub name: String,
}

record! {
    /// The reserved prefixes. The record does not exist until the first change.
    #[derive(Clone, Debug, Default, PartialEq, Eq)]
    pub struct NamePolicy from NamePolicyInit {
        /// The only user who may create queues and topics under each prefix. An entry outlives its user,
        /// because clients may still be sending to those names.
        reservations: BTreeMap<String, UserRef>,
    }
}

impl NamePolicy {
    /// Returns the longest reserved prefix of `name`, and its owner.
    pub fn reservation(&self, name: &str) -> Option<(&String, &UserRef)> {
        (0..=name.len()).rev().find_map(|end| self.reservations.get_key_value(name.get(..end)?))
    }
}

impl RecordKey {
    /// Returns the key of the name policy.
    pub fn name_policy() -> Self {
        Self::new(Kind::NamePolicy, "")
    }
}
