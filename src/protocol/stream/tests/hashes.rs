//! Checks the incremental hashes and the change log against full computations. The randomized tests
//! call this between their steps.
use super::harness::*;
use crate::crdt::context::DotSet;
use crate::message::envelope::Header;
use crate::op::{ReleaseOutcome, SettleAction};
use crate::stream::chunk_hashes::ChunkHashes;
use crate::stream::*;
use proptest::prelude::*;

/// A replica's state at the last check.
pub(super) struct Checkpoint {
    cursor: LogCursor,
    summary: Summary,
    keyed: Vec<KeyedSummary>,
}

pub(super) fn update_hashes(stream: &mut Stream, comparison: Comparison, now_ms: u64) {
    if stream.comparison() != Some(comparison) {
        stream.start_hashing(comparison, 1, usize::MAX);
    }
    while !stream.update_hashes(now_ms) {}
}

impl TestReplica {
    pub(super) fn check_hashes(&mut self, comparison: Comparison, now_ms: u64) {
        let stream = &mut self.stream;
        let before = self.checkpoint.take().filter(|_| stream.comparison() == Some(comparison));
        update_hashes(stream, comparison, now_ms);
        let digest = stream.digest();
        let summary = stream.summary(now_ms);
        if comparison == Comparison::Summaries {
            assert_eq!(stream.bucket_digests(), summary.keyed);
            assert_eq!(digest, summary.digest());
            return;
        }
        let empty = Box::new(ChunkHashes::new(stream.pager()));
        let incremental = std::mem::replace(&mut stream.hashes, empty);
        update_hashes(stream, comparison, now_ms);
        assert_eq!(
            Vec::from_iter(incremental.by_chunk.iter()),
            Vec::from_iter(stream.hashes.by_chunk.iter())
        );
        assert_eq!(digest, stream.digest());
        stream.hashes = incremental;
        if let Some(idle) = stream.idle_snapshot(now_ms) {
            assert_eq!(digest, idle.summary.idle_digest());
        }
        let cursor = before.as_ref().map(|it| it.cursor);
        let query =
            ChangesQuery { digest: !digest, cursor, unmerged: Vec::new(), entries_max: u32::MAX };
        let changes = stream.changes(&query);
        let ids = stream.dedup_keys.ids_from(std::ops::Bound::Unbounded);
        let keyed = stream.describe(&Vec::from_iter(ids.map(Chunk::Key)), &[]).keyed;
        let after = Checkpoint { cursor: changes.head, summary, keyed };
        if let Some((before, page)) = before.zip(changes.page) {
            assert_logged(stream, &before, &after, &page.description);
        }
        self.checkpoint = Some(after);
    }
}

/// Asserts that the log reports everything that a peer could learn from the later checkpoint.
fn assert_logged(stream: &Stream, before: &Checkpoint, after: &Checkpoint, log: &Description) {
    let is_reported_settled = |id, dot| {
        log.settled.contains(dot) || log.readers.get(id).is_some_and(|it| it.settled.contains(dot))
    };
    let mut seen = after.summary.context.clone();
    seen.subtract(&before.summary.context);
    assert!(seen.iter().all(|dot| log.seen.contains(dot)), "{seen:?} is not in {log:?}");
    for (id, pending) in &before.summary.pending {
        for dot in pending.iter().chain(seen.iter().filter(|_| !stream.is_topic())) {
            assert!(stream.is_pending(*id, dot) || is_reported_settled(id, dot), "{dot:?}");
        }
    }
    for (id, states) in &after.summary.dead_letter_states {
        for (state, dots) in states {
            let old = before.summary.dead_letter_states.get(id).and_then(|it| it.get(state));
            let logged = log.readers.get(id).and_then(|it| it.states.get(state));
            assert!(dots.iter().all(|dot| old.iter().chain(&logged).any(|it| it.contains(dot))));
        }
    }
    for new in after.keyed.iter().filter(|it| !log.keyed.contains(it)) {
        let old = before.keyed.iter().find(|it| it.id == new.id).expect("a key was not logged");
        assert_eq!(old.entry, new.entry);
        assert!(old.order_hlc == new.order_hlc || new.pending.is_empty());
        for id in &old.pending {
            assert!(new.pending.contains(id) || is_reported_settled(id, Dot::Keyed(new.id)));
        }
    }
}

