//! Model replicas backed by the production `Stream`. A search clones, compares and counts hundreds
//! of thousands of states, but a stream cannot be cloned. The models therefore store only an id for
//! each stream state. When the stream itself is needed, it is rebuilt by replaying the operations
//! that led to that state.

use super::lease_ops::LeaseAction;
use std::collections::HashMap;
use std::fmt::Debug;
use std::hash::Hash;
use std::sync::{Arc, Mutex};
use tertulia_base::ids::{Generation, Incarnation, NodeId, RequesterId, SubscriptionId, UserId};
use tertulia_base::rules::{Rule, without};
use tertulia_protocol::crdt::context::DotSet;
use tertulia_protocol::layout::view::ViewId;
use tertulia_protocol::lease::DeliveryRules;
use tertulia_protocol::message::envelope::{ClearFields, Envelope, Header};
use tertulia_protocol::message::format::Format;
use tertulia_protocol::op::{
    LeaseDot, LeaseOp, LeaseVote, OpHeader, Purpose, Reasons, SettleAction, SettleItem, SettleOp,
    SettleVote, StoreOp, StoreVote,
};
use tertulia_protocol::settings::Ordering;
use tertulia_protocol::stream::{LoadedStream, Position, StoreLimits, Stream, StreamKind};

pub(crate) const READER: SubscriptionId = SubscriptionId::QUEUE;
const HEADER: OpHeader =
    OpHeader { stream: Generation([0; 16]), record_version: 1, view: ViewId::NONE };
/// Length of one clock tick, and also of the deduplication window.
pub(crate) const TICK_MS: u64 = 1_000;
/// The duration of a lease in ticks, both for its holder and for the replicas that granted it.
pub(crate) const LEASE_TICKS: u8 = 2;
pub(crate) const LEASE_MS: u64 = 1_900;

/// Identifies one state of a replica's stream.
pub(crate) type StateId = u16;
/// The state of a newly created stream.
pub(crate) const EMPTY: StateId = 0;

/// An operation that a replica applies to its stream.
pub(crate) trait Operation: Copy + Debug + Eq + Hash + Send + 'static {
    type Output: Copy + Send;
    /// Whether the stream enforces group order.
    const IS_GROUPED: bool = false;

    fn run(self, stream: &mut Stream, now_ms: u64) -> Self::Output;
}

/// All stream states that the search has reached.
pub(crate) struct StreamStates<Op: Operation> {
    disabled_rule: Option<Rule>,
    cache: Mutex<StateCache<Op>>,
}

struct StateCache<Op: Operation> {
    /// State ids, keyed by [`fingerprint`].
    ids: HashMap<String, StateId>,
    histories: Vec<Vec<(u8, Op)>>,
    transitions: HashMap<(StateId, u8, Op), (StateId, Op::Output)>,
}

impl<Op: Operation> StreamStates<Op> {
    pub(crate) fn new(disabled_rule: Option<Rule>) -> Self {
        let ids = HashMap::from([(fingerprint(&empty_stream(Op::IS_GROUPED)), EMPTY)]);
        let cache = StateCache { ids, histories: vec![Vec::new()], transitions: HashMap::new() };
        Self { disabled_rule, cache: Mutex::new(cache) }
    }

    /// Applies an operation to a replica's state and returns the operation's output.
    pub(crate) fn run(&self, replica: &mut StateId, now: u8, op: Op) -> Op::Output {
        let mut cache = self.cache.lock().unwrap();
        let key = (*replica, now, op);
        let cached = cache.transitions.get(&key).copied();
        let (next, output) = cached.unwrap_or_else(|| match self.disabled_rule {
            Some(rule) => without(rule, || cache.compute(*replica, now, op)),
            None => cache.compute(*replica, now, op),
        });
        *replica = next;
        output
    }
}

impl<Op: Operation> StateCache<Op> {
    fn compute(&mut self, replica: StateId, now: u8, op: Op) -> (StateId, Op::Output) {
        let mut stream = empty_stream(Op::IS_GROUPED);
        let history = &self.histories[usize::from(replica)];
        history.iter().for_each(|(now, op)| _ = run_on(&mut stream, *now, *op));
        let output = run_on(&mut stream, now, op);
        let new_id = StateId::try_from(self.histories.len()).unwrap();
        let next = *self.ids.entry(fingerprint(&stream)).or_insert(new_id);
        if next == new_id {
            self.histories.push([&history[..], &[(now, op)]].concat());
        }
        self.transitions.insert((replica, now, op), (next, output));
        (next, output)
    }
}

/// Returns the `Debug` output of a stream without its reader's tally and its count of visits. No
/// decision depends on them, and they would make equivalent states look different to the search.
fn fingerprint(stream: &Stream) -> String {
    let text = format!("{stream:?}");
    let (before, tally) = text.split_once("tally: Tally {").unwrap();
    let mut depth = 1;
    let is_end = |c| {
        depth += i32::from(c == '{') - i32::from(c == '}');
        depth == 0
    };
    let (between, visits) = tally.split_once(is_end).unwrap().1.split_once("visits: ").unwrap();
    [before, between, visits.trim_start_matches(char::is_numeric)].concat()
}

