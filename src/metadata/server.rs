//! Answers other nodes' questions about records.

use super::homes::Homes;
use super::wire::{Named, Question, RegisterReply};
use bytes::Bytes;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use tertulia_base::limits::{NEWS_MAX, PULL_RECORDS_BYTES_MAX, PULL_RECORDS_MAX};
use tertulia_net::rpc::Handler;
use tertulia_protocol::layout::view::ViewId;
use tertulia_protocol::record::{Record, RecordKey};
use tertulia_protocol::register::Ballot;
use tertulia_store::WriteClass;

/// The handler of the calls in which other nodes ask about records.
pub(super) fn handler(homes: Arc<Homes>) -> Handler {
    Arc::new(move |body: Bytes, _left| {
        let homes = Arc::clone(&homes);
        Box::pin(async move {
            let reply = match postcard::from_bytes::<Question>(&body) {
                Ok(question) => homes.answer(question).await,
                // A newer protocol: nothing was done.
                Err(_) => RegisterReply::Refused,
            };
            postcard::to_stdvec(&reply).ok().map(Bytes::from)
        })
    })
}

impl Homes {
    pub(super) async fn answer(self: &Arc<Self>, question: Question) -> RegisterReply {
        match question {
            Question::Prepare(view, key, ballot) => self.prepare(view, &key, ballot).await,
            Question::Accept(view, key, ballot, record) => {
                self.accept(view, &key, ballot, record).await
            }
            Question::Read(view, key) if self.is_home(view, &key) => {
                match self.acceptors.read(&key).await {
                    Ok(state) => RegisterReply::Held(state.accepted, self.floors.get().version),
                    Err(_) => RegisterReply::Refused,
                }
            }
            Question::Read(..) if self.parts.layouts.votes() => RegisterReply::OtherView,
            Question::Read(..) => RegisterReply::Refused,
            Question::Decided(records) => match self.learn_told(records).await {
                Ok(()) => RegisterReply::Learned,
                Err(_) => RegisterReply::Refused,
            },
            Question::News { feed, after } => {
                let news = self.feed.after(feed, after, NEWS_MAX);
                let mut clocks = self.parts.clock.known(|member| !self.is_up(member));
                clocks.push((self.parts.node, self.parts.clock.own_wall_ms()));
                RegisterReply::News {
                    feed: self.feed.id,
                    upto: news.upto,
                    changed: news.changed,
                    clocks,
                }
            }
            Question::Digests => RegisterReply::Digests(self.parts.catalog.digests()),
            Question::Versions(bucket) => {
                RegisterReply::Versions(self.parts.catalog.versions(bucket))
            }
            Question::Pull(keys) => RegisterReply::Records(self.pulled(&keys)),
            Question::AreFree(names) => RegisterReply::Freed(self.are_free(&names).await),
            Question::Forget(names) => match self.forget(names).await {
                Some(count) => RegisterReply::Forgotten(count),
                None => RegisterReply::Refused,
            },
            Question::Acceptors { view, to, after } => self.hand_over(view, to, after).await,
            Question::Notice(notice) => {
                self.listener.get().into_iter().for_each(|listener| listener(&notice));
                RegisterReply::Noted
            }
        }
    }

    /// Whether this node votes on that record in that view.
    fn is_home(&self, view: ViewId, key: &RecordKey) -> bool {
        let (own, now) = (self.view_of(key), self.parts.layouts.now());
        view == own.id() && view == now.votes_in && now.is_in(&own, self.parts.node)
    }

    async fn prepare(&self, view: ViewId, key: &RecordKey, ballot: Ballot) -> RegisterReply {
        let _pass = self.parts.layouts.pass();
        if !self.is_home(view, key) {
            return RegisterReply::Refused;
        }
        self.counter.fetch_max(ballot.counter, Ordering::SeqCst);
        // A promise may use the reserve: it is small, and a deletion needs one on a full disk, too [R9].
        let asked = self.acceptors.ask(key, WriteClass::Reserve, |it| it.prepare(ballot)).await;
        match asked {
            Ok(Ok(None)) => RegisterReply::Vacant(self.floors.get().version),
            Ok(Ok(accepted)) => RegisterReply::Promised(accepted),
            Ok(Err(outbid)) => RegisterReply::Outbid(outbid.0),
            Err(_) => RegisterReply::Refused,
        }
    }

    async fn accept(
        &self,
        view: ViewId,
        key: &RecordKey,
        ballot: Ballot,
        record: Arc<Record>,
    ) -> RegisterReply {
        let _pass = self.parts.layouts.pass();
        if !self.is_home(view, key) {
            return RegisterReply::Refused;
        }
        let current = self.parts.catalog.get(key);
        // The nodes that copy from this home need its accepted records decided, also when disks are full.
        let class = match self.parts.layouts.now().seats.change {
            Some(_) => WriteClass::Reserve,
            None => super::registers::class_of(current.as_deref(), &record),
        };
        match self.acceptors.ask(key, class, |it| it.accept(ballot, record)).await {
            Ok(Ok(())) => RegisterReply::Accepted,
            Ok(Err(outbid)) => RegisterReply::Outbid(outbid.0),
            Err(_) => RegisterReply::Refused,
        }
    }

    fn pulled(&self, keys: &[RecordKey]) -> Vec<Named> {
        let (mut records, mut bytes) = (Vec::new(), 0);
        for key in keys.iter().take(PULL_RECORDS_MAX) {
            let Some(record) = self.parts.catalog.get(key) else { continue };
            bytes += super::rows::encode(&record).len();
            if !records.is_empty() && bytes > PULL_RECORDS_BYTES_MAX {
                break;
            }
            records.push((key.clone(), record));
        }
        records
    }
}
