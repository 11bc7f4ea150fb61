//! The cluster's rules for who may own which names. They are a single record, so concurrent
//! reservations are decided one after the other.

use super::{Kind, RecordKey};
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

/// The reserved prefixes. The record does not exist until the first change.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct NamePolicy {
    /// The only user who may create queues and topics under each prefix. An entry outlives its user,
    /// because clients may still be sending to those names.
    pub reservations: BTreeMap<String, UserRef>,
}

impl NamePolicy {
    /// Returns the longest reserved prefix of `name`, and its owner.
    pub fn reservation(&self, name: &str) -> Option<(&String, &UserRef)> {
        (0..=name.len()).rev().find_map(|end| self.reservations.get_key_value(name.get(..end)?))
    }
}

impl RecordKey {
    /// Returns the key of the name policy. It must not be sent to a peer before format level 0.3.
    pub fn name_policy() -> Self {
        Self::new(Kind::NamePolicy, "")
    }
}
