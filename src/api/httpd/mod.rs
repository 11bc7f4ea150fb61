//! The HTTP server: our own accept loop around hyper and h2, driving a poem endpoint.
//!
//! Knows: connections, TLS handshakes, HTTP/1.1 and HTTP/2, the time and the memory a client may
//! take before its request is worth an answer.
//! Must not know: routes, problems, users. Failures leave as typed errors, see [`body`] and
//! [`in_flight`], refused heads as requests that carry a [`head_error::HeadError`]; `api::problem`
//! puts them into words.
//! Way in: [`Httpd::serve`]. Way out: the endpoint, which reads bodies with a [`body::BodyReader`] and takes its slots
//! from [`in_flight::RequestSlots`].

pub mod body;
mod buffers;
mod connection;
mod gzip;
pub mod head_error;
mod heads;
mod http2;
pub mod in_flight;
mod io;
mod response;
mod tls;
pub mod upgrade;

use buffers::ChargedSocket;
use connection::ListenerState;
use ipnet::IpNet;
use poem::Response;
use poem::endpoint::DynEndpoint;
use poem::http::HeaderValue;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;
use tertulia_base::connections::Connections;
use tertulia_base::env::{ByteStream, Listener, Spawn};
use tertulia_base::limits;
use tertulia_base::memory::Memory;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

/// What answers requests. A `poem::endpoint::BoxEndpoint` turns into one.
pub type App = Arc<dyn DynEndpoint<Output = Response>>;

/// What a listener allows its clients.
#[derive(Clone)]
pub struct Options {
    /// The node's memory for clients: the buffers of connections and large heads are charged to it.
    pub memory: Memory,
    /// Open connections, shared by address.
    pub connections_max: usize,
    /// Addresses that stand for many clients, and may take more than one address's share.
    pub proxies: Vec<IpNet>,
    /// Bytes of a request's header; above it the request carries a refusal.
    pub header_bytes_max: usize,
    /// Time for a request's header, from its first byte; for the first request from the
    /// connection's beginning.
    pub header_timeout: Duration,
    /// Time a connection may stay open between two requests.
    pub idle_timeout: Duration,
    /// Time for the TLS handshake.
    pub handshake_timeout: Duration,
    /// Time for which a client may take none of the bytes that are ready for it.
    pub stall_timeout: Duration,
    /// Requests at once on one HTTP/2 connection.
    pub http2_streams_max: u32,
}

impl Default for Options {
    fn default() -> Self {
        Self {
            memory: Memory::default(),
            connections_max: limits::CONNECTIONS_MAX,
            proxies: Vec::new(),
            header_bytes_max: limits::HEADER_BYTES_MAX,
            header_timeout: limits::HEADER_TIMEOUT,
            idle_timeout: limits::IDLE_TIMEOUT,
            handshake_timeout: limits::HANDSHAKE_TIMEOUT,
            // As long as the other direction gets for a body.
            stall_timeout: limits::BODY_TIMEOUT,
            http2_streams_max: limits::HTTP2_STREAMS_MAX,
        }
    }
}

/// The HTTP server.
#[derive(Clone, Copy, Debug)]
pub struct Httpd;

impl Httpd {
    /// Serves until `stop`, then drains: no new connections, idle ones end, running requests have
    /// `grace`, then the rest is cut. Returns when no connection and no request is left.
    /// Without `tls` it speaks plain HTTP.
    pub async fn serve(
        listener: Box<dyn Listener>,
        tls: Option<Arc<rustls::ServerConfig>>,
        endpoint: impl Into<App> + Send,
        options: Options,
        spawn: Arc<dyn Spawn>,
        stop: CancellationToken,
        grace: Duration,
    ) {
        let (tasks, abort) = (TaskTracker::new(), CancellationToken::new());
        let state = Arc::new(ListenerState {
            app: endpoint.into(),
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
        tracing::info!(at = %state.local_addr, connections = tasks.len(), "stopped accepting connections");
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

/// Accepts for ever. Owns the listener: it closes when this is dropped.
async fn accept_loop(listener: Box<dyn Listener>, state: &Arc<ListenerState>) {
    let connections = Connections::new(state.options.connections_max);
    loop {
        let (stream, peer) = accept_with_retry(listener.as_ref()).await;
        let is_proxy =
            state.options.proxies.iter().any(|net| net.contains(&peer.ip().to_canonical()));
        let Some(permit) = connections.admit(peer.ip(), is_proxy) else {
            let reason = "too_many_connections";
            metrics::counter!("tertulia_http_rejected_total", "reason" => reason).increment(1);
            continue;
        };
        let (permit, account) =
            (Arc::new(permit), state.options.memory.connection_account(peer.ip(), is_proxy));
        let Ok(socket) = ChargedSocket::new(stream, permit.clone(), account) else { continue };
        let connection = state.clone().serve(Box::new(socket), peer, permit);
        state.spawn.task(Box::pin(state.tasks.track_future(connection)));
    }
}

const ACCEPT_BACKOFF_MIN: Duration = Duration::from_millis(10);
const ACCEPT_BACKOFF_MAX: Duration = Duration::from_secs(1);

/// The next connection. A failing accept (file descriptors used up, say) is tried again ever more
/// slowly instead of burning a core.
async fn accept_with_retry(listener: &dyn Listener) -> (Box<dyn ByteStream>, SocketAddr) {
    let mut backoff = ACCEPT_BACKOFF_MIN;
    loop {
        match listener.accept().await {
            Ok(accepted) => return accepted,
            Err(error) => {
                metrics::counter!("tertulia_http_rejected_total", "reason" => "accept")
                    .increment(1);
                tracing::warn!(%error, backoff_ms = backoff.as_millis(), "failed to accept a connection");
                tokio::time::sleep(backoff).await;
                backoff = (backoff * 2).min(ACCEPT_BACKOFF_MAX);
            }
        }
    }
}

#[cfg(test)]
mod tests;
