//! The permanent connection: a WebSocket with the subprotocol `tertulia.v1`.

use super::PushSlot;
use super::frames::{self, ConsumerName, FrameResult, Op, Reference};
use super::groups::Groups;
use super::handshake::{PROTOCOL, check, not_a_websocket};
use super::metered::{self, Incoming, Metered};
use super::operations::perform;
use crate::auth::identify;
use crate::context::Here;
use crate::httpd::in_flight::{InFlight, TooManyRequests, Working};
use crate::httpd::upgraded::Upgrades;
use crate::problem::{Problem, from_error};
use futures_util::future::{BoxFuture, join_all};
use futures_util::stream::FuturesUnordered;
use futures_util::{SinkExt as _, StreamExt as _};
use poem::http::StatusCode;
use poem::http::header::{CONNECTION, UPGRADE};
use poem::{OnUpgrade, Request, Response, Upgraded};
use std::collections::BTreeMap;
use tertulia_base::limits;
use tertulia_base::memory::{Account, MemoryFull, Reservation};
use tertulia_base::seams::long_work;
use tertulia_broker::Caller;
use tertulia_broker::messages::consumers::{ConsumerTerms, Handle};
use tertulia_broker::refusal::Refusal;
use tertulia_broker::{Consumer, End, Farewell, FlowControl, ReceivedMessage};
use tokio::io::AsyncWriteExt as _;
use tokio::sync::oneshot;
use tokio::time::{Instant, timeout};
use tokio_tungstenite::WebSocketStream;
use tokio_tungstenite::tungstenite::handshake::derive_accept_key;
use tokio_tungstenite::tungstenite::protocol::CloseFrame;
use tokio_tungstenite::tungstenite::{self, Message, Utf8Bytes};

/// Answers `GET /v1/connect`.
pub async fn connect(request: Request) -> poem::Result<Response> {
    let here = Here::of(&request);
    let key = check(&request)?;
    // Each operation checks by itself whether the scopes of an API key allow it.
    let caller = identify(&request, &here).await?;
    let client = match caller {
        Some(caller) => NewClient::Known(AdmittedCaller::of(caller, &here)?),
        None => {
            let account = here.app.broker.memory.of_stranger(here.address);
            let held =
                metered::reserve(&account).map_err(|full| Problem::from(Refusal::from(full)))?;
            NewClient::Stranger(account, held)
        }
    };
    let (Some(upgrades), Some(slot)) = (request.data::<Upgrades>(), request.data::<InFlight>())
    else {
        return Err(not_a_websocket("header.Upgrade").into());
    };
    let upgrade = request.take_upgrade().map_err(|_| not_a_websocket("header.Upgrade"))?;
    let open = Opening { here, upgrade, slot: slot.clone() };
    upgrades.serve(open.serve(client, upgrades.clone()));
    Ok(Response::builder()
        .status(StatusCode::SWITCHING_PROTOCOLS)
        .header(CONNECTION, "upgrade")
        .header(UPGRADE, "websocket")
        .header("sec-websocket-accept", derive_accept_key(key.as_bytes()))
        .header("sec-websocket-protocol", PROTOCOL)
        .finish())
}

/// A caller, with the place and the memory for its connection.
struct AdmittedCaller {
    caller: Caller,
    place: PushSlot,
    account: Account,
    held: Reservation,
}

impl AdmittedCaller {
    fn of(caller: Caller, here: &Here) -> Result<Self, Problem> {
        let place = here.app.places.take(caller.user, "websocket")?;
        let account = here.app.broker.memory.of_user(caller.user, here.address);
        let held = metered::reserve(&account).map_err(Refusal::from)?;
        Ok(Self { caller, place, account, held })
    }
}

/// The client of a new connection.
enum NewClient {
    Known(AdmittedCaller),
    /// It has to show its credentials in its first frame.
    Stranger(Account, Reservation),
}

/// A connection that is being upgraded.
struct Opening {
    here: Here,
    upgrade: OnUpgrade,
    slot: InFlight,
}

impl Opening {
    async fn serve(self, client: NewClient, tasks: Upgrades) {
        let Ok(Ok(stream)) = timeout(limits::HANDSHAKE_TIME, self.upgrade).await else { return };
        let (AdmittedCaller { caller, place, account, held }, stream) = match client {
            NewClient::Known(admitted) => (admitted, stream),
            NewClient::Stranger(account, held) => {
                let mut socket = Metered::new(stream, account, held).anonymous().await;
                match hello(&mut socket, &self.here).await {
                    Ok(admitted) => (admitted, socket.into_inner().into_inner()),
                    Err(leaving) => return close(&mut socket, leaving).await,
                }
            }
        };
        let stream = Metered::new(stream, account, held);
        let socket = stream.authenticated(self.here.app.max_body_bytes).await;
        let connection = WebSocketSession {
            here: self.here,
            tasks,
            slot: self.slot,
            socket,
            caller,
            consumers: BTreeMap::new(),
            last_consumer: 0,
            pulls: FuturesUnordered::new(),
            retired: Vec::new(),
            operations: FuturesUnordered::new(),
            groups: Groups::default(),
            heard: Instant::now(),
            _place: place,
        };
        connection.run().await;
    }
}

