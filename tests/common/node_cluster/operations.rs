//! Shortcuts for calling the broker of one node in a cluster.

use super::Cluster;
use crate::eventually::eventually;
use crate::single_node::{LOCALHOST, PASSWORD};
use std::time::Duration;
use tertulia_broker::messages::stats::{QueueStats, SyncState};
use tertulia_broker::{
    Broker, BrokerError, Caller, Durability, Outcome, OutgoingMessage, QueueChange, SendStatus,
    SessionOptions,
};
use tertulia_protocol::message::envelope::Body;

impl Cluster {
    pub fn broker(&self, node: usize) -> &Broker {
        self.node(node).broker()
    }

    pub async fn register(&self, node: usize, name: &str) {
        self.broker(node).users.register(None, LOCALHOST, name, PASSWORD).await.unwrap();
    }

    /// Logs in through a node and returns the session token.
    pub async fn log_in(&self, node: usize, name: &str) -> String {
        let options = SessionOptions { ttl_seconds: 600, is_address_bound: false };
        let session =
            self.broker(node).credentials.log_in(name, PASSWORD, options, LOCALHOST).await.unwrap();
        session.token.as_str().to_owned()
    }

    /// Authenticates a token on a node, as a request would.
    pub async fn authenticate(&self, node: usize, token: &str) -> Result<Caller, BrokerError> {
        self.broker(node).authenticator.authenticate_bearer(token, LOCALHOST).await
    }

    /// Creates enough queues that a node that was offline takes a while to sync them all.
    pub async fn create_many_queues(&self, caller: &Caller) {
        for n in 0..60 {
            let queue = format!("q{n}");
            self.broker(0).objects.put_queue(caller, &queue, QueueChange::default()).await.unwrap();
        }
    }

    /// Authenticates and sends one message through a node.
    pub async fn send(&self, node: usize, token: &str, queue: &str) -> Result<(), BrokerError> {
        let caller = self.authenticate(node, token).await?;
        self.send_as(node, &caller, queue).await
    }

    /// Sends one message as an already authenticated caller.
    pub async fn send_as(
        &self,
        node: usize,
        caller: &Caller,
        queue: &str,
    ) -> Result<(), BrokerError> {
        let broker = self.broker(node);
        let message = vec![OutgoingMessage::from_body(Body::Text("hello".into()))];
        let sent =
            broker.producer.send(caller, queue, message, Durability::Quorum, None).await?.remove(0);
        match sent.status {
            SendStatus::Stored { .. } => Ok(()),
            SendStatus::Failed(error) => Err(error),
            SendStatus::Unknown(_) => {
                Err(BrokerError::NotEnoughReplicas { outcome: Outcome::Unknown })
            }
        }
    }

    /// Waits until `condition` holds on a node.
    pub async fn eventually(&self, node: usize, mut condition: impl AsyncFnMut(&Broker) -> bool) {
        let condition = async || condition(self.broker(node)).await;
        eventually("the condition holds on the node", Duration::from_secs(30), condition).await;
    }

    /// Polls the stats of the queue `jobs` until exactly `expected_unreachable` replicas are
    /// unreachable. A slow replica also counts as unreachable.
    pub async fn wait_for_stats(
        &self,
        node: usize,
        caller: &Caller,
        expected_unreachable: usize,
    ) -> QueueStats {
        let mut last = None;
        let has_expected_count = async |broker: &Broker| {
            let queue = broker.objects.get_queue(caller, "jobs").await.unwrap();
            let stats = broker.message_stats.queue_stats(&queue).await.unwrap();
            let unreachable =
                stats.replicas.iter().filter(|it| it.1 == SyncState::Unreachable).count();
            last = Some(stats);
            unreachable == expected_unreachable
        };
        self.eventually(node, has_expected_count).await;
        last.unwrap()
    }
}
