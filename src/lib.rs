//! Tertulia: a leaderless replicated message broker.
//!
//! A *tertulia* is a gathering where everyone talks and nobody presides. Every node takes any
//! request; a message is acknowledged when a majority of its replicas has it on disk; it is handed
//! out under a lease that a majority granted, and is done with when a majority recorded that.
//! Majorities intersect: that is the whole proof. A node alone is a replica
//! set of one, on the very path that many take.
//!
//! # The house
//! Modules in layers; each may use only lower ones, and those of one layer are strangers to each
//! other. `tests/tidy.rs` enforces it.
//!
//! | layer | modules | what for |
//! | --- | --- | --- |
//! | top | [`cli`] | the command line |
//! | 9 | [`node`], [`bench`] | a running node: the only one who knows all; a load for one, by HTTPS alone |
//! | 8 | [`api`], [`client`] | the REST API and its document; the same API from the client's side |
//! | 7 | [`broker`] | the product's rules: users, rights, queues, send, receive, settle |
//! | 6 | [`replication`] | coordinator, dispatcher, replica: the I/O of streams |
//! | 5 | [`metadata`] | registers and the catalog of what they decided |
//! | 4 | [`store`], [`rpc`], [`membership`], [`httpd`] | the disk (a journal, redb behind it, one writer, group commit); calls between nodes; gossip: who seems alive, and where; the HTTP server |
//! | 3 | [`protocol`] | the rules as pure functions: quorums, leases, streams, records |
//! | 2 | [`message`], [`layout`], [`security`] | envelopes; placement; keys and seals |
//! | 1 | [`crdt`], [`config`], [`telemetry`] | state that merges; settings; logs and metrics |
//! | 0 | [`base`] | ids, names, clocks, limits, and the seams to the outside |
//!
//! `docs/architecture.md` follows a request through these modules and says where to make a change. Marks like
//! `[R20]`, `[F4]` and `[H6]` name rules of the protocol and the failures that they prevent: `docs/protocol.md`
//! has an entry for each. A test that proves one carries its name.
#![forbid(unsafe_code)]
#![cfg_attr(not(test), deny(clippy::disallowed_methods, clippy::disallowed_types))]

pub mod api;
pub mod base;
pub mod bench;
pub mod broker;
pub mod cli;
pub mod client;
pub mod config;
pub mod crdt;
pub mod httpd;
pub mod layout;
pub mod membership;
pub mod message;
pub mod metadata;
pub mod node;
pub mod protocol;
pub mod replication;
pub mod rpc;
pub mod security;
pub mod store;
pub mod telemetry;
