//! Names the resources that prevent a request, without revealing any that the caller may not see.

use crate::Caller;
use crate::object::key_name;
use std::fmt;
use tertulia_protocol::record::{Kind, RecordKey};

/// The maximum number of names in an error. The remaining resources are counted.
const NAMES_MAX: usize = 10;

/// A list of queues, topics and subscriptions in an error message.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ResourceNames {
    names: Vec<String>,
    unnamed_count: usize,
}

impl ResourceNames {
    /// Names the resources that the caller's credential covers, and counts the others. The caller's
    /// user must be allowed to know of all of them.
    pub(crate) fn new(caller: &Caller, keys: &[RecordKey]) -> Self {
        let names: Vec<String> =
            keys.iter().filter_map(|key| describe(caller, key)).take(NAMES_MAX).collect();
        Self { unnamed_count: keys.len() - names.len(), names }
    }
}

/// Names a resource, or returns `None` if the caller's credential does not cover it.
fn describe(caller: &Caller, key: &RecordKey) -> Option<String> {
    let name = key_name(key);
    let (label, is_covered) = match name.split_once('/') {
        Some((topic, _)) => ("subscription", caller.covers(Kind::Topic, topic)),
        None if key.kind == Kind::Topic => ("topic", caller.covers(Kind::Topic, name)),
        None => ("queue", caller.covers(Kind::Queue, name)),
    };
    is_covered.then(|| format!("{label} `{name}`"))
}

impl fmt::Display for ResourceNames {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let names = self.names.join(", ");
        match self.unnamed_count {
            0 => f.write_str(&names),
            count if names.is_empty() => write!(f, "{count} that this API key does not cover"),
            count => write!(f, "{names} and {count} more"),
        }
    }
}
