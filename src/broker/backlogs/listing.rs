//! The table of queues, topics and subscriptions: searched by name, sorted by counts, and paged.

use super::{Backlogs, Sample, Told};
use crate::base::ids::{Generation, UserId};
use crate::broker::cursors::{List, page_limit};
use crate::broker::objects::name_of;
use crate::broker::{BrokerResult, Caller, Page};
use crate::protocol::record::{Kind, Record, RecordKey, Value};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// What a row of the table stands for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum BacklogKind {
    /// A queue.
    Queue,
    /// A topic: the sum of those of its subscriptions that the caller may see.
    Topic,
    /// A subscription.
    Subscription,
}

/// The column by which the table is sorted. Names ascend; numbers descend, and equal ones go by name.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[allow(missing_docs, reason = "each is a field of `Backlog`")]
pub enum BacklogSort {
    #[default]
    Name,
    Ready,
    Leased,
    Delayed,
    Dead,
    DeadLetters,
    Bytes,
    OldestAge,
}

/// Which page of the table is wanted.
#[derive(Clone, Debug, Default)]
pub struct BacklogQuery {
    /// `None`: queues and subscriptions.
    pub kind: Option<BacklogKind>,
    /// A part of the name, in any case.
    pub search: String,
    /// The order.
    pub sort: BacklogSort,
    /// Where the page before ended.
    pub cursor: Option<String>,
    /// Rows on the page.
    pub limit: i32,
}

/// A row of the table.
#[derive(Clone, Debug, PartialEq)]
pub struct Backlog {
    /// What it stands for.
    pub kind: BacklogKind,
    /// The name; `topic/subscription` for a subscription.
    pub name: String,
    /// The owner or the creator.
    pub owner: UserId,
    /// Receives find nothing.
    pub is_paused: bool,
    /// Its messages and rates.
    pub sample: Sample,
    /// Its dead messages; all its messages if it takes the dead letters of another.
    pub dead_letters: u64,
    /// Receivers that wait for messages.
    pub waiting: u64,
    /// Replicas that are away or behind.
    pub replicas_behind: u64,
    /// How old its counts are; `None`: no node has counted it, as it was not used.
    pub age_ms: Option<u64>,
}

impl Backlog {
    /// Bytes that ascend in the order of the table. They are also the cursor behind this row.
    fn rank(&self, sort: BacklogSort) -> Vec<u8> {
        let level = &self.sample.level;
        let number = match sort {
            BacklogSort::Name => 0,
            BacklogSort::Ready => level.messages[0],
            BacklogSort::Leased => level.messages[1],
            BacklogSort::Delayed => level.messages[2],
            BacklogSort::Dead => level.messages[3],
            BacklogSort::DeadLetters => self.dead_letters,
            BacklogSort::Bytes => level.bytes,
            // By the time of the send, not by the age: the age grows between two pages.
            BacklogSort::OldestAge => level.oldest_sent_ms.wrapping_neg(),
        };
        [&(!number).to_be_bytes(), self.name.as_bytes()].concat()
    }
}

/// A page of the table.
#[derive(Clone, Debug, PartialEq)]
pub struct BacklogPage {
    /// The rows.
    pub page: Page<Backlog>,
    /// Rows on all pages.
    pub total: usize,
    /// Since the members were last asked, in ms.
    pub age_ms: u64,
}

type KeyedRecord = (RecordKey, Arc<Record>);

/// A record that the caller may see.
struct Visible {
    key: RecordKey,
    record: Arc<Record>,
    /// Those whose counts make the row of a topic.
    subscriptions: Option<Vec<Generation>>,
}

impl Backlogs {
    /// A page of the rows that the caller may see. A row whose counts change between two pages may be on both, or
    /// on neither.
    ///
    /// # Errors
    /// `Invalid`, `Overloaded`.
    pub async fn list(
        self: &Arc<Self>,
        by: &Caller,
        query: BacklogQuery,
    ) -> BrokerResult<BacklogPage> {
        self.in_turn(by, move |backlogs, by| backlogs.page(by, &query)).await?
    }

