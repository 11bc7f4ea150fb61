//! A key is used again when its window is over [F1]. A replica may have missed the end of the first
//! message: what waits there is not the second message, and must not count as a copy of it.

use super::keys::{ANEW, Keyed, Lease, Said, receive};
use super::streams::{EMPTY, Replica, Streams};
use super::{breaks, holds, is_majority};
use stateright::{Model, Property};

const REPLICAS: u8 = 3;
const RECEIVES: u8 = 1;

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct World {
    now: u8,
    replicas: [Replica; REPLICAS as usize],
    /// The replicas that say that they have the second message, and those that have an earlier one.
    yes: u8,
    earlier: u8,
    is_sent: bool,
    receives: u8,
    /// The lease under which the message is out, and the replicas that recorded its acknowledgement.
    holder: Option<(Lease, u8)>,
    /// The lease of the first message, if a majority recorded its acknowledgement. Copies of that request
    /// which come after the second send do not end the second message.
    late: Option<Lease>,
    /// The message that was sent last is acknowledged, or may be.
    is_over: bool,
    /// The replica whose disk is lost. A new one copies before it votes, which is not searched here.
    lost: Option<u8>,
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum Act {
    Tick,
    /// A replica is asked to store the second message; its answer is heard or lost.
    Store(u8, bool),
    /// A node finds a message, and asks these other replicas for a lease.
    Receive(u8, u8),
    Ack(u8),
    Late(u8),
    Repair(u8, u8),
    Retire(u8),
    LoseDisk(u8),
}

struct Reused {
    /// Any message that waits under the key counts as the second one.
    counts_any: bool,
    streams: Streams<Keyed>,
}

impl Reused {
    fn run(&self, world: &mut World, at: u8, deed: Keyed) -> Said {
        self.streams.run(&mut world.replicas[at as usize], world.now, deed)
    }

    fn store(&self, world: &mut World, at: u8, is_heard: bool) -> Option<()> {
        if world.now == 0 || (world.yes | world.earlier) >> at & 1 == 1 {
            return None;
        }
        if !world.is_sent {
            // An acknowledgement of the first message that only a minority has may end the second one, too.
            world.is_over &= world.late.is_none();
            world.holder = world.holder.filter(|_| world.late.is_none());
            world.is_sent = true;
        }
        let said = self.run(world, at, Keyed::Store(ANEW));
        if is_heard {
            world.yes |= u8::from(said.is_yes) << at;
            world.earlier |= u8::from(said.is_earlier) << at;
        }
        Some(())
    }

    fn is_open(&self, world: &World) -> bool {
        let is_open = |at| !self.run(&mut world.clone(), at, Keyed::Tell).is_yes;
        (0..REPLICAS).filter(|at| world.lost != Some(*at)).any(is_open)
    }
}

impl Model for Reused {
    type State = World;
    type Action = Act;

    fn init_states(&self) -> Vec<World> {
        let mut world = World {
            now: 0,
            replicas: [EMPTY; REPLICAS as usize],
            yes: 0,
            earlier: 0,
            is_sent: false,
            receives: 0,
            holder: None,
            late: None,
            is_over: false,
            lost: None,
        };
        (0..REPLICAS).for_each(|at| _ = self.run(&mut world, at, Keyed::Store(0)));
        vec![world]
    }

    fn actions(&self, world: &World, acts: &mut Vec<Act>) {
        if world.now == 0 {
            acts.push(Act::Tick);
        }
        let lives = |at: &u8| world.lost != Some(*at);
        for at in (0..REPLICAS).filter(lives) {
            acts.extend([Act::Store(at, true), Act::Store(at, false), Act::Retire(at)]);
            acts.extend([Act::Ack(at), Act::Late(at)]);
            if world.receives < RECEIVES {
                let gone = 1 << at | world.lost.map_or(0, |lost| 1 << lost);
                let others = (0..8).filter(|others| others & gone == 0);
                acts.extend(others.map(|others| Act::Receive(at, others)));
            }
            if world.lost.is_none() {
                acts.push(Act::LoseDisk(at));
            }
            let others = (0..REPLICAS).filter(lives).filter(|from| *from != at);
            acts.extend(others.map(|from| Act::Repair(at, from)));
        }
    }

    fn next_state(&self, last: &World, act: Act) -> Option<World> {
        let mut world = last.clone();
        match act {
            Act::Tick => world.now += 1,
            Act::Store(at, is_heard) => self.store(&mut world, at, is_heard)?,
            Act::Receive(at, others) => {
                let run = |at, deed| self.run(&mut world, at, deed);
                let (granted, lease) = receive(run, last.receives, (at, others))?;
                world.receives += 1;
                if is_majority(granted) {
                    world.holder = Some((lease, 0));
                }
            }
            Act::Ack(at) => {
                let (lease, by) = last.holder?;
                let said = self.run(&mut world, at, Keyed::Ack(lease.0, lease.1, lease.2));
                let by = by | u8::from(said.is_yes) << at;
                world.holder = Some((lease, by));
                world.is_over = true;
                if is_majority(by) && !world.is_sent {
                    world.late = Some(lease);
                }
            }
            Act::Late(at) => {
                let lease = last.late?;
                self.run(&mut world, at, Keyed::Ack(lease.0, lease.1, lease.2));
            }
            Act::Repair(at, from) => {
                let told = self.run(&mut world.clone(), from, Keyed::Tell).fact?;
                self.run(&mut world, at, Keyed::Hear(told, None));
            }
            Act::Retire(at) => {
                let mut others = (0..REPLICAS).filter(|other| *other != at);
                // The lost replica does not answer, and a key is not forgotten without its answer.
                if last.lost.is_some()
                    || !others.all(|it| self.run(&mut world.clone(), it, Keyed::Tell).is_yes)
                {
                    return None;
                }
                self.run(&mut world, at, Keyed::Retire);
            }
            Act::LoseDisk(at) => world.lost = Some(at),
        }
        (world != *last).then_some(world)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        vec![
            Property::always(KEPT, |model: &Self, world: &World| {
                let has_it = if model.counts_any { world.yes | world.earlier } else { world.yes };
                let is_stored = is_majority(has_it) || is_majority(world.earlier);
                !is_stored || world.is_over || model.is_open(world)
            }),
            Property::sometimes("the first one stands for both", |_, world: &World| {
                is_majority(world.earlier)
            }),
            Property::sometimes("somebody has missed the end of the first", |_, world: &World| {
                world.late.is_some() && world.yes != 0 && world.earlier != 0
            }),
        ]
    }
}

const KEPT: &str = "what is stored waits until somebody is done with it";

#[test]
fn f1_a_message_by_a_used_key_outlives_a_disk() {
    holds("a key is used again", Reused { counts_any: false, streams: Streams::new(None) });
}

#[test]
fn f1_what_an_earlier_message_counts_for_is_lost_with_a_disk() {
    let any = Reused { counts_any: true, streams: Streams::new(None) };
    breaks("the same, whichever message waits", any, KEPT);
}
