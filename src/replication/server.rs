//! What this node answers to other nodes that ask about streams.

use super::operations::Operations;
use super::operations::receive::{Granted, ReceiveError};
use super::operations::wire::{Forwarded, Forwardee, StreamVersion};
use super::quorum::coordinator::StreamRef;
use super::quorum::deadline::Deadline;
use super::quorum::peers::{REPLICA_CALL, SPARE_CALL};
use super::quorum::spares::SPARE_TIME;
use super::repair::{RepairAnswer, RepairRequest};
use super::replica::Replica;
use bytes::Bytes;
use std::sync::Arc;
use std::time::Duration;
use tertulia_base::encode::encode;
use tertulia_base::limits::WATCH_TIME;
use tertulia_base::rules::{Rule, rule_on};
use tertulia_net::rpc::Handler;
use tertulia_protocol::op::{ReplicaRefusal, Reply, Request};
use tertulia_protocol::record::Record;
use tertulia_store::Flush;

/// Bytes of a reply to a hundred messages, about.
const REPLY_BYTES: usize = 512;

impl Operations {
    /// Runs an operation that another node handed on, within the time that it has left.
    pub(crate) async fn run(self: &Arc<Self>, operation: Forwarded, left: Duration) -> Forwardee {
        self.try_run(operation, Deadline::handed_on(left)).await.unwrap_or_else(Forwardee::Refused)
    }

    /// The stream as this node knows it. Refused as `Behind`, so that another node is asked, when the caller
    /// knows a newer record [F20], or the copy here is missing or damaged.
    async fn targeted(
        &self,
        target: StreamVersion,
        deadline: Deadline,
    ) -> Result<StreamRef, ReplicaRefusal> {
        let stream = self.coordinator.stream_of(target.generation).ok_or(ReplicaRefusal::Behind)?;
        self.coordinator.touch(&stream).await;
        let is_here = self.coordinator.is_replica(&stream);
        let is_older =
            rule_on(Rule::OlderRecordsDoNotAct) && stream.record_version < target.record_version;
        if is_older || !is_here {
            return Err(ReplicaRefusal::Behind);
        }
        Ok(StreamRef { deadline, ..stream })
    }

    /// Whether a receive failed for a reason that only this replica has, so that the caller should try the next one.
    fn is_local(&self, stream: &StreamRef, error: &ReceiveError) -> bool {
        use ReplicaRefusal::{Damaged, DiskFull, NotMember, Overloaded, Stopping};
        match error {
            ReceiveError::Refused(Damaged | DiskFull | NotMember | Overloaded | Stopping) => true,
            // A replica with a full disk may lack messages, and cannot pull them.
            ReceiveError::NoQuorum | ReceiveError::Refused(_) => {
                self.replica.store().is_full() || !self.replica.is_sound(stream.generation)
            }
            _ => false,
        }
    }

