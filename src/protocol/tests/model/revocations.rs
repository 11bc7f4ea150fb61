//! A right is revoked at one node while another node uses it [R42, F3, G11]. Both are homes of the record.
//! The product's own functions say what a majority is, and how many homes a node has to hear from.

use super::{breaks, holds, is_majority, nodes, three};
use stateright::{Model, Property};
use tertulia_protocol::quorum::covers;

/// How long a node believes its copy after it has asked, in ticks, and how long a revocation waits for
/// members that do not answer.
const FRESH: u8 = 2;
/// The node that goes on using the right. It asks the other two.
const USER: u8 = 2;

/// A question of the user's node to another.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
struct Question {
    /// When it was asked.
    asked: u8,
    /// The answer on its way: whether the right is revoked.
    answer: Option<bool>,
    is_open: bool,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct World {
    now: u8,
    /// The nodes that know of the revocation.
    knowing: u8,
    /// Since when a majority knows of it.
    since: Option<u8>,
    is_answered: bool,
    questions: [Question; 2],
    /// For each other node: when the last question was asked that it has answered.
    heard: [Option<u8>; 2],
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum Act {
    Tick,
    /// The revocation reaches a node.
    Tell(u8),
    /// The revocation is answered.
    Answer,
    Ask(u8),
    Reply(u8),
    Hear(u8),
}

struct Revocations {
    ticks: u8,
    /// A revocation waits for every member that does not answer, not only for those that seem alive.
    waits_for_all: bool,
}

impl World {
    fn is_believed(&self) -> bool {
        let recent = |at: &u8| {
            self.heard[*at as usize].is_some_and(|asked| self.now.saturating_sub(asked) < FRESH)
        };
        let heard = (0..USER).filter(recent).fold(1 << USER, |bits, at| bits | 1 << at);
        self.knowing >> USER & 1 == 0 && covers(&three(), &nodes(heard).collect())
    }
}

impl Model for Revocations {
    type State = World;
    type Action = Act;

    fn init_states(&self) -> Vec<World> {
        vec![World {
            now: FRESH,
            knowing: 0,
            since: None,
            is_answered: false,
            questions: Default::default(),
            heard: [Some(FRESH); 2],
        }]
    }

    fn actions(&self, world: &World, acts: &mut Vec<Act>) {
        if world.now < self.ticks {
            acts.push(Act::Tick);
        }
        acts.push(Act::Answer);
        acts.extend((0..=USER).map(Act::Tell));
        acts.extend((0..USER).flat_map(|at| [Act::Ask(at), Act::Reply(at), Act::Hear(at)]));
    }

    fn next_state(&self, last: &World, act: Act) -> Option<World> {
        let mut world = last.clone();
        match act {
            Act::Tick => world.now += 1,
            // The revocation begins at the first node.
            Act::Tell(at) if at == 0 || world.knowing & 1 == 1 => world.knowing |= 1 << at,
            Act::Tell(_) => return None,
            Act::Answer => {
                let since = world.since?;
                // The user's node is thought dead.
                let needed = if self.waits_for_all { 0b111 } else { 0b011 };
                let all_know = world.knowing & needed == needed;
                if !all_know && world.now < since + FRESH {
                    return None;
                }
                world.is_answered = true;
            }
            Act::Ask(at) => {
                world.questions[at as usize] =
                    Question { asked: world.now, answer: None, is_open: true };
            }
            Act::Reply(at) => {
                let question = &mut world.questions[at as usize];
                if !question.is_open || question.answer.is_some() {
                    return None;
                }
                question.answer = Some(world.knowing >> at & 1 == 1);
            }
            Act::Hear(at) => {
                let Question { asked, answer, .. } =
                    std::mem::take(&mut world.questions[at as usize]);
                world.knowing |= u8::from(answer?) << USER;
                world.heard[at as usize] = Some(asked);
            }
        }
        if world.since.is_none() && is_majority(world.knowing) {
            world.since = Some(world.now);
        }
        (world != *last).then_some(world)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        vec![
            Property::always(GONE, |_, world: &World| !(world.is_answered && world.is_believed())),
            Property::sometimes("it is answered while a node does not know", |_, world: &World| {
                world.is_answered && world.knowing != 0b111
            }),
            Property::sometimes("the right is used after it was taken", |_, world: &World| {
                world.knowing != 0 && world.is_believed()
            }),
        ]
    }
}

const GONE: &str = "nobody uses a right whose end was answered";

#[test]
fn g11_a_right_is_gone_when_its_end_is_answered() {
    holds("a right is taken away", Revocations { ticks: 6, waits_for_all: true });
}

#[test]
fn h51_a_node_that_is_thought_dead_goes_on() {
    breaks(
        "the same, waiting for the living",
        Revocations { ticks: 6, waits_for_all: false },
        GONE,
    );
}
