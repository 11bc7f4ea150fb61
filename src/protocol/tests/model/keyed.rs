//! Several sends under one key, each through another node [F1, F2, R31, G8]. Responses are lost, replicas repair
//! from each other, and messages are received and acknowledged. Replicas are the product's own streams; votes are
//! counted as a coordinator counts them.

use super::keys::{
    FIRST, Holdings, Keyed, LATE_RETRY, Lease, OTHER_CONTENT, RETRY, REUSE, Response, Send,
    is_same, sends,
};
use super::streams::{EMPTY, Replica, Streams};
use super::{breaks, holds, is_majority};
use stateright::{Model, Property};
use tertulia_base::rules::Rule;

const REPLICAS: u8 = 3;
/// The tick in which the first windows are open, and one after their end.
const EARLY: u8 = 1;
const LATE: u8 = 5;

/// The votes on a send: replicas that have it, replicas that hold a rival, and whether it was known.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
struct Sent {
    yes: u8,
    taken: u8,
    is_duplicate: bool,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct World {
    now: u8,
    replicas: [Replica; REPLICAS as usize],
    /// By coordinator.
    sent: [Sent; REPLICAS as usize],
    receives: u8,
    /// The latest lease, and the replicas that recorded its acknowledgement.
    holder: Option<(Lease, u8)>,
    /// Masks of sends.
    delivered: u8,
    acked: u8,
    came_again: bool,
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum Act {
    Tick,
    /// A coordinator asks a replica to store its send; the response arrives or is lost.
    Store(u8, u8, bool),
    /// A node finds a message, and asks these other replicas for a lease.
    Receive(u8, u8),
    Ack(u8),
    /// A replica repairs from another one; the third replica responds, or is away.
    Repair(u8, u8, bool),
    Retire(u8),
}

struct Keys {
    /// The send that each node coordinates.
    sends: &'static [Send],
    receives: u8,
    /// Whether messages are acknowledged, and windows end.
    has_end: bool,
    /// Whether a replica may be away when a conflict is resolved.
    has_outage: bool,
    /// Only the coordinator's own replica decides whether a send is a duplicate.
    by_own_vote: bool,
    streams: Streams<Keyed>,
}

impl Keys {
    fn new(sends: &'static [Send], receives: u8, without: Option<Rule>) -> Self {
        let streams = Streams::new(without);
        Self { sends, receives, has_end: false, has_outage: false, by_own_vote: false, streams }
    }

    fn run(&self, world: &mut World, at: u8, deed: Keyed) -> Response {
        self.streams.run(&mut world.replicas[at as usize], world.now, deed)
    }

    fn holdings(&self, world: &World, at: u8) -> Holdings {
        self.run(&mut world.clone(), at, Keyed::Report).holdings
    }

    fn store(&self, world: &mut World, (by, at): (u8, u8), is_heard: bool) -> Option<()> {
        let Sent { yes, taken, .. } = world.sent[by as usize];
        // The coordinator's own replica votes first, and what it rejects goes nowhere else.
        if (at != by && yes >> by & 1 == 0) || (yes | taken) >> at & 1 == 1 {
            return None;
        }
        let vote = self.run(world, at, Keyed::Store(self.sends[by as usize]));
        if is_heard || at == by {
            let sent = &mut world.sent[by as usize];
            sent.yes |= u8::from(vote.is_yes) << at;
            sent.taken |= u8::from(!vote.is_yes) << at;
            sent.is_duplicate |= vote.was_known && (at == by || !self.by_own_vote);
        }
        Some(())
    }

    fn receive(&self, world: &mut World, at: u8, others: u8) -> Option<()> {
        let own = self.run(world, at, Keyed::Pick(world.receives));
        let (lease, mut granted) = (own.is_yes.then_some(own.lease)?, 1 << at);
        for other in sends(others) {
            granted |= u8::from(self.run(world, other, Keyed::Lease(lease)).is_yes) << other;
        }
        world.receives += 1;
        if is_majority(granted) {
            // A second delivery is legal only if the first lease has expired without an acknowledgement.
            let before = if world.now == EARLY { world.delivered } else { world.acked };
            world.came_again |= sends(before).any(|send| is_same(send, lease.2));
            world.delivered |= 1 << lease.2;
            world.holder = Some((lease, 0));
        }
        Some(())
    }

    /// A message is forgotten only when all other replicas agree.
    fn retire(&self, world: &mut World, at: u8) {
        for send in sends(self.holdings(world, at).held) {
            let mut others = (0..REPLICAS).filter(|other| *other != at);
            if others.all(|it| self.run(&mut world.clone(), it, Keyed::IsOver(send)).is_yes) {
                self.run(world, at, Keyed::Retire(send));
            }
        }
    }

    /// The sends whose votes meet a condition.
    fn sends_with<'a>(
        &'a self,
        world: &'a World,
        wanted: fn(&Sent) -> bool,
    ) -> impl Iterator<Item = Send> + 'a {
        self.sends
            .iter()
            .zip(&world.sent)
            .filter(move |(_, sent)| wanted(sent))
            .map(|(send, _)| *send)
    }
}

impl Model for Keys {
    type State = World;
    type Action = Act;

    fn init_states(&self) -> Vec<World> {
        vec![World {
            now: EARLY,
            replicas: [EMPTY; REPLICAS as usize],
            sent: Default::default(),
            receives: 0,
            holder: None,
            delivered: 0,
            acked: 0,
            came_again: false,
        }]
    }

