//! The routes of the REST API that carry messages: send, publish, receive, settle and browse, as
//! well as event streams and WebSockets ([`push`]).
//!
//! A handler parses the request, calls the broker and builds the response. It must not contain
//! business rules. These routes are apart from `tertulia-api-rest` because only they need full
//! optimization.
#![forbid(unsafe_code)]
#![cfg_attr(not(test), deny(clippy::disallowed_methods, clippy::disallowed_types))]
// A problem is built only once per failed request, so boxing it would gain nothing.
#![allow(clippy::result_large_err)]

pub mod admin;
mod json;
pub mod messages;
pub mod push;
pub mod settlements;
pub mod topic_messages;
