//! Three sends under one key, each through another node [F1, F2, G8]: the first try, its repeat, and
//! another content. Answers are lost, replicas compare what they have, and the message is received and
//! acknowledged. Replicas are the product's own streams; answers are counted as a coordinator counts them.

use super::keys::{CONTENTS, Fact, Keyed, Lease, Said, receive};
use super::streams::{EMPTY, Replica, Streams};
use super::{breaks, holds, is_majority};
use stateright::{Model, Property};
use tertulia_base::rules::Rule;

const REPLICAS: u8 = 3;

/// The answers to a send: replicas that have it, replicas with another content, and whether it was known.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
struct Sent {
    yes: u8,
    other: u8,
    is_duplicate: bool,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct World {
    now: u8,
    replicas: [Replica; REPLICAS as usize],
    sends: [Sent; CONTENTS.len()],
    receives: u8,
    /// The lease under which the message is out, and the replicas that recorded its acknowledgement.
    holder: Option<(Lease, u8)>,
    is_acked: bool,
    came_again: bool,
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum Act {
    Tick,
    /// A replica is asked to store a send; its answer arrives or is lost.
    Store(u8, u8, bool),
    /// A node finds the message, and asks these other replicas for a lease.
    Receive(u8, u8),
    Ack(u8),
    /// A replica compares with another one; the third replica can be asked, or is away.
    Repair(u8, u8, bool),
    Retire(u8),
}

struct Keys {
    sends: u8,
    receives: u8,
    ticks: u8,
    /// Only the coordinator's own replica decides whether a send is a duplicate.
    by_own_word: bool,
    streams: Streams<Keyed>,
}

impl Keys {
    fn run(&self, world: &mut World, at: u8, deed: Keyed) -> Said {
        self.streams.run(&mut world.replicas[at as usize], world.now, deed)
    }

    fn store(&self, world: &mut World, (send, at): (u8, u8), is_heard: bool) -> Option<()> {
        let Sent { yes, other, .. } = world.sends[send as usize];
        // The coordinator's own replica is asked first.
        if (yes | other != 0) == (at == send) || (yes | other) >> at & 1 == 1 {
            return None;
        }
        let said = self.run(world, at, Keyed::Store(send));
        if is_heard || at == send {
            let sent = &mut world.sends[send as usize];
            sent.yes |= u8::from(said.is_yes) << at;
            sent.other |= u8::from(!said.is_yes) << at;
            sent.is_duplicate |= said.was_known && (at == send || !self.by_own_word);
        }
        Some(())
    }

    fn receive(&self, world: &mut World, asked: (u8, u8)) -> Option<()> {
        let number = world.receives;
        let (granted, lease) = receive(|at, deed| self.run(world, at, deed), number, asked)?;
        world.receives += 1;
        if is_majority(granted) {
            world.came_again |= world.is_acked;
            world.holder = Some((lease, 0));
        }
        Some(())
    }

    fn repair(&self, world: &mut World, (at, from): (u8, u8), is_third_there: bool) -> Option<()> {
        let tell = |at: u8| self.run(&mut world.clone(), at, Keyed::Tell).fact;
        let content = |(_, content, ..): Fact| content;
        let (told, third) = (tell(from)?, tell(REPLICAS - at - from).map(content));
        self.run(world, at, Keyed::Hear(told, is_third_there.then_some(third)));
        Some(())
    }

    /// A key is forgotten only when all other replicas have settled the message.
    fn retire(&self, world: &mut World, at: u8) -> Option<()> {
        let mut others = (0..REPLICAS).filter(|other| *other != at);
        let are_done = others.all(|it| self.run(&mut world.clone(), it, Keyed::Tell).is_yes);
        are_done.then(|| _ = self.run(world, at, Keyed::Retire))
    }
}

impl Model for Keys {
    type State = World;
    type Action = Act;

    fn init_states(&self) -> Vec<World> {
        vec![World {
            now: 0,
            replicas: [EMPTY; REPLICAS as usize],
            sends: Default::default(),
            receives: 0,
            holder: None,
            is_acked: false,
            came_again: false,
        }]
    }

    fn actions(&self, world: &World, acts: &mut Vec<Act>) {
        if world.now < self.ticks {
            acts.push(Act::Tick);
        }
        for at in 0..REPLICAS {
            // Requests expire long before a key is forgotten [R54].
            for send in (0..self.sends).filter(|_| world.now == 0) {
                acts.extend([Act::Store(send, at, true), Act::Store(send, at, false)]);
            }
            if world.receives < self.receives {
                let others = (0..8).filter(|others| others >> at & 1 == 0);
                acts.extend(others.map(|others| Act::Receive(at, others)));
            }
            if self.ticks > 0 {
                acts.extend([Act::Ack(at), Act::Retire(at)]);
            }
            for from in (0..REPLICAS).filter(|from| *from != at) {
                acts.push(Act::Repair(at, from, true));
                // The third replica matters only where there are two contents.
                acts.extend((self.sends == 3).then_some(Act::Repair(at, from, false)));
            }
        }
    }

    fn next_state(&self, last: &World, act: Act) -> Option<World> {
        let mut world = last.clone();
        match act {
            Act::Tick => world.now += 1,
            Act::Store(send, at, is_heard) => self.store(&mut world, (send, at), is_heard)?,
            Act::Receive(at, others) => self.receive(&mut world, (at, others))?,
            Act::Ack(at) => {
                let (lease, by) = last.holder?;
                let said = self.run(&mut world, at, Keyed::Ack(lease.0, lease.1, lease.2));
                let by = by | u8::from(said.is_yes) << at;
                world.holder = Some((lease, by));
                world.is_acked |= is_majority(by);
            }
            Act::Repair(at, from, is_third) => self.repair(&mut world, (at, from), is_third)?,
            Act::Retire(at) => self.retire(&mut world, at)?,
        }
        (world != *last).then_some(world)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        fn is_stored(world: &World, send: usize) -> bool {
            is_majority(world.sends[send].yes)
        }
        fn delivered(world: &World) -> Option<u8> {
            world.holder.map(|((.., send), _)| CONTENTS[send as usize])
        }
        vec![
            Property::always(ONE, |_, world: &World| {
                !((is_stored(world, 0) || is_stored(world, 1)) && is_stored(world, 2))
            }),
            Property::always(TRUE, |_, world: &World| {
                let mut stored = (0..CONTENTS.len()).filter(|send| is_stored(world, *send));
                delivered(world).is_none_or(|it| stored.all(|send| CONTENTS[send] == it))
            }),
            Property::always(REFUSED, |_, world: &World| {
                !is_majority(world.sends[2].other) || delivered(world) != Some(CONTENTS[2])
            }),
            Property::always(DUPLICATE, |_, world: &World| {
                let is_new = |send| is_stored(world, send) && !world.sends[send].is_duplicate;
                !(is_new(0) && is_new(1))
            }),
            Property::always(FINAL, |_, world: &World| !world.came_again),
            Property::sometimes("the repeat succeeds alone", |_, world: &World| {
                !is_stored(world, 0) && world.sends[0].yes != 0 && is_stored(world, 1)
            }),
        ]
    }
}

const ONE: &str = "one content is stored under a key";
const TRUE: &str = "what is delivered is what was stored";
const REFUSED: &str = "what is refused is not delivered";
const DUPLICATE: &str = "a repeat is told to be one";
const FINAL: &str = "what is acknowledged does not come again";

/// Three sends under one key, and one receive.
fn race(by_own_word: bool, rule: Option<Rule>) -> Keys {
    Keys { sends: 3, receives: 1, ticks: 0, by_own_word, streams: Streams::new(rule) }
}

/// A send and its repeat; the message is acknowledged, and its key is forgotten.
fn end(rule: Option<Rule>) -> Keys {
    Keys { sends: 2, receives: 2, ticks: 1, by_own_word: false, streams: Streams::new(rule) }
}

#[test]
fn f1_f2_one_content_of_a_key_is_stored_and_delivered() {
    holds("three sends have one key", race(false, None));
}

#[test]
fn h40_without_f2_two_contents_are_stored() {
    breaks("the same without F2", race(false, Some(Rule::KeysBindContent)), ONE);
}

#[test]
fn h40_without_r11_another_content_is_delivered() {
    breaks("the same without R11", race(false, Some(Rule::VotesNameTheContent)), TRUE);
    breaks("the same without R11", race(false, Some(Rule::VotesNameTheContent)), REFUSED);
}

/// The coordinator's replica may have missed the first send: its answer alone is not enough.
#[test]
fn g8_by_the_word_of_one_replica_a_repeat_is_no_duplicate() {
    breaks("the same, one replica's word for it", race(true, None), DUPLICATE);
}

#[test]
fn f1_a_message_is_delivered_once_though_its_key_is_forgotten() {
    holds("a send is repeated, and its key forgotten", end(None));
}

#[test]
fn h16_without_f1_it_comes_again() {
    breaks("the same without F1", end(Some(Rule::KeysWaitForAllReplicas)), FINAL);
}
