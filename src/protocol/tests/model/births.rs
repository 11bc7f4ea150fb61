//! Four addresses and two lists of seeds that overlap [F13]. Operators may give any node either list
//! at any start, and one of them empties a folder: two clusters are never in force at once. What a
//! node does after a round of questions is the product's own decision.

use super::{holds, nodes};
use stateright::{Model, Property};
use std::collections::BTreeSet;
use tertulia_base::ids::NodeId;
use tertulia_protocol::layout::birth::{Birth, BirthReport, BirthRound, BirthState, BirthStep};
use tertulia_protocol::layout::members::Layout;

const ADDRESSES: u8 = 4;
const SEEDS: [[u8; 3]; 2] = [[0, 1, 2], [1, 2, 3]];
/// Added to the number of a node whose folder was emptied: it is a new node.
const ANEW: u8 = 4;

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum Far {
    Waiting,
    /// Its vote, and the nodes that it knows to have voted the same way.
    Voted(u8, u8),
    /// The layout in force, and whether it is a member.
    InForce(u8, bool),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
struct Node {
    id: u8,
    /// Which of the two lists it was given.
    seeds: usize,
    far: Far,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct World {
    nodes: [Node; ADDRESSES as usize],
    was_emptied: bool,
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum Act {
    /// The node at an address hears from those of its seeds that answer.
    Hear(u8, u8),
    /// The node is started again with the other list.
    Restart(u8),
    /// The node is started again with an empty folder.
    Empty(u8),
}

struct Births;

fn layout(members: u8) -> Layout {
    Layout::first(nodes(members).collect())
}

fn bits(layout: &Layout) -> u8 {
    layout.members.iter().fold(0, |bits, node| bits | 1 << node.0)
}

fn seeds(list: usize) -> BTreeSet<String> {
    SEEDS[list].iter().map(u8::to_string).collect()
}

fn standing(far: Far) -> BirthState {
    match far {
        Far::Waiting => BirthState::Waiting,
        Far::Voted(members, _) => BirthState::Voted(layout(members)),
        Far::InForce(members, is_member) => {
            BirthState::InForce { layout: layout(members), is_member }
        }
    }
}

fn shown(node: Node) -> BirthReport {
    says(node, standing(node.far))
}

fn says(node: Node, standing: BirthState) -> BirthReport {
    let (node, seeds) = (NodeId(node.id.into()), seeds(node.seeds));
    BirthReport { node, seeds, standing, version: 0, is_used: false }
}

/// The state of a node after a round in which these addresses answered.
fn hear(world: &World, at: u8, answering: u8) -> Far {
    let node = world.nodes[at as usize];
    let others = || SEEDS[node.seeds].into_iter().filter(|seed| *seed != at);
    let answer = |seed: u8| match answering >> seed & 1 {
        1 => Ok(shown(world.nodes[seed as usize])),
        _ => Err("nobody answers".to_owned()),
    };
    let round: BirthRound = others().map(|seed| (seed.to_string(), answer(seed))).collect();
    let mut birth = Birth::new(shown(node));
    if let Far::Voted(members, heard) = node.far {
        // Votes that it heard of in earlier rounds still count: a vote never changes.
        let earlier = |id: NodeId| {
            Ok(BirthReport { node: id, ..says(node, BirthState::Voted(layout(members))) })
        };
        let _ = birth.hear(&nodes(heard).map(|id| (id.0.to_string(), earlier(id))).collect());
    }
    match (birth.hear(&round), node.far) {
        (BirthStep::Vote(layout), _) => Far::Voted(bits(&layout), 0),
        (BirthStep::Enter { layout, is_member }, _) => Far::InForce(bits(&layout), is_member),
        (BirthStep::Wait(_), Far::Voted(members, heard)) => {
            let with_it = others().filter(|seed| answering >> seed & 1 == 1);
            let with_it = with_it.map(|seed| world.nodes[seed as usize]);
            let with_it =
                with_it.filter(|it| matches!(it.far, Far::Voted(theirs, _) if theirs == members));
            let news = with_it.fold(0, |bits, it| bits | 1 << it.id);
            Far::Voted(members, heard | news & members)
        }
        (BirthStep::Wait(_), far) => far,
    }
}

impl Model for Births {
    type State = World;
    type Action = Act;

    fn init_states(&self) -> Vec<World> {
        // Nodes at the addresses that both lists name begin with the first list.
        let node = |id: u8| Node { id, seeds: usize::from(id == 3), far: Far::Waiting };
        vec![World { nodes: [0, 1, 2, 3].map(node), was_emptied: false }]
    }

    fn actions(&self, _: &World, acts: &mut Vec<Act>) {
        for at in 0..ADDRESSES {
            acts.extend((0..1 << ADDRESSES).map(|answering| Act::Hear(at, answering)));
            // Only the addresses that both lists name can be given either list.
            if (1..3).contains(&at) {
                acts.extend([Act::Restart(at), Act::Empty(at)]);
            }
        }
    }

    fn next_state(&self, last: &World, act: Act) -> Option<World> {
        let mut world = last.clone();
        match act {
            Act::Hear(at, answering) => world.nodes[at as usize].far = hear(last, at, answering),
            Act::Restart(at) => world.nodes[at as usize].seeds ^= 1,
            Act::Empty(at) => {
                if world.was_emptied {
                    return None;
                }
                world.was_emptied = true;
                let node = &mut world.nodes[at as usize];
                *node = Node { id: node.id + ANEW, far: Far::Waiting, ..*node };
            }
        }
        (world != *last).then_some(world)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        vec![
            Property::always("one cluster is in force", |_, world: &World| clusters(world) <= 1),
            Property::sometimes("a cluster is born", |_, world: &World| clusters(world) == 1),
            Property::sometimes("who comes late is no member", |_, world: &World| {
                world.nodes.iter().any(|node| matches!(node.far, Far::InForce(_, false)))
            }),
        ]
    }
}

/// How many different layouts are in force at their members.
fn clusters(world: &World) -> usize {
    let members = world.nodes.iter().filter_map(|node| match node.far {
        Far::InForce(layout, true) => Some(layout),
        _ => None,
    });
    members.collect::<BTreeSet<u8>>().len()
}

#[test]
fn f13_two_clusters_that_overlap_are_not_both_born() {
    holds("two lists of seeds overlap", Births);
}
