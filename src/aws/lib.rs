//! The adapter for AWS clients. [`sqs`] describes how a request passes through it.
//!
//! This crate translates between the AWS protocols and the broker. It must not keep state, or call
//! the handlers of the REST API.
#![forbid(unsafe_code)]
#![cfg_attr(not(test), deny(clippy::disallowed_methods, clippy::disallowed_types))]
// A problem is built only once per failed request, so boxing it would gain nothing.
#![allow(clippy::result_large_err)]

mod attributes;
mod batch;
mod call;
pub mod error;
mod signature;
pub mod sqs;
