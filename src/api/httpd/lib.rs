//! The HTTP server: a custom accept loop around hyper and h2 that drives a poem endpoint.
//!
//! This crate handles connections, TLS handshakes, HTTP/1.1 and HTTP/2, and limits the time and
//! memory that a client can use before its request reaches a handler. It must not know about
//! routes, problem responses or users. Failures are reported as typed errors (see [`body`] and
//! [`in_flight`]), and rejected heads as requests that carry a [`head_error::HeadError`].
//! `tertulia_api_common::dto::problem` turns both into responses.
//!
//! The entry point is [`Httpd::serve`]. It calls the endpoint, which reads bodies with a
//! [`body::BodyReader`] and acquires slots from [`in_flight::RequestSlots`].
#![forbid(unsafe_code)]
#![cfg_attr(not(test), deny(clippy::disallowed_methods, clippy::disallowed_types))]

pub mod body;
mod buffers;
mod connection;
pub mod connection_data;
pub mod head_error;
mod heads;
mod hpack_table;
mod http2;
pub mod in_flight;
pub mod inbox;
mod io;
mod response;
pub mod stall;
mod tls;
pub mod upgrade;
pub mod uri;

use buffers::ChargedSocket;
use connection::ListenerState;
use ipnet::IpNet;
use poem::Response;
use poem::endpoint::DynEndpoint;
use poem::http::HeaderValue;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;
use tertulia_base::backoff::Backoff;
use tertulia_base::boxed;
use tertulia_base::connections::Connections;
use tertulia_base::env::{ByteStream, Listener, Spawn};
use tertulia_base::limits;
use tertulia_base::memory::Memory;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

/// The endpoint that handles requests. A `poem::endpoint::BoxEndpoint` converts into this type.
pub type App = Arc<dyn DynEndpoint<Output = Response>>;

/// The limits that a listener applies to its clients.
#[derive(Clone)]
pub struct Options {
    /// The node's memory budget for clients. Connection buffers and large request heads are charged
    /// to it.
    pub memory: Memory,
    /// The maximum number of open connections, shared fairly among client addresses.
    pub connections_max: usize,
    /// The addresses of proxies. A proxy represents many clients, so it may exceed the per-address
    /// share of connections.
    pub proxies: Vec<IpNet>,
    /// The TCP peers that may use plain HTTP on a TLS listener.
    pub plain_from: Vec<IpNet>,
    /// The maximum size of a request head. A larger request is marked with a head error.
    pub header_bytes_max: usize,
    /// The time allowed for a request head, measured from its first byte or, for the first request,
    /// from the start of the connection.
    pub header_timeout: Duration,
    /// How long a connection may stay idle between requests.
    pub idle_timeout: Duration,
    /// The time allowed for the TLS handshake.
    pub handshake_timeout: Duration,
    /// How long a client may go without reading any pending response data, unless the response has
    /// a [`stall::StallExemption`].
    pub stall_timeout: Duration,
    /// The maximum number of concurrent requests on one HTTP/2 connection.
    pub http2_streams_max: u32,
}

impl Options {
    fn is_proxy(&self, peer: SocketAddr) -> bool {
        self.proxies.iter().any(|net| net.contains(&peer.ip().to_canonical()))
    }

    fn allows_plain(&self, peer: SocketAddr) -> bool {
        self.plain_from.iter().any(|net| net.contains(&peer.ip().to_canonical()))
    }
}

impl Default for Options {
    fn default() -> Self {
        Self {
            memory: Memory::default(),
            connections_max: limits::CONNECTIONS_MAX,
            proxies: Vec::new(),
            plain_from: Vec::new(),
            header_bytes_max: limits::HEADER_BYTES_MAX,
            header_timeout: limits::HEADER_TIMEOUT,
            idle_timeout: limits::IDLE_TIMEOUT,
            handshake_timeout: limits::HANDSHAKE_TIMEOUT,
            // The same time that a client gets to send a request body.
            stall_timeout: limits::BODY_TIMEOUT,
            http2_streams_max: limits::HTTP2_STREAMS_MAX,
        }
    }
}

/// The HTTP server.
#[derive(Clone, Copy, Debug)]
pub struct Httpd;

impl Httpd {
    /// Serves requests until `stop` fires, then drains: the listener and idle connections are
    /// closed, in-flight requests get `grace` to finish, and the rest are aborted. Returns once no
    /// connections or requests remain. Serves plain HTTP if `tls` is `None`.
    #[boxed]
    pub async fn serve(
        listener: Box<dyn Listener>,
        tls: Option<Arc<rustls::ServerConfig>>,
        endpoint: App,
        options: Options,
        spawn: Arc<dyn Spawn>,
        stop: CancellationToken,
        grace: Duration,
    ) {
        let tasks = TaskTracker::new();
        let abort = CancellationToken::new();
        let state = Arc::new(ListenerState {
            app: endpoint,
            tls: tls.map(tokio_rustls::TlsAcceptor::from),
            keep_alive: HeaderValue::try_from(format!(
                "timeout={}",
                options.idle_timeout.as_secs()
            ))
            .expect("digits are valid in a header value"),
            options,
            local_addr: listener.local_addr(),
            spawn,
            tasks: tasks.clone(),
            stop: stop.clone(),
            abort: abort.clone(),
        });

        let accept_future = accept_loop(listener, &state);
        tokio::select! {
            () = accept_future => {}
            () = stop.cancelled() => {}
        }

        tasks.close();
        tracing::info!(address = %state.local_addr, connections = tasks.len(), "stopped accepting connections");
        if tokio::time::timeout(grace, tasks.wait()).await.is_err() {
            tracing::warn!(
                connections = tasks.len(),
                "grace period expired; aborting remaining connections"
            );
            abort.cancel();
            tasks.wait().await;
        }
    }
}

/// Accepts connections forever. Dropping the future closes the listener.
async fn accept_loop(listener: Box<dyn Listener>, state: &Arc<ListenerState>) {
    let connections = Connections::new(state.options.connections_max);
    loop {
        let (stream, peer) = accept_with_retry(listener.as_ref()).await;
        let is_proxy = state.options.is_proxy(peer);
        let Some(permit) = connections.admit(peer.ip(), is_proxy) else {
            let reason = "too_many_connections";
            metrics::counter!("tertulia_http_rejected_total", "reason" => reason).increment(1);
            continue;
        };

        let permit = Arc::new(permit);
        let account = state.options.memory.connection_account(peer.ip(), is_proxy);
        let Ok(socket) = ChargedSocket::new(stream, permit.clone(), account) else { continue };

        let connection = state.clone().serve(Box::new(socket), peer, permit);
        state.spawn.task(Box::pin(state.tasks.track_future(connection)));
    }
}

const ACCEPT_BACKOFF: Backoff = Backoff::new(Duration::from_millis(10), Duration::from_secs(1));

/// Accepts the next connection. Failures, such as running out of file descriptors, are retried with
/// exponential backoff to avoid a busy loop.
async fn accept_with_retry(listener: &dyn Listener) -> (Box<dyn ByteStream>, SocketAddr) {
    let mut backoff = ACCEPT_BACKOFF;
    loop {
        match listener.accept().await {
            Ok(accepted) => return accepted,
            Err(error) => {
                metrics::counter!("tertulia_http_rejected_total", "reason" => "accept")
                    .increment(1);
                let delay = backoff.next_without_jitter();
                tracing::warn!(%error, backoff_ms = delay.as_millis(), "failed to accept a connection");
                tokio::time::sleep(delay).await;
            }
        }
    }
}

#[cfg(test)]
mod tests;
