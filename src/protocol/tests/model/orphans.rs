//! A client asks for a message, and dies or gives up when a few replicas have granted it [F10, R25]. A
//! replica that granted it asks the others whether they know of that request, and hands the message out
//! again when no client can hold it, but never while one does. Replicas are the product's own streams.

use super::grants::{Grants, Word, Yes};
use super::streams::{AGAIN, Ballot, EMPTY, LEASE, Replica, Streams};
use super::{breaks, holds, is_majority, nodes, three};
use stateright::{Model, Property};
use tertulia_base::rules::Rule;
use tertulia_protocol::quorum::covers;

const REPLICAS: u8 = 3;
const REQUESTS: u8 = 2;
const IT: u8 = 1;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
enum Phase {
    #[default]
    Idle,
    Asking,
    /// The client has the message, or had it, and wants it for longer.
    Extending,
    Holding,
    /// No client waits for an answer any more; requests may still be on their way.
    Gone,
}

/// A request; its dispatcher is the node of the same number.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
struct Request {
    phase: Phase,
    /// Its lease counts from here [R20].
    since: u8,
    counter: u8,
    yes: u8,
    /// It has the message until then.
    until: u8,
    /// It was repeated under its name, through another node [F26].
    is_repeat: bool,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct World {
    now: u8,
    replicas: [Replica; REPLICAS as usize],
    requests: [Request; REQUESTS as usize],
    /// The grant that each replica checks, and the replicas that have disowned it.
    checks: [Option<(Ballot, u8)>; REPLICAS as usize],
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum Act {
    Tick,
    Begin(u8),
    Ask(u8, u8),
    Win(u8),
    Leave(u8),
    Withdraw(u8, u8),
    Extend(u8),
    Repeat(u8, u8),
    /// A replica asks another one about a request.
    Check(u8, u8, u8),
    Drop(u8),
}

/// What becomes of the first request.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Fate {
    Usual,
    Extended,
    Repeated,
}

struct Orphans {
    ticks: u8,
    fate: Fate,
    /// Old grants are checked [F10].
    checks: bool,
    streams: Streams<Grants>,
}

impl Orphans {
    fn new(ticks: u8, fate: Fate, rule: Option<Rule>) -> Self {
        Self { ticks, fate, checks: true, streams: Streams::new(rule) }
    }

    fn run(&self, world: &mut World, at: u8, deed: Grants) -> Yes {
        self.streams.run(&mut world.replicas[at as usize], world.now, deed)
    }

    fn has(&self, world: &World, at: u8, request: u8) -> bool {
        self.run(&mut world.clone(), at, Grants::Held(request)).to != 0
    }

    fn begin(&self, world: &mut World, request: u8, at: u8) -> Option<()> {
        let is_repeat = at != request;
        let name = if is_repeat { request + AGAIN } else { request };
        let Yes { to, counter } = self.run(world, at, Grants::Pick(name, 1));
        let (phase, since, yes, until) = (Phase::Asking, world.now, 1 << at, 0);
        world.requests[request as usize] = Request { phase, since, counter, yes, until, is_repeat };
        (to != 0).then_some(())
    }

    fn ask(&self, world: &mut World, request: u8, at: u8) -> Option<()> {
        let Request { phase, counter, is_repeat, .. } = world.requests[request as usize];
        // A repeat extends a lease under the name of the first try.
        let is_again = is_repeat && phase != Phase::Extending;
        let ballot = (if is_again { request + AGAIN } else { request }, counter);
        let said = match phase {
            Phase::Asking | Phase::Gone => self.run(world, at, Grants::Lease(ballot, IT)),
            Phase::Extending => self.run(world, at, Grants::Settle(ballot, IT, Word::Extend)),
            Phase::Idle | Phase::Holding => return None,
        };
        if phase != Phase::Gone {
            world.requests[request as usize].yes |= said.to << at;
        }
        Some(())
    }

