//! Links to far ends that refuse, fall silent, and come back.

#![allow(clippy::unwrap_used)]
use super::*;
use crate::rpc::{DialError, Handler, serve};
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Mutex;
use std::sync::atomic::AtomicUsize;
use tertulia_base::ids::Boot;
use tertulia_base::rng::SystemRng;
use tertulia_base::seams::SystemSpawn;
use tokio::io::{DuplexStream, duplex};

/// What the far end does with incoming connections.
#[derive(Clone, Copy, PartialEq)]
enum Far {
    Refuses,
    Answers,
    /// Accepts connections and calls, and answers nothing.
    Silent,
    /// Does not even complete the handshake, like a stopped process.
    Hangs,
}

struct Fake {
    far: Mutex<Far>,
    dials: AtomicUsize,
    at_once: AtomicUsize,
    /// Silent connections, kept open.
    kept: Mutex<Vec<DuplexStream>>,
    addresses: watch::Sender<BTreeMap<NodeId, Whereabouts>>,
}

impl Fake {
    fn new(far: Far) -> Arc<Self> {
        Arc::new(Self {
            far: Mutex::new(far),
            dials: AtomicUsize::new(0),
            at_once: AtomicUsize::new(0),
            kept: Mutex::default(),
            addresses: watch::channel(BTreeMap::new()).0,
        })
    }
}

impl Dial for Fake {
    fn dial(&self, _node: NodeId, class: Class) -> BoxFuture<'_, Result<PeerClient, DialError>> {
        Box::pin(async move {
            self.dials.fetch_add(1, Ordering::SeqCst);
            assert_eq!(self.at_once.fetch_add(1, Ordering::SeqCst), 0, "one attempt at a time");
            tokio::task::yield_now().await;
            self.at_once.fetch_sub(1, Ordering::SeqCst);
            let far = *self.far.lock().unwrap();
            let (here, there) = duplex(1 << 16);
            match far {
                Far::Refuses => return Err(DialError::NoAddress),
                Far::Hangs => std::future::pending().await,
                Far::Silent => self.kept.lock().unwrap().push(there),
                Far::Answers => {
                    let echo: Handler = Arc::new(|body, _| Box::pin(async move { Some(body) }));
                    let handlers = Arc::new(BTreeMap::from([(1, echo)]));
                    let serving = serve(Box::new(there), class, handlers, Arc::new(SystemSpawn));
                    SystemSpawn.task(Box::pin(serving));
                }
            }
            Ok(PeerClient::new(Box::new(here), class, &SystemSpawn))
        })
    }

    fn addresses(&self) -> watch::Receiver<BTreeMap<NodeId, Whereabouts>> {
        self.addresses.subscribe()
    }
}

fn link(fake: &Arc<Fake>) -> Arc<PeerLink> {
    PeerLink::new(&LinkParts {
        node: NodeId(2),
        dial: fake.clone(),
        spawn: Arc::new(SystemSpawn),
        rng: Arc::new(SystemRng),
    })
}

async fn call(link: &Arc<PeerLink>, deadline_ms: u64) -> Result<Bytes, RpcError> {
    let deadline = Duration::from_millis(deadline_ms);
    link.call(Class::Data, 1, Bytes::from_static(b"hi"), deadline).await
}

#[tokio::test]
async fn it_connects_on_the_first_call_once_for_many() {
    let fake = Fake::new(Far::Answers);
    let link = link(&fake);
    assert_eq!(fake.dials.load(Ordering::SeqCst), 0);
    assert!(link.is_up(), "nothing bad is known");
    let calls = (0..50).map(|_| call(&link, 5_000));
    for answer in futures_util::future::join_all(calls).await {
        assert_eq!(answer.unwrap(), Bytes::from_static(b"hi"));
    }
    assert_eq!(fake.dials.load(Ordering::SeqCst), 1);
    let other = link.call(Class::Repair, 1, Bytes::new(), Duration::from_secs(5)).await;
    assert!(other.is_ok());
    assert_eq!(fake.dials.load(Ordering::SeqCst), 2, "a class has a connection of its own");
}

#[tokio::test]
async fn repair_calls_beyond_the_limit_wait_for_their_turn() {
    let link = link(&Fake::new(Far::Answers));
    let compare = || link.call(Class::Repair, 1, Bytes::new(), Duration::from_secs(30));
    let calls = (0..3 * limits::CALLS_REPAIR_MAX).map(|_| compare());
    let answers = futures_util::future::join_all(calls).await;
    assert!(answers.iter().all(Result::is_ok), "{answers:?}");
}

