//! A right is revoked while its record moves to another home [R42, F3, G11, R48]. The node that uses the
//! right learns of both late: it knows which home to ask only as well as it knows the layout. And what the
//! new home said before it had copied anything must be too old to count by the time it decides alone.

use super::{breaks, holds, nodes};
use stateright::{Model, Property};
use tertulia_protocol::layout::view::{View, ViewId};
use tertulia_protocol::quorum::{covers, reached};

/// The old home, the new home, and the node that decides on the layout.
const OLD: u8 = 0;
const NEW: u8 = 1;
const LAYOUT: u8 = 2;
/// The node that uses the right. It is no home.
const USER: u8 = 3;
/// After so many ticks an answer is too old to be believed. Greater ages make no difference.
const OLD_AGE: u8 = 2;

/// How far the change of the layout has come.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum Phase {
    Before,
    /// Both homes decide.
    Joint,
    After,
}

impl Phase {
    fn homes(self) -> View {
        let sets: &[u8] = match self {
            Self::Before => &[OLD],
            Self::Joint => &[OLD, NEW],
            Self::After => &[NEW],
        };
        View::new(ViewId::NONE, sets.iter().map(|home| nodes(1 << home).collect()).collect())
    }
}

/// What a node answers: whether the right is revoked, and how far the layout has come.
type Answer = (bool, Phase);

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct World {
    phase: Phase,
    /// The nodes that know of the revocation.
    knowing: u8,
    /// How long ago the revocation was decided.
    decided: Option<u8>,
    is_answered: bool,
    /// How long ago the new home copied what the old one had decided.
    copied: Option<u8>,
    /// How far the layout has come, as the user's node knows.
    known: Phase,
    /// For each other node: how long ago the last question was asked that it has answered.
    heard: [u8; 3],
    /// The question under way: the node that is asked, how long ago that was, and the answer on its way.
    question: Option<(u8, u8, Option<Answer>)>,
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum Act {
    Tick,
    Move,
    /// The new home copies.
    Copy,
    /// The revocation reaches a home.
    Tell(u8),
    /// The revocation is answered.
    Answer,
    Ask(u8),
    Reply,
    Hear,
}

struct MovedRights {
    /// Whether the user's node asks for the layout as often as for the right.
    asks_for_layout: bool,
    /// Whether the new home decides alone only a while after it has copied.
    waits: bool,
}

impl World {
    fn is_believed(&self, asks_for_layout: bool) -> bool {
        let is_recent = |at: u8| self.heard[at as usize] < OLD_AGE;
        let heard = (0..USER).filter(|at| is_recent(*at)).fold(0, |bits, at| bits | 1 << at);
        self.knowing >> USER & 1 == 0
            && (is_recent(LAYOUT) || !asks_for_layout)
            && covers(&self.known.homes(), &nodes(heard).collect())
    }
}

impl Model for MovedRights {
    type State = World;
    type Action = Act;

    fn init_states(&self) -> Vec<World> {
        vec![World {
            phase: Phase::Before,
            knowing: 0,
            decided: None,
            is_answered: false,
            copied: None,
            known: Phase::Before,
            heard: [0; 3],
            question: None,
        }]
    }

    fn actions(&self, _: &World, acts: &mut Vec<Act>) {
        acts.extend([Act::Tick, Act::Move, Act::Copy, Act::Answer, Act::Reply, Act::Hear]);
        acts.extend([OLD, NEW].map(Act::Tell));
        acts.extend((0..USER).map(Act::Ask));
    }

    fn next_state(&self, last: &World, act: Act) -> Option<World> {
        let mut world = last.clone();
        let knows = |at: u8| last.knowing >> at & 1 == 1;
        let older = |age: u8| OLD_AGE.min(age + 1);
        match act {
            Act::Tick => {
                world.heard = world.heard.map(older);
                world.decided = world.decided.map(older);
                world.copied = world.copied.map(older);
                world.question = world.question.map(|(at, age, it)| (at, older(age), it));
            }
            Act::Move => {
                world.phase = match last.phase {
                    Phase::Before => Phase::Joint,
                    Phase::Joint if last.copied? == OLD_AGE || !self.waits => Phase::After,
                    _ => return None,
                }
            }
            Act::Copy if last.phase == Phase::Joint && last.copied.is_none() => {
                world.copied = Some(0);
                world.knowing |= u8::from(knows(OLD)) << NEW;
            }
            Act::Copy => return None,
            Act::Tell(home) => world.knowing |= 1 << home,
            Act::Answer if knows(USER) || last.decided == Some(OLD_AGE) => {
                world.is_answered = last.decided.is_some();
            }
            Act::Answer => return None,
            Act::Ask(at) if last.question.is_none() => world.question = Some((at, 0, None)),
            Act::Ask(_) => return None,
            Act::Reply => {
                let (at, _, answer @ None) = world.question.as_mut()? else { return None };
                *answer = Some((knows(*at), last.phase));
            }
            Act::Hear => {
                let (at, age, answer) = world.question.take()?;
                let (is_gone, phase) = answer?;
                world.knowing |= u8::from(is_gone) << USER;
                world.heard[at as usize] = age;
                if at == LAYOUT {
                    world.known = phase;
                }
            }
        }
        let homes = nodes(world.knowing & !(1 << USER)).collect();
        if world.decided.is_none() && reached(&world.phase.homes(), &homes) {
            world.decided = Some(0);
        }
        (world != *last).then_some(world)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        vec![
            Property::always(GONE, |model: &Self, world: &World| {
                !(world.is_answered && world.is_believed(model.asks_for_layout))
            }),
            Property::sometimes(
                "the right is used by the new layout",
                |model: &Self, world: &World| {
                    world.known == Phase::After && world.is_believed(model.asks_for_layout)
                },
            ),
            Property::sometimes(
                "it is taken by homes that the node has not heard of",
                |_, world: &World| {
                    world.is_answered && world.known == Phase::Before && world.phase == Phase::After
                },
            ),
        ]
    }
}

const GONE: &str = "nobody uses a right whose end was answered, whoever its homes are";

const SOUND: MovedRights = MovedRights { asks_for_layout: true, waits: true };

#[test]
fn g11_a_right_is_gone_though_its_record_has_other_homes() {
    holds("a right whose homes change", SOUND);
}

#[test]
fn f3_a_node_that_does_not_ask_for_the_layout_asks_the_wrong_homes() {
    let model = MovedRights { asks_for_layout: false, ..SOUND };
    breaks("the same, asking only the homes", model, GONE);
}

#[test]
fn r48_what_a_new_home_said_before_it_had_copied_is_no_evidence() {
    let model = MovedRights { waits: false, ..SOUND };
    breaks("the same, where the new home decides alone at once", model, GONE);
}
