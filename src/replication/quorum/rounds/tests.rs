#![allow(clippy::unwrap_used)]

use super::pipeline::{DEFERRED_MESSAGES_MAX, ROUND_WAIT_MAX};
use super::*;
use crate::quorum::deadline::Deadline;
use crate::quorum::peers::{CallError, EncodedRound, Peer, Peers, Role};
use crate::quorum::responses::response_channel;
use futures_util::future::{BoxFuture, join, join_all};
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::time::Duration;
use tertulia_base::env::SystemSpawn;
use tertulia_base::limits::{
    COMBINED_MESSAGES_MAX, DEFERRED_ACK_DELAY, ROUND_CALLS_MAX, SEND_QUEUE_BYTES_MAX,
};
use tertulia_base::rng::SystemRng;
use tertulia_protocol::layout::view::{View, ViewId};
use tertulia_protocol::op::{
    Reasons, Request, Response, Round, RoundResponse, RoundVote, SettleOp,
};
use tertulia_security::keys::DataKey;
use tokio::time::sleep;

const NODES: [NodeId; 3] = [NodeId(1), NodeId(2), NodeId(3)];
const COMMIT_TIME: Duration = Duration::from_millis(4);
/// A stream that the replicas take a second to load.
const LOADING: u8 = 99;

/// A replica that responds to each request with its record version.
struct FakePeer {
    node: NodeId,
    commit_time: Duration,
    rounds: parking_lot::Mutex<Vec<Round>>,
}

impl Peer for FakePeer {
    fn call(
        &self,
        round: EncodedRound,
        _: Role,
        _: Duration,
    ) -> BoxFuture<'static, Result<RoundResponse, CallError>> {
        let round = round.decode();
        let mut delay = self.commit_time;
        let mut votes = Vec::new();
        for item in &round.items {
            let Request::Settle(op) = &*item.request else { panic!("expected a settlement") };
            let is_loading = op.header.stream == Generation([LOADING; 16]);
            if is_loading && round.items.len() > 1 {
                votes.push(RoundVote::Postponed);
                continue;
            }
            delay += Duration::from_secs(is_loading.into());
            votes.push(RoundVote::Cast(Response::Count(op.header.record_version)));
        }

        self.rounds.lock().push(round);
        let voter = self.node;
        Box::pin(async move {
            sleep(delay).await;
            Ok(RoundResponse { voter, votes })
        })
    }
}

/// The first of three replicas.
struct Fixture {
    rounds: Arc<Rounds>,
    peers: [Arc<FakePeer>; 2],
    flushes: Arc<AtomicUsize>,
}

impl Fixture {
    fn new(slowest_commit_time: Duration) -> Self {
        let peers = [(NODES[1], COMMIT_TIME), (NODES[2], slowest_commit_time)]
            .map(|(node, commit_time)| FakePeer { node, commit_time, rounds: Default::default() })
            .map(Arc::new);
        let mut all_peers = Peers::new();
        peers.iter().for_each(|peer| all_peers.insert(peer.node, peer.clone()));

        let flushes = Arc::<AtomicUsize>::default();
        let counter = flushes.clone();
        let flush = move || _ = counter.fetch_add(1, Relaxed);
        let caller =
            Caller::new(NODES[0], all_peers, Arc::new(SystemSpawn), flush, SEND_QUEUE_BYTES_MAX);
        Self { rounds: Rounds::new(caller), peers, flushes }
    }

    fn request(&self, stream: u8) -> TestRequest {
        let stream = StreamRef {
            generation: Generation([stream; 16]),
            record_version: stream.into(),
            key: DataKey::generate(&SystemRng),
            view: View::new(ViewId::NONE, vec![NODES.to_vec()]),
            deadline: Deadline::start(),
        };
        TestRequest { rounds: self.rounds.clone(), stream, behavior: Behavior::Ordinary }
    }