    fn actions(&self, world: &World, acts: &mut Vec<Act>) {
        acts.extend((self.has_end && world.now == EARLY).then_some(Act::Tick));
        for at in 0..REPLICAS {
            // Requests expire long before a key is forgotten [R54].
            let is_due = |(_, send): &(u8, &Send)| (**send == REUSE) == (world.now == LATE);
            for (by, _) in (0..).zip(self.sends).filter(is_due) {
                acts.extend([Act::Store(by, at, true), Act::Store(by, at, false)]);
            }
            if world.receives < self.receives {
                let others = (0..8).filter(|others| others >> at & 1 == 0);
                acts.extend(others.map(|others| Act::Receive(at, others)));
            }
            if self.has_end {
                acts.extend([Act::Ack(at), Act::Retire(at)]);
            }
            for from in (0..REPLICAS).filter(|from| *from != at) {
                acts.push(Act::Repair(at, from, true));
                acts.extend(self.has_outage.then_some(Act::Repair(at, from, false)));
            }
        }
    }

    fn next_state(&self, last: &World, act: Act) -> Option<World> {
        let mut world = last.clone();
        match act {
            Act::Tick => world.now = LATE,
            Act::Store(by, at, is_heard) => self.store(&mut world, (by, at), is_heard)?,
            Act::Receive(at, others) => self.receive(&mut world, at, others)?,
            Act::Ack(at) => {
                let (lease, by) = last.holder?;
                let by = by | u8::from(self.run(&mut world, at, Keyed::Ack(lease)).is_yes) << at;
                world.holder = Some((lease, by));
                world.acked |= u8::from(is_majority(by)) << lease.2;
            }
            Act::Repair(at, from, has_third) => {
                let third = has_third.then(|| self.holdings(last, REPLICAS - at - from).held);
                self.run(&mut world, at, Keyed::Repair(self.holdings(last, from), third));
            }
            Act::Retire(at) => self.retire(&mut world, at),
        }
        (world != *last).then_some(world)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        fn is_stored(sent: &Sent) -> bool {
            is_majority(sent.yes)
        }
        fn has(mask: u8, send: Send) -> bool {
            sends(mask).any(|other| is_same(other, send))
        }
        vec![
            Property::always(KEPT, |model: &Self, world: &World| {
                model.sends_with(world, is_stored).all(|send| {
                    let copies =
                        (0..REPLICAS).filter(|at| has(model.holdings(world, *at).open, send));
                    has(world.delivered, send) || copies.count() >= 2
                })
            }),
            Property::always(ONE, |model: &Self, world: &World| {
                let stored: Vec<Send> = model.sends_with(world, is_stored).collect();
                model.has_outage || stored.len() < 2 || !stored.contains(&OTHER_CONTENT)
            }),
            Property::always(REJECTED, |model: &Self, world: &World| {
                let mut rejected = model.sends_with(world, |sent| is_majority(sent.taken));
                model.has_outage
                    || rejected.all(|send| send != OTHER_CONTENT || !has(world.delivered, send))
            }),
            Property::always(DUPLICATE, |model: &Self, world: &World| {
                let new = model.sends_with(world, |sent| is_stored(sent) && !sent.is_duplicate);
                model.has_outage || new.filter(|send| is_same(*send, FIRST)).count() <= 1
            }),
            Property::always(ONCE, |_, world: &World| !world.came_again),
            Property::sometimes("a message is delivered", |_, world: &World| world.delivered != 0),
        ]
    }
}

const KEPT: &str = "an acknowledged send stays on a majority until it is delivered";
const ONE: &str = "one content is stored under a key";
const REJECTED: &str = "a rejected content is not delivered";
const DUPLICATE: &str = "a retry is reported as a duplicate";
const ONCE: &str = "a send and its retries are delivered once";

fn race(without: Option<Rule>) -> Keys {
    Keys::new(&[FIRST, RETRY, OTHER_CONTENT], 1, without)
}

fn end(without: Option<Rule>) -> Keys {
    Keys { has_end: true, ..Keys::new(&[FIRST], 2, without) }
}

fn reuse(without: Option<Rule>) -> Keys {
    Keys { has_end: true, ..Keys::new(&[FIRST, REUSE], 1, without) }
}

#[test]
fn f1_f2_one_content_of_a_key_is_stored_and_delivered() {
    holds("three sends have one key", race(None));
}

#[test]
fn h40_without_f2_or_r11_two_contents_are_stored() {
    breaks("the same without F2", race(Some(Rule::KeysBindContent)), ONE);
    breaks("the same without R11", race(Some(Rule::VotesNameTheContent)), ONE);
}

/// The coordinator's replica may have missed the first send: its vote alone is not enough.
#[test]
fn g8_by_the_vote_of_one_replica_a_retry_is_no_duplicate() {
    breaks("the same, by one vote", Keys { by_own_vote: true, ..race(None) }, DUPLICATE);
}

#[test]
fn f2_no_acknowledged_content_is_dropped_while_a_replica_is_away() {
    let model = Keys { has_outage: true, ..Keys::new(&[FIRST, OTHER_CONTENT], 1, None) };
    holds("two contents race during an outage", model);
}

#[test]
fn g8_a_retry_under_another_name_is_delivered_once_while_a_replica_is_away() {
    let model = Keys { has_outage: true, ..Keys::new(&[FIRST, LATE_RETRY], 2, None) };
    holds("a retry falls into the next period", model);
}

#[test]
fn f1_a_message_is_delivered_once_though_its_key_is_forgotten() {
    holds("a message is acknowledged, and its key forgotten", end(None));
}

#[test]
fn h16_without_f1_it_comes_again() {
    breaks("the same without F1", end(Some(Rule::KeysWaitForAllReplicas)), ONCE);
}

#[test]
fn r31_a_send_under_a_reused_key_is_a_message_of_its_own() {
    holds("a key is used again", reuse(None));
}

#[test]
fn h39_without_r31_it_is_lost() {
    breaks("the same without R31", reuse(Some(Rule::NamesIdentifyOneSend)), KEPT);
}
