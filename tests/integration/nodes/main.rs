//! Tests full nodes and replicas in one process, with real stores and real connections.
#![allow(clippy::unwrap_used)]

mod bootstrap;
mod index_pages;
mod metadata;
mod slow_start;
mod tasks;
mod three_in_process;
mod three_nodes;
