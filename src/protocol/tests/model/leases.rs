//! One message, three replicas, and two clients that want it [G3, G4, G5, G7]. A replica grants and settles
//! by the product's own rules; its answers arrive in time, late or never.

use super::{breaks, holds, is_majority, nodes, three};
use stateright::{Model, Property};
use tertulia_base::hlc::Hlc;
use tertulia_base::ids::{Boot, NodeId, RequesterId};
use tertulia_base::rules::{Rule, without};
use tertulia_protocol::crdt::dot::Dot;
use tertulia_protocol::lease::{Attempt, Hold, judge_lease, judge_settle};
use tertulia_protocol::op::{
    LeaseVote, QuorumOutcome, ReleaseOutcome, SettleAction, SettleItem, SettleVote,
};
use tertulia_protocol::quorum::Tally;
use tertulia_protocol::stream::Place;

const REPLICAS: u8 = 3;
const CLIENTS: u8 = 2;
/// How long a lease is, in ticks.
const LEASE: u8 = 2;
const ACK: SettleAction = SettleAction::Ack;
const GIVE_BACK: SettleAction =
    SettleAction::Release { outcome: ReleaseOutcome::HandedBack, delay_ms: None };

/// What a replica remembers of the last lease: the client, the counter, and until when it runs; `None`: it
/// was given back.
type Last = (u8, u8, Option<u8>);

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum Client {
    Idle,
    /// Has asked for the message since then; these replicas granted it. `is_late`: it began to ask after an
    /// acknowledgement was answered.
    Asking {
        since: u8,
        counter: u8,
        granted: u8,
        is_late: bool,
    },
    /// Has the message until then, by its own count.
    Holding {
        until: u8,
        counter: u8,
    },
    /// Acknowledges the message: replicas that said yes, that said no, and that are given up. `in_time`:
    /// its lease still ran when it began.
    Acking {
        counter: u8,
        in_time: bool,
        yes: u8,
        no: u8,
        lost: u8,
    },
    Told(Verdict),
    GaveBack {
        counter: u8,
    },
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum Verdict {
    Done,
    Lost,
    Unknown,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct World {
    now: u8,
    replicas: [(Option<Last>, bool); REPLICAS as usize],
    clients: [Client; CLIENTS as usize],
    drawn: u8,
    /// An acknowledgement was answered 204; whether it had begun in time.
    acked: Option<bool>,
    came_again: bool,
    fence: u8,
    fence_fell: bool,
}

/// What happens to the request of an acknowledgement at one replica.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Way {
    Heard,
    /// The replica has decided, and its answer is lost.
    Unheard,
    /// The request is lost.
    Unasked,
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum Act {
    Tick,
    Begin(u8),
    Ask(u8, u8),
    Win(u8),
    Ack(u8, u8, Way),
    GiveBack(u8),
    HearBack(u8, u8),
    /// One replica learns from another that the message is settled.
    Repair(u8, u8),
}

struct Leases {
    ticks: u8,
    /// The client that has the message gives it back instead of acknowledging it.
    gives_back: bool,
    without: Option<Rule>,
}

fn place() -> Place {
    let node = NodeId(0);
    (Hlc { wall_ms: 1, logical: 0, node }, Dot::Minted { node, boot: Boot(1), seq: 1 })
}

fn requester(client: u8) -> RequesterId {
    RequesterId([client + 1; 16])
}

fn attempt((client, counter, until): Last) -> Attempt {
    let hold = match until {
        Some(until) => Hold::Leased { until_ms: until.into() },
        None => Hold::Released { ready_ms: 0 },
    };
    let (place, counter, requester) = (place(), counter.into(), requester(client));
    let (receive_count, failure_count, redrives) = (1, 0, 0);
    Attempt {
        place,
        counter,
        requester,
        receive_count,
        failure_count,
        hold,
        death: None,
        redrives,
        redriven_ms: 0,
        schedule: None,
        changed_ms: 0,
        is_move: false,
    }
}

impl Leases {
    fn judged<T>(&self, judge: impl FnOnce() -> T) -> T {
        match self.without {
            Some(rule) => without(rule, judge),
            None => judge(),
        }
    }

    /// How a replica votes when a client acknowledges or gives back its lease.
    fn vote(
        &self,
        world: &World,
        at: u8,
        (client, counter): (u8, u8),
        action: SettleAction,
    ) -> SettleVote {
        let (last, is_settled) = world.replicas[at as usize];
        let (requester, counter) = (requester(client), counter.into());
        let (receive_count, failure_count) = (1, 0);
        let place = place();
        let item = SettleItem { place, requester, counter, receive_count, failure_count, action };
        let last = last.map(attempt);
        let now = world.now.into();
        self.judged(|| judge_settle(last.as_ref(), !is_settled, is_settled, &item, now))
    }

    fn grant(&self, world: &mut World, client: u8, at: u8) -> Option<()> {
        let Client::Asking { counter, granted, .. } = &mut world.clients[client as usize] else {
            return None;
        };
        let (last, is_settled) = &mut world.replicas[at as usize];
        if *is_settled || *granted >> at & 1 == 1 {
            return None;
        }
        let held = last.map(attempt);
        let (asked, now) = (u64::from(*counter), world.now.into());
        let vote = self.judged(|| judge_lease(held.as_ref(), 0, requester(client), asked, now));
        if !matches!(vote, LeaseVote::Granted { .. }) {
            return None;
        }
        *last = Some((client, *counter, Some(world.now + LEASE)));
        *granted |= 1 << at;
        Some(())
    }

    fn ack(&self, world: &mut World, client: u8, at: u8, way: Way) -> Option<()> {
        let (counter, in_time, mut yes, mut no, mut lost) = match world.clients[client as usize] {
            Client::Holding { until, counter } if !self.gives_back => {
                (counter, world.now < until, 0, 0, 0)
            }
            Client::Acking { counter, in_time, yes, no, lost } => (counter, in_time, yes, no, lost),
            _ => return None,
        };
        if (yes | no | lost) >> at & 1 == 1 {
            return None;
        }
        let vote = match way {
            Way::Unasked => SettleVote::Lacking,
            Way::Heard | Way::Unheard => self.vote(world, at, (client, counter), ACK),
        };
        world.replicas[at as usize].1 |= vote == SettleVote::Counted;
        match vote {
            SettleVote::Counted if way == Way::Heard => yes |= 1 << at,
            SettleVote::Lost if way == Way::Heard => no |= 1 << at,
            _ => lost |= 1 << at,
        }
        let mut tally = Tally::new(three());
        nodes(yes).for_each(|node| tally.yes(node));
        nodes(no).for_each(|node| tally.no(node));
        nodes(lost).for_each(|node| tally.lost(node));
        world.clients[client as usize] = match tally.outcome() {
            None => Client::Acking { counter, in_time, yes, no, lost },
            Some(QuorumOutcome::Done) => {
                world.acked = Some(in_time || world.acked == Some(true));
                Client::Told(Verdict::Done)
            }
            Some(QuorumOutcome::NotStored) => Client::Told(Verdict::Lost),
            Some(QuorumOutcome::Unknown) => Client::Told(Verdict::Unknown),
        };
        Some(())
    }
}

fn win(world: &mut World, client: u8) -> Option<()> {
    let Client::Asking { since, counter, granted, is_late } = world.clients[client as usize] else {
        return None;
    };
    // A lease counts from before its first request [R20].
    let until = since + LEASE;
    if !is_majority(granted) || world.now >= until {
        return None;
    }
    // Allowed: a receive that was under way wins the message after an acknowledgement that came too late.
    world.came_again |= is_late || world.acked == Some(true);
    world.fence_fell |= counter <= world.fence;
    world.fence = counter.max(world.fence);
    world.clients[client as usize] = Client::Holding { until, counter };
    Some(())
}

impl Model for Leases {
    type State = World;
    type Action = Act;

    fn init_states(&self) -> Vec<World> {
        vec![World {
            now: 0,
            replicas: Default::default(),
            clients: [Client::Idle; CLIENTS as usize],
            drawn: 0,
            acked: None,
            came_again: false,
            fence: 0,
            fence_fell: false,
        }]
    }

    fn actions(&self, world: &World, acts: &mut Vec<Act>) {
        if world.now < self.ticks {
            acts.push(Act::Tick);
        }
        for client in 0..CLIENTS {
            acts.extend([Act::Begin(client), Act::Win(client), Act::GiveBack(client)]);
            for at in 0..REPLICAS {
                acts.extend([Act::Ask(client, at), Act::HearBack(client, at)]);
                let ways = [Way::Heard, Way::Unheard, Way::Unasked];
                acts.extend(ways.map(|way| Act::Ack(client, at, way)));
            }
        }
        for at in 0..REPLICAS {
            acts.extend((0..REPLICAS).map(|from| Act::Repair(at, from)));
        }
    }

    fn next_state(&self, last: &World, act: Act) -> Option<World> {
        let mut world = last.clone();
        match act {
            Act::Tick => world.now += 1,
            Act::Begin(client) => {
                if world.clients[client as usize] != Client::Idle {
                    return None;
                }
                world.drawn += 1;
                let (since, counter, is_late) = (world.now, world.drawn, world.acked.is_some());
                world.clients[client as usize] =
                    Client::Asking { since, counter, granted: 0, is_late };
            }
            Act::Ask(client, at) => self.grant(&mut world, client, at)?,
            Act::Win(client) => win(&mut world, client)?,
            Act::Ack(client, at, way) => self.ack(&mut world, client, at, way)?,
            Act::GiveBack(client) => match world.clients[client as usize] {
                Client::Holding { counter, .. } if self.gives_back => {
                    world.clients[client as usize] = Client::GaveBack { counter };
                }
                _ => return None,
            },
            Act::HearBack(client, at) => {
                let Client::GaveBack { counter } = world.clients[client as usize] else {
                    return None;
                };
                if self.vote(&world, at, (client, counter), GIVE_BACK) != SettleVote::Counted {
                    return None;
                }
                world.replicas[at as usize].0 = Some((client, counter, None));
            }
            Act::Repair(at, from) => {
                world.replicas[at as usize].1 |= world.replicas[from as usize].1;
            }
        }
        (world != *last).then_some(world)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        let mut properties = vec![
            Property::always("one has the message at a time", |_, world: &World| {
                let holds = |client: &&Client| matches!(client, Client::Holding { until, .. } if world.now < *until);
                world.clients.iter().filter(holds).count() <= 1
            }),
            Property::always(FINAL, |_, world: &World| !world.came_again),
            Property::always(FENCE, |_, world: &World| !world.fence_fell),
            Property::always(NOWHERE, |_, world: &World| {
                let says_no_more = |client: &Client| {
                    !matches!(
                        client,
                        Client::Acking { .. } | Client::Told(Verdict::Done | Verdict::Unknown)
                    )
                };
                !world.clients.iter().all(says_no_more) || world.replicas.iter().all(|it| !it.1)
            }),
        ];
        if self.gives_back {
            properties.push(Property::sometimes("both have it in turn", |_, world: &World| {
                world.fence == 2
                    && world.clients.iter().any(|it| matches!(it, Client::GaveBack { .. }))
            }));
        } else {
            properties.push(Property::sometimes("an ack comes too late", |_, world: &World| {
                world.clients.contains(&Client::Told(Verdict::Lost))
            }));
            properties.push(Property::sometimes("an ack is final", |_, world: &World| {
                world.clients.contains(&Client::Told(Verdict::Done))
            }));
        }
        properties
    }
}

const FINAL: &str = "what is acknowledged does not come again";
const FENCE: &str = "the fence rises";
const NOWHERE: &str = "an ack that is told to be lost is recorded nowhere";

#[test]
fn g3_g4_g7_two_want_one_message() {
    let model = Leases { ticks: 3, gives_back: false, without: None };
    holds("two lease and acknowledge a message", model);
}

#[test]
fn g5_two_have_it_in_turn() {
    let model = Leases { ticks: 3, gives_back: true, without: None };
    holds("two lease a message and give it back", model);
}

#[test]
fn h06_without_f4_it_comes_again() {
    let model = Leases { ticks: 3, gives_back: false, without: Some(Rule::SettlingNeedsTheLease) };
    breaks("the same without F4", model, FINAL);
}

#[test]
fn h26_without_r24_the_fence_falls() {
    let model = Leases { ticks: 3, gives_back: true, without: Some(Rule::FencesRise) };
    breaks("the same without R24", model, FENCE);
}