fn at(port: u16, boot: u64) -> Whereabouts {
    Whereabouts { at: SocketAddr::from(([127, 0, 0, 1], port)), boot: Boot(boot) }
}

#[tokio::test]
async fn nobody_waits_long_for_a_far_end_that_refuses_and_it_is_found_when_it_moves() {
    found_at_once(at(8, 1)).await;
}

#[tokio::test]
async fn a_restarted_peer_is_found_at_once() {
    found_at_once(at(7, 2)).await;
}

/// The far end refuses until calls no longer wait for it. Then it gets another address, or restarts.
async fn found_at_once(then: Whereabouts) {
    let fake = Fake::new(Far::Refuses);
    fake.addresses.send_replace(BTreeMap::from([(NodeId(2), at(7, 1))]));
    let link = link(&fake);
    let began = Instant::now();
    assert_eq!(call(&link, 60_000).await, Err(RpcError::NotSent));
    assert!(began.elapsed() < Duration::from_secs(30), "not for as long as its deadline");
    // Waits until the pauses between attempts are longer than a call waits: from then on calls end at once.
    while !matches!(&*link.line(Class::Data).state.borrow(), LinkState::Down(next, _)
        if *next > Instant::now() + limits::PEER_WAIT_TIME + Duration::from_millis(200))
    {
        tokio::task::yield_now().await;
    }
    let dials = fake.dials.load(Ordering::SeqCst);
    assert_eq!(call(&link, 60_000).await, Err(RpcError::NotSent));
    assert_eq!(fake.dials.load(Ordering::SeqCst), dials, "nobody was called for it");
    assert!(!link.is_up());
    *fake.far.lock().unwrap() = Far::Answers;
    fake.addresses.send_replace(BTreeMap::from([(NodeId(2), then)]));
    assert!(
        call(&link, 60_000).await.is_ok(),
        "also by whoever calls before the line has heard of it"
    );
    assert!(link.is_up());
}

#[tokio::test]
async fn an_unresponsive_peer_stays_down_while_it_is_dialled_again() {
    let fake = Fake::new(Far::Refuses);
    let link = link(&fake);
    assert_eq!(call(&link, 60_000).await, Err(RpcError::NotSent));
    *fake.far.lock().unwrap() = Far::Hangs;
    let mut state = link.line(Class::Data).state.subscribe();
    let tried = state.wait_for(|state| matches!(state, LinkState::Dialing { .. }));
    tokio::time::timeout(Duration::from_secs(30), tried).await.expect("it is tried").unwrap();
    assert!(!link.is_up());
}

#[tokio::test]
async fn a_far_end_that_fell_silent_is_dropped_and_calls_on_it_are_lost() {
    let fake = Fake::new(Far::Silent);
    let link = link(&fake);
    // A short call proves nothing: the far end has been silent for too short a time.
    assert_eq!(call(&link, 100).await, Err(RpcError::Lost));
    assert!(link.is_up());
    let began = Instant::now();
    let (long, short) = tokio::join!(call(&link, 60_000), call(&link, 2_100));
    assert_eq!((long, short), (Err(RpcError::Lost), Err(RpcError::Lost)));
    assert!(began.elapsed() < Duration::from_secs(50), "the long call ends with the connection");
    *fake.far.lock().unwrap() = Far::Answers;
    assert!(call(&link, 5_000).await.is_ok());
}

#[tokio::test]
async fn a_node_that_nobody_names_any_more_is_not_dialled_until_it_returns() {
    let fake = Fake::new(Far::Refuses);
    let name = |at: Option<Whereabouts>| {
        fake.addresses.send_replace(at.map(|at| (NodeId(2), at)).into_iter().collect());
    };
    name(Some(at(7, 1)));
    let link = link(&fake);
    assert_eq!(call(&link, 60_000).await, Err(RpcError::NotSent));
    name(None);
    let line = link.line(Class::Data);
    let ends = async {
        while line.begun.load(Ordering::Acquire) {
            tokio::task::yield_now().await;
        }
    };
    tokio::time::timeout(Duration::from_secs(30), ends).await.expect("its line ends");
    *fake.far.lock().unwrap() = Far::Answers;
    name(Some(at(8, 1)));
    assert!(link.is_up(), "else nobody would call it");
    assert!(call(&link, 60_000).await.is_ok());
}
