//! The response headers with which a client finds the node that needs no forwarding.

/// The id of the dispatcher, if the node that responded forwards such requests to it.
pub const DISPATCHER_HEADER: &str = "x-dispatcher";
/// The id of the node that responded to a successful readiness check.
pub const NODE_ID_HEADER: &str = "x-node-id";
/// Present while the node that responded is shutting down.
pub const STOPPING_HEADER: &str = "x-node-stopping";
