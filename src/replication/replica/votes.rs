//! Casts this replica's votes, and releases them once they are durable (FsyncPrecedesResponse).

use super::{Replica, StoreFailed};
use futures_util::FutureExt as _;
use std::time::Duration;
use tertulia_base::boxed;
use tertulia_protocol::op::{
    ReplicaError, Request, Response, Round, RoundItem, RoundResponse, RoundVote,
};
use tertulia_store::{Flush, Ticket};

/// The writes of a round do not wake the writer. The round flushes the store once it has them all,
/// so that they share a commit.
pub(super) const WITH_ROUND: Flush = Flush::Within(Duration::MAX);

/// A decision whose commit may not be durable yet.
pub enum Vote {
    Accepted(Ticket, Response),
    /// Nothing was written.
    Rejected(ReplicaError),
    /// The decision was interrupted, and may have taken effect.
    Unknown,
}

impl Vote {
    /// Waits for the commit, and returns the response.
    pub(crate) async fn durable(self) -> Result<Response, StoreFailed> {
        match self {
            Self::Accepted(ticket, response) => {
                ticket.await.map(|_| response).map_err(|_| StoreFailed)
            }
            Self::Rejected(error) => Ok(Response::Rejected(error)),
            Self::Unknown => Err(StoreFailed),
        }
    }
}

impl Replica {
    /// Decides a request, and responds once the decision is durable.
    ///
    /// # Errors
    /// Returns [`StoreFailed`] if the outcome of the request is unknown.
    #[boxed]
    pub async fn handle(&self, request: &Request) -> Result<Response, StoreFailed> {
        let _request_guard = self.deps.layouts.start_request();
        self.vote(request, Flush::Now).await.durable().await
    }

    /// Like [`Self::handle`], for a request of a round that this node coordinates.
    pub(crate) async fn handle_own(&self, request: &Request) -> Result<Response, StoreFailed> {
        let _request_guard = self.deps.layouts.start_request();
        match self.try_vote(request) {
            Some(vote) => vote.durable().await,
            None => self.handle(request).await,
        }
    }

    /// Decides the requests of another node's round in order, and responds once all decisions are
    /// durable. `time_left` is that of the call, and `flush` says when the commit starts.
    pub(crate) async fn handle_round(
        &self,
        Round { items }: Round,
        time_left: Duration,
        flush: Flush,
    ) -> RoundResponse {
        let _request_guard = self.deps.layouts.start_request();

        // A request that is alone holds up no other, so it may wait for its stream.
        let decisions = match &items[..] {
            [item] => vec![Ok(self.vote(&item.request, WITH_ROUND).await)],
            items => items.iter().map(|item| self.decide_item(item, time_left)).collect(),
        };
        drop(items);
        if flush == Flush::Now {
            self.store().flush();
        }

        let mut votes = Vec::with_capacity(decisions.len());
        for decision in decisions {
            votes.push(match decision {
                Ok(vote) => {
                    let durable = self.store().wait_durable(vote.durable(), flush).await;
                    durable.map_or(RoundVote::Unknown, RoundVote::Cast)
                }
                Err(undecided) => undecided,
            });
        }
        RoundResponse { voter: self.node(), votes }
    }

    /// Decides one of several requests, or returns why it was not decided.
    fn decide_item(&self, item: &RoundItem, time_left: Duration) -> Result<Vote, RoundVote> {
        if time_left <= Duration::from_millis(item.expires_early_ms.into()) {
            metrics::counter!("tertulia_peer_calls_late_total").increment(1);
            return Err(RoundVote::Late);
        }
        self.try_vote(&item.request).ok_or(RoundVote::Postponed)
    }

    /// Decides a request of a round, unless that takes a wait. It then has no effect.
    fn try_vote(&self, request: &Request) -> Option<Vote> {
        request.can_share_round().then(|| self.vote(request, WITH_ROUND).now_or_never())?
    }

    /// Decides a request. `flush` applies to those that [can share a round](Request::can_share_round).
    async fn vote(&self, request: &Request, flush: Flush) -> Vote {
        if let Err(error) = self.check_member() {
            return Vote::Rejected(error);
        }

        let deciding = async {
            match request {
                Request::Batch(requests) => Box::pin(self.vote_on_batch(requests)).await,
                _ => match self.apply(request, flush).await {
                    Ok((ticket, response)) => Vote::Accepted(ticket, response),
                    Err(error) => Vote::Rejected(error),
                },
            }
        };

        // A panic in one stream must not fail the other requests of its round.
        self.tasks().catch(deciding).await.unwrap_or(Vote::Unknown)
    }

    async fn vote_on_batch(&self, requests: &[Request]) -> Vote {
        let mut responses = Vec::with_capacity(requests.len());
        let mut tickets = Vec::new();
        for request in requests {
            let result = self.apply(request, Flush::Now).await;
            responses.push(result.map_or_else(Response::Rejected, |(ticket, response)| {
                tickets.push(ticket);
                response
            }));
        }

        let last = self.store().barrier();
        for ticket in tickets {
            if ticket.await.is_err() {
                return Vote::Unknown;
            }
        }
        Vote::Accepted(last, Response::Batch(responses))
    }
}
