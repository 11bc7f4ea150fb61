//! One connection: handshake, protocol, requests, end.

use super::answers::{AnswerBody, until_stalled};
use super::io::{Answering, Guarded, Refuse};
use super::upgraded::Upgrades;
use super::{App, Options, refusal, tls};
use crate::base::connections::Admitted;
use crate::base::limits::HTTP2_WINDOW_BYTES;
use crate::base::memory::Account;
use crate::base::seams::{ByteStream, Spawn};
use bytes::Bytes;
use futures_util::FutureExt as _;
use http_body_util::combinators::BoxBody;
use hyper::body::Incoming;
use hyper::server::conn::{http1, http2};
use hyper::service::service_fn;
use hyper_util::rt::{TokioIo, TokioTimer};
use poem::http::header::{CONNECTION, HeaderName, HeaderValue};
use poem::http::uri::Scheme;
use poem::http::{Method, Version};
use poem::web::{LocalAddr, RemoteAddr};
use poem::{Addr, Endpoint as _, Request};
use std::convert::Infallible;
use std::future::Future;
use std::io;
use std::net::SocketAddr;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::time::Duration;
use tokio::io::AsyncReadExt as _;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

/// What all connections of one listener share.
pub(super) struct Door {
    pub(super) app: App,
    pub(super) tls: Option<tokio_rustls::TlsAcceptor>,
    pub(super) options: Options,
    /// The header that tells HTTP/1.1 clients the idle time.
    pub(super) keep_alive: HeaderValue,
    pub(super) local: SocketAddr,
    pub(super) spawn: Arc<dyn Spawn>,
    /// Connections, and the requests of HTTP/2 connections.
    pub(super) tasks: TaskTracker,
    /// Finish what runs, begin nothing new.
    pub(super) stop: CancellationToken,
    /// End now.
    pub(super) cut: CancellationToken,
}

/// An open connection: counted, and holding one of the listener's places.
struct OpenConnection(Admitted);

impl OpenConnection {
    fn new(admitted: Admitted) -> Arc<Self> {
        metrics::gauge!("tertulia_http_connections").increment(1.0);
        Arc::new(Self(admitted))
    }
}

impl Drop for OpenConnection {
    fn drop(&mut self) {
        metrics::gauge!("tertulia_http_connections").decrement(1.0);
    }
}

impl Door {
    /// Serves one connection until it ends, or has to make room for another one.
    pub(super) async fn serve(
        self: Arc<Self>,
        stream: Box<dyn ByteStream>,
        far: SocketAddr,
        admitted: Admitted,
    ) {
        let place = OpenConnection::new(admitted);
        tokio::select! {
            biased;
            () = self.talk(stream, far, &place) => {}
            () = place.0.evicted() => {
                metrics::counter!("tertulia_http_refused_total", "reason" => "evicted").increment(1);
            }
        }
    }

    async fn talk(
        self: &Arc<Self>,
        stream: Box<dyn ByteStream>,
        far: SocketAddr,
        place: &Arc<OpenConnection>,
    ) {
        // Before its first bytes a connection has asked for nothing: a stop ends it at once.
        let opened = tokio::select! {
            opened = self.open(stream, far) => opened,
            () = self.stop.cancelled() => return,
        };
        let ended = match opened {
            Ok((Protocol::Http1, stream)) => self.serve_http1(stream, far, place).await,
            Ok((Protocol::Http2, stream)) => self.serve_http2(stream, far, place).await,
            Err(error) => {
                let reason = if self.tls.is_some() { "handshake" } else { "silent" };
                metrics::counter!("tertulia_http_refused_total", "reason" => reason).increment(1);
                Err(error.into())
            }
        };
        if let Err(error) = ended {
            tracing::debug!(%far, error, "the connection broke");
        }
    }