type Socket = WebSocketStream<Metered<Upgraded>>;

/// Why a connection ends.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum CloseReason {
    /// The client closed it; with 1000, as it should.
    Closed {
        well: bool,
    },
    Broken,
    Silent,
    Stopping,
    /// No credentials, or none any more.
    Unauthenticated,
    TooLarge,
    NotText,
    Full,
}

/// The first frame of a client without credentials.
async fn hello(socket: &mut Socket, here: &Here) -> Result<AdmittedCaller, CloseReason> {
    let broker = &here.app.broker;
    let first = async {
        loop {
            match metered::next(socket).await.map(|read| read.map(|(message, _)| message)) {
                Some(Ok(Message::Text(text))) => return Ok(text),
                Some(Ok(Message::Ping(_) | Message::Pong(_))) => {}
                Some(Ok(Message::Close(_))) | None => {
                    return Err(CloseReason::Closed { well: false });
                }
                Some(Ok(_)) => return Err(CloseReason::NotText),
                Some(Err(error)) => return Err(why(&error)),
            }
        }
    };
    let text = tokio::select! {
        text = timeout(limits::HELLO_TIME, first) => text.map_err(|_| CloseReason::Unauthenticated)??,
        () = broker.messages.stopping() => return Err(CloseReason::Stopping),
    };
    let (reference, op) = frames::read(&text);
    let caller = match op {
        Ok(Op::Hello(hello)) => broker
            .access
            .authenticate_bearer(hello.token.as_str(), here.origin())
            .await
            .map_err(Problem::from),
        Ok(_) => Err(crate::problem::no_credentials()),
        Err(problem) => Err(problem),
    };
    let leaving = if caller.is_ok() { CloseReason::Full } else { CloseReason::Unauthenticated };
    let admitted = caller.and_then(|caller| AdmittedCaller::of(caller, here));
    let outcome = admitted.as_ref().map(|_| FrameResult::Done).map_err(|p| signed(p.clone(), here));
    let answer = frames::answer(reference.as_ref(), &outcome);
    let sent = timeout(limits::HELLO_TIME, socket.send(Message::text(answer))).await;
    sent.map_err(|_| CloseReason::Silent)?.map_err(|_| CloseReason::Broken)?;
    admitted.map_err(|_| leaving)
}

fn signed(mut problem: Problem, here: &Here) -> Problem {
    problem.request_id.clone_from(&here.request_id);
    problem.node.clone_from(&here.app.node);
    problem
}

/// What an error of the socket means.
fn why(error: &tungstenite::Error) -> CloseReason {
    match error {
        tungstenite::Error::Capacity(_) => CloseReason::TooLarge,
        tungstenite::Error::Utf8(_) => CloseReason::NotText,
        tungstenite::Error::Io(e) if e.get_ref().is_some_and(|e| e.is::<MemoryFull>()) => {
            CloseReason::Full
        }
        _ => CloseReason::Broken,
    }
}

/// Time for closing.
const CLOSE_TIME: std::time::Duration = std::time::Duration::from_secs(2);

/// Tells the client why the connection ends, and waits a little for it to close its end.
async fn close(socket: &mut Socket, leaving: CloseReason) {
    let words = match leaving {
        // A closed or broken connection takes no reason.
        CloseReason::Closed { .. } | CloseReason::Broken => None,
        CloseReason::Silent => Some((1008, "silent for too long")),
        CloseReason::Stopping => Some((1001, "the node stops")),
        CloseReason::Unauthenticated => Some((4401, "no valid credentials")),
        CloseReason::TooLarge => Some((1009, "the frame is too large")),
        CloseReason::NotText => Some((1003, "frames are JSON texts")),
        CloseReason::Full => Some((1013, "you have your share of this node")),
    };
    let last_words = async {
        if leaving == CloseReason::Stopping {
            let _ = socket.send(Message::text(frames::CLOSING)).await;
        }
        if let Some((code, reason)) = words {
            let frame = CloseFrame { code: code.into(), reason: reason.into() };
            let _ = socket.close(Some(frame)).await;
        }
        while let Some(Ok(_)) = metered::next(socket).await {}
        let _ = socket.get_mut().shutdown().await;
    };
    let _ = timeout(CLOSE_TIME, last_words).await;
}

type Pulled = (u32, Consumer, Result<ReceivedMessage, End>);