    fn page(&self, by: &Caller, query: &BacklogQuery) -> BrokerResult<BacklogPage> {
        let (limit, search) = (page_limit(query.limit)?, query.search.to_ascii_lowercase());
        let choices = [query.kind.map_or(u8::MAX, |kind| kind as u8), query.sort as u8];
        let parts: [&[u8]; 3] = [b"backlogs", &choices, search.as_bytes()];
        let list = List::new(&parts);
        let after = list.after(&self.keys, query.cursor.as_deref())?;
        // With many queues each walk over the catalog takes milliseconds, so one serves both needs.
        let queues = self.all(Kind::Queue);
        let dead_letter_queues =
            dead_letter_queues(queues.iter().chain(&self.all(Kind::Subscription)));
        let mut visible = self.visible(by, query.kind, queues);
        visible.retain(|it| {
            search.is_empty() || name_of(&it.key).to_ascii_lowercase().contains(&search)
        });
        let (total, told) = (visible.len(), self.told());
        let now = (self.clock.wall_ms(), self.age_ms());
        // The page, and one row that tells whether another page follows.
        let mut first = BTreeMap::new();
        for row in visible.into_iter().filter_map(|it| row(&told, &it, &dead_letter_queues, now)) {
            let rank = row.rank(query.sort);
            let is_beyond = first.len() > limit && first.keys().next_back() < Some(&rank);
            if !is_beyond && Some(&rank) > after.as_ref() {
                first.insert(rank, row);
            }
            if first.len() > limit + 1 {
                first.pop_last();
            }
        }
        let age_ms = now.1.saturating_sub(told.round_ms);
        drop(told);
        let rows = first.into_values().collect();
        let page = list.page(&self.keys, rows, limit, |row| row.rank(query.sort));
        Ok(BacklogPage { page, total, age_ms })
    }

    /// The queues and subscriptions that the caller may see; `None`: all.
    pub(super) fn seen_by(&self, by: &Caller) -> Option<Vec<Generation>> {
        let some = || self.visible(by, None, self.all(Kind::Queue));
        (!self.access.is_admin(by)).then(|| some().iter().map(|it| it.record.generation).collect())
    }

    fn all(&self, kind: Kind) -> Vec<KeyedRecord> {
        self.catalog.page(kind, b"", None, usize::MAX, &|_, _| true)
    }

    /// `queues` are all that exist.
    fn visible(
        &self,
        by: &Caller,
        kind: Option<BacklogKind>,
        queues: Vec<KeyedRecord>,
    ) -> Vec<Visible> {
        let alone = |(key, record): KeyedRecord| Visible { key, record, subscriptions: None };
        let has_a_right = |(_, record): &KeyedRecord| match &record.value {
            Value::Queue(queue) => self.access.require_any(by, queue).is_ok(),
            Value::Topic(topic) => self.access.require_any(by, topic).is_ok(),
            _ => false,
        };
        if kind == Some(BacklogKind::Topic) {
            let summed = |(key, record): KeyedRecord| {
                let seen = self.objects.subscriptions_seen(by, &record).into_iter();
                let subscriptions = Some(seen.map(|(_, it)| it.generation).collect());
                Visible { key, record, subscriptions }
            };
            return self.all(Kind::Topic).into_iter().filter(has_a_right).map(summed).collect();
        }
        let mut visible = Vec::new();
        if kind != Some(BacklogKind::Subscription) {
            visible.extend(queues.into_iter().filter(has_a_right).map(alone));
        }
        if kind != Some(BacklogKind::Queue) {
            // A creator sees its subscription also without a right on the topic.
            for (_, topic) in self.all(Kind::Topic) {
                visible.extend(self.objects.subscriptions_seen(by, &topic).into_iter().map(alone));
            }
        }
        visible
    }
}

/// The owners and names of the queues that take the dead letters of some queues and subscriptions.
fn dead_letter_queues<'a>(
    sources: impl Iterator<Item = &'a KeyedRecord>,
) -> BTreeSet<(UserId, String)> {
    let target = |(_, record): &KeyedRecord| match &record.value {
        Value::Queue(queue) => Some((queue.owner, queue.config.dead_letter.clone()?)),
        Value::Subscription(it) => Some((it.owner, it.config.dead_letter.clone()?)),
        _ => None,
    };
    sources.filter_map(target).collect()
}

/// The row of a record. `now` is the wall time and the node's age, in ms.
fn row(
    told: &Told,
    visible: &Visible,
    dead_letter_queues: &BTreeSet<(UserId, String)>,
    (wall_ms, age_ms): (u64, u64),
) -> Option<Backlog> {
    let (kind, owner, is_paused) = match &visible.record.value {
        Value::Queue(it) => (BacklogKind::Queue, it.owner, it.config.paused),
        Value::Topic(it) => (BacklogKind::Topic, it.owner, false),
        Value::Subscription(it) => (BacklogKind::Subscription, it.owner, it.config.paused),
        _ => return None,
    };
    let own = [visible.record.generation];
    let series = told.series(Some(visible.subscriptions.as_deref().unwrap_or(&own)));
    let name = name_of(&visible.key);
    let sample = told.present(&series, wall_ms);
    let takes_dead_letters =
        kind == BacklogKind::Queue && dead_letter_queues.contains(&(owner, name.clone()));
    Some(Backlog {
        kind,
        name,
        owner,
        is_paused,
        sample,
        dead_letters: if takes_dead_letters {
            sample.level.total()
        } else {
            sample.level.messages[3]
        },
        waiting: series.iter().map(|it| it.waiting).sum(),
        replicas_behind: series.iter().map(|it| it.replicas_behind).max().unwrap_or(0),
        age_ms: series.iter().map(|it| age_ms.saturating_sub(it.counted_ms)).max(),
    })
}
