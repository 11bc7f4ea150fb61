//! Decides a record where this node is its only home: a majority of one. It promises, accepts and learns by
//! the usual rules, and one commit makes all of it durable.

use super::acceptor::{Asked, Mute};
use super::homes::Homes;
use super::proposer::{Decided, Proposal, outcome};
use super::registers::{ChangeError, class_of};
use super::rows::put;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use tertulia_protocol::record::{Record, RecordKey};
use tertulia_protocol::register::{Ballot, Outbid};

/// Why nothing was written.
enum Not {
    Outbid(Outbid),
    /// There is nothing to accept.
    Decided(Decided),
    Mute(Mute),
}

impl Homes {
    /// Has a record decided; `None`: this node is not its only home.
    pub(super) async fn decide_here(
        self: &Arc<Self>,
        key: &RecordKey,
        proposal: Proposal<'_>,
    ) -> Option<Result<Decided, ChangeError>> {
        let (layouts, me) = (&self.parts.layouts, self.parts.node);
        loop {
            // Held until all is durable: only then may a new home copy from this node.
            let pass = layouts.pass();
            let (view, now) = (self.view_of(key), layouts.now());
            let is_home = view.id() == now.votes_in && now.is_in(&view, me);
            if view.replicas() != [me] || !is_home {
                return None;
            }
            let begun = self.begin_here(key, proposal);
            let Asked { answer: (record, is_news), ticket } = match begun {
                Ok(asked) => asked,
                Err(Not::Outbid(Outbid(by))) => {
                    self.counter.fetch_max(by.counter, Ordering::SeqCst);
                    continue;
                }
                Err(Not::Decided(decided)) => return Some(Ok(decided)),
                Err(Not::Mute(Mute(why))) => return Some(Err(ChangeError::NotStored(why))),
            };
            let (homes, learnt) = (Arc::clone(self), (key.clone(), Arc::clone(&record)));
            let to_the_end = async move {
                ticket.await.ok()?;
                homes.acceptors.is_written(&learnt.0);
                let news = is_news.then(|| (learnt.0.clone(), learnt.1.version));
                homes.learning.publish(vec![learnt], news.into_iter().collect());
                drop(pass);
                Some(())
            };
            let is_done = self.to_the_end(to_the_end).await.flatten().is_some();
            let decided = is_done.then(|| outcome(proposal, record, false));
            return Some(decided.ok_or(ChangeError::Unknown));
        }
    }

    /// Hands the promise, the acceptance and the record to the store in one commit; returns the record, and
    /// whether it is newer than the one that this node had.
    fn begin_here(
        &self,
        key: &RecordKey,
        proposal: Proposal<'_>,
    ) -> Result<Asked<(Arc<Record>, bool)>, Not> {
        let ballot = Ballot { counter: self.next_counter(), proposer: self.parts.node.0 };
        let current = self.parts.catalog.get(key);
        let class = class_of(current.as_deref(), proposal.own);
        let floor = self.floors.get().version;
        self.learning.decide(key, |known| {
            let asked = self.acceptors.begin(key, class, |acceptor| {
                let found = acceptor.prepare(ballot).map_err(Not::Outbid)?;
                let floor = if found.is_none() { floor } else { 0 };
                let record = proposal.next(found, floor, false).map_err(Not::Decided)?;
                acceptor.accept(ballot, Arc::clone(&record)).map_err(Not::Outbid)?;
                let is_news = record.version > known;
                let row = is_news.then(|| put(key, &record));
                Ok(((record, is_news), row))
            });
            let asked = asked.map_err(Not::Mute)??;
            Ok((asked.answer.0.version, asked))
        })
    }
}
