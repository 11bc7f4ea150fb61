//! The SQS API.

pub mod action;
mod batch;
mod call;
pub mod dispatch;
pub mod error;
mod json;
mod query;
mod queue_attributes;
mod queues;
mod receive;
mod settle;