/// An open connection.
struct WebSocketSession {
    here: Here,
    tasks: Upgrades,
    slot: InFlight,
    socket: Socket,
    caller: Caller,
    consumers: BTreeMap<u32, Handle>,
    last_consumer: u32,
    /// The consumers that wait for a message.
    pulls: FuturesUnordered<BoxFuture<'static, Pulled>>,
    /// Consumers that get no more messages, with what they left unsettled.
    retired: Vec<Consumer>,
    /// The answers to come.
    operations: FuturesUnordered<BoxFuture<'static, String>>,
    groups: Groups,
    /// When something last came from the client.
    heard: Instant,
    _place: PushSlot,
}

fn pull(name: u32, mut consumer: Consumer) -> BoxFuture<'static, Pulled> {
    Box::pin(async move {
        let pulled = consumer.next().await;
        (name, consumer, pulled)
    })
}

impl WebSocketSession {
    async fn run(mut self) {
        let leaving = match self.talk().await {
            Ok(never) => match never {},
            Err(leaving) => leaving,
        };
        let farewell = match leaving {
            CloseReason::Closed { well: true } => Farewell::HandedBack,
            _ => Farewell::Failed,
        };
        // Consumers that wait for a message are reached by their handles.
        let mut consumers = std::mem::take(&mut self.retired);
        for handle in self.consumers.values() {
            handle.cancel();
        }
        while let Some((_, consumer, pulled)) = self.pulls.next().await {
            if let Ok(message) = pulled {
                consumer.take_back(&message);
            }
            consumers.push(consumer);
        }
        let (operations, socket) = (&mut self.operations, &mut self.socket);
        let released = async {
            // Acknowledgements under way end first: their messages are not to be given back.
            while operations.next().await.is_some() {}
            join_all(consumers.into_iter().map(|consumer| consumer.end(farewell))).await
        };
        tokio::join!(released, close(socket, leaving));
    }

    /// Reads, pushes and answers until it ends.
    async fn talk(&mut self) -> Result<std::convert::Infallible, CloseReason> {
        let broker = self.here.app.broker.clone();
        let mut ticks = tokio::time::interval(limits::CONSUMER_PERIOD);
        ticks.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        let mut pinged = Instant::now();
        loop {
            let has_room = self.operations.len() < limits::CONNECTION_OPERATIONS_MAX;
            tokio::select! {
                () = broker.messages.stopping() => return Err(CloseReason::Stopping),
                _ = ticks.tick() => {
                    self.tidy()?;
                    if pinged.elapsed() >= limits::PING_PERIOD {
                        pinged = Instant::now();
                        self.write(Message::Ping(bytes::Bytes::new())).await?;
                    }
                }
                Some(answer) = self.operations.next() => self.write(Message::text(answer)).await?,
                Some(pulled) = self.pulls.next() => self.pushed(pulled).await?,
                read = metered::next(&mut self.socket), if has_room => self.hear(read).await?,
            }
        }
    }

    /// Checks the credentials and the client's silence, and forgets consumers that are done.
    fn tidy(&mut self) -> Result<(), CloseReason> {
        if !self.here.app.broker.access.is_current(&self.caller) {
            return Err(CloseReason::Unauthenticated);
        }
        if self.heard.elapsed() >= limits::SILENCE_TIME {
            return Err(CloseReason::Silent);
        }
        self.retired.retain(|consumer| consumer.handle().unsettled() > 0);
        Ok(())
    }

    /// Writes one message: while the client takes none, none is made.
    async fn write(&mut self, message: Message) -> Result<(), CloseReason> {
        let began = Instant::now();
        let sent = timeout(limits::BODY_TIME, metered::write(&mut self.socket, message)).await;
        sent.map_err(|_| CloseReason::Silent)?.map_err(|_| CloseReason::Broken)?;
        // A client that took a long message was there, though nothing was read from it meanwhile.
        if began.elapsed() >= limits::CONSUMER_PERIOD {
            self.heard = Instant::now();
        }
        Ok(())
    }

    async fn pushed(&mut self, (name, consumer, pulled): Pulled) -> Result<(), CloseReason> {
        let mut memory = None;
        let text = match pulled {
            Ok(mut message) => {
                memory = message.memory.take();
                self.pulls.push(pull(name, consumer));
                long_work(message.content.size(), || {
                    frames::message(&format!("c{name}"), &message.into())
                })
            }
            Err(end) => {
                self.consumers.remove(&name);
                self.retired.push(consumer);
                match end {
                    End::Stopping => return Err(CloseReason::Stopping),
                    End::Cancelled => return Ok(()),
                    End::Refused(Refusal::Unauthenticated) => {
                        return Err(CloseReason::Unauthenticated);
                    }
                    End::Refused(refusal) => {
                        frames::ended(&format!("c{name}"), &signed(refusal.into(), &self.here))
                    }
                }
            }
        };
        let written = self.write(Message::text(text)).await;
        drop(memory);
        written
    }