    /// Two replicas tell their leases for the request. If there is none to extend, it begins anew.
    fn repeat(&self, world: &mut World, request: u8, at: u8) -> Option<()> {
        let Request { phase: Phase::Asking, is_repeat: false, .. } =
            world.requests[request as usize]
        else {
            return None;
        };
        let asked = [at, (at + 1) % REPLICAS];
        let held = asked.map(|it| self.run(world, it, Grants::Held(request)).counter);
        let (counter, since) = (held[0].max(held[1]), world.now);
        if counter == 0 {
            return self.begin(world, request, at);
        }
        let (phase, yes, until, is_repeat) = (Phase::Extending, 0, 0, true);
        world.requests[request as usize] = Request { phase, since, counter, yes, until, is_repeat };
        Some(())
    }

    fn check(&self, world: &mut World, at: u8, request: u8, other: u8) -> Option<()> {
        let Yes { to, counter } = self.run(world, at, Grants::Unchecked(request));
        if to == 0 || at == other || !self.checks {
            return None;
        }
        let ballot = (request, counter);
        let last = world.checks[at as usize].filter(|(of, _)| *of == ballot);
        let is_disowned = self.run(world, other, Grants::Disown(ballot)).to != 0;
        let by = last.map_or(0, |(_, by)| by) | 1 << other;
        world.checks[at as usize] = is_disowned.then_some((ballot, by));
        Some(())
    }

    fn drop(&self, world: &mut World, at: u8) -> Option<()> {
        let (ballot, by) = world.checks[at as usize].take()?;
        let is_nobodys = covers(&three(), &nodes(by).collect());
        is_nobodys.then(|| _ = self.run(world, at, Grants::Drop(ballot)))
    }

    /// Whether a replica that alone granted a request finds out by itself that no client has the message.
    fn finds_out(&self, world: &World, request: u8) -> bool {
        let has: Vec<u8> = (0..REPLICAS).filter(|at| self.has(world, *at, request)).collect();
        let (Phase::Gone, [at]) = (world.requests[request as usize].phase, &has[..]) else {
            return true;
        };
        let mut world = world.clone();
        for other in 0..REPLICAS {
            self.check(&mut world, *at, request, other);
        }
        self.drop(&mut world, *at);
        !self.has(&world, *at, request)
    }

    fn are_kept(&self, world: &World) -> bool {
        let runs = |it: &u8| world.now < world.requests[*it as usize].until;
        let has = |it| (0..REPLICAS).filter(move |at| self.has(world, *at, it));
        (0..REQUESTS).filter(runs).all(|it| is_majority(has(it).map(|at| 1 << at).sum()))
    }
}

fn win(world: &mut World, request: u8) -> Option<()> {
    let it = &mut world.requests[request as usize];
    let is_asking = matches!(it.phase, Phase::Asking | Phase::Extending);
    if !is_asking || !is_majority(it.yes) || world.now >= it.since + LEASE {
        return None;
    }
    (it.phase, it.until, it.yes) = (Phase::Holding, it.since + LEASE, 0);
    Some(())
}

impl Model for Orphans {
    type State = World;
    type Action = Act;

    fn init_states(&self) -> Vec<World> {
        let mut replica = EMPTY;
        self.streams.run(&mut replica, 0, Grants::Store(IT));
        let replicas = [replica; REPLICAS as usize];
        vec![World { now: 0, replicas, requests: Default::default(), checks: Default::default() }]
    }

