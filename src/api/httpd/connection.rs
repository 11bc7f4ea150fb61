//! The lifecycle of one connection: TLS handshake, protocol detection, requests and shutdown.

use super::connection_data::{ConnectionData, ConnectionDataHandle};
use super::http2::Http2Connection;
use super::io::{GuardedStream, HeadErrorHandler, RequestTracker};
use super::response::ResponseBody;
use super::tls::{self, Transport};
use super::upgrade::ConnectionTasks;
use super::{App, Options, head_error};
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
use tertulia_base::connections::ConnectionPermit;
use tertulia_base::env::{ByteStream, Spawn};
use tertulia_base::limits::HEADER_FIELDS_MAX;
use tertulia_base::memory::Account;
use tertulia_base::wake::poll_when_woken;
use tokio::io::AsyncReadExt as _;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

/// State shared by all connections of a listener.
pub(super) struct ListenerState {
    pub(super) app: App,
    pub(super) tls: Option<tokio_rustls::TlsAcceptor>,
    pub(super) options: Options,
    /// The `Keep-Alive` header value, which advertises the idle timeout to HTTP/1.1 clients.
    pub(super) keep_alive: HeaderValue,
    pub(super) local_addr: SocketAddr,
    pub(super) spawn: Arc<dyn Spawn>,
    /// Tracks connection tasks and HTTP/2 request tasks.
    pub(super) tasks: TaskTracker,
    /// Starts a graceful shutdown: in-flight requests finish, and no new ones are accepted.
    pub(super) stop: CancellationToken,
    /// Aborts all remaining connections and requests.
    pub(super) abort: CancellationToken,
}

/// Holds a connection's permit and counts the connection in the gauge of open connections.
struct ConnectionGuard(Arc<ConnectionPermit>);

impl ConnectionGuard {
    fn new(permit: Arc<ConnectionPermit>) -> Arc<Self> {
        metrics::gauge!("tertulia_http_connections").increment(1.0);
        Arc::new(Self(permit))
    }
}

impl Drop for ConnectionGuard {
    fn drop(&mut self) {
        metrics::gauge!("tertulia_http_connections").decrement(1.0);
    }
}

/// A connection that is ready for its first request.
struct Negotiated {
    protocol: Protocol,
    stream: ClientStream,
    is_tls: bool,
}

impl ListenerState {
    /// Serves a connection until it closes or is evicted in favor of another one.
    pub(super) async fn serve(
        self: Arc<Self>,
        stream: Box<dyn ByteStream>,
        peer: SocketAddr,
        permit: Arc<ConnectionPermit>,
    ) {
        let guard = ConnectionGuard::new(permit);
        tokio::select! {
            biased;
            () = self.serve_protocol(stream, peer, &guard) => {}
            () = poll_when_woken(guard.0.evicted()) => {
                metrics::counter!("tertulia_http_rejected_total", "reason" => "evicted").increment(1);
            }
        }
    }

    async fn serve_protocol(
        self: &Arc<Self>,
        stream: Box<dyn ByteStream>,
        peer: SocketAddr,
        guard: &Arc<ConnectionGuard>,
    ) {
        // A connection that has sent nothing has no request in flight, so shutdown closes it
        // immediately.
        let negotiated = tokio::select! {
            negotiated = self.negotiate(stream, peer) => negotiated,
            () = self.stop.cancelled() => return,
        };

        let result = match negotiated {
            Ok(Negotiated { protocol: Protocol::Http1, stream, is_tls }) => {
                self.serve_http1(stream, peer, is_tls, guard).await
            }
            Ok(Negotiated { protocol: Protocol::Http2, stream, is_tls }) => {
                self.serve_http2(stream, peer, is_tls, guard).await
            }
            Err(error) => {
                let reason = if self.tls.is_some() { "handshake" } else { "silent" };
                metrics::counter!("tertulia_http_rejected_total", "reason" => reason).increment(1);
                Err(error.into())
            }
        };

        if let Err(error) = result {
            tracing::debug!(%peer, error, "client connection failed");
        }
    }

