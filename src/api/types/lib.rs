//! The request and response bodies of the REST API, one module per resource.
//!
//! The server and the Rust client share these types, so this crate must not know about the broker,
//! routes or connections. `tertulia-api-common` validates the requests and builds the responses. The doc
//! comments of the bodies are also their descriptions in the OpenAPI document.
//!
//! Requests reject unknown fields. Responses must deserialize whichever release sent them:
//! - Unknown fields are ignored.
//! - A field that may get new values is a string or an [`enums::Open`].
//! - A field that an earlier release lacks is an `Option` or has `#[serde(default)]`.
#![forbid(unsafe_code)]
#![cfg_attr(not(test), deny(clippy::disallowed_methods, clippy::disallowed_types))]

pub mod api_keys;
pub mod backup;
pub mod batch_item;
pub mod browse;
pub mod codes;
pub mod enums;
pub mod failures;
pub mod grants;
pub mod layout;
pub mod lockouts;
pub mod messages;
pub mod move_tasks;
pub mod objects;
pub mod ok_to_stop;
pub mod operations;
pub mod page;
pub mod problem;
pub mod publish;
pub mod queues;
pub mod reservations;
pub mod routing;
pub mod scalars;
pub mod schedules;
#[cfg(feature = "openapi")]
pub mod schemas;
pub mod search;
pub mod sessions;
pub mod settings;
pub mod settlements;
pub mod stats;
pub mod subscriptions;
mod tolerant;
pub mod topics;
pub mod users;
pub mod webhooks;
pub mod workers;

#[cfg(test)]
mod tests;
