//! Types for checking whether a node can be stopped.

use poem_openapi::Object;
use serde::Serialize;
use tertulia_broker::cluster::ok_to_stop::StopImpact;

/// Whether a node can be stopped now without making anything unavailable.
#[derive(Debug, Object, Serialize)]
pub struct StopCheck {
    /// The id of the node.
    pub node: String,
    /// Whether everything that the node replicates has a working majority without it.
    pub ok_to_stop: bool,
    /// The number of resources that would be unavailable while the node is stopped.
    pub unavailable_count: i64,
    /// The first 100 of those resources in name order, such as `queues/orders`. The entry `metadata`
    /// represents names, users and permissions, and `layout` the membership of the cluster.
    pub unavailable: Vec<String>,
    /// Human-readable reasons why other nodes do not count towards a majority. There may be some
    /// even if `ok_to_stop` is true.
    pub problems: Vec<String>,
}

impl From<StopImpact> for StopCheck {
    fn from(impact: StopImpact) -> Self {
        Self {
            node: impact.node.to_string(),
            ok_to_stop: impact.unavailable.count == 0,
            unavailable_count: i64::try_from(impact.unavailable.count).unwrap_or(i64::MAX),
            unavailable: impact.unavailable.names,
            problems: impact.problems,
        }
    }
}
