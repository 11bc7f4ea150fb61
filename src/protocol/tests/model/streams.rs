//! Replicas that are the product's own streams. A search copies, compares and counts states by the hundred
//! thousand, and a stream cannot even be copied. So each state of a stream has a number, which the models
//! keep, and the list of operations that led to it, which are run again when the stream is needed.

use std::collections::HashMap;
use std::fmt::Debug;
use std::hash::Hash;
use std::sync::{Arc, Mutex};
use tertulia_base::ids::{Boot, Generation, NodeId, RequesterId, SubscriptionId, UserId};
use tertulia_base::rules::{Rule, without};
use tertulia_protocol::crdt::context::DotSet;
use tertulia_protocol::layout::view::ViewId;
use tertulia_protocol::lease::Rules;
use tertulia_protocol::message::envelope::{Envelope, Header};
use tertulia_protocol::op::{
    LeaseDot, LeaseOp, LeaseVote, OpHeader, Purpose, Reasons, SettleAction, SettleItem, SettleOp,
    SettleVote, StoreOp, StoreVote,
};
use tertulia_protocol::stream::{Bounds, Loaded, Place, Stream, StreamKind};

pub(crate) const Q: SubscriptionId = SubscriptionId::QUEUE;
const HEADER: OpHeader =
    OpHeader { stream: Generation([0; 16]), record_version: 1, view: ViewId::NONE };
/// Between two readings of the clock. The deduplication window is as long.
pub(crate) const TICK_MS: u64 = 1_000;
/// A lease is over two ticks after it began, for its holder and for the replicas that granted it.
pub(crate) const LEASE: u8 = 2;
pub(crate) const LEASE_MS: u64 = 1_900;

/// The number of a state.
pub(crate) type Replica = u16;
/// The state of a stream that nothing has happened to.
pub(crate) const EMPTY: Replica = 0;

/// An operation of a replica on its stream.
pub(crate) trait Deed: Copy + Debug + Eq + Hash + Send + 'static {
    type Answer: Copy + Send;

    fn run(self, stream: &mut Stream, now_ms: u64) -> Self::Answer;
}

/// Every state that the search has reached.
pub(crate) struct Streams<D: Deed> {
    without: Option<Rule>,
    met: Mutex<Met<D>>,
}

struct Met<D: Deed> {
    /// By the debug text of all that a stream has in memory.
    numbers: HashMap<String, Replica>,
    ways: Vec<Vec<(u8, D)>>,
    done: HashMap<(Replica, u8, D), (Replica, D::Answer)>,
}

impl<D: Deed> Streams<D> {
    pub(crate) fn new(without: Option<Rule>) -> Self {
        let numbers = HashMap::from([(format!("{:?}", empty()), EMPTY)]);
        let met = Met { numbers, ways: vec![Vec::new()], done: HashMap::new() };
        Self { without, met: Mutex::new(met) }
    }

    /// Runs an operation on a replica, and returns its answer.
    pub(crate) fn run(&self, replica: &mut Replica, now: u8, deed: D) -> D::Answer {
        let mut met = self.met.lock().unwrap();
        let asked = (*replica, now, deed);
        let known = met.done.get(&asked).copied();
        let (next, answer) = known.unwrap_or_else(|| match self.without {
            Some(rule) => without(rule, || met.meet(asked)),
            None => met.meet(asked),
        });
        *replica = next;
        answer
    }
}

impl<D: Deed> Met<D> {
    fn meet(&mut self, (at, now, deed): (Replica, u8, D)) -> (Replica, D::Answer) {
        let mut stream = empty();
        let way = &self.ways[usize::from(at)];
        way.iter().for_each(|(now, deed)| _ = run_on(&mut stream, *now, *deed));
        let answer = run_on(&mut stream, now, deed);
        let new = Replica::try_from(self.ways.len()).unwrap();
        let next = *self.numbers.entry(format!("{stream:?}")).or_insert(new);
        if next == new {
            self.ways.push([&way[..], &[(now, deed)]].concat());
        }
        self.done.insert((at, now, deed), (next, answer));
        (next, answer)
    }
}

fn run_on<D: Deed>(stream: &mut Stream, now: u8, deed: D) -> D::Answer {
    let now_ms = u64::from(now) * TICK_MS;
    stream.wake(Q, now_ms);
    let answer = deed.run(stream, now_ms);
    // No decision reads this count, and states that differ only in it would be searched twice.
    stream.arrivals(Q, false);
    answer
}

fn empty() -> Stream {
    let rules = Rules {
        max_failures: 0,
        backoff_min_ms: 0,
        backoff_max_ms: 0,
        retention_ms: u64::MAX,
        is_grouped: false,
    };
    let me = (NodeId(0), Boot(1));
    Stream::load(me, StreamKind::Queue, Loaded::default(), 0, &|_| rules)
}

/// A message as it is sent: its content is a byte.
pub(crate) fn message(place: Place, content: u8) -> Arc<Envelope> {
    let header = Header::plain(place, UserId([0; 16]), [content; 32]);
    Arc::new(Envelope { header, nonce: [0; 12], sealed: vec![content].into(), original: None })
}

pub(crate) fn store(stream: &mut Stream, message: Arc<Envelope>, now_ms: u64) -> StoreVote {
    let bounds = Bounds { dedup_ms: TICK_MS, bytes_max: 0, keys_max: 9 };
    let op = StoreOp { header: HEADER, envelopes: vec![message], closed: DotSet::new() };
    stream.store(&op, bounds, now_ms, false).unwrap().0[0]
}

/// Counts messages as seen that never came [F16].
pub(crate) fn close(stream: &mut Stream, closed: DotSet, now_ms: u64) {
    let bounds = Bounds { dedup_ms: TICK_MS, bytes_max: 0, keys_max: 9 };
    let op = StoreOp { header: HEADER, envelopes: Vec::new(), closed };
    stream.store(&op, bounds, now_ms, false).unwrap();
}

/// The number of a request, and the counter of its lease.
pub(crate) type Ballot = (u8, u8);

/// Added to a request's number: another try of it.
pub(crate) const AGAIN: u8 = 8;

pub(crate) fn requester(request: u8) -> RequesterId {
    let mut bytes = [request % AGAIN + 1; 16];
    bytes[0] = request / AGAIN;
    RequesterId(bytes)
}

pub(crate) fn lease(
    stream: &mut Stream,
    (request, counter): Ballot,
    dots: Vec<LeaseDot>,
    now_ms: u64,
) -> Vec<LeaseVote> {
    let op = LeaseOp {
        header: HEADER,
        reader: Q,
        requester: requester(request),
        holder: String::new(),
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
    (request, counter): Ballot,
    places: impl Iterator<Item = Place>,
    action: SettleAction,
    now_ms: u64,
) -> Vec<SettleVote> {
    let (requester, counter) = (requester(request), counter.into());
    let (receive_count, failure_count) = (1, 0);
    let item =
        |place| SettleItem { place, requester, counter, receive_count, failure_count, action };
    let (items, reasons) = (places.map(item).collect(), Reasons::new());
    let op = SettleOp { header: HEADER, reader: Q, check_only: false, items, reasons };
    stream.settle(&op, now_ms, 0).unwrap().0
}