    async fn hear(&mut self, read: Incoming) -> Result<(), CloseReason> {
        let read = read.ok_or(CloseReason::Closed { well: false })?;
        let (message, held) = read.map_err(|error| why(&error))?;
        // Pings must not let an unfinished message hold its memory for ever.
        if !self.socket.get_ref().is_mid_message() {
            self.heard = Instant::now();
        }
        match message {
            Message::Close(frame) => {
                let well = frame.is_some_and(|frame| u16::from(frame.code) == 1000);
                Err(CloseReason::Closed { well })
            }
            Message::Text(text) => {
                if !self.here.app.broker.access.is_current(&self.caller) {
                    return Err(CloseReason::Unauthenticated);
                }
                self.operate(text, held).await
            }
            Message::Ping(_) | Message::Pong(_) => Ok(()),
            _ => Err(CloseReason::NotText),
        }
    }

    async fn operate(&mut self, text: Utf8Bytes, held: Reservation) -> Result<(), CloseReason> {
        let parsers = &self.here.app.parsers;
        let (reference, op) = parsers.run(text.len(), move || frames::read(&text)).await;
        let counted = self.here.app.broker.access.count_request(&self.caller);
        let outcome = match counted.map_err(Problem::from).and(op) {
            Ok(Op::Subscribe(wanted)) => self.subscribe(wanted).await,
            Ok(Op::Credit(more)) => self.credit(&more.consumer, more.credit),
            Ok(Op::Unsubscribe(it)) => self.consumer(&it.consumer).map(|handle| {
                handle.cancel();
                FrameResult::Done
            }),
            Ok(Op::Hello(_)) => {
                Err(Problem::invalid("op", "this connection is authenticated", "repeated"))
            }
            Ok(op) => match self.slot.another(self.caller.user) {
                Ok(slot) => {
                    self.begin(reference, op, (held, slot));
                    return Ok(());
                }
                Err(full @ TooManyRequests) => Err(from_error(&full.into())),
            },
            Err(problem) => Err(problem),
        };
        let outcome = outcome.map_err(|problem| signed(problem, &self.here));
        self.write(Message::text(frames::answer(reference.as_ref(), &outcome))).await
    }

    /// Begins what asks the broker's replicas: it runs to its end, also without the connection.
    fn begin(&mut self, reference: Option<Reference>, op: Op, hold: (Reservation, Working)) {
        let (broker, caller) = (self.here.app.broker.clone(), self.caller.clone());
        let (done, result) = oneshot::channel();
        let turn = self.groups.turn(&op);
        self.tasks.run(async move {
            let _turn = turn.come().await;
            // The client was told that the operation took too long: it is not begun any more [R54].
            if done.is_closed() {
                return;
            }
            let outcome = perform(&broker, &caller, op).await;
            let _ = done.send(outcome);
            drop(hold);
        });
        let here = self.here.clone();
        self.operations.push(Box::pin(async move {
            let outcome = match timeout(limits::OPERATION_TIME, result).await {
                Ok(Ok(outcome)) => outcome,
                Ok(Err(_)) => Err(frames::internal()),
                Err(_) => Err(frames::too_late()),
            };
            let outcome = outcome.map_err(|problem| signed(problem, &here));
            frames::answer(reference.as_ref(), &outcome)
        }));
    }

    async fn subscribe(&mut self, wanted: frames::Subscribe) -> Result<FrameResult, Problem> {
        let limit = limits::CONSUMERS_PER_CONNECTION_MAX;
        if self.pulls.len() + self.retired.len() >= limit {
            return Err(Refusal::Quota { what: "consumers of one connection", limit }.into());
        }
        let source = wanted.source().ok_or_else(frames::internal)?;
        let terms = ConsumerTerms {
            source,
            lease_seconds: wanted.lease_seconds,
            window: FlowControl::Credit(usize::try_from(wanted.credit).unwrap_or(0)),
        };
        let consumer = self.here.app.broker.messages.consume(self.caller.clone(), terms).await?;
        self.last_consumer += 1;
        let name = self.last_consumer;
        self.consumers.insert(name, consumer.handle());
        self.pulls.push(pull(name, consumer));
        Ok(FrameResult::Consumer(ConsumerName { consumer: format!("c{name}") }))
    }

    fn consumer(&self, name: &str) -> Result<&Handle, Problem> {
        let number = name.strip_prefix('c').and_then(|number| number.parse().ok());
        let found = number.and_then(|number: u32| self.consumers.get(&number));
        found.ok_or_else(frames::no_consumer)
    }

    fn credit(&self, consumer: &str, credit: i32) -> Result<FrameResult, Problem> {
        self.consumer(consumer)?.add_credit(usize::try_from(credit).unwrap_or(0))?;
        Ok(FrameResult::Done)
    }
}