    async fn open(
        &self,
        stream: Box<dyn ByteStream>,
        far: SocketAddr,
    ) -> io::Result<(Protocol, ClientStream)> {
        let stream = match &self.tls {
            Some(acceptor) => {
                tls::shake_hands(acceptor, stream, self.options.handshake_time).await?
            }
            None => stream,
        };
        // hyper's own look at the first bytes has no time limit, and with HTTP/2 agreed on in the
        // handshake it waits for the preface without one.
        let stranger = self.options.memory.of_stranger(far.ip());
        let first = first_bytes(stream, self.options.stall_time, stranger);
        tokio::time::timeout(self.options.header_time, first).await?
    }

    async fn serve_http1(
        self: &Arc<Self>,
        mut stream: ClientStream,
        far: SocketAddr,
        place: &Arc<OpenConnection>,
    ) -> Ended {
        let answering = Answering::default();
        let app = self.app.clone();
        let refuse: Refuse = Box::new(move |bare| Box::pin(refusal::answer(app.clone(), bare)));
        stream.watch_headers(self.options.header_time, answering.clone(), refuse);
        let mut builder = http1::Builder::new();
        builder
            .timer(TokioTimer::new())
            .header_read_timeout(self.options.idle_time)
            .max_buf_size(self.options.header_bytes_max);
        let (door, scheme) = (self.clone(), self.scheme());
        let place = place.clone();
        let service = service_fn(move |r| {
            // Shared with an upgraded connection, whose bytes are no header either.
            let began = Arc::new(answering.begin());
            let hold = Arc::new((place.clone(), place.0.busy(), began.clone()));
            let (upgrades, busy) = (Upgrades { door: door.clone(), hold }, place.0.busy());
            let answer = door.clone().answer(r, far, scheme.clone(), Some(upgrades));
            answer.map(|answer| {
                Ok::<_, Infallible>(answer.map(|body| AnswerBody::new(body, (busy, Some(began)))))
            })
        });
        let connection = builder.serve_connection(TokioIo::new(stream), service).with_upgrades();
        self.drive(connection, None, http1::UpgradeableConnection::graceful_shutdown).await
    }

    async fn serve_http2(
        self: &Arc<Self>,
        mut stream: ClientStream,
        far: SocketAddr,
        place: &Arc<OpenConnection>,
    ) -> Ended {
        stream.watch_frames();
        let mut builder = http2::Builder::new(Executor(self.clone()));
        // Up to twice the bound there is an answer with a body, above it a bare one.
        let header_bytes_max = self.options.header_bytes_max.saturating_mul(2);
        let header_bytes_max = u32::try_from(header_bytes_max).unwrap_or(u32::MAX);
        builder
            .timer(TokioTimer::new())
            .max_concurrent_streams(self.options.http2_streams_max)
            .max_header_list_size(header_bytes_max)
            .initial_connection_window_size(HTTP2_WINDOW_BYTES)
            .keep_alive_interval(HTTP2_PING_PERIOD)
            .keep_alive_timeout(HTTP2_PING_TIME);
        let (door, scheme) = (self.clone(), self.scheme());
        let service = service_fn(move |r| {
            let (answer, busy) =
                (door.clone().answer(r, far, scheme.clone(), None), place.0.busy());
            answer.map(|it| Ok::<_, Infallible>(it.map(|body| AnswerBody::new(body, (busy, None)))))
        });
        let connection = builder.serve_connection(TokioIo::new(stream), service);
        self.drive(connection, Some(&place.0), http2::Connection::graceful_shutdown).await
    }

    /// Drives a connection to its end, its graceful end on `stop`, or until it is cut. `watched`: the
    /// connection also ends when it is idle; hyper sees to that only in HTTP/1.1.
    async fn drive<C>(
        &self,
        connection: C,
        watched: Option<&Admitted>,
        graceful: impl FnOnce(Pin<&mut C>),
    ) -> Ended
    where
        C: Future<Output = hyper::Result<()>>,
    {
        let idle_for = async |time| match watched {
            Some(admitted) => admitted.idle_for(time).await,
            None => std::future::pending().await,
        };
        let (mut connection, idle_time) = (pin!(connection), self.options.idle_time);
        tokio::select! {
            ended = connection.as_mut() => return Ok(ended?),
            () = self.stop.cancelled() => graceful(connection.as_mut()),
            () = idle_for(idle_time) => graceful(connection.as_mut()),
        }
        tokio::select! {
            ended = connection => Ok(ended?),
            () = self.cut.cancelled() => Ok(()),
            // A graceful end waits for the client, which may never answer.
            () = idle_for(idle_time + self.options.header_time) => Ok(()),
        }
    }