    /// Returns the number of calls in each round that a peer has received.
    fn calls_per_round(&self, peer: usize) -> Vec<usize> {
        self.peers[peer].rounds.lock().iter().map(|round| round.items.len()).collect()
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Behavior {
    Ordinary,
    Deferred,
    Panics,
}

struct TestRequest {
    rounds: Arc<Rounds>,
    stream: StreamRef,
    behavior: Behavior,
}

impl TestRequest {
    /// Returns the size of the request's batch, and how long the request took.
    async fn submit(self) -> (Option<usize>, Duration) {
        let started_at = Instant::now();
        let rounds = self.rounds.clone();
        let outcome = rounds.submit(Destination::replicas_of(&self.stream), self).await;
        (outcome.flatten(), started_at.elapsed())
    }

    /// Adds a call, and waits for a majority.
    async fn call(&self) {
        let header = self.stream.header();
        let reader = SubscriptionId::QUEUE;
        let reasons = Reasons::new();
        let op = SettleOp { header, reader, check_only: false, items: Vec::new(), reasons };
        let expected = Ok(Response::Count(header.record_version));

        let (responses, mut receiver) = response_channel(1);
        let call = Call {
            request: Arc::new(Request::Settle(op)),
            fallback: None,
            deadline: self.stream.deadline,
            spares: NodeList::new(),
            responses,
            is_repeat: false,
        };
        self.rounds.add_call(&self.stream, call, Some(Box::pin(sleep(COMMIT_TIME))));

        while !receiver.next().await.iter().any(|(_, response)| *response == expected) {}
    }
}

impl Combine for TestRequest {
    /// The size of the batch, or `None` if the request has timed out.
    type Outcome = Option<usize>;

    fn stream(&mut self) -> &mut StreamRef {
        &mut self.stream
    }

    fn size(&self) -> (usize, usize) {
        (1, 0)
    }

    fn is_like(&self, _: &Self) -> bool {
        true
    }

    fn timeout_outcome(&self) -> Option<usize> {
        None
    }

    fn is_awaited(&self) -> bool {
        self.behavior != Behavior::Deferred
    }

    fn run(batch: Vec<Waiting<Self>>) -> BoxFuture<'static, ()> {
        Box::pin(async move {
            assert!(batch[0].0.behavior != Behavior::Panics, "this panic is expected");
            batch[0].0.call().await;

            let size = batch.len();
            batch.into_iter().for_each(|(_, reply)| _ = reply.send(Some(size)));
        })
    }
}

async fn submit_all(
    requests: impl IntoIterator<Item = TestRequest>,
) -> Vec<(Option<usize>, Duration)> {
    join_all(requests.into_iter().map(|it| tokio::task::coop::unconstrained(it.submit()))).await
}

#[tokio::test(start_paused = true)]
async fn lone_request_does_not_wait_and_leaves_nothing_behind() {
    let fixture = Fixture::new(COMMIT_TIME);
    assert_eq!(fixture.request(1).submit().await, (Some(1), COMMIT_TIME));

    sleep(COMMIT_TIME).await;
    assert!(fixture.rounds.lock().is_empty());
}

#[tokio::test(start_paused = true)]
async fn streams_share_a_call_and_a_commit_but_get_their_own_votes() {
    let fixture = Fixture::new(COMMIT_TIME);
    let outcomes = submit_all([1, 2, 3, 2, 3, 2].map(|stream| fixture.request(stream))).await;

    assert_eq!(outcomes, [1, 3, 2, 3, 2, 3].map(|size| (Some(size), COMMIT_TIME)));
    assert_eq!([fixture.calls_per_round(0), fixture.calls_per_round(1)], [[3], [3]]);
    assert_eq!(fixture.flushes.load(Relaxed), 1);
}

#[tokio::test(start_paused = true)]
async fn third_round_collects_requests_until_the_first_has_a_majority() {
    let fixture = &Fixture::new(COMMIT_TIME);
    let arrive_at = |ms| async move {
        sleep(Duration::from_millis(ms)).await;
        fixture.request(1).submit().await
    };

    let outcomes = join_all([0, 1, 2, 3].map(arrive_at)).await;
    let expected = [(1, 4), (1, 4), (2, 6), (2, 5)];
    assert_eq!(outcomes, expected.map(|(size, ms)| (Some(size), Duration::from_millis(ms))));
}

#[tokio::test(start_paused = true)]
async fn clients_that_return_one_after_another_share_their_next_round() {
    let fixture = &Fixture::new(COMMIT_TIME);
    let client = |pause_ms| async move {
        fixture.request(1).submit().await;
        sleep(Duration::from_millis(pause_ms)).await;
        fixture.request(1).submit().await
    };

    // The first request of all does not wait for a round, and so is not counted.
    let first = fixture.request(2).submit();
    let (_, outcomes) = join(first, join_all([1, 2, 3].map(client))).await;

    let expected = [6, 5, 4].map(|ms| (Some(3), Duration::from_millis(ms)));
    assert_eq!(outcomes, expected);
}

#[tokio::test(start_paused = true)]
async fn clients_that_do_not_return_delay_others_by_at_most_one_round() {
    let fixture = Fixture::new(COMMIT_TIME);
    submit_all([1; 8].map(|stream| fixture.request(stream))).await;
    sleep(Duration::from_millis(1)).await;

    let expected = 2 * COMMIT_TIME - Duration::from_millis(1);
    assert_eq!(fixture.request(2).submit().await, (Some(1), expected));
    assert_eq!(fixture.request(2).submit().await, (Some(1), COMMIT_TIME));

    submit_all([1; 8].map(|stream| fixture.request(stream))).await;
    sleep(DEFERRED_ACK_DELAY + COMMIT_TIME).await;
    assert!(fixture.rounds.lock().is_empty());
}

#[tokio::test(start_paused = true)]
async fn flood_fills_its_own_round_and_delays_no_other_stream() {
    let fixture = Fixture::new(COMMIT_TIME);
    let requests = (0..3 * COMBINED_MESSAGES_MAX).map(|_| fixture.request(1));
    let flood = async {
        sleep(Duration::from_millis(2)).await;
        submit_all(requests.chain([fixture.request(2)])).await
    };
    let earlier = join_all([0, 1].map(async |ms| {
        sleep(Duration::from_millis(ms)).await;
        fixture.request(3).submit().await
    }));

    let (outcomes, _) = join(flood, earlier).await;
    assert!(outcomes.iter().all(|(size, _)| size.unwrap() <= COMBINED_MESSAGES_MAX));
    assert_eq!(outcomes.last(), Some(&(Some(1), COMMIT_TIME)));
}

/// Covers G20.
#[tokio::test(start_paused = true)]
async fn slow_replica_delays_no_round_and_has_a_bounded_backlog() {
    let fixture = Fixture::new(Duration::from_secs(3_600));
    for _ in 0..ROUND_CALLS_MAX + 10 {
        assert_eq!(fixture.request(1).submit().await, (Some(1), COMMIT_TIME));
    }
    assert_eq!(fixture.calls_per_round(1).len(), ROUND_CALLS_MAX);
}

#[tokio::test(start_paused = true)]
async fn loading_stream_does_not_hold_up_its_round() {
    let fixture = Fixture::new(COMMIT_TIME);
    let outcomes = submit_all([LOADING, 1].map(|stream| fixture.request(stream))).await;

    let slow = Duration::from_secs(1) + 2 * COMMIT_TIME;
    assert_eq!(outcomes, [(Some(1), slow), (Some(1), COMMIT_TIME)]);
    assert_eq!(fixture.calls_per_round(0), [2, 1]);
}

#[tokio::test(start_paused = true)]
async fn slow_rounds_delay_the_next_one_only_briefly() {
    let fixture = &Fixture::new(COMMIT_TIME);
    let arrive_at = |(ms, stream)| async move {
        sleep(Duration::from_millis(ms)).await;
        fixture.request(stream).submit().await.1
    };

    let times = join_all([(0, LOADING), (1, LOADING), (2, 1), (50, 1)].map(arrive_at)).await;
    let waited = ROUND_WAIT_MAX - Duration::from_millis(2);
    assert_eq!(times[2..], [waited + COMMIT_TIME, COMMIT_TIME]);
}

#[tokio::test(start_paused = true)]
async fn panic_ends_only_its_own_batch() {
    let fixture = Fixture::new(COMMIT_TIME);
    let panics = TestRequest { behavior: Behavior::Panics, ..fixture.request(2) };
    let outcomes = submit_all([fixture.request(1), panics, fixture.request(3)]).await;

    assert!(outcomes.iter().map(|(size, _)| *size).eq([Some(1), None, Some(1)]));
}

#[tokio::test(start_paused = true)]
async fn each_request_keeps_its_deadline_and_its_record() {
    let fixture = Fixture::new(COMMIT_TIME);
    let cases = [(1, 8_000), (1, 0), (1, 8_000), (1, 6_000), (2, 8_000), (2, 2_000)];
    let requests = cases.map(|(record_version, left_ms)| {
        let request = fixture.request(1);
        let deadline = Deadline::forwarded(Duration::from_millis(left_ms));
        TestRequest { stream: StreamRef { record_version, deadline, ..request.stream }, ..request }
    });

    let sizes = submit_all(requests).await.into_iter().map(|(size, _)| size);
    assert!(sizes.eq([Some(1), None, Some(2), Some(2), Some(1), Some(1)]));

    let round = fixture.peers[0].rounds.lock().remove(0);
    assert!(round.items.iter().map(|it| it.expires_early_ms).eq([0, 2_000, 0, 6_000]));
}

#[tokio::test(start_paused = true)]
async fn end_of_a_shared_round_does_not_start_a_deferred_one() {
    let fixture = Fixture::new(COMMIT_TIME);
    let deferred = async {
        sleep(Duration::from_millis(1)).await;
        TestRequest { behavior: Behavior::Deferred, ..fixture.request(2) }.submit().await.1
    };

    let (_, time) = join(submit_all([1; 8].map(|stream| fixture.request(stream))), deferred).await;
    assert_eq!(time, DEFERRED_ACK_DELAY + COMMIT_TIME);
}

#[tokio::test(start_paused = true)]
async fn deferred_request_waits_for_company_but_not_forever() {
    let fixture = Fixture::new(COMMIT_TIME);
    let deferred = || TestRequest { behavior: Behavior::Deferred, ..fixture.request(1) };
    assert_eq!(deferred().submit().await.1, DEFERRED_ACK_DELAY + COMMIT_TIME);

    let later = async {
        sleep(COMMIT_TIME).await;
        fixture.request(2).submit().await.1
    };
    let ((_, first), second) = join(deferred().submit(), later).await;
    assert_eq!([first, second], [2 * COMMIT_TIME, COMMIT_TIME]);

    let many = submit_all((0..DEFERRED_MESSAGES_MAX).map(|_| deferred())).await;
    assert!(many.iter().all(|(_, time)| *time == COMMIT_TIME));
    assert_eq!(fixture.calls_per_round(0), [1, 2, 1]);
}