fn run_on<Op: Operation>(stream: &mut Stream, now: u8, op: Op) -> Op::Output {
    let now_ms = u64::from(now) * TICK_MS;
    stream.reader_mut(READER).unwrap().wake(now_ms);
    let output = op.run(stream, now_ms);
    // Reset the arrival count. No decision depends on it, and leaving it set would make equivalent
    // states look different to the search.
    stream.reader_mut(READER).unwrap().sample_arrivals(false);
    output
}

fn empty_stream(is_grouped: bool) -> Stream {
    let rules = DeliveryRules {
        max_failures: 0,
        backoff_min_ms: 0,
        backoff_max_ms: 0,
        retention_ms: u64::MAX,
        ordering: if is_grouped { Ordering::Group } else { Ordering::BestEffort },
        ..DeliveryRules::UNLIMITED
    };
    Stream::load(NodeId(0), Incarnation(1), StreamKind::Queue, LoadedStream::default(), 0, &|_| {
        rules
    })
}

/// Returns a message whose content is a single byte.
pub(crate) fn message(position: Position, content: u8) -> Arc<Envelope> {
    let header = Header::new(position, UserId([0; 16]), [content; 32]);
    let fields = ClearFields { format: Format::V1, header, original: None };
    Arc::new(Envelope::new(fields, [0; 12], &[content]))
}

pub(crate) fn store(stream: &mut Stream, message: Arc<Envelope>, now_ms: u64) -> StoreVote {
    try_store(stream, message, now_ms).unwrap()
}

/// Returns `None` if the replica rejects the request instead of voting.
pub(crate) fn try_store(
    stream: &mut Stream,
    message: Arc<Envelope>,
    now_ms: u64,
) -> Option<StoreVote> {
    let limits = StoreLimits { dedup_window_ms: TICK_MS, bytes_max: 0 };
    let op = StoreOp { header: HEADER, envelopes: vec![message], closed: DotSet::new() };
    stream.store(&op, limits, now_ms, false).ok().map(|(votes, _)| votes[0])
}

/// Marks the dots in `closed` as seen, although their messages never arrived
/// (ContextsAreCompacted).
pub(crate) fn close_gaps(stream: &mut Stream, closed: DotSet, now_ms: u64) {
    let limits = StoreLimits { dedup_window_ms: TICK_MS, bytes_max: 0 };
    let op = StoreOp { header: HEADER, envelopes: Vec::new(), closed };
    stream.store(&op, limits, now_ms, false).unwrap();
}

/// A request number and its fencing token.
pub(crate) type Ballot = (u8, u8);

/// The offset added to a request number to identify a retry of that request.
pub(crate) const RETRY_OFFSET: u8 = 8;

pub(crate) fn requester(request: u8) -> RequesterId {
    let mut bytes = [request % RETRY_OFFSET + 1; 16];
    bytes[15] = request / RETRY_OFFSET;
    RequesterId(bytes)
}

pub(crate) fn lease(
    stream: &mut Stream,
    ballot: Ballot,
    dots: Vec<LeaseDot>,
    now_ms: u64,
) -> Vec<LeaseVote> {
    let (request, counter) = ballot;
    let op = LeaseOp {
        header: HEADER,
        reader: READER,
        requester: requester(request),
        holder: "".into(),
        purpose: Purpose::Deliver,
        counter: counter.into(),
        duration_ms: LEASE_MS,
        dots,
        failures: Vec::new(),
    };
    stream.lease(&op, now_ms, 0).unwrap().0
}

pub(crate) fn settle(
    stream: &mut Stream,
    ballot: Ballot,
    positions: impl Iterator<Item = Position>,
    action: SettleAction,
    now_ms: u64,
) -> Vec<SettleVote> {
    let (request, counter) = ballot;
    let requester = requester(request);
    let counter = counter.into();
    let item = |position| SettleItem {
        position,
        requester,
        counter,
        receive_count: 1,
        failure_count: 0,
        action,
    };
    let items = positions.map(item).collect();
    let op = SettleOp {
        header: HEADER,
        reader: READER,
        check_only: false,
        items,
        reasons: Reasons::new(),
    };
    stream.settle(&op, now_ms, 0).unwrap().0
}

/// A new counter in `Stream` would make the state space of every model infinite.
#[test]
fn repeated_operation_leads_to_no_new_state() {
    let streams = StreamStates::new(None);
    let mut replica = EMPTY;
    for op in [LeaseAction::Store(0b1), LeaseAction::Pick(0, 1)] {
        let mut run_twice = || {
            streams.run(&mut replica, 0, op);
            streams.run(&mut replica, 0, op);
            replica
        };
        assert_eq!(run_twice(), run_twice(), "after {op:?}; exclude the change from `fingerprint`");
    }
}
