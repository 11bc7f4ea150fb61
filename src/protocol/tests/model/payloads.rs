//! A client subscribes while another publishes, and each replica drops a payload as soon as all readers of
//! its own set are done with it [R36, F23]. That is enough, though the sets of three replicas differ.

use super::{breaks, holds, is_majority};
use stateright::{Model, Property};

const REPLICAS: u8 = 3;
/// Sets of readers: the first has one reader, the second has the new one, too.
const FIRST: u8 = 1;
const SECOND: u8 = 2;

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct World {
    /// The set that each replica has.
    sets: [u8; REPLICAS as usize],
    /// The new reader was told that it has subscribed.
    is_subscribed: bool,
    /// The set that the message was evaluated on; 0: there is none yet.
    evaluated: u8,
    /// The message was published after the subscription was answered.
    is_late: bool,
    /// The replicas that voted for the message, that know it, and where it is open for each reader.
    votes: u8,
    known: u8,
    open: [u8; 2],
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum Act {
    /// The second set comes to a replica.
    Put(u8),
    /// The subscription is answered if a majority has the second set.
    Subscribe,
    /// A replica evaluates a message on its set, and stores it.
    Publish(u8),
    Store(u8),
    /// The first reader is done with the message at a replica.
    Ack(u8),
    /// One replica tells another what it knows.
    Repair(u8, u8),
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum Without {
    Nothing,
    /// A message may be stored that was evaluated on an older set than the replica's.
    Stale,
    /// A message may be stored that was evaluated on a newer set than the replica's.
    Behind,
}

struct Payloads(Without);

impl Payloads {
    fn store(&self, world: &mut World, at: u8) -> Option<()> {
        let (own, bit) = (world.sets[at as usize], 1 << at);
        let is_refused = (own > world.evaluated && self.0 != Without::Stale)
            || (own < world.evaluated && self.0 != Without::Behind);
        if world.evaluated == 0 || is_refused {
            return None;
        }
        world.votes |= bit;
        if world.known & bit == 0 {
            world.known |= bit;
            world.open[0] |= bit;
            // It is kept for readers that it matches and that are in the replica's own set.
            if world.evaluated.min(own) == SECOND {
                world.open[1] |= bit;
            }
        }
        Some(())
    }

    fn repair(&self, world: &mut World, from: u8, to: u8) -> Option<()> {
        let (there, here) = (1 << from, 1 << to);
        // Replicas with different sets of readers tell each other nothing.
        if world.sets[from as usize] != world.sets[to as usize] || world.known & there == 0 {
            return None;
        }
        if world.known & here == 0 {
            // It comes with its payload, for the readers that are not done with it; or as settled.
            world.known |= here;
            for open in &mut world.open {
                *open |= if *open & there != 0 { here } else { 0 };
            }
            return Some(());
        }
        for open in &mut world.open {
            if *open & there == 0 {
                *open &= !here;
            }
        }
        Some(())
    }
}

impl Model for Payloads {
    type State = World;
    type Action = Act;

    fn init_states(&self) -> Vec<World> {
        vec![World {
            sets: [FIRST; REPLICAS as usize],
            is_subscribed: false,
            evaluated: 0,
            is_late: false,
            votes: 0,
            known: 0,
            open: [0; 2],
        }]
    }

    fn actions(&self, _: &World, acts: &mut Vec<Act>) {
        acts.push(Act::Subscribe);
        for at in 0..REPLICAS {
            acts.extend([Act::Put(at), Act::Publish(at), Act::Store(at), Act::Ack(at)]);
            acts.extend((0..REPLICAS).filter(|to| *to != at).map(|to| Act::Repair(at, to)));
        }
    }

    fn next_state(&self, last: &World, act: Act) -> Option<World> {
        let mut world = last.clone();
        match act {
            Act::Put(at) => world.sets[at as usize] = SECOND,
            Act::Subscribe => {
                let has = (0..REPLICAS).filter(|at| world.sets[*at as usize] == SECOND);
                world.is_subscribed |= is_majority(has.map(|at| 1 << at).sum());
            }
            Act::Publish(at) if world.evaluated == 0 => {
                (world.evaluated, world.is_late) = (world.sets[at as usize], world.is_subscribed);
                self.store(&mut world, at)?;
            }
            Act::Store(at) => self.store(&mut world, at)?,
            Act::Ack(at) => world.open[0] &= !(1 << at),
            Act::Repair(from, to) => self.repair(&mut world, from, to)?,
            Act::Publish(_) => return None,
        }
        (world != *last).then_some(world)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        let mut properties = vec![Property::always(KEPT, |_, world: &World| {
            !(world.is_late && is_majority(world.votes)) || is_majority(world.open[1])
        })];
        if self.0 == Without::Nothing {
            properties.push(Property::sometimes(
                "the first reader is done with it everywhere, and the new one is not",
                |_, world: &World| world.is_late && is_majority(world.votes) && world.open[0] == 0,
            ));
        }
        properties
    }
}

const KEPT: &str = "what is published after a subscription is kept for it";

#[test]
fn g2_r36_a_payload_is_dropped_by_each_replicas_own_set() {
    holds("a subscription meets a publish", Payloads(Without::Nothing));
}

#[test]
fn h42_evaluated_on_an_older_set_the_new_reader_loses_it() {
    breaks("the same, older sets taken", Payloads(Without::Stale), KEPT);
}

#[test]
fn f23_kept_by_an_older_set_the_new_reader_loses_it() {
    breaks("the same, newer sets taken", Payloads(Without::Behind), KEPT);
}