    /// Runs the TLS handshake, if any, and detects the HTTP version.
    async fn negotiate(
        &self,
        stream: Box<dyn ByteStream>,
        peer: SocketAddr,
    ) -> io::Result<Negotiated> {
        let Transport { stream, is_tls, prefix } = match &self.tls {
            Some(acceptor) => {
                let allows_plain = self.options.allows_plain(peer);
                tls::handshake(acceptor, stream, allows_plain, self.options.handshake_timeout)
                    .await?
            }
            None => Transport { stream, is_tls: false, prefix: Vec::new() },
        };

        // hyper's own protocol detection has no timeout, and neither does its wait for the preface
        // after the TLS handshake has negotiated HTTP/2.
        let account = self.options.memory.anonymous_account(peer.ip());
        let detection = detect_protocol(stream, prefix, self.options.stall_timeout, account);
        let (protocol, stream) =
            tokio::time::timeout(self.options.header_timeout, detection).await??;
        Ok(Negotiated { protocol, stream, is_tls })
    }

    async fn serve_http1(
        self: &Arc<Self>,
        mut stream: ClientStream,
        peer: SocketAddr,
        is_tls: bool,
        guard: &Arc<ConnectionGuard>,
    ) -> ConnectionResult {
        let tracker = RequestTracker::default();
        let app = self.app.clone();
        let on_head_error: HeadErrorHandler =
            Box::new(move |builtin| Box::pin(head_error::render_response(app.clone(), builtin)));
        stream.enable_http1_checks(self.options.header_timeout, tracker.clone(), on_head_error);

        // hyper's header timer also runs between requests, so it serves as the idle timeout. The
        // stream enforces `header_timeout` itself.
        let mut builder = http1::Builder::new();
        builder
            .timer(TokioTimer::new())
            .header_read_timeout(self.options.idle_timeout)
            .max_buf_size(self.options.header_bytes_max);

        let state = self.clone();
        let guard = guard.clone();
        let exemptions = stream.exemptions();
        let data = ConnectionData::default();
        let service = service_fn(move |request: hyper::Request<Incoming>| {
            // An upgraded connection shares these guards, so that its traffic is not mistaken for
            // the head of the next request.
            let guards = Arc::new((guard.clone(), guard.0.start_request(), tracker.start()));
            let connection_tasks = ConnectionTasks { state: state.clone(), guards: guards.clone() };

            let request = request.map(|body| body.map_err(io::Error::other).boxed().into());
            let response = state.clone().handle_request(
                request,
                peer,
                is_tls,
                data.handle(),
                Some(connection_tasks),
            );

            let exemptions = exemptions.clone();
            response.map(move |response| {
                exemptions.add_from(&response);
                Ok::<_, Infallible>(response.map(|body| ResponseBody::new(body, guards)))
            })
        });

        let connection = builder.serve_connection(TokioIo::new(stream), service).with_upgrades();
        self.drive(connection, None, http1::UpgradeableConnection::graceful_shutdown).await
    }

    async fn serve_http2(
        self: &Arc<Self>,
        mut stream: ClientStream,
        peer: SocketAddr,
        is_tls: bool,
        guard: &Arc<ConnectionGuard>,
    ) -> ConnectionResult {
        let is_proxy = self.options.is_proxy(peer);
        stream.enable_http2_checks(&self.options.memory.connection_account(peer.ip(), is_proxy));

        let state = self.clone();
        let data = ConnectionData::default();
        let handler = move |request| {
            let response = state.clone().handle_request(request, peer, is_tls, data.handle(), None);
            let request_guard = guard.0.start_request();
            response.map(|response| response.map(|body| ResponseBody::new(body, request_guard)))
        };

        let handshake = Http2Connection::handshake(self, stream, handler);
        let (connection, ping_timeout) =
            tokio::time::timeout(self.options.header_timeout, handshake).await??;

        tokio::select! {
            biased;
            result = self.drive(connection, Some(&guard.0), Http2Connection::graceful_shutdown) => result,
            () = ping_timeout => Err("the client did not respond to a ping".into()),
        }
    }

