//! Model in which two clients compete for one message on three replicas (G3, G4, G5, G7). Replicas
//! grant and settle leases using the production rules. Their responses may arrive on time, late or
//! never.

use super::{assert_holds, assert_violates, is_majority, nodes, three_node_view};
use stateright::{Model, Property};
use tertulia_base::hlc::Hlc;
use tertulia_base::ids::{Incarnation, NodeId, RequesterId};
use tertulia_base::rules::{Rule, without};
use tertulia_protocol::crdt::dot::Dot;
use tertulia_protocol::lease::{Attempt, LeaseState, decide_lease, decide_settle};
use tertulia_protocol::op::{
    LeaseVote, QuorumOutcome, ReleaseOutcome, SettleAction, SettleItem, SettleVote,
};
use tertulia_protocol::quorum::Tally;
use tertulia_protocol::stream::Position;

const REPLICAS: u8 = 3;
const CLIENTS: u8 = 2;
const LEASE_TICKS: u8 = 2;
const ACK: SettleAction = SettleAction::Ack;
const RELEASE: SettleAction =
    SettleAction::Release { outcome: ReleaseOutcome::Requeue, delay_ms: None };

/// A replica's record of the last lease as (client, fencing token, expiry tick). The expiry is
/// `None` if the lease was released.
type LastLease = (u8, u8, Option<u8>);

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum Client {
    Idle,
    /// The client is requesting a lease, which the replicas in `granted` have granted so far.
    /// `is_late` is true if the request started after an acknowledgment had succeeded.
    Requesting {
        started_at: u8,
        counter: u8,
        granted: u8,
        is_late: bool,
    },
    /// The client holds the lease until `expires_at`, by its own clock.
    Holding {
        expires_at: u8,
        counter: u8,
    },
    /// The client is acknowledging the message. The bitmasks hold the replicas that voted yes,
    /// voted no or gave no usable response. `is_in_time` is true if the acknowledgment started
    /// before the lease expired.
    Acking {
        counter: u8,
        is_in_time: bool,
        yes: u8,
        no: u8,
        lost: u8,
    },
    Finished(AckOutcome),
    Released {
        counter: u8,
    },
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum AckOutcome {
    Acked,
    LeaseLost,
    Unknown,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct World {
    now: u8,
    /// For each replica, its last lease and whether it has settled the message.
    replicas: [(Option<LastLease>, bool); REPLICAS as usize],
    clients: [Client; CLIENTS as usize],
    last_counter: u8,
    /// Set once an acknowledgment has returned 204. The value is true if it started before its
    /// lease expired.
    acked: Option<bool>,
    is_redelivered: bool,
    fence: u8,
    has_fence_regressed: bool,
}

/// The outcome of sending an acknowledgment to one replica.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Delivery {
    Delivered,
    /// The replica votes, but its response is lost.
    ResponseLost,
    RequestLost,
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum Action {
    /// Time advances by one tick.
    Tick,
    /// This client starts a lease request.
    Start(u8),
    /// A lease request arrives: (client, replica).
    RequestLease(u8, u8),
    /// This client takes the lease if a majority has granted it.
    Win(u8),
    /// An acknowledgment is sent: (client, replica, outcome).
    Ack(u8, u8, Delivery),
    /// This client releases its lease.
    Release(u8),
    /// A release arrives: (client, replica).
    DeliverRelease(u8, u8),
    /// One replica learns from another that the message is settled: (to, from).
    Repair(u8, u8),
}

struct Leases {
    ticks: u8,
    /// Whether the lease holder releases the message instead of acknowledging it.
    releases: bool,
    disabled_rule: Option<Rule>,
}

fn position() -> Position {
    let node = NodeId(0);
    (
        Hlc { wall_ms: 1, logical: 0, node },
        Dot::Sequenced { node, incarnation: Incarnation(1), seq: 1 },
    )
}

fn requester(client: u8) -> RequesterId {
    RequesterId([client + 1; 16])
}

fn attempt(lease: LastLease) -> Attempt {
    let (client, counter, expires_at) = lease;
    let state = match expires_at {
        Some(expires_at) => LeaseState::Leased { until_ms: expires_at.into() },
        None => LeaseState::Released { ready_ms: 0 },
    };
    Attempt {
        receive_count: 1,
        ..Attempt::new(position(), requester(client), counter.into(), state)
    }
}

impl Leases {
    fn with_rules<T>(&self, decide: impl FnOnce() -> T) -> T {
        match self.disabled_rule {
            Some(rule) => without(rule, decide),
            None => decide(),
        }
    }

    /// Returns a replica's vote on a client's acknowledgment or release.
    fn vote(
        &self,
        world: &World,
        node: u8,
        client: u8,
        counter: u8,
        action: SettleAction,
    ) -> SettleVote {
        let (last_lease, is_settled) = world.replicas[node as usize];
        let requester = requester(client);
        let counter = counter.into();
        let position = position();
        let item =
            SettleItem { position, requester, counter, receive_count: 1, failure_count: 0, action };
        let last_lease = last_lease.map(attempt);
        let now = world.now.into();
        self.with_rules(|| decide_settle(last_lease.as_ref(), !is_settled, is_settled, &item, now))
    }

    fn grant(&self, world: &mut World, client: u8, node: u8) -> Option<()> {
        let Client::Requesting { counter, granted, .. } = &mut world.clients[client as usize]
        else {
            return None;
        };
        let (last_lease, is_settled) = &mut world.replicas[node as usize];
        if *is_settled || *granted >> node & 1 == 1 {
            return None;
        }
        let previous = last_lease.map(attempt);
        let requested = u64::from(*counter);
        let now = world.now.into();
        let vote = self
            .with_rules(|| decide_lease(previous.as_ref(), 0, requester(client), requested, now));
        if !matches!(vote, LeaseVote::Granted { .. }) {
            return None;
        }
        *last_lease = Some((client, *counter, Some(world.now + LEASE_TICKS)));
        *granted |= 1 << node;
        Some(())
    }

    fn ack(&self, world: &mut World, client: u8, node: u8, delivery: Delivery) -> Option<()> {
        let (counter, is_in_time, mut yes, mut no, mut lost) = match world.clients[client as usize]
        {
            Client::Holding { expires_at, counter } if !self.releases => {
                (counter, world.now < expires_at, 0, 0, 0)
            }
            Client::Acking { counter, is_in_time, yes, no, lost } => {
                (counter, is_in_time, yes, no, lost)
            }
            _ => return None,
        };
        if (yes | no | lost) >> node & 1 == 1 {
            return None;
        }
        let vote = match delivery {
            Delivery::RequestLost => SettleVote::Abstained,
            Delivery::Delivered | Delivery::ResponseLost => {
                self.vote(world, node, client, counter, ACK)
            }
        };
        world.replicas[node as usize].1 |= vote == SettleVote::Accepted;
        match vote {
            SettleVote::Accepted if delivery == Delivery::Delivered => yes |= 1 << node,
            SettleVote::LeaseLost | SettleVote::Gone if delivery == Delivery::Delivered => {
                no |= 1 << node
            }
            _ => lost |= 1 << node,
        }
        let mut tally = Tally::new(three_node_view());
        nodes(yes).for_each(|node| tally.record_yes(node));
        nodes(no).for_each(|node| tally.record_no(node));
        nodes(lost).for_each(|node| tally.record_lost(node));
        world.clients[client as usize] = match tally.outcome() {
            None => Client::Acking { counter, is_in_time, yes, no, lost },
            Some(QuorumOutcome::Done) => {
                world.acked = Some(is_in_time || world.acked == Some(true));
                Client::Finished(AckOutcome::Acked)
            }
            Some(QuorumOutcome::NotStored) => Client::Finished(AckOutcome::LeaseLost),
            Some(QuorumOutcome::Unknown) => Client::Finished(AckOutcome::Unknown),
        };
        Some(())
    }
}

fn win(world: &mut World, client: u8) -> Option<()> {
    let Client::Requesting { started_at, counter, granted, is_late } =
        world.clients[client as usize]
    else {
        return None;
    };
    // A lease's duration starts just before its first request is sent (HolderTimerStartsFirst).
    let expires_at = started_at + LEASE_TICKS;
    if !is_majority(granted) || world.now >= expires_at {
        return None;
    }
    // A receive that was already in flight may legally win the message after a late
    // acknowledgment.
    world.is_redelivered |= is_late || world.acked == Some(true);
    world.has_fence_regressed |= counter <= world.fence;
    world.fence = counter.max(world.fence);
    world.clients[client as usize] = Client::Holding { expires_at, counter };
    Some(())
}

impl Model for Leases {
    type State = World;
    type Action = Action;

    fn init_states(&self) -> Vec<World> {
        vec![World {
            now: 0,
            replicas: Default::default(),
            clients: [Client::Idle; CLIENTS as usize],
            last_counter: 0,
            acked: None,
            is_redelivered: false,
            fence: 0,
            has_fence_regressed: false,
        }]
    }

    fn actions(&self, world: &World, actions: &mut Vec<Action>) {
        if world.now < self.ticks {
            actions.push(Action::Tick);
        }
        for client in 0..CLIENTS {
            actions.extend([Action::Start(client), Action::Win(client), Action::Release(client)]);
            for node in 0..REPLICAS {
                actions.extend([
                    Action::RequestLease(client, node),
                    Action::DeliverRelease(client, node),
                ]);
                let deliveries =
                    [Delivery::Delivered, Delivery::ResponseLost, Delivery::RequestLost];
                actions.extend(deliveries.map(|delivery| Action::Ack(client, node, delivery)));
            }
        }
        for node in 0..REPLICAS {
            actions.extend((0..REPLICAS).map(|from| Action::Repair(node, from)));
        }
    }

    fn next_state(&self, last: &World, action: Action) -> Option<World> {
        let mut world = last.clone();
        match action {
            Action::Tick => world.now += 1,
            Action::Start(client) => {
                if world.clients[client as usize] != Client::Idle {
                    return None;
                }
                world.last_counter += 1;
                let started_at = world.now;
                let counter = world.last_counter;
                let is_late = world.acked.is_some();
                world.clients[client as usize] =
                    Client::Requesting { started_at, counter, granted: 0, is_late };
            }
            Action::RequestLease(client, node) => self.grant(&mut world, client, node)?,
            Action::Win(client) => win(&mut world, client)?,
            Action::Ack(client, node, delivery) => self.ack(&mut world, client, node, delivery)?,
            Action::Release(client) => match world.clients[client as usize] {
                Client::Holding { counter, .. } if self.releases => {
                    world.clients[client as usize] = Client::Released { counter };
                }
                _ => return None,
            },
            Action::DeliverRelease(client, node) => {
                let Client::Released { counter } = world.clients[client as usize] else {
                    return None;
                };
                if self.vote(&world, node, client, counter, RELEASE) != SettleVote::Accepted {
                    return None;
                }
                world.replicas[node as usize].0 = Some((client, counter, None));
            }
            Action::Repair(node, from) => {
                world.replicas[node as usize].1 |= world.replicas[from as usize].1;
            }
        }
        (world != *last).then_some(world)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        let mut properties = vec![
            Property::always("the message has at most one lease holder", |_, world: &World| {
                let is_holder = |client: &&Client| matches!(client, Client::Holding { expires_at, .. } if world.now < *expires_at);
                world.clients.iter().filter(is_holder).count() <= 1
            }),
            Property::always(ACK_IS_FINAL, |_, world: &World| !world.is_redelivered),
            Property::always(FENCE_INCREASES, |_, world: &World| !world.has_fence_regressed),
            Property::always(REJECTED_ACK_NOT_STORED, |_, world: &World| {
                let has_no_live_ack = |client: &Client| {
                    !matches!(
                        client,
                        Client::Acking { .. }
                            | Client::Finished(AckOutcome::Acked | AckOutcome::Unknown)
                    )
                };
                !world.clients.iter().all(has_no_live_ack) || world.replicas.iter().all(|it| !it.1)
            }),
        ];
        if self.releases {
            properties.push(Property::sometimes(
                "both clients lease the message in turn",
                |_, world: &World| {
                    world.fence == 2
                        && world.clients.iter().any(|it| matches!(it, Client::Released { .. }))
                },
            ));
        } else {
            properties.push(Property::sometimes("an ack arrives too late", |_, world: &World| {
                world.clients.contains(&Client::Finished(AckOutcome::LeaseLost))
            }));
            properties.push(Property::sometimes("an ack is final", |_, world: &World| {
                world.clients.contains(&Client::Finished(AckOutcome::Acked))
            }));
        }
        properties
    }
}

const ACK_IS_FINAL: &str = "an acknowledged message is not redelivered";
const FENCE_INCREASES: &str = "the fencing token increases";
const REJECTED_ACK_NOT_STORED: &str =
    "no replica stores an ack that was rejected because its lease was lost";

/// Covers G3, G4 and G7.
#[test]
fn competing_clients_never_both_hold_a_message() {
    let model = Leases { ticks: 3, releases: false, disabled_rule: None };
    assert_holds("competing leases with ack", model);
}

/// Covers G5.
#[test]
fn released_message_is_leased_again_with_a_higher_fencing_token() {
    let model = Leases { ticks: 3, releases: true, disabled_rule: None };
    assert_holds("competing leases with release", model);
}

/// Covers AckRequiresCurrentLease.
#[test]
fn without_lease_check_acked_message_is_redelivered() {
    let model =
        Leases { ticks: 3, releases: false, disabled_rule: Some(Rule::AckRequiresCurrentLease) };
    assert_violates("competing leases without AckRequiresCurrentLease", model, ACK_IS_FINAL);
}

/// Covers FencingTokensIncrease.
#[test]
fn without_token_check_fencing_token_regresses() {
    let model =
        Leases { ticks: 3, releases: true, disabled_rule: Some(Rule::FencingTokensIncrease) };
    assert_violates("competing leases without FencingTokensIncrease", model, FENCE_INCREASES);
}
