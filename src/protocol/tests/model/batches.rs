//! Two messages that are leased in one request [G3, G4]: some of them are granted, answers are lost, one
//! is acknowledged and the other is given back. What holds of one message holds of each in a batch.
//! Replicas are the product's own streams.

use super::grants::{Grants, Word, Yes};
use super::streams::{EMPTY, LEASE, Replica, Streams};
use super::{breaks, holds, is_majority};
use stateright::{Model, Property};
use tertulia_base::rules::Rule;

const REPLICAS: u8 = 3;
/// How many messages each request wants; its dispatcher is the node of the same number.
const WANTED: [usize; 2] = [2, 1];
/// What becomes of the two messages.
const ACKED: u8 = 0b01;
const GIVEN_BACK: u8 = 0b10;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
struct Request {
    /// When its leases end [R20].
    until: u8,
    /// 0: it has not begun.
    counter: u8,
    /// The messages that its dispatcher found.
    found: u8,
    /// The replicas that granted each message, as far as their answers arrived.
    granted: [u8; 2],
    /// It waits for no answer any more.
    is_over: bool,
    has: u8,
    /// The replicas that recorded its acknowledgement.
    acked: u8,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct World {
    now: u8,
    replicas: [Replica; REPLICAS as usize],
    requests: [Request; WANTED.len()],
    is_acked: bool,
    came_again: bool,
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum Act {
    Tick,
    Begin(u8),
    /// A replica is asked for all messages of a request; its answer arrives or is lost.
    Ask(u8, u8, bool),
    Win(u8),
    /// The messages that were not won are given up everywhere, at any time or never.
    Withdraw(u8),
    Ack(u8, u8),
    GiveBack(u8),
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum Without {
    Nothing,
    /// A request that won a part of a batch takes all of it.
    Parts,
    /// The rule; nothing is given back, as replicas object to that by themselves.
    F4,
}

struct Batches {
    without: Without,
    streams: Streams<Grants>,
}

impl Batches {
    fn new(without: Without) -> Self {
        let rule = (without == Without::F4).then_some(Rule::SettlingNeedsTheLease);
        Self { without, streams: Streams::new(rule) }
    }

    fn run(&self, world: &mut World, at: u8, deed: Grants) -> Yes {
        self.streams.run(&mut world.replicas[at as usize], world.now, deed)
    }

    fn won(&self, request: &Request) -> u8 {
        let is_won = request.granted.map(|by| u8::from(is_majority(by)));
        match is_won[0] | is_won[1] << 1 {
            0 => 0,
            _ if self.without == Without::Parts => request.found,
            won => won,
        }
    }

    fn begin(&self, world: &mut World, n: u8) -> Option<()> {
        let Yes { to: found, counter } = self.run(world, n, Grants::Pick(n, WANTED[n as usize]));
        let granted = [found & 1, found >> 1].map(|own| own << n);
        let until = world.now + LEASE;
        world.requests[n as usize] =
            Request { until, counter, found, granted, ..Request::default() };
        (found != 0).then_some(())
    }

    fn take(&self, world: &mut World, act: Act) -> Option<()> {
        let (Act::Begin(n)
        | Act::Ask(n, ..)
        | Act::Win(n)
        | Act::Withdraw(n)
        | Act::Ack(n, _)
        | Act::GiveBack(n)) = act
        else {
            world.now += 1;
            return Some(());
        };
        let Request { until, counter, found, is_over, has, acked, .. } = world.requests[n as usize];
        let (ballot, now) = ((n, counter), world.now);
        match act {
            Act::Begin(_) if counter == 0 => self.begin(world, n)?,
            Act::Ask(_, at, is_heard) if counter != 0 => {
                let to = self.run(world, at, Grants::Lease(ballot, found)).to;
                if is_heard && !is_over {
                    let granted = &mut world.requests[n as usize].granted;
                    granted[0] |= (to & 1) << at;
                    granted[1] |= (to >> 1) << at;
                }
            }
            Act::Win(_) if counter != 0 && !is_over => {
                let request = &mut world.requests[n as usize];
                request.is_over = true;
                request.has = if now < until { self.won(request) } else { 0 };
                world.came_again |= world.is_acked && request.has & ACKED != 0;
            }
            Act::Withdraw(_) if is_over => {
                let lost = found & !self.won(&world.requests[n as usize]);
                for at in 0..REPLICAS {
                    self.run(world, at, Grants::Settle(ballot, lost, Word::Withdraw));
                }
            }
            // An acknowledgement begins within its lease; its requests may arrive late.
            Act::Ack(_, at) if has & ACKED != 0 && (now < until || acked != 0) => {
                let to = self.run(world, at, Grants::Settle(ballot, ACKED, Word::Ack)).to;
                world.requests[n as usize].acked |= to << at;
                world.is_acked |= is_majority(acked | to << at);
            }
            Act::GiveBack(_) if has & GIVEN_BACK != 0 && self.without != Without::F4 => {
                world.requests[n as usize].has &= !GIVEN_BACK;
                for at in 0..REPLICAS {
                    self.run(world, at, Grants::Settle(ballot, GIVEN_BACK, Word::GiveBack));
                }
            }
            _ => return None,
        }
        Some(())
    }
}

impl Model for Batches {
    type State = World;
    type Action = Act;

    fn init_states(&self) -> Vec<World> {
        let mut replica = EMPTY;
        self.streams.run(&mut replica, 0, Grants::Store(ACKED | GIVEN_BACK));
        vec![World {
            now: 0,
            replicas: [replica; REPLICAS as usize],
            requests: Default::default(),
            is_acked: false,
            came_again: false,
        }]
    }

    fn actions(&self, world: &World, acts: &mut Vec<Act>) {
        if world.now < LEASE {
            acts.push(Act::Tick);
        }
        for n in [0, 1] {
            acts.extend([Act::Begin(n), Act::Win(n), Act::Withdraw(n), Act::GiveBack(n)]);
            for at in 0..REPLICAS {
                acts.extend([Act::Ask(n, at, true), Act::Ask(n, at, false), Act::Ack(n, at)]);
            }
        }
    }

    fn next_state(&self, last: &World, act: Act) -> Option<World> {
        let mut world = last.clone();
        self.take(&mut world, act)?;
        (world != *last).then_some(world)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        let one = Property::always(ONE, |_, world: &World| {
            let [x, y] = world.requests.map(|it| if world.now < it.until { it.has } else { 0 });
            x & y == 0
        });
        let last = Property::always(FINAL, |_, world: &World| !world.came_again);
        match self.without {
            Without::Parts => vec![one],
            Without::F4 => vec![last],
            Without::Nothing => vec![
                one,
                last,
                Property::sometimes("each has one of them", |_, world: &World| {
                    let [x, y] = world.requests;
                    world.now < x.until.min(y.until) && (x.has, y.has) == (GIVEN_BACK, ACKED)
                }),
                Property::sometimes("one has what the other gave back", |_, world: &World| {
                    let [x, y] = world.requests;
                    x.is_over && x.has == ACKED && y.has == GIVEN_BACK
                }),
            ],
        }
    }
}

const ONE: &str = "one has each message at a time";
const FINAL: &str = "what is acknowledged does not come again";

#[test]
fn g3_g4_of_a_batch_each_message_is_won_or_lost_by_itself() {
    holds("two messages are leased in one request", Batches::new(Without::Nothing));
}

#[test]
fn g3_taking_a_partly_granted_batch_for_whole_allows_two_holders() {
    breaks("the same, a part taken for all", Batches::new(Without::Parts), ONE);
}

#[test]
fn h06_without_f4_a_message_of_a_batch_comes_again() {
    breaks("the same without F4", Batches::new(Without::F4), FINAL);
}
