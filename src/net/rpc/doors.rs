//! Serves connections from other nodes: accepts, shakes hands, greets, answers calls.

use super::greeting::{Greeting, Myself, NO_CLUSTER, Unwelcome};
use super::{Class, Handler, Whereabouts, serve};
use std::collections::BTreeMap;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;
use tertulia_base::connections::{Admitted, Connections};
use tertulia_base::ids::{Boot, NodeId};
use tertulia_base::limits;
use tertulia_base::seams::{ByteStream, Listener, Spawn};
use tertulia_security::{PeerTls, node_of};
use tokio::sync::watch;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

/// The server for connections from other nodes.
pub struct Doors {
    /// TLS; `None` in a simulation.
    pub tls: Option<PeerTls>,
    /// What this node says of itself.
    pub me: Myself,
    /// What answers calls, by kind.
    pub handlers: Arc<BTreeMap<u16, Handler>>,
    /// What answers calls of nodes that are in no cluster yet.
    pub strangers: Arc<BTreeMap<u16, Handler>>,
    /// Where the other nodes are known to be: connections from there do not compete with those of strangers.
    pub addresses: watch::Receiver<BTreeMap<NodeId, Whereabouts>>,
    /// Runs connections and calls; ends with the node.
    pub spawn: Arc<dyn Spawn>,
}

/// Why a connection was not served.
#[derive(Debug, thiserror::Error)]
enum TurnedAway {
    #[error("the handshake failed: {0}")]
    Handshake(#[from] io::Error),
    #[error(transparent)]
    Unwelcome(#[from] Unwelcome),
    #[error("too many connections")]
    Full,
    #[error("a later start of the same node is connected")]
    Outdated,
}

impl TurnedAway {
    fn reason(&self) -> &'static str {
        match self {
            Self::Handshake(_) => "handshake",
            Self::Unwelcome(_) => "greeting",
            Self::Full => "full",
            Self::Outdated => "outdated",
        }
    }
}

/// One connection per node and class: a newer one replaces the older, whose far end is gone even if its
/// end was not noticed.
type InboundConnections = BTreeMap<Who, (Boot, CancellationToken)>;
/// A node, its class of calls, and whether it is in the cluster: the questions that it asks before it
/// joins must not replace its connection as a member.
type Who = (NodeId, Class, bool);

struct DoorPass {
    doors: Doors,
    guests: Mutex<InboundConnections>,
    said: RefusalLog,
    /// Cancelled when this server ends: its clients connect again, and get the handlers of the next one.
    closed: CancellationToken,
}

/// Refusals that were logged lately. A node that connects again and again, as members do at the address of
/// one whose disk was lost, is logged once in a while.
#[derive(Default)]
struct RefusalLog(Mutex<BTreeMap<(IpAddr, String), Instant>>);

impl RefusalLog {
    fn is_news(&self, from: IpAddr, refused: &TurnedAway) -> bool {
        let mut said = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        said.retain(|_, at| at.elapsed() < SAID_TIME);
        let what = (from, refused.to_string());
        let is_news = said.len() < SAID_MAX && !said.contains_key(&what);
        if is_news {
            said.insert(what, Instant::now());
        }
        is_news
    }
}

const ACCEPT_PAUSE: Duration = Duration::from_millis(100);
/// For how long the same refusal is not logged again.
const SAID_TIME: Duration = Duration::from_secs(60);
/// Refusals logged in that time, at most.
const SAID_MAX: usize = 64;

impl Doors {
    /// Serves incoming connections for ever; when this is dropped, they are closed.
    pub async fn run(self, listener: &dyn Listener) {
        let (guests, said, closed) =
            (Mutex::default(), RefusalLog::default(), CancellationToken::new());
        let inside = Arc::new(DoorPass { doors: self, guests, said, closed });
        let _closes = inside.closed.clone().drop_guard();
        let [of_members, of_strangers] =
            [(); 2].map(|()| Connections::new(limits::PEER_HANDSHAKES_MAX));
        loop {
            match listener.accept().await {
                Ok((stream, from)) => {
                    let handshakes =
                        if inside.is_known(from.ip()) { &of_members } else { &of_strangers };
                    // A handshake is never busy, so the oldest one always makes room.
                    let Some(slot) = handshakes.admit(from.ip(), false) else { continue };
                    inside.doors.spawn.task(Box::pin(inside.clone().receive(stream, from, slot)));
                }
                Err(error) => {
                    tracing::warn!(%error, "no connection of a node accepted");
                    tokio::time::sleep(ACCEPT_PAUSE).await;
                }
            }
        }
    }
}

impl DoorPass {
    /// Whether another node is known to be at an address.
    fn is_known(&self, address: IpAddr) -> bool {
        let is_there = |node: &Whereabouts| node.at.ip().to_canonical() == address.to_canonical();
        self.doors.addresses.borrow().values().any(is_there)
    }

