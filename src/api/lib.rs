//! The REST API: routes, request validation, error responses, the OpenAPI document, the console,
//! and the HTTP server ([`httpd`]).
//!
//! This crate only translates between HTTP and the broker crate. It must not know about replication
//! or storage.
//!
//! [`httpd`] accepts a connection and calls [`endpoint`]. A request passes through `middleware`
//! (deadline, headers, `audit`), `admission` (authentication, memory quota) and `dispatch`. It then
//! reaches a handler in [`resources`], which parses its [`params`] and [`body`]. Every error
//! becomes a [`problem`]. [`spec`] builds the OpenAPI document from the handlers. Requests for the
//! SQS API pass through the same middleware, and then through [`sqs`].
#![forbid(unsafe_code)]
#![cfg_attr(not(test), deny(clippy::disallowed_methods, clippy::disallowed_types))]
// A problem is built only once per failed request, so boxing it would gain nothing.
#![allow(clippy::result_large_err)]

mod admission;
mod audit;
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
mod pacing;
pub mod params;
mod parsers;
pub mod problem;
mod problem_names;
pub mod push;
pub mod readiness;
pub mod resources;
mod running_handler;
mod site;
pub mod spec;
pub mod sqs;
mod startup;
mod trace;

pub use readiness::Readiness;
pub use startup::StartupEndpoint;
pub use trace::is_traceparent;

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

/// Specifies which clients can read the metrics without credentials.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MetricsAccess {
    /// Every client.
    All,
    /// Clients on the node's own machine.
    Local,
    /// No client: credentials are always required.
    Authenticated,
}

/// The dependencies and settings of the API.
pub struct ApiDeps {
    pub broker: Arc<Broker>,
    /// This node's id, which is included in error responses.
    pub node: NodeId,
    /// Whether this node accepts requests.
    pub ready: watch::Receiver<Readiness>,
    /// Renders the metrics in the Prometheus text format.
    pub metrics: Arc<dyn Fn() -> String + Send + Sync>,
    pub metrics_access: MetricsAccess,
    /// Generates request ids.
    pub rng: Arc<dyn Rng>,
    pub clock: Arc<dyn Clock>,
    /// The maximum size of a request body.
    pub max_body_bytes: usize,
    /// The origins that may make cross-origin requests.
    pub cors_origins: Vec<String>,
    /// The proxies whose `X-Forwarded-For` header is trusted.
    pub trusted_proxies: Vec<IpNet>,
    pub spawn: Arc<dyn Spawn>,
}

/// The state shared by all requests.
pub struct ApiState {
    pub broker: Arc<Broker>,
    /// This node's id, which is included in error responses.
    pub node: String,
    /// Whether this node accepts requests.
    pub ready: watch::Receiver<Readiness>,
    /// Renders the metrics in the Prometheus text format.
    pub metrics: Arc<dyn Fn() -> String + Send + Sync>,
    pub metrics_access: MetricsAccess,
    /// Generates request ids.
    pub rng: Arc<dyn Rng>,
    pub clock: Arc<dyn Clock>,
    /// The maximum size of a request body.
    pub max_body_bytes: usize,
    /// The origins that may make cross-origin requests.
    pub cors_origins: Vec<String>,
    /// The proxies whose `X-Forwarded-For` header is trusted.
    pub trusted_proxies: Vec<IpNet>,
    /// Limits the number of open event streams and WebSockets.
    pub push_slots: push::PushSlots,
    parsers: parsers::ParserPool,
    pacer: pacing::Pacer,
}

/// Builds the routes, the OpenAPI documents and the console, which takes longer than opening most
/// stores. Call it on another thread during startup. Otherwise the first [`endpoint`] call does it.
pub fn prepare_routes() {
    HandlerTable::shared();
}

/// Builds the endpoint that serves the whole API. The endpoint converts every error to a response,
/// so it never returns `Err`.
#[must_use]
pub fn endpoint(deps: ApiDeps) -> BoxEndpoint<'static> {
    let handlers = HandlerTable::shared();
    endpoint_with(deps, Box::new(|request, route| handlers.call(request, route)))
}

/// Wraps `handlers` in the middleware.
fn endpoint_with(deps: ApiDeps, handlers: middleware::Dispatch) -> BoxEndpoint<'static> {
    let options = BodyOptions { body_bytes_max: deps.max_body_bytes, ..BodyOptions::default() };
    let (bodies, spawn) = (BodyReader::new(options, deps.spawn.clone()), deps.spawn.clone());
    let memory = deps.broker.memory.clone();
    let app = ApiState {
        broker: deps.broker,
        node: deps.node.to_string(),
        ready: deps.ready,
        metrics: Arc::new(move || {
            metrics::gauge!("tertulia_http_memory_bytes").set(memory.used_bytes() as f64);
            (deps.metrics)()
        }),
        metrics_access: deps.metrics_access,
        rng: deps.rng,
        clock: deps.clock,
        max_body_bytes: deps.max_body_bytes,
        cors_origins: deps.cors_origins,
        trusted_proxies: deps.trusted_proxies,
        push_slots: push::PushSlots::default(),
        parsers: parsers::ParserPool::new(deps.spawn),
        pacer: pacing::Pacer::default(),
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

/// The WebSocket path, which is not in the OpenAPI document because OpenAPI cannot describe it.
const WEBSOCKET_PATH: &str = "/v1/connect";

#[cfg(test)]
#[path = "endpoint_tests.rs"]
mod tests;