#[test]
fn hashes_follow_a_clock_that_is_set_back() {
    const DAY_MS: u64 = 86_400_000;
    for comparison in [Comparison::Summaries, Comparison::Chunks] {
        let mut replica = TestReplica::new();
        replica.store(keyed_envelope(1, 1, DAY_MS), 1);
        let item = replica.receive(1, 1_000, 1)[0];
        replica.settle(item, SettleAction::Ack, 1);
        for wall_ms in [DAY_MS, 2 * DAY_MS, DAY_MS, 1, DAY_MS, 2 * DAY_MS] {
            replica.stream.set_clock(ClockOffset::between(1, wall_ms), 1);
            replica.check_hashes(comparison, 1);
            assert_eq!(replica.stream.chunk_count(), usize::from(wall_ms == DAY_MS));
        }
    }
}

#[test]
fn repeated_change_stays_in_the_part_of_the_log_that_a_peer_is_reading() {
    let mut replica = TestReplica::new();
    let poll = |stream: &mut Stream, cursor: Option<LogCursor>, entries_max: u32| {
        update_hashes(stream, Comparison::Chunks, 1);
        stream.changes(&ChangesQuery { digest: 0, cursor, unmerged: Vec::new(), entries_max })
    };
    let cursor = Some(poll(&mut replica.stream, None, 0).head);
    let dot = replica.send(1);
    let target = poll(&mut replica.stream, cursor, 0).head;
    replica.store(keyed_envelope(1, 1, 1), 1);
    update_hashes(&mut replica.stream, Comparison::Chunks, 1);
    replica.send(1);
    let page = poll(&mut replica.stream, cursor, 1).page.unwrap();
    assert!(page.next.next >= target.next);
    assert!(page.description.seen.contains(dot));
}

#[test]
fn messages_are_located_without_a_scan_once_their_rows_were_seen() {
    let mut replica = TestReplica::new();
    let dots: Vec<Dot> = (0..100).map(|n| replica.send(n * 5_000)).collect();
    let wanted = DotSet::from_iter([dots[3], dots[90]]);
    let Location::Within(times) = replica.stream.locate(&wanted) else { panic!("not located") };
    assert_eq!(Vec::from_iter(times.intervals()), [(15_000, 15_000), (450_000, 450_000)]);
    replica.restart(Incarnation(9), 0);
    assert_eq!(replica.stream.locate(&wanted), Location::NotScanned(None));
    let rows = Vec::from_iter(replica.messages.keys().copied());
    replica.stream.add_locations(None, &rows[..50], Some(rows[49]));
    assert_eq!(replica.stream.locate(&wanted), Location::NotScanned(Some(rows[49])));
    replica.stream.add_locations(Some(rows[49]), &rows[50..], None);
    assert_eq!(replica.stream.locate(&wanted), Location::Within(times));
}

/// Nodes of different versions compare this digest.
#[test]
fn digest_matches_golden_value() {
    let mut replica = TestReplica::new();
    replica.send(1);
    replica.store(keyed_envelope(1, 1, 1), 1);
    update_hashes(&mut replica.stream, Comparison::Chunks, 1);
    assert_eq!(replica.stream.digest(), 13_438_256_302_333_211_529);
}

