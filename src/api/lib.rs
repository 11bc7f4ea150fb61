//! The REST API: routes, request validation, error responses, the OpenAPI document, the console, and the HTTP
//! server ([`httpd`]).
//!
//! It must not know about replication or storage, and it makes no decisions of its own: it translates between HTTP
//! and the broker crate.
//!
//! [`httpd`] accepts a connection and calls [`endpoint`]. A request passes `middleware` (deadline, headers,
//! logging), `admission` (authentication, memory quota) and `dispatch`, and reaches a handler in [`resources`],
//! which parses its [`params`] and [`body`]. Every error becomes a [`problem`]. [`spec`] builds the OpenAPI document
//! from the handlers.
#![forbid(unsafe_code)]
#![cfg_attr(not(test), deny(clippy::disallowed_methods, clippy::disallowed_types))]
// A problem is built once per failed request: its size costs nothing that a box would save.
#![allow(clippy::result_large_err)]

mod admission;
pub mod auth;
pub mod body;
mod client_address;
pub mod codes;
mod console;
pub mod context;
mod cors;
mod dispatch;
mod docs;
pub mod dto;
mod exposition;
mod file;
pub mod httpd;
pub mod legacy;
mod lenient;
mod middleware;
pub mod params;
mod parsers;
pub mod problem;
pub mod push;
pub mod readiness;
pub mod resources;
mod running_handler;
mod site;
pub mod spec;
mod startup;
mod trace;

pub use readiness::Readiness;
pub use startup::StartupEndpoint;

use crate::httpd::body::{BodyOptions, BodyReader};
use crate::httpd::in_flight::RequestSlots;
use dispatch::HandlerTable;
use ipnet::IpNet;
use poem::EndpointExt as _;
use poem::endpoint::BoxEndpoint;
use std::sync::Arc;
use tertulia_base::env::{Clock, Rng, Spawn};
use tertulia_base::ids::NodeId;
use tertulia_broker::Broker;
use tokio::sync::watch;

/// Which clients get the metrics without credentials.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MetricsAccess {
    /// Every client.
    All,
    /// Clients on the node's own machine.
    Local,
    /// No client.
    Authenticated,
}

/// What the API is made of.
pub struct ApiDeps {
    /// Answers everything.
    pub broker: Arc<Broker>,
    /// This node, named in problems.
    pub node: NodeId,
    /// Whether this node takes requests.
    pub ready: watch::Receiver<Readiness>,
    /// Writes the metrics in Prometheus' text format.
    pub metrics: Arc<dyn Fn() -> String + Send + Sync>,
    /// Which clients get the metrics without credentials.
    pub metrics_access: MetricsAccess,
    /// Draws request ids.
    pub rng: Arc<dyn Rng>,
    /// The machine's clocks.
    pub clock: Arc<dyn Clock>,
    /// Bytes of a request's body, at most.
    pub max_body_bytes: usize,
    /// Origins of web pages whose scripts may call.
    pub cors_origins: Vec<String>,
    /// Proxies that are believed about where a request comes from.
    pub trusted_proxies: Vec<IpNet>,
    /// Starts tasks and threads.
    pub spawn: Arc<dyn Spawn>,
}

/// What the API is made of, as requests share it.
pub struct ApiState {
    /// Answers everything.
    pub broker: Arc<Broker>,
    /// This node's name in problems.
    pub node: String,
    /// Whether this node takes requests.
    pub ready: watch::Receiver<Readiness>,
    /// Writes the metrics.
    pub metrics: Arc<dyn Fn() -> String + Send + Sync>,
    /// Which clients get the metrics without credentials.
    pub metrics_access: MetricsAccess,
    /// Draws request ids.
    pub rng: Arc<dyn Rng>,
    /// The machine's clocks.
    pub clock: Arc<dyn Clock>,
    /// Bytes of a request's body, at most.
    pub max_body_bytes: usize,
    /// Origins of web pages whose scripts may call.
    pub cors_origins: Vec<String>,
    /// Proxies that are believed about where a request comes from.
    pub trusted_proxies: Vec<IpNet>,
    /// Places for event streams and WebSockets.
    pub push_slots: push::PushSlots,
    parsers: parsers::ParserPool,
}

/// The whole API as one endpoint: it answers everything itself and returns no errors.
#[must_use]
pub fn endpoint(deps: ApiDeps) -> BoxEndpoint<'static> {
    let handlers = HandlerTable::shared();
    endpoint_with(deps, Box::new(|request, route| handlers.call(request, route)))
}

/// The middleware around these handlers.
fn endpoint_with(app: ApiDeps, handlers: middleware::Dispatch) -> BoxEndpoint<'static> {
    let options = BodyOptions { body_bytes_max: app.max_body_bytes, ..BodyOptions::default() };
    let (bodies, spawn) = (BodyReader::new(options, app.spawn.clone()), app.spawn.clone());
    let memory = app.broker.memory.clone();
    let app = ApiState {
        broker: app.broker,
        node: app.node.to_string(),
        ready: app.ready,
        metrics: Arc::new(move || {
            metrics::gauge!("tertulia_http_memory_bytes").set(memory.used_bytes() as f64);
            (app.metrics)()
        }),
        metrics_access: app.metrics_access,
        rng: app.rng,
        clock: app.clock,
        max_body_bytes: app.max_body_bytes,
        cors_origins: app.cors_origins,
        trusted_proxies: app.trusted_proxies,
        push_slots: push::PushSlots::default(),
        parsers: parsers::ParserPool::new(app.spawn),
    };
    middleware::ApiEndpoint {
        app: Arc::new(app),
        bodies,
        slots: RequestSlots::default(),
        handlers,
        spawn,
    }
    .boxed()
}

/// The path of the WebSocket, which the API's own document cannot describe.
const WEBSOCKET_PATH: &str = "/v1/connect";

#[cfg(test)]
#[path = "endpoint_tests.rs"]
mod tests;
