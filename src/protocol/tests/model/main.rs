//! Model checking of the protocol: every order of what two or three nodes and their clients may do, where
//! requests come late, and requests or answers are lost. The models are small, and searched completely.
//!
//! Where a rule is a pure function of the product, the model calls that function and keeps only the state,
//! so that the search covers the code that runs. Each model is searched again with a rule taken out, and
//! must then find the failure that the rule prevents: else the search proves nothing about the rule.
#![allow(clippy::unwrap_used)]

mod batches;
mod births;
mod deletions;
mod forgotten;
mod forgotten_promises;
mod gaps;
mod grants;
mod homes;
mod keyed;
mod keys;
mod leases;
mod moved_rights;
mod names;
mod orphans;
mod payloads;

mod revocations;
mod seats;
mod streams;

use stateright::{Checker as _, HasDiscoveries, Model};
use std::fmt::Debug;
use std::hash::Hash;
use tertulia_base::ids::NodeId;
use tertulia_protocol::layout::view::{View, ViewId};

/// Models are small enough to be searched completely: one with more states than this has to be cut.
const STATES_MAX: usize = 2_000_000;

/// Searches a whole model: its invariants hold, and what should be possible happens.
fn holds<M>(name: &str, model: M)
where
    M: Model + Send + Sync + 'static,
    M::State: Clone + Debug + Hash + PartialEq + Send + Sync,
    M::Action: Clone + Debug + PartialEq,
{
    let found = model.checker().spawn_bfs().join();
    let states = found.unique_state_count();
    println!("model: {name}: {states} states, nothing is broken");
    assert!(states < STATES_MAX, "{states} states");
    found.assert_properties();
}

/// Searches a model without one of its rules: the property that the rule protects is broken.
fn breaks<M>(name: &str, model: M, property: &'static str)
where
    M: Model + Send + Sync + 'static,
    M::State: Clone + Debug + Hash + PartialEq + Send + Sync,
    M::Action: Clone + Debug + PartialEq,
{
    let is_broken = HasDiscoveries::AnyOf([property].into());
    let found = model.checker().finish_when(is_broken).spawn_bfs().join();
    let path = found.discovery(property);
    let steps: Vec<M::Action> = path.expect("it breaks without the rule").into_actions();
    println!("model: {name}: \"{property}\" is broken in {} steps", steps.len());
}

/// The nodes whose bits are set.
fn nodes(bits: u8) -> impl Iterator<Item = NodeId> {
    (0..8).filter(move |at| bits >> at & 1 == 1).map(NodeId)
}

/// Three replicas under one layout.
fn three() -> View {
    View::new(ViewId::NONE, vec![nodes(0b111).collect()])
}

/// Whether these are a majority of three.
fn is_majority(bits: u8) -> bool {
    tertulia_protocol::quorum::reached(&three(), &nodes(bits).collect())
}