/// The backlog takes more than one step to hash.
#[test]
fn hashing_a_keyed_message_visits_only_its_own_readers() {
    let mut replica = TestReplica::with_rules(StreamKind::Topic, rules());
    let readers: Vec<_> = (1..=100).map(|n| SubscriptionId([n; 16])).collect();
    let filters = readers.iter().map(|id| (*id, crate::record::Filter::default())).collect();
    let set = SubscriptionSet { version: 1, filters, ..SubscriptionSet::default() };
    let stream = &mut replica.stream;
    stream.merge_subscriptions(&set, &|_| rules(), 1);
    for (key, matched) in (0..210).zip(readers.chunks(10).cycle()) {
        let header = keyed_envelope(key, key, 1).header.clone();
        let envelope =
            envelope_with(Header { set_version: 1, matched: matched.to_vec(), ..header });
        stream.store(&store_op(vec![envelope]), LIMITS, 1, false).unwrap();
    }
    let before = stream.reader_visits();
    update_hashes(stream, Comparison::Chunks, 1);
    let visits = stream.reader_visits() - before;
    assert_eq!(stream.chunk_count(), 210 + 2_100);
    assert!(visits < 2 * 2_100, "{visits} visits");
}

fn apply_topic_step(replica: &mut TestReplica, action: u8, n: u8, now_ms: u64) {
    let id = SubscriptionId([1 + n % 3; 16]);
    let mut set = SubscriptionSet::clone(replica.stream.subscriptions());
    let poison = SettleAction::Release { outcome: ReleaseOutcome::Poison, delay_ms: None };
    let changes = match action {
        0 | 1 => {
            set.version += 1;
            set.filters.insert(id, crate::record::Filter::default());
            set.filters.retain(|it, _| *it != id || n > 50);
            set.backfilling = set.filters.keys().copied().filter(|_| n > 200).collect();
            replica.stream.merge_subscriptions(&set, &|_| rules(), now_ms)
        }
        2..=4 => {
            let header = match action {
                2 => message_header(replica.stream.next_dot(n.into()), now_ms),
                _ => keyed_envelope(n, n, now_ms).header.clone(),
            };
            let matched = set.filters.keys().copied().filter(|it| *it != id).collect();
            let envelope = envelope_with(Header { set_version: set.version, matched, ..header });
            replica
                .stream
                .store(&store_op(vec![envelope]), LIMITS, now_ms, true)
                .unwrap_or_default()
                .1
        }
        _ if !set.filters.contains_key(&id) => return,
        5 => {
            let positions = Vec::from_iter(replica.messages.keys().copied());
            replica.stream.backfill(1, id, &positions, now_ms).unwrap()
        }
        6 => {
            let dots = replica.messages.keys().step_by(2).map(|it| it.1).collect();
            replica.stream.purge(1, id, &dots, now_ms).unwrap().1
        }
        _ => {
            for item in replica.receive_as(id, 1, 1_000, now_ms) {
                replica.settle_as(
                    id,
                    item,
                    if action == 7 { poison } else { SettleAction::Ack },
                    now_ms,
                );
            }
            return replica.run_maintenance(id, now_ms);
        }
    };
    replica.commit(changes);
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(48))]

    #[test]
    fn hashes_of_a_topic_match_a_full_computation(
        steps in prop::collection::vec((0..10u8, any::<u8>(), any::<bool>()), 1..60),
    ) {
        let comparison = [Comparison::Summaries, Comparison::Chunks][steps.len() % 2];
        let mut replica = TestReplica::with_rules(StreamKind::Topic, rules());
        for (index, (action, n, is_checked)) in (1..).zip(steps) {
            let now_ms = index * LIMITS.dedup_window_ms / 10;
            apply_topic_step(&mut replica, action, n, now_ms);
            if is_checked {
                replica.check_hashes(comparison, now_ms);
            }
        }
    }
}

#[test]
fn range_of_a_peer_may_end_at_the_highest_sequence_number() {
    let mut replica = TestReplica::new();
    replica.send(1);
    let (origin, _) = replica.receive(1, 1_000, 0)[0].position.1.origin().unwrap();
    let mut all = DotSet::new();
    all.insert_range(origin, 1, u64::MAX);
    replica.stream.context.insert_range(origin, 1, u64::MAX);
    assert!(replica.stream.unseen(&all).is_empty());
}