    /// Drives a connection until it closes or is aborted, and shuts it down gracefully when `stop`
    /// fires. If `idle_permit` is set, an idle connection is shut down too; hyper does that itself
    /// only for HTTP/1.1.
    async fn drive<C, E>(
        &self,
        connection: C,
        idle_permit: Option<&ConnectionPermit>,
        shut_down: impl FnOnce(Pin<&mut C>),
    ) -> ConnectionResult
    where
        C: Future<Output = Result<(), E>>,
        E: std::error::Error + Send + Sync + 'static,
    {
        let idle_for = async |duration| match idle_permit {
            Some(permit) => permit.idle_for(duration).await,
            None => std::future::pending().await,
        };
        let mut connection = pin!(connection);
        let idle_timeout = self.options.idle_timeout;

        tokio::select! {
            result = connection.as_mut() => return Ok(result?),
            () = poll_when_woken(self.stop.cancelled()) => shut_down(connection.as_mut()),
            () = idle_for(idle_timeout) => shut_down(connection.as_mut()),
        }

        // The shutdown has started, so give the requests in flight time to finish.
        tokio::select! {
            result = connection => Ok(result?),
            () = self.abort.cancelled() => Ok(()),
            // A graceful shutdown waits for the client, which may never respond.
            () = idle_for(idle_timeout + self.options.header_timeout) => Ok(()),
        }
    }

    /// Passes a request to the endpoint. This is not an `async fn` because that future would
    /// reserve space for every intermediate form of the request.
    fn handle_request(
        self: Arc<Self>,
        request: hyper::Request<Body>,
        peer: SocketAddr,
        is_tls: bool,
        data: ConnectionDataHandle,
        connection_tasks: Option<ConnectionTasks>,
    ) -> impl Future<Output = hyper::Response<BoxBody<Bytes, io::Error>>> {
        let is_http2 = request.version() == Version::HTTP_2;
        let local_addr = LocalAddr(Addr::SocketAddr(self.local_addr));
        let remote = RemoteAddr(Addr::SocketAddr(peer));
        let scheme = if is_tls { Scheme::HTTPS } else { Scheme::HTTP };
        let (head, body) = request.into_parts();
        let mut request = Request::from_parts((head, local_addr, remote, scheme).into(), body);
        request.set_data(data);
        if let Some(connection_tasks) = connection_tasks {
            request.set_data(connection_tasks);
        }

        if let Some(error) = head_error::validate(&request, self.options.header_bytes_max) {
            request.set_data(error);
            // One byte of HPACK can decode to a whole field, and this request is never charged, so
            // keep only a limited number of fields.
            *request.headers_mut() = request
                .headers()
                .iter()
                .take(HEADER_FIELDS_MAX)
                .map(|(name, value)| (name.clone(), value.clone()))
                .collect();
        }

        let is_head = request.method() == Method::HEAD;
        async move {
            let result = DynEndpoint::call(&*self.app, request).await;
            let mut response = result.unwrap_or_else(poem::Error::into_response);

            // hyper strips the body of a response to HEAD only for HTTP/1.1, so do it for HTTP/2.
            if is_head && is_http2 {
                drop(response.take_body());
            }

            // Advertise the idle timeout. A client that knows it closes first, so its requests
            // never race with our close.
            if !is_http2 && !response.headers().contains_key(CONNECTION) {
                response.headers_mut().insert(KEEP_ALIVE, self.keep_alive.clone());
            }
            response.into()
        }
    }
}

const KEEP_ALIVE: HeaderName = HeaderName::from_static("keep-alive");

pub(super) type ClientStream = GuardedStream<Box<dyn ByteStream>>;
type ConnectionResult = Result<(), Box<dyn std::error::Error + Send + Sync>>;

enum Protocol {
    Http1,
    Http2,
}

const HTTP2_PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";

/// Reads enough bytes to distinguish HTTP/1.1 from HTTP/2, and returns a stream that replays them.
/// `prefix` holds the first byte if it has already been read.
async fn detect_protocol(
    mut stream: Box<dyn ByteStream>,
    mut prefix: Vec<u8>,
    stall_timeout: Duration,
    account: Account,
) -> io::Result<(Protocol, ClientStream)> {
    let protocol = loop {
        let mut buffer = [0; HTTP2_PREFACE.len()];
        let n = stream.read(&mut buffer[prefix.len()..]).await?;
        let offset = prefix.len();
        prefix.extend_from_slice(&buffer[offset..offset + n]);

        if n == 0 || !HTTP2_PREFACE.starts_with(&prefix) {
            break Protocol::Http1;
        }
        if prefix.len() == HTTP2_PREFACE.len() {
            break Protocol::Http2;
        }
    };
    Ok((protocol, GuardedStream::new(Bytes::from(prefix), stream, stall_timeout, account)))
}
