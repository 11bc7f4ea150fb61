//! One connection: handshake, protocol, requests, end.

use super::answers::AnswerBody;
use super::http2::Http2Connection;
use super::io::{Answering, Guarded, Refuse};
use super::upgraded::Upgrades;
use super::{App, Options, refusal, tls};
use bytes::Bytes;
use futures_util::FutureExt as _;
use http_body_util::BodyExt as _;
use http_body_util::combinators::BoxBody;
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::{TokioIo, TokioTimer};
use poem::endpoint::DynEndpoint;
use poem::http::header::{CONNECTION, HeaderName, HeaderValue};
use poem::http::uri::Scheme;
use poem::http::{Method, Version};
use poem::web::{LocalAddr, RemoteAddr};
use poem::{Addr, Body, Request};
use std::convert::Infallible;
use std::future::Future;
use std::io;
use std::net::SocketAddr;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::time::Duration;
use tertulia_base::connections::Admitted;
use tertulia_base::memory::Account;
use tertulia_base::seams::{ByteStream, Spawn};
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
struct OpenConnection(Arc<Admitted>);

impl OpenConnection {
    fn new(admitted: Arc<Admitted>) -> Arc<Self> {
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
        admitted: Arc<Admitted>,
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
        let (door, place) = (self.clone(), place.clone());
        let service = service_fn(move |request: hyper::Request<Incoming>| {
            // Shared with an upgraded connection, whose bytes are no header either.
            let began = Arc::new(answering.begin());
            let hold = Arc::new((place.clone(), place.0.busy(), began.clone()));
            let (upgrades, busy) = (Upgrades { door: door.clone(), hold }, place.0.busy());
            let request = request.map(|body| body.map_err(io::Error::other).boxed().into());
            let answer = door.clone().answer(request, far, Some(upgrades));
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
        let door = self.clone();
        let answer = move |request| {
            let (answer, busy) = (door.clone().answer(request, far, None), place.0.busy());
            answer.map(|answer| answer.map(|body| AnswerBody::new(body, (busy, None))))
        };
        let opening = Http2Connection::open(self, stream, answer);
        let (connection, silence) =
            tokio::time::timeout(self.options.header_time, opening).await??;
        tokio::select! {
            biased;
            ended = self.drive(connection, Some(&place.0), Http2Connection::end_gracefully) => ended,
            () = silence => Err("the client answers no ping".into()),
        }
    }

    /// Drives a connection to its end, its graceful end on `stop`, or until it is cut. `watched`: the
    /// connection also ends when it is idle; hyper sees to that only in HTTP/1.1.
    async fn drive<C, E>(
        &self,
        connection: C,
        watched: Option<&Admitted>,
        graceful: impl FnOnce(Pin<&mut C>),
    ) -> Ended
    where
        C: Future<Output = Result<(), E>>,
        E: std::error::Error + Send + Sync + 'static,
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

    /// No `async fn`: its future would have room for the request in each of its forms.
    fn answer(
        self: Arc<Self>,
        request: hyper::Request<Body>,
        far: SocketAddr,
        upgrades: Option<Upgrades>,
    ) -> impl Future<Output = hyper::Response<BoxBody<Bytes, io::Error>>> {
        let is_http2 = request.version() == Version::HTTP_2;
        let local = LocalAddr(Addr::SocketAddr(self.local));
        let remote = RemoteAddr(Addr::SocketAddr(far));
        let scheme = if self.tls.is_some() { Scheme::HTTPS } else { Scheme::HTTP };
        let (head, body) = request.into_parts();
        let mut request = Request::from_parts((head, local, remote, scheme).into(), body);
        if let Some(upgrades) = upgrades {
            request.set_data(upgrades);
        }
        if let Some(refused) = refusal::judge(&request, self.options.header_bytes_max) {
            request.set_data(refused);
        }
        let is_head = request.method() == Method::HEAD;
        async move {
            let answered = DynEndpoint::call(&*self.app, request).await;
            let mut response = answered.unwrap_or_else(poem::Error::into_response);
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
}

const KEEP_ALIVE: HeaderName = HeaderName::from_static("keep-alive");

pub(super) type ClientStream = Guarded<Box<dyn ByteStream>>;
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