    fn actions(&self, world: &World, acts: &mut Vec<Act>) {
        if world.now < self.ticks {
            acts.push(Act::Tick);
        }
        for request in 0..REQUESTS {
            acts.extend([Act::Begin(request), Act::Win(request)]);
            acts.extend((0..REPLICAS).map(|at| Act::Ask(request, at)));
            if request == 0 || self.fate == Fate::Usual {
                let check = |at| (0..REPLICAS).map(move |other| Act::Check(at, request, other));
                acts.extend((0..REPLICAS).flat_map(check));
            }
            if self.fate == Fate::Usual {
                acts.push(Act::Leave(request));
                acts.extend((0..REPLICAS).map(|at| Act::Withdraw(request, at)));
            }
        }
        acts.extend((0..REPLICAS).map(Act::Drop));
        match self.fate {
            Fate::Usual => {}
            Fate::Extended => acts.push(Act::Extend(0)),
            Fate::Repeated => {
                acts.extend([Act::Repeat(0, 1), Act::Repeat(0, 2)]);
                let check = |at| (0..REPLICAS).map(move |other| Act::Check(at, AGAIN, other));
                acts.extend((0..REPLICAS).flat_map(check));
            }
        }
    }

    fn next_state(&self, last: &World, act: Act) -> Option<World> {
        let mut world = last.clone();
        let phase = |request: u8| last.requests[request as usize].phase;
        match act {
            Act::Tick => world.now += 1,
            Act::Begin(request) if phase(request) == Phase::Idle => {
                self.begin(&mut world, request, request)?;
            }
            Act::Ask(request, at) => self.ask(&mut world, request, at)?,
            Act::Win(request) => win(&mut world, request)?,
            Act::Leave(request) if phase(request) == Phase::Asking => {
                let it = &mut world.requests[request as usize];
                (it.phase, it.since, it.yes) = (Phase::Gone, 0, 0);
            }
            Act::Withdraw(request, at) if phase(request) == Phase::Gone => {
                let ballot = (request, last.requests[request as usize].counter);
                self.run(&mut world, at, Grants::Settle(ballot, IT, Word::Withdraw));
            }
            Act::Extend(request) if phase(request) == Phase::Holding => {
                let it = &mut world.requests[request as usize];
                (it.phase, it.since) = (Phase::Extending, last.now);
            }
            Act::Repeat(request, at) => self.repeat(&mut world, request, at)?,
            Act::Check(at, request, other) => self.check(&mut world, at, request, other)?,
            Act::Drop(at) => self.drop(&mut world, at)?,
            _ => return None,
        }
        (world != *last).then_some(world)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        let mut properties = vec![Property::always(ONE, |_, world: &World| {
            world.requests.iter().filter(|it| world.now < it.until).count() <= 1
        })];
        if self.fate == Fate::Usual {
            properties.extend([
                Property::always(KEPT, Self::are_kept),
                Property::always(FREE, |model: &Self, world: &World| {
                    (0..REQUESTS).all(|it| model.finds_out(world, it))
                }),
            ]);
        }
        properties
    }
}

const ONE: &str = "one has the message at a time";
const KEPT: &str = "a lease that was won stays to its end";
const FREE: &str = "what nobody can have is found to be free";

#[test]
fn f10_a_grant_that_nobody_holds_is_dropped_and_no_other() {
    holds("a few grant what nobody waits for", Orphans::new(2, Fate::Usual, None));
}

#[test]
fn h27_without_f10_a_disowned_grant_is_completed() {
    let model = || Orphans::new(0, Fate::Usual, Some(Rule::DisownedBallotsAreRefused));
    breaks("the same without F10", model(), KEPT);
    breaks("the same without F10", model(), ONE);
}

#[test]
fn f10_unchecked_a_grant_hides_its_message() {
    let model = Orphans { checks: false, ..Orphans::new(0, Fate::Usual, None) };
    breaks("the same, nothing checked", model, FREE);
}

/// A replica that disowned a grant still counts its extension; the one that checked it then keeps it.
#[test]
fn f10_a_lease_that_is_extended_is_not_dropped() {
    holds("a lease is extended", Orphans::new(2, Fate::Extended, None));
}

/// Two dispatchers of one request may draw one counter: a replica must not take the second ballot for the
/// first, whose lease is over.
#[test]
fn f26_a_repeated_request_has_a_ballot_of_its_own() {
    holds("a request is repeated", Orphans::new(2, Fate::Repeated, None));
}
