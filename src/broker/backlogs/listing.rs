//! The table of queues, topics and subscriptions: searched by name, sorted by counts, and paged.

use super::{Backlogs, Sample, Told};
use crate::cursors::{List, page_limit};
use crate::objects::name_of;
use crate::{BrokerResult, Caller, Page};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use tertulia_base::ids::{Generation, UserId};
use tertulia_protocol::record::{Kind, Record, RecordKey, Right, Value};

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
    /// A number and the name, which ascend in the order of the table. They also make the cursor behind this row.
    fn rank(&self, sort: BacklogSort) -> (u64, &[u8]) {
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
        (!number, self.name.as_bytes())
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

/// All rows of one caller. A page of the console asks for several orders at once, and with 10,000 queues making the
/// rows takes much longer than sorting them. They are kept until the next round of counts.
pub(super) struct BacklogTable {
    /// The user, the scopes of its key, the kind of rows, and the digest of all records.
    of: (UserId, Option<BTreeSet<Right>>, Option<BacklogKind>, u64),
    /// The node's age when the rows were made, in ms.
    made_ms: u64,
    rows: Vec<Backlog>,
}

/// The owners and names of the queues that take the dead letters of other queues and of subscriptions.
type DeadLetterQueues = BTreeMap<UserId, BTreeSet<Vec<u8>>>;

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
        let mut told = self.told();
        let table = self.table(&mut told, by, query.kind);
        let (round_ms, age_ms) = (told.round_ms, self.age_ms());
        drop(told);
        let is_sought = |part: &[u8]| part.eq_ignore_ascii_case(search.as_bytes());
        let is_found = |row: &&Backlog| {
            search.is_empty() || row.name.as_bytes().windows(search.len()).any(is_sought)
        };
        let mut found: Vec<&Backlog> = table.rows.iter().filter(is_found).collect();
        let total = found.len();
        if let Some((number, name)) = after.as_ref().and_then(|after| after.split_first_chunk()) {
            found.retain(|row| row.rank(query.sort) > (u64::from_be_bytes(*number), name));
        }
        // The page, and one row that tells whether another page follows.
        let order =
            |one: &&Backlog, other: &&Backlog| one.rank(query.sort).cmp(&other.rank(query.sort));
        if found.len() > limit {
            found.select_nth_unstable_by(limit, order);
            found.truncate(limit + 1);
        }
        found.sort_unstable_by(order);
        let (at_ms, kept_ms) = (self.clock.wall_ms(), age_ms.saturating_sub(table.made_ms));
        let aged = |row: &Backlog| Backlog {
            sample: Sample { at_ms, ..row.sample },
            age_ms: row.age_ms.map(|ms| ms + kept_ms),
            ..row.clone()
        };
        let page = list.page(&self.keys, found.into_iter().map(aged).collect(), limit, |row| {
            let (number, name) = row.rank(query.sort);
            [&number.to_be_bytes(), name].concat()
        });
        Ok(BacklogPage { page, total, age_ms: age_ms.saturating_sub(round_ms) })
    }

    /// All rows that the caller may see: those of the last request, if they still hold.
    fn table(&self, told: &mut Told, by: &Caller, kind: Option<BacklogKind>) -> Arc<BacklogTable> {
        // Read before the records, so that a change during the walk outdates the table.
        let of = (by.user, by.scopes().cloned(), kind, self.catalog.digest());
        if let Some(table) = told.table.take().filter(|table| table.of == of) {
            return told.table.insert(table).clone();
        }
        let (dead_letter_queues, made_ms) = (self.dead_letter_queues(), self.age_ms());
        let mut rows = Vec::new();
        self.each_visible(by, kind, &mut |key, record, counted| {
            rows.extend(row(told, (key, record), counted, &dead_letter_queues, made_ms));
        });
        told.table.insert(Arc::new(BacklogTable { of, made_ms, rows })).clone()
    }

    /// The queues and subscriptions that the caller may see; `None`: all.
    pub(super) fn seen_by(&self, by: &Caller) -> Option<Vec<Generation>> {
        (!self.access.is_admin(by)).then(|| {
            let mut seen = Vec::new();
            self.each_visible(by, None, &mut |_, record, _| seen.push(record.generation));
            seen
        })
    }

    /// Shows `visit` each record that the caller may see, with the queue or subscriptions whose counts make its row.
    /// `visit` must not read the catalog.
    fn each_visible(
        &self,
        by: &Caller,
        kind: Option<BacklogKind>,
        visit: &mut dyn FnMut(&RecordKey, &Record, &[Generation]),
    ) {
        if matches!(kind, None | Some(BacklogKind::Queue)) {
            let has_a_right = self.access.has_any_right(by);
            self.catalog.each_live(Kind::Queue, |key, record| {
                if record.queue().is_some_and(&has_a_right) {
                    visit(key, record, &[record.generation]);
                }
            });
        }
        if kind == Some(BacklogKind::Queue) {
            return;
        }
        let has_a_right = self.access.has_any_right(by);
        for (key, topic) in self.catalog.page(Kind::Topic, b"", None, usize::MAX, &|_, _| true) {
            // A creator sees its subscription also without a right on the topic.
            let seen = self.objects.subscriptions_seen(by, &topic);
            if kind != Some(BacklogKind::Topic) {
                seen.iter().for_each(|(key, record)| visit(key, record, &[record.generation]));
            } else if topic.topic().is_some_and(&has_a_right) {
                let summed: Vec<_> = seen.iter().map(|(_, record)| record.generation).collect();
                visit(&key, &topic, &summed);
            }
        }
    }

    fn dead_letter_queues(&self) -> DeadLetterQueues {
        let mut found = DeadLetterQueues::new();
        for kind in [Kind::Queue, Kind::Subscription] {
            self.catalog.each_live(kind, |_, record| {
                let (owner, target) = match &record.value {
                    Value::Queue(it) => (it.owner, &it.config.dead_letter),
                    Value::Subscription(it) => (it.owner, &it.config.dead_letter),
                    _ => return,
                };
                if let Some(name) = target {
                    found.entry(owner).or_default().insert(name.as_bytes().to_vec());
                }
            });
        }
        found
    }
}

/// The row of a record, at the node's age in ms. The time of its sample is set when the row is shown.
fn row(
    told: &Told,
    (key, record): (&RecordKey, &Record),
    counted: &[Generation],
    dead_letter_queues: &DeadLetterQueues,
    age_ms: u64,
) -> Option<Backlog> {
    let (kind, owner, is_paused) = match &record.value {
        Value::Queue(it) => (BacklogKind::Queue, it.owner, it.config.paused),
        Value::Topic(it) => (BacklogKind::Topic, it.owner, false),
        Value::Subscription(it) => (BacklogKind::Subscription, it.owner, it.config.paused),
        _ => return None,
    };
    let (mut waiting, mut replicas_behind, mut oldest_count) = (0, 0, None);
    let series = told.series(Some(counted)).inspect(|series| {
        waiting += series.waiting;
        replicas_behind = series.replicas_behind.max(replicas_behind);
        oldest_count = oldest_count.max(Some(age_ms.saturating_sub(series.counted_ms)));
    });
    let sample = told.present(series, 0);
    let takes_dead_letters = kind == BacklogKind::Queue
        && dead_letter_queues.get(&owner).is_some_and(|names| names.contains(&key.name));
    let level = sample.level;
    Some(Backlog {
        kind,
        name: name_of(key),
        owner,
        is_paused,
        sample,
        dead_letters: if takes_dead_letters { level.total() } else { level.messages[3] },
        waiting,
        replicas_behind,
        age_ms: oldest_count,
    })
}
