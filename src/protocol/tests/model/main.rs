//! Model checking of the protocol: every order of what two or three nodes and their clients may do, where
//! requests come late, and requests or answers are lost. The models are small, and searched completely.
//!
//! Where a rule is a pure function of the product, the model calls that function and keeps only the state,
//! so that the search covers the code that runs. Each model is searched again with a rule taken out, and
//! must then find the failure that the rule prevents: else the search proves nothing about the rule.
#![allow(clippy::unwrap_used)]

mod acceptor_changes;
mod batches;
mod bootstrap;
mod deletions;
mod gaps;
mod key_ops;
mod keyed_sends;
mod lease_ops;
mod leases;
mod lost_promises;
mod moved_permissions;
mod names;
mod orphans;
mod payloads;
mod tombstone_gc;

mod layout_changes;
mod revocations;
mod streams;

use stateright::{Checker as _, HasDiscoveries, Model};
use std::fmt::Debug;
use std::hash::Hash;
use tertulia_base::ids::NodeId;
use tertulia_protocol::layout::view::{View, ViewId};

/// Models are small enough to be searched completely: one with more states than this has to be cut.
const STATES_MAX: usize = 2_000_000;

/// Searches a whole model: its invariants hold, and what should be possible happens.
fn assert_holds<M>(name: &str, model: M)
where
    M: Model + Send + Sync + 'static,
    M::State: Clone + Debug + Hash + PartialEq + Send + Sync,
    M::Action: Clone + Debug + PartialEq,
{
    let checker = model.checker().spawn_bfs().join();
    let states = checker.unique_state_count();
    println!("model: {name}: {states} states, no violations");
    assert!(states < STATES_MAX, "{states} states");
    checker.assert_properties();
}

/// Searches a model without one of its rules: the property that the rule protects is broken.
fn assert_violates<M>(name: &str, model: M, property: &'static str)
where
    M: Model + Send + Sync + 'static,
    M::State: Clone + Debug + Hash + PartialEq + Send + Sync,
    M::Action: Clone + Debug + PartialEq,
{
    let stop_condition = HasDiscoveries::AnyOf([property].into());
    let checker = model.checker().finish_when(stop_condition).spawn_bfs().join();
    let path = checker.discovery(property);
    let steps: Vec<M::Action> =
        path.expect("the property should be violated without the rule").into_actions();
    println!("model: {name}: \"{property}\" is violated in {} steps", steps.len());
}

/// The nodes whose bits are set.
fn nodes(mask: u8) -> impl Iterator<Item = NodeId> {
    (0..8).filter(move |index| mask >> index & 1 == 1).map(NodeId)
}

/// Three replicas under one layout.
fn three_node_view() -> View {
    View::new(ViewId::NONE, vec![nodes(0b111).collect()])
}

/// Whether these are a majority of three.
fn is_majority(mask: u8) -> bool {
    tertulia_protocol::quorum::is_quorum(&three_node_view(), &nodes(mask).collect())
}
