//! The member's side of a join request.

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr};
use std::sync::{Arc, OnceLock};
use tertulia_base::ids::NodeId;
use tertulia_broker::audit::{AuditOutcome, AuditTrail, NODE_USER};
use tertulia_broker::cluster::ClusterControl;
use tertulia_broker::cluster::admission::AdmissionError;
use tertulia_net::rpc::{Class, DialError, Dialer, Handler};

/// RPC kind with which a non-member asks to become a member.
pub(crate) const JOIN_CALL: u16 = 102;

/// A node's request to become a member. It is the same at every format level.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct JoinRequest {
    pub(super) node: NodeId,
    /// The id of the cluster whose initial layout the node has adopted.
    pub(super) cluster: [u8; 32],
    /// The address that the node advertises to its peers.
    pub(super) address: String,
}

/// The response to a [`JoinRequest`]. The strings are messages for the joining node's operator.
/// Its call is the same at every format level, so it must not change.
#[derive(Debug, Serialize, Deserialize)]
pub(super) enum JoinResponse {
    /// The layout includes the node.
    Accepted,
    /// A later request may succeed.
    Retry(String),
    /// An operator probably has to act first.
    Rejected(String),
}

/// Handles join requests.
pub(crate) struct JoinHandler {
    cluster: [u8; 32],
    dialer: Arc<Dialer>,
    /// Set once the broker exists, which is after the peer port starts serving.
    control: OnceLock<Arc<ClusterControl>>,
}

impl JoinHandler {
    pub(crate) fn new(cluster: [u8; 32], dialer: Arc<Dialer>) -> Arc<Self> {
        Arc::new(Self { cluster, dialer, control: OnceLock::new() })
    }

    /// Starts admitting nodes.
    pub(crate) fn enable(&self, control: Arc<ClusterControl>) {
        let _ = self.control.set(control);
    }

    /// Returns the handler for [`JOIN_CALL`].
    pub(crate) fn rpc_handler(self: Arc<Self>) -> Handler {
        Arc::new(move |body, _timeout| {
            let handler = self.clone();
            Box::pin(async move {
                let request = postcard::take_from_bytes::<JoinRequest>(&body).ok()?.0;
                postcard::to_stdvec(&handler.handle(request).await).ok().map(Bytes::from)
            })
        })
    }

    /// Decides a request and writes its audit record.
    async fn handle(&self, request: JoinRequest) -> JoinResponse {
        let resolved = self.dialer.resolver.lookup(&request.address).await.unwrap_or_default();
        let ip = resolved.first().map_or(IpAddr::from(Ipv4Addr::UNSPECIFIED), |addr| addr.ip());

        let trail = AuditTrail::new("join", true, ip, "-".into());
        let _guard = trail.guard();
        trail.set_identity(NODE_USER, "cluster_secret".to_owned());
        trail.set_object("node", &request.node.to_string());
        // The call may be canceled at any point, so the outcome is unknown until it is decided.
        trail.set_outcome(AuditOutcome::Unknown, "");

        let response = self.decide(request).await;
        let outcome = match response {
            JoinResponse::Accepted => AuditOutcome::Ok,
            JoinResponse::Retry(_) => AuditOutcome::Failed,
            JoinResponse::Rejected(_) => AuditOutcome::Denied,
        };
        trail.set_outcome(outcome, "");
        response
    }

    async fn decide(&self, JoinRequest { node, cluster, address }: JoinRequest) -> JoinResponse {
        let Some(control) = self.control.get() else {
            return JoinResponse::Retry("the node at that address is still starting".to_owned());
        };
        if cluster != self.cluster {
            let reason = "this node's data directory belongs to another cluster; empty it or \
                          choose another data_dir";
            return JoinResponse::Rejected(reason.to_owned());
        }

        // A member that the others cannot call would count toward majorities without ever voting,
        // so call the node first.
        if let Err(error) = self.dialer.find(node, &address, Class::Control).await {
            let remedy = match error {
                DialError::Lookup { .. } | DialError::OtherNode { .. } => {
                    "check cluster.advertise and its DNS record"
                }
                _ => {
                    "if that is not this node's IP address, correct cluster.advertise or its DNS \
                     record, and otherwise open the cluster.listen port for TCP"
                }
            };
            let reason = format!("the cluster cannot connect to this node ({error}); {remedy}");
            return JoinResponse::Rejected(reason);
        }

        match control.admit(node, &self.nodes_at(&address)).await {
            Ok(()) => JoinResponse::Accepted,
            Err(AdmissionError::Unavailable(reason)) => JoinResponse::Retry(reason),
            Err(error) => JoinResponse::Rejected(error.to_string()),
        }
    }

    /// Returns the nodes that are known by `address`.
    fn nodes_at(&self, address: &str) -> BTreeSet<NodeId> {
        let addresses = self.dialer.addresses.borrow();
        addresses.iter().filter(|(_, peer)| peer.name == address).map(|(node, _)| *node).collect()
    }
}