    async fn receive(
        self: Arc<Self>,
        stream: Box<dyn ByteStream>,
        from: SocketAddr,
        slot: Admitted,
    ) {
        let opened = tokio::select! {
            biased;
            opened = self.open(stream) => opened,
            () = slot.evicted() => Err(TurnedAway::Full),
        };
        let opened = opened
            .and_then(|(stream, far)| Stay::begin(&self, &far).map(|stay| (stream, far, stay)));
        drop(slot);
        match opened {
            Ok((stream, far, stay)) => {
                let handlers = match far.cluster {
                    NO_CLUSTER => self.doors.strangers.clone(),
                    _ => self.doors.handlers.clone(),
                };
                let serving = serve(stream, far.class, handlers, self.doors.spawn.clone());
                tokio::select! {
                    () = serving => {}
                    () = stay.replaced.cancelled() => {}
                    () = self.closed.cancelled() => {}
                }
            }
            Err(refused) => {
                let reason = refused.reason();
                metrics::counter!("tertulia_peer_refused_total", "reason" => reason).increment(1);
                if self.said.is_news(from.ip(), &refused) {
                    tracing::warn!(%from, error = %refused, "a connection to this node is refused");
                }
            }
        }
    }

    async fn open(
        &self,
        stream: Box<dyn ByteStream>,
    ) -> Result<(Box<dyn ByteStream>, Greeting), TurnedAway> {
        let (mut stream, shown): (Box<dyn ByteStream>, _) = match &self.doors.tls {
            None => (stream, None),
            Some(tls) => {
                let acceptor = tokio_rustls::TlsAcceptor::from(tls.server_config());
                let shaking = acceptor.accept(stream);
                let slow = |slow: tokio::time::error::Elapsed| io::Error::from(slow);
                let tls = tokio::time::timeout(limits::PEER_CONNECT_TIME, shaking)
                    .await
                    .map_err(slow)??;
                let chain = tls.get_ref().1.peer_certificates();
                let shown = chain.and_then(|chain| chain.first()).and_then(node_of);
                let nobody = || io::Error::other("its certificate names no node");
                let shown = shown.ok_or_else(nobody)?;
                (Box::new(tls), Some(shown))
            }
        };
        let far = self.doors.me.welcome(&mut stream, shown).await?;
        Ok((stream, far))
    }

    fn guests(&self) -> std::sync::MutexGuard<'_, InboundConnections> {
        self.guests.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// A connection that is being served: counted until it ends.
struct Stay {
    inside: Arc<DoorPass>,
    who: Who,
    /// A newer connection took its place.
    replaced: CancellationToken,
}

impl Stay {
    fn begin(inside: &Arc<DoorPass>, far: &Greeting) -> Result<Self, TurnedAway> {
        let who = (far.node, far.class, far.cluster != NO_CLUSTER);
        let replaced = CancellationToken::new();
        {
            let mut guests = inside.guests();
            match guests.get(&who) {
                // A connection of an earlier start of the node arrives late.
                Some((boot, _)) if *boot > far.boot => return Err(TurnedAway::Outdated),
                Some((_, older)) => older.cancel(),
                None if guests.len() >= limits::PEER_CONNECTIONS_MAX => {
                    return Err(TurnedAway::Full);
                }
                None => {}
            }
            guests.insert(who, (far.boot, replaced.clone()));
        }
        metrics::gauge!("tertulia_peer_connections").increment(1.0);
        Ok(Self { inside: inside.clone(), who, replaced })
    }
}

impl Drop for Stay {
    fn drop(&mut self) {
        metrics::gauge!("tertulia_peer_connections").decrement(1.0);
        let mut guests = self.inside.guests();
        // Checked under the lock: the entry of a newer connection stays.
        if !self.replaced.is_cancelled() {
            guests.remove(&self.who);
        }
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use crate::rpc::PeerClient;
    use bytes::Bytes;
    use futures_util::future::BoxFuture;
    use tertulia_base::seams::SystemSpawn;
    use tokio::sync::mpsc;

    /// Accepts what a test hands in.
    struct HandshakeQueue(tokio::sync::Mutex<mpsc::Receiver<(Box<dyn ByteStream>, SocketAddr)>>);

    impl Listener for HandshakeQueue {
        fn accept(&self) -> BoxFuture<'_, io::Result<(Box<dyn ByteStream>, SocketAddr)>> {
            Box::pin(async {
                let next = self.0.lock().await.recv().await;
                next.ok_or_else(|| io::Error::other("the test is over"))
            })
        }

        fn local_addr(&self) -> SocketAddr {
            SocketAddr::from(([127, 0, 0, 1], 1))
        }
    }