    fn scheme(&self) -> Scheme {
        if self.tls.is_some() { Scheme::HTTPS } else { Scheme::HTTP }
    }

    async fn answer(
        self: Arc<Self>,
        request: hyper::Request<Incoming>,
        far: SocketAddr,
        scheme: Scheme,
        upgrades: Option<Upgrades>,
    ) -> hyper::Response<BoxBody<Bytes, io::Error>> {
        let is_http2 = request.version() == Version::HTTP_2;
        let local = LocalAddr(Addr::SocketAddr(self.local));
        let remote = RemoteAddr(Addr::SocketAddr(far));
        let mut request = Request::from((request, local, remote, scheme));
        if let Some(upgrades) = upgrades {
            request.set_data(upgrades);
        }
        if let Some(refused) = refusal::judge(&request, self.options.header_bytes_max) {
            request.set_data(refused);
        }
        let is_head = request.method() == Method::HEAD;
        let mut response = self.app.get_response(request).await;
        // hyper sees to that only in HTTP/1.1.
        if is_head && is_http2 {
            drop(response.take_body());
        }
        // A client that knows the idle time closes first, so none of its requests crosses the closing.
        if !is_http2 && !response.headers().contains_key(CONNECTION) {
            response.headers_mut().insert(KEEP_ALIVE, self.keep_alive.clone());
        }
        response.into()
    }
}

const KEEP_ALIVE: HeaderName = HeaderName::from_static("keep-alive");
/// How often a silent HTTP/2 client is pinged.
const HTTP2_PING_PERIOD: Duration = Duration::from_secs(20);
/// How long the client has to answer the ping.
const HTTP2_PING_TIME: Duration = Duration::from_secs(10);

type ClientStream = Guarded<Box<dyn ByteStream>>;
type Ended = Result<(), Box<dyn std::error::Error + Send + Sync>>;

enum Protocol {
    Http1,
    Http2,
}

const HTTP2_PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";

/// Reads until the bytes tell HTTP/1.1 from HTTP/2, and puts them back.
async fn first_bytes(
    mut stream: Box<dyn ByteStream>,
    stall_time: Duration,
    stranger: Account,
) -> io::Result<(Protocol, ClientStream)> {
    let mut seen = Vec::with_capacity(HTTP2_PREFACE.len());
    let protocol = loop {
        let mut rest = [0; HTTP2_PREFACE.len()];
        let n = stream.read(&mut rest[seen.len()..]).await?;
        let at = seen.len();
        seen.extend_from_slice(&rest[at..at + n]);
        if n == 0 || !HTTP2_PREFACE.starts_with(&seen) {
            break Protocol::Http1;
        }
        if seen.len() == HTTP2_PREFACE.len() {
            break Protocol::Http2;
        }
    };
    Ok((protocol, Guarded::new(Bytes::from(seen), stream, stall_time, stranger)))
}

/// Runs the requests of an HTTP/2 connection as tasks of their own, counted and cut like the connection.
#[derive(Clone)]
struct Executor(Arc<Door>);

impl<F: Future<Output = ()> + Send + 'static> hyper::rt::Executor<F> for Executor {
    fn execute(&self, request: F) {
        let (cut, stall_time) = (self.0.cut.clone(), self.0.options.stall_time);
        // Each future that takes the request over would otherwise hold a copy of it.
        let request = Box::pin(request);
        let task = async move {
            tokio::select! {
                () = until_stalled(request, stall_time) => {}
                () = cut.cancelled() => {}
            }
        };
        self.0.spawn.task(Box::pin(self.0.tasks.track_future(task)));
    }
}