    async fn try_run(
        self: &Arc<Self>,
        operation: Forwarded,
        deadline: Deadline,
    ) -> Result<Forwardee, ReplicaRefusal> {
        Ok(match operation {
            Forwarded::Store(target, sender, messages, all) => {
                let stream = self.targeted(target, deadline).await?;
                let stored = self.store_here(&stream, &sender, messages, all).await;
                // The node that handed this on has no copy of the messages, so this one forwards them along
                // links.
                let replica = &self.replica;
                let has_link =
                    |it: &Record| it.subscription().is_some_and(|s| s.deliver_to.is_some());
                let readers = replica.catalog().subscriptions_of(stream.generation);
                if readers.iter().any(|(_, record)| has_link(record)) {
                    replica.left_over().note(stream.generation);
                }
                Forwardee::Stored(stored)
            }
            Forwarded::Receive(target, wanted, requester) => {
                let stream = self.targeted(target, deadline).await?;
                let received = self.receive_here(&stream, &wanted, requester).await;
                if received.as_ref().is_err_and(|error| self.is_local(&stream, error)) {
                    return Err(ReplicaRefusal::Behind);
                }
                Forwardee::Received(received.map(Granted::hand_over))
            }
            Forwarded::Watch(target, reader, side) => {
                let stream = self.targeted(target, deadline).await?;
                let listening = self.listen(&stream, reader, side).await?;
                let _ = tokio::time::timeout(WATCH_TIME, listening.bell().notified()).await;
                Forwardee::Watched
            }
            Forwarded::Browse(target, reader, browse, retention_ms) => {
                let stream = self.targeted(target, deadline).await?;
                Forwardee::Browsed(self.browse(&stream, reader, browse, retention_ms).await?)
            }
            Forwarded::Find(target, reader, id, retention_ms) => {
                let stream = self.targeted(target, deadline).await?;
                Forwardee::Found(self.find(&stream, reader, id, retention_ms).await?.map(Box::new))
            }
            Forwarded::Redrive(target, reader, max) => {
                let stream = self.targeted(target, deadline).await?;
                Forwardee::Redriven(self.redrive(&stream, reader, max).await?)
            }
            Forwarded::Stats(target, reader) => {
                let stream = self.targeted(target, deadline).await?;
                Forwardee::Counted(self.count_here(&stream, reader).await?)
            }
            Forwarded::Kept(target) => {
                Forwardee::Kept(self.kept_here(&self.targeted(target, deadline).await?).await?)
            }
            Forwarded::Take(target, reader, places) => {
                let stream = self.targeted(target, deadline).await?;
                Forwardee::Taken(self.take_to_move(&stream, reader, places).await?)
            }
            Forwarded::Census => Forwardee::Census(self.count_dispatched().await),
            Forwarded::Adopt(target, reader, filter) => {
                let stream = self.targeted(target, deadline).await?;
                Forwardee::Adopted(self.adopt_kept(&stream, reader, &filter).await?)
            }
        })
    }
}

/// Runs operations for other nodes.
#[must_use]
pub fn forward_handler(operations: Arc<Operations>) -> Handler {
    Arc::new(move |body: Bytes, left: Duration| {
        let operations = operations.clone();
        Box::pin(async move {
            let done = match postcard::from_bytes::<Forwarded>(&body) {
                Ok(operation) => operations.run(operation, left).await,
                // A newer protocol: nothing was done.
                Err(_) => Forwardee::Refused(ReplicaRefusal::Behind),
            };
            postcard::to_stdvec(&done).ok().map(Bytes::from)
        })
    })
}

/// Answers other replicas' questions about their streams.
#[must_use]
pub fn repair_handler(replica: Arc<Replica>) -> Handler {
    Arc::new(move |body: Bytes, _left| {
        let replica = replica.clone();
        Box::pin(async move {
            let answer = match postcard::from_bytes::<RepairRequest>(&body) {
                Ok(request) => replica.answer_repair(request).await,
                // A newer protocol.
                Err(_) => RepairAnswer::Refused,
            };
            postcard::to_stdvec(&answer).ok().map(Bytes::from)
        })
    })
}

/// Answers other coordinators' calls with this replica: the handlers, by the kind of call.
#[must_use]
pub fn replica_handlers(replica: &Arc<Replica>) -> [(u16, Handler); 2] {
    let kinds = [(REPLICA_CALL, Flush::Now), (SPARE_CALL, Flush::Within(SPARE_TIME))];
    kinds.map(|(kind, flush)| (kind, replica_handler(replica.clone(), flush)))
}

fn replica_handler(replica: Arc<Replica>, flush: Flush) -> Handler {
    Arc::new(move |body: Bytes, _left| {
        let replica = replica.clone();
        Box::pin(async move {
            let Ok(request) = postcard::from_bytes::<Request>(&body) else {
                // A newer protocol: refused before any write.
                return Some(encode_reply(&replica.refuse(ReplicaRefusal::ViewChanged)));
            };
            let reply = replica.handle_with(&request, flush).await.ok()?;
            Some(encode_reply(&reply))
        })
    })
}

fn encode_reply(reply: &Reply) -> Bytes {
    encode(reply, REPLY_BYTES).into()
}
