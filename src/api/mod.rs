//! Layer 8: the REST API.
//!
//! Knows: HTTP, JSON, the OpenAPI document, and the broker it asks.
//! Must not know: replication, the store, how anything is decided.
//! Way in: the HTTP layer calls [`endpoint`]. Way out: `broker`.
//!
//! A request passes `middleware` (scope, deadline, headers, log) and `admission` (caller, memory), then the
//! router, then a handler of `resources`: `auth` first, then `params`, then the body (`body`, `dto`). What goes
//! wrong anywhere becomes a `problem`. `spec` makes the document from the handlers and its table.

// A problem is built once per failed request: its size costs nothing that a box would save.
#![allow(clippy::result_large_err)]

mod admission;
pub mod auth;
pub mod body;
mod client_address;
pub mod codes;
pub mod context;
mod cors;
mod docs;
pub mod dto;
mod exposition;
pub mod legacy;
mod lenient;
mod middleware;
pub mod params;
mod parsers;
pub mod problem;
pub mod push;
pub mod readiness;
pub mod resources;
mod run_to_end;
mod site;
pub mod spec;
mod starting;
mod trace;

pub use readiness::Readiness;
pub use starting::Starting;

use crate::base::ids::NodeId;
use crate::base::seams::{Clock, Rng, Spawn};
use crate::broker::Broker;
use crate::config::MetricsAccess;
use crate::httpd;
use crate::httpd::body::{BodyOptions, ReadBody};
use crate::httpd::in_flight::CapInFlight;
use ipnet::IpNet;
use poem::endpoint::{BoxEndpoint, make};
use poem::{Endpoint, EndpointExt, IntoEndpoint as _, Request, Response, Route, get};
use poem_openapi::OpenApiService;
use run_to_end::RunToEnd;
use std::sync::Arc;
use tokio::sync::watch;

/// What the API is made of.
pub struct Api {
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
    pub places: push::PushSlots,
    parsers: parsers::Parsers,
}

/// The whole API as one endpoint: it answers everything itself and returns no errors.
#[must_use]
pub fn endpoint(app: Api) -> BoxEndpoint<'static> {
    endpoint_behind(app, |routes| routes)
}

/// The whole API with something between the outermost middleware and the routes (limits of the HTTP layer):
/// the errors it returns become problems too.
#[must_use]
pub fn endpoint_behind(
    app: Api,
    gate: impl FnOnce(BoxEndpoint<'static>) -> BoxEndpoint<'static>,
) -> BoxEndpoint<'static> {
    let service = OpenApiService::new(resources::RESOURCES, spec::TITLE, spec::VERSION);
    let api = Arc::new(service.into_endpoint());
    let others = legacy::routes(docs::routes(Route::new()))
        .at(CONNECT, get(make(push::websocket::connect)))
        .nest("/", api.clone());
    let routes = Router { api, others, index: docs::index().map_to_response().boxed() }.boxed();
    let memory = app.broker.memory.clone();
    let app = ApiState {
        broker: app.broker,
        node: app.node.to_string(),
        ready: app.ready,
        metrics: Arc::new(move || {
            metrics::gauge!("tertulia_http_memory_bytes").set(memory.taken() as f64);
            (app.metrics)()
        }),
        metrics_access: app.metrics_access,
        rng: app.rng,
        clock: app.clock,
        max_body_bytes: app.max_body_bytes,
        cors_origins: app.cors_origins,
        trusted_proxies: app.trusted_proxies,
        places: push::PushSlots::default(),
        parsers: parsers::Parsers::new(app.spawn),
    };
    middleware::Front { inner: gate(routes), app: Arc::new(app) }.boxed()
}

/// The path of the WebSocket, which the API's own document cannot describe.
const CONNECT: &str = "/v1/connect";

/// All routes. Those of messages are asked for thousands of times a second: they are looked up in the
/// API's own table alone.
struct Router {
    api: Arc<BoxEndpoint<'static, Response>>,
    others: Route,
    /// The page at `/`. In `others` the API that is nested there would take its place.
    index: BoxEndpoint<'static, Response>,
}

impl Endpoint for Router {
    type Output = Response;

    async fn call(&self, request: Request) -> poem::Result<Response> {
        let path = request.uri().path();
        if path.starts_with("/v1/") && path != CONNECT {
            return self.api.call(request).await;
        }
        if path == "/" {
            return self.index.call(request).await;
        }
        self.others.call(request).await
    }
}

/// The whole API behind the limits of the HTTP layer, as the node serves it.
#[must_use]
pub fn served(app: Api) -> httpd::App {
    let options = BodyOptions { body_bytes_max: app.max_body_bytes, ..BodyOptions::default() };
    let (bodies, cap) = (ReadBody::new(options, app.spawn.clone()), CapInFlight::default());
    let run = RunToEnd(app.spawn.clone());
    // A slow body costs memory but no slot. A write keeps its slot when its client leaves.
    let gate = |routes: BoxEndpoint<'static>| {
        routes.with(cap).with(run).with(bodies).map_to_response().boxed()
    };
    httpd::App::from(endpoint_behind(app, gate))
}

#[cfg(test)]
#[path = "endpoint_tests.rs"]
mod tests;
