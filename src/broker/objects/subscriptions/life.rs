//! How a subscription begins and ends, step by step, and how interrupted steps are completed.

use super::*;
use futures_util::future::join_all;

/// Subscriptions ended at once, so that they share commits.
const ENDED_AT_ONCE: usize = 100;

impl Objects {
    /// Completes the creation of a subscription that a crash left `Starting`.
    pub(crate) async fn started(
        &self,
        key: &RecordKey,
        record: Arc<Record>,
    ) -> BrokerResult<Arc<Record>> {
        match record.subscription() {
            Some(subscription) if subscription.phase == Phase::Starting => {
                self.start_reading(key, &record).await
            }
            _ => Ok(record),
        }
    }

    /// Ends the subscriptions that read a topic, or deliver into a queue, that is sealed and about to be
    /// freed.
    pub(crate) async fn end_dependents(&self, stream: Generation) -> BrokerResult<()> {
        let mut ending = self.catalog.subscriptions_of(stream);
        ending.extend(self.catalog.links_into(stream));
        self.end_subscriptions(ending).await
    }

    /// Ends the subscriptions that a deleted user created.
    pub(crate) async fn end_subscriptions_by(&self, user: UserId) -> BrokerResult<()> {
        self.end_subscriptions(self.catalog.subscriptions_by(user)).await
    }

    /// Part of the deletion worker: completes subscriptions that are `Starting`, and ends those that were
    /// left behind when their topic, target queue or creator was deleted.
    pub(crate) async fn finish_subscriptions(&self) {
        for (key, record) in self.catalog.starting() {
            let topic = record.subscription().map(|it| self.catalog.stream_by_generation(it.topic));
            // A subscription of a topic that is being deleted ends with the topic.
            let live = topic.flatten().is_some_and(|(_, it)| it.state == RecordState::Live);
            if live && let Err(refusal) = self.start_reading(&key, &record).await {
                tracing::warn!(subscription = name_of(&key), ?refusal, "it has to wait");
            }
        }
        let mut strays = Vec::new();
        for (key, record) in self.catalog.strays() {
            if self.is_stray(&key, &record).await {
                strays.push((key, record));
            }
        }
        if let Err(refusal) = self.end_subscriptions(strays).await {
            tracing::warn!(?refusal, "subscriptions that lost something have to wait");
        }
    }

    /// Whether the subscription's topic, target queue or creator was deleted. This node may lack their
    /// records or have old ones, so the homes are asked about a topic or queue that seems to be gone [R40].
    async fn is_stray(&self, key: &RecordKey, record: &Record) -> bool {
        let Some(subscription) = record.subscription() else { return false };
        let name = name_of(key);
        let topic = name.split_once('/').map_or("", |(topic, _)| topic);
        let topic = (RecordKey::new(Kind::Topic, topic), subscription.topic);
        let target = subscription.deliver_to.as_ref();
        let target = target.map(|it| (RecordKey::new(Kind::Queue, &*it.name), it.generation));
        for (key, generation) in [Some(topic), target].into_iter().flatten() {
            let is_gone = || {
                let latest = self.catalog.get(&key);
                latest
                    .is_some_and(|it| it.state == RecordState::Free || it.generation != generation)
            };
            if is_gone() && self.registers.confirm(&key).await.is_ok() && is_gone() {
                return true;
            }
        }
        self.access.is_gone(subscription.owner)
    }

    async fn end_subscriptions(&self, ending: Vec<(RecordKey, Arc<Record>)>) -> BrokerResult<()> {
        for some in ending.chunks(ENDED_AT_ONCE) {
            let ends = some.iter().map(|(key, record)| self.end_subscription(key, record));
            join_all(ends).await.into_iter().collect::<BrokerResult<()>>()?;
        }
        Ok(())
    }

    pub(super) async fn end_subscription(
        &self,
        key: &RecordKey,
        record: &Record,
    ) -> BrokerResult<()> {
        let generation = record.generation;
        let rule = |latest: Option<&Arc<Record>>| {
            let latest = latest.filter(|it| it.generation == generation);
            let latest = latest.ok_or(Refusal::SubscriptionNotFound)?;
            match latest.subscription() {
                Some(live) => Ok(Step::Write(draft(generation, RecordState::Sealed, live.clone()))),
                None => Ok(Step::Keep(Arc::clone(latest))),
            }
        };
        match self.records.alter(key, rule).await {
            Ok(sealed) => self.stop_reading(key, &sealed).await,
            Err(Refusal::SubscriptionNotFound) => Ok(()),
            Err(refusal) => Err(refusal),
        }
    }

    async fn start_reading(
        &self,
        key: &RecordKey,
        starting: &Arc<Record>,
    ) -> BrokerResult<Arc<Record>> {
        let rule = |latest: Option<&Arc<Record>>| {
            let (latest, subscription) = live_subscription(latest, starting.generation)?;
            if subscription.phase == Phase::Active {
                return Ok(Step::Keep(Arc::clone(latest)));
            }
            let active = Subscription { phase: Phase::Active, ..subscription.clone() };
            Ok(Step::Write(draft(latest.generation, RecordState::Live, active)))
        };
        let activated = match self.begin_reading(starting).await {
            Ok(()) => self.records.alter(key, rule).await,
            Err(refusal) => Err(refusal),
        };
        if activated.is_err() {
            // A concurrent deletion may have removed it from the readers before it was added to them.
            self.records.confirm(key).await?;
            let lives = |it: &Arc<Record>| it.generation == starting.generation;
            if !self.catalog.live(key).as_ref().is_some_and(lives) {
                self.end_reading(key, starting).await?;
            }
        }
        activated
    }

    pub(crate) async fn stop_reading(
        &self,
        key: &RecordKey,
        sealed: &Arc<Record>,
    ) -> BrokerResult<()> {
        self.end_reading(key, sealed).await?;
        let rule = |latest: Option<&Arc<Record>>| match latest {
            Some(it) if it.generation == sealed.generation && it.state == RecordState::Sealed => {
                Ok(Step::Write(free_draft(it)))
            }
            _ => Ok(Step::Keep(Arc::clone(sealed))),
        };
        self.records.alter(key, rule).await.map(|_| ())
    }

    /// Ends a new subscription if its creator, topic or target queue was deleted while it was written: that
    /// deletion did not see it.
    pub(super) async fn require_surroundings(
        &self,
        key: &RecordKey,
        record: &Arc<Record>,
    ) -> BrokerResult<()> {
        let Some(subscription) = record.subscription() else { return Ok(()) };
        let is_live = |generation| {
            let stream = self.catalog.stream_by_generation(generation);
            stream.is_some_and(|(_, record)| record.state == RecordState::Live)
        };
        let target = subscription.deliver_to.as_ref();
        let refusal = if self.catalog.user_by_id(subscription.owner).is_none() {
            Refusal::Unauthenticated
        } else if !is_live(subscription.topic) {
            Refusal::TopicNotFound
        } else if target.is_some_and(|target| !is_live(target.generation)) {
            Refusal::QueueNotFound
        } else {
            return Ok(());
        };
        self.end_subscription(key, record).await?;
        Err(refusal)
    }
}