    const MEMBER: [u8; 4] = [192, 0, 2, 1];

    fn me(node: u64) -> Myself {
        Myself { cluster: [7; 32], node: NodeId(node), boot: Boot(1) }
    }

    /// Serves as node 1, which knows node 2 to be at `MEMBER`. Returns a way to connect from any address.
    fn serving() -> impl AsyncFn([u8; 4]) -> Box<dyn ByteStream> {
        let echo: Handler = Arc::new(|body, _| Box::pin(async move { Some(body) }));
        let (handlers, spawn) = (Arc::new(BTreeMap::from([(1, echo)])), Arc::new(SystemSpawn));
        let member = Whereabouts { at: (MEMBER, 7421).into(), boot: Boot(1) };
        let addresses = watch::channel(BTreeMap::from([(NodeId(2), member)])).1;
        let strangers = Arc::default();
        let doors = Doors { tls: None, me: me(1), handlers, strangers, addresses, spawn };
        let (connect, accepted) = mpsc::channel(1);
        tokio::spawn(async move { doors.run(&HandshakeQueue(accepted.into())).await });
        async move |from| {
            let (here, there) = tokio::io::duplex(1 << 16);
            connect.send((Box::new(there) as Box<dyn ByteStream>, (from, 1).into())).await.unwrap();
            Box::new(here) as Box<dyn ByteStream>
        }
    }

    /// Time stands still, so no silent connection ends by itself.
    #[tokio::test(start_paused = true)]
    async fn silent_connections_keep_no_node_out() {
        let (connect, began) = (serving(), Instant::now());
        let mut slow_member = connect(MEMBER).await;
        let mut silent = Vec::new();
        for n in 0..4 * limits::PEER_HANDSHAKES_MAX {
            silent.push(connect([10, 0, (n / 256) as u8, n as u8]).await);
        }
        let mut newcomer = connect([10, 9, 9, 9]).await;
        for (node, stream) in [(2, &mut slow_member), (3, &mut newcomer)] {
            me(node).greet(stream, Class::Data, Some(NodeId(1))).await.unwrap();
        }
        assert_eq!(began.elapsed(), Duration::ZERO);
    }

    #[tokio::test]
    async fn a_connection_meant_for_another_node_takes_the_place_of_none() {
        let connect = serving();
        let dial = async |sought| {
            let mut here = connect(MEMBER).await;
            let greeted = me(2).greet(&mut here, Class::Data, Some(NodeId(sought))).await;
            greeted.map(|_| PeerClient::new(here, Class::Data, &SystemSpawn))
        };
        let call = async |client: &PeerClient| {
            client.call(1, Bytes::from_static(b"hello"), Duration::from_secs(5)).await.is_ok()
        };
        let first = dial(1).await.unwrap();
        assert!(call(&first).await);
        // The disk of node 9 was lost, and node 1 began at its address.
        assert!(dial(9).await.is_err());
        assert!(call(&first).await, "the good connection stays");
        let second = dial(1).await.unwrap();
        assert!(call(&second).await && !call(&first).await, "a newer one takes its place");
    }

    #[test]
    fn refused_peers_are_logged_once_each_and_do_not_flood_the_log() {
        let said = RefusalLog::default();
        let from = |last: u8| IpAddr::from([127, 0, 0, last]);
        assert!(said.is_news(from(1), &TurnedAway::Full));
        assert!(!said.is_news(from(1), &TurnedAway::Full));
        assert!(said.is_news(from(1), &TurnedAway::Outdated));
        let told = (2..=255).filter(|last| said.is_news(from(*last), &TurnedAway::Full)).count();
        assert_eq!(told, SAID_MAX - 2);
    }
}
