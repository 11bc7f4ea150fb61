//! The member's side of a join request.

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::sync::{Arc, OnceLock};
use tertulia_base::ids::NodeId;
use tertulia_broker::audit::{AuditOutcome, AuditTrail, NODE_USER};
use tertulia_broker::cluster::ClusterControl;
use tertulia_broker::cluster::admission::AdmissionError;
use tertulia_net::rpc::{Dialer, Handler};

/// RPC kind with which a non-member asks to become a member.
pub(crate) const JOIN_CALL: u16 = 102;

/// A node's request to become a member. It is the same at every format level.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct JoinRequest {
    pub(super) node: NodeId,
    /// The id of the cluster whose initial layout the node has adopted.
    pub(super) cluster: [u8; 32],
    /// The address that the node advertises to its peers.
    pub(super) addr: SocketAddr,
}

/// The response to a [`JoinRequest`]. The strings are messages for the joining node's operator.
/// Variants may only be appended.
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
        let trail = AuditTrail::new("join", true, request.addr.ip(), "-".into());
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

    async fn decide(&self, JoinRequest { node, cluster, addr }: JoinRequest) -> JoinResponse {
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
        if let Err(reason) = self.check_address(node, addr).await {
            return JoinResponse::Rejected(format!(
                "the cluster cannot connect to this node ({reason}); check cluster.advertise, and \
                 open the cluster.listen port for TCP"
            ));
        }

        match control.admit(node, &self.nodes_at(addr)).await {
            Ok(()) => JoinResponse::Accepted,
            Err(AdmissionError::Unavailable(reason)) => JoinResponse::Retry(reason),
            Err(error) => JoinResponse::Rejected(error.to_string()),
        }
    }

    async fn check_address(&self, node: NodeId, addr: SocketAddr) -> Result<(), String> {
        let (_, remote) = self.dialer.probe(addr).await.map_err(|error| error.to_string())?;
        if remote.node == node {
            Ok(())
        } else {
            Err(format!("node {} responds at {addr}", remote.node))
        }
    }

    /// Returns the nodes whose last known address is `addr`.
    fn nodes_at(&self, addr: SocketAddr) -> BTreeSet<NodeId> {
        let addresses = self.dialer.addresses.borrow();
        addresses.iter().filter(|(_, peer)| peer.addr == addr).map(|(node, _)| *node).collect()
    }
}
