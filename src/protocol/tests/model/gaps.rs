//! A link copies one of two messages, and the gap that the other one leaves among the copies is closed
//! [F16], while copies are on their way and replicas learn of anything late or never. A copy that came, or
//! may still come, is lost if it is counted as seen. Replicas of both queues are the product's own streams.

use super::streams::{Deed, EMPTY, Q, Replica, Streams, close, message, settle, store};
use super::{breaks, holds, is_majority};
use stateright::{Model, Property};
use std::collections::BTreeMap;
use tertulia_base::hlc::Hlc;
use tertulia_base::ids::{Boot, LinkId, NodeId};
use tertulia_protocol::crdt::context::DotSet;
use tertulia_protocol::crdt::dot::{Dot, Origin};
use tertulia_protocol::op::{SettleAction, SettleVote};
use tertulia_protocol::stream::{Journey, LinkProgress, Place, Stream, done_below};

const REPLICAS: u8 = 3;
const MESSAGES: u8 = 2;
/// The node and boot that number the messages: the first replica of the source.
const MINTER: (NodeId, Boot) = (NodeId(9), Boot(1));
const LINK: LinkId = LinkId([1; 16]);

/// What a replica does with a message of that number.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum Copying {
    Store(u8),
    Open(u8),
    /// Records that the link is done with the message.
    Remove(u8),
    /// How far the link has come: the greatest number seen, and the first that is open.
    Progress,
    StoreCopy(u8),
    /// Is a copy known, and is it open?
    Copied(u8),
    /// The copies up to this number that were never seen, as bits.
    Gaps(u8),
    /// Counts copies as seen.
    Close(u8),
}

fn place(number: u8) -> Place {
    let (node, boot) = MINTER;
    let seq = number.into();
    (Hlc { wall_ms: seq, logical: 0, node }, Dot::Minted { node, boot, seq })
}

fn copy(number: u8) -> Place {
    let (hlc, dot) = place(number);
    (hlc, dot.copied_by(LINK, 1))
}

fn copies() -> Origin {
    Origin { route: Some((LINK, 1)), node: MINTER.0, boot: MINTER.1 }
}

impl Deed for Copying {
    type Answer = (u8, u8);

    fn run(self, stream: &mut Stream, now_ms: u64) -> (u8, u8) {
        match self {
            Self::Store(number) => _ = store(stream, message(place(number), number), now_ms),
            Self::StoreCopy(number) => _ = store(stream, message(copy(number), number), now_ms),
            Self::Open(number) => return (stream.is_open(Q, place(number).1).into(), 0),
            Self::Remove(number) => {
                let its = [place(number)].into_iter();
                let votes = settle(stream, (0, 0), its, SettleAction::Remove, now_ms);
                assert_eq!(votes, [SettleVote::Counted]);
            }
            Self::Progress => {
                let journey = stream.journey(Q).unwrap();
                let Some(at) = journey.get(&MINTER) else { return (0, 0) };
                let open = at.open.unwrap_or(0);
                return (at.seen.try_into().unwrap(), open.try_into().unwrap());
            }
            Self::Copied(number) => {
                let dot = copy(number).1;
                return (stream.is_known(dot).into(), stream.is_open(Q, dot).into());
            }
            Self::Gaps(below) => {
                let gaps = stream.gaps(&[(copies(), below.into())], 9);
                let is_gap = |number: &u8| gaps.contains(copy(*number).1);
                return ((1..=MESSAGES).filter(is_gap).map(|number| 1 << number).sum(), 0);
            }
            Self::Close(numbers) => {
                let closed = (1..=MESSAGES).filter(|number| numbers >> number & 1 == 1);
                close(stream, closed.map(|number| copy(number).1).collect::<DotSet>(), now_ms);
            }
        }
        (0, 0)
    }
}

/// What the node that closes gaps has learned.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
struct Closing {
    /// What each replica of the source has answered.
    told: [Option<(u8, u8)>; REPLICAS as usize],
    /// The next replica of the target to ask, and the copies that none of those before it has seen.
    next: u8,
    gaps: u8,
    is_decided: bool,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct World {
    /// The message that the link takes.
    wanted: u8,
    minted: u8,
    sources: [Replica; REPLICAS as usize],
    targets: [Replica; REPLICAS as usize],
    /// Messages whose copy is on its way, and those that the link is done with. As bits.
    copied: u8,
    done: u8,
    closing: Closing,
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum Act {
    Mint,
    /// A message comes to another replica of the source.
    Spread(u8, u8),
    /// The link has leased a message, and copies it, or finds that it does not want it.
    Look(u8),
    Copy(u8, u8),
    Finish(u8),
    Remove(u8, u8),
    AskSource(u8),
    AskTarget,
    Decide,
    Close(u8),
}

/// What is left out.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Without {
    Nothing,
    /// One replica of the target is asked, not all.
    Targets,
    /// A majority of the source's replicas is asked, not all.
    Sources,
    /// The target is asked before the source has said what it is done with.
    Order,
}

struct Gaps {
    without: Without,
    streams: Streams<Copying>,
}

impl Gaps {
    fn new(without: Without) -> Self {
        Self { without, streams: Streams::new(None) }
    }

    fn ask(&self, mut replica: Replica, question: Copying) -> (u8, u8) {
        self.streams.run(&mut replica, 0, question)
    }

    fn is_leased(&self, world: &World, number: u8) -> bool {
        let is_open = |at: &u8| self.ask(world.sources[*at as usize], Copying::Open(number)).0 == 1;
        is_majority((0..REPLICAS).filter(is_open).map(|at| 1 << at).sum())
    }

    fn is_copied(&self, world: &World, number: u8) -> bool {
        let has = |at: &u8| self.ask(world.targets[*at as usize], Copying::Copied(number)).0 == 1;
        is_majority((0..REPLICAS).filter(has).map(|at| 1 << at).sum())
    }

    /// The number up to which the source is done with all messages; `None`: too few replicas have answered.
    fn below(&self, closing: &Closing) -> Option<u8> {
        let mut told = Vec::new();
        for (at, said) in (0..).zip(closing.told) {
            let Some((seen, open)) = said else { continue };
            let progress =
                LinkProgress { seen: seen.into(), open: (open > 0).then_some(u64::from(open)) };
            let journey: Journey = BTreeMap::from([(MINTER, progress)]);
            let journey = if seen > 0 { journey } else { Journey::new() };
            told.push((if at == 0 { MINTER.0 } else { NodeId(at) }, journey));
        }
        let enough = if self.without == Without::Sources { 2 } else { REPLICAS.into() };
        let below = done_below(&told).get(&MINTER).copied().unwrap_or(0);
        (told.len() >= enough).then(|| below.try_into().unwrap())
    }

    fn ask_target(&self, closing: &mut Closing, targets: &[Replica]) -> Option<()> {
        let below = match self.without {
            Without::Order => MESSAGES,
            _ => self.below(closing)?,
        };
        let target = targets.get(closing.next as usize).filter(|_| !closing.is_decided)?;
        closing.gaps &= self.ask(*target, Copying::Gaps(below)).0;
        closing.next += 1;
        Some(())
    }

    fn decide(&self, closing: &mut Closing) -> Option<()> {
        let below = self.below(closing)?;
        let enough = if self.without == Without::Targets { 1 } else { REPLICAS };
        closing.gaps &= (1 << (below + 1)) - 1;
        closing.is_decided = closing.next >= enough;
        closing.is_decided.then_some(())
    }
}

impl Model for Gaps {
    type State = World;
    type Action = Act;

    fn init_states(&self) -> Vec<World> {
        let (sources, targets) = ([EMPTY; REPLICAS as usize], [EMPTY; REPLICAS as usize]);
        let told = [None; REPLICAS as usize];
        let closing = Closing { told, next: 0, gaps: u8::MAX, is_decided: false };
        let world =
            |wanted| World { wanted, minted: 0, sources, targets, copied: 0, done: 0, closing };
        (1..=MESSAGES).map(world).collect()
    }

    fn actions(&self, world: &World, acts: &mut Vec<Act>) {
        acts.extend([Act::Mint, Act::AskTarget, Act::Decide]);
        for at in 0..REPLICAS {
            acts.extend([Act::AskSource(at), Act::Close(at)]);
            for number in 1..=world.minted {
                acts.extend([Act::Spread(number, at), Act::Remove(number, at)]);
                acts.push(Act::Copy(number, at));
            }
        }
        acts.extend((1..=world.minted).flat_map(|it| [Act::Look(it), Act::Finish(it)]));
    }

    fn next_state(&self, last: &World, act: Act) -> Option<World> {
        let mut world = last.clone();
        let run = |replica: &mut Replica, deed| _ = self.streams.run(replica, 0, deed);
        match act {
            Act::Mint if world.minted < MESSAGES => {
                world.minted += 1;
                run(&mut world.sources[0], Copying::Store(world.minted));
            }
            Act::Spread(number, at) => {
                run(&mut world.sources[at as usize], Copying::Store(number));
            }
            Act::Look(number) if self.is_leased(last, number) => {
                let seen = if number == world.wanted { &mut world.copied } else { &mut world.done };
                *seen |= 1 << number;
            }
            Act::Copy(number, at) if world.copied >> number & 1 == 1 => {
                run(&mut world.targets[at as usize], Copying::StoreCopy(number));
            }
            Act::Finish(number) if self.is_copied(last, number) && number == world.wanted => {
                world.done |= 1 << number;
            }
            Act::Remove(number, at) if world.done >> number & 1 == 1 => {
                run(&mut world.sources[at as usize], Copying::Remove(number));
            }
            Act::AskSource(at) if world.closing.told[at as usize].is_none() => {
                let said = self.ask(world.sources[at as usize], Copying::Progress);
                world.closing.told[at as usize] = Some(said);
            }
            Act::AskTarget => self.ask_target(&mut world.closing, &last.targets)?,
            Act::Decide => self.decide(&mut world.closing)?,
            Act::Close(at) if world.closing.is_decided => {
                run(&mut world.targets[at as usize], Copying::Close(world.closing.gaps));
            }
            _ => return None,
        }
        (world != *last).then_some(world)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        vec![
            Property::always(KEPT, |model: &Self, world: &World| {
                let copies = world.targets.iter();
                // No consumer receives copies here: each that is known has to be open.
                copies.map(|at| model.ask(*at, Copying::Copied(world.wanted))).all(|(a, b)| a == b)
            }),
            Property::sometimes("a gap is closed everywhere", |model: &Self, world: &World| {
                let other = MESSAGES + 1 - world.wanted;
                model.is_copied(world, other) && model.is_copied(world, world.wanted)
            }),
        ]
    }
}

const KEPT: &str = "a copy that came, or may come, is not counted as gone";

#[test]
fn f16_a_gap_is_closed_and_no_copy_is_lost() {
    holds("a link leaves a gap, which is closed", Gaps::new(Without::Nothing));
}

#[test]
fn f16_of_one_replica_of_the_target_what_it_missed_is_a_gap() {
    breaks("the same, asking one replica of the target", Gaps::new(Without::Targets), KEPT);
}

#[test]
fn f16_a_majority_of_the_source_may_not_know_what_is_still_to_come() {
    breaks("the same, asking a majority of the source", Gaps::new(Without::Sources), KEPT);
}

#[test]
fn f16_what_came_while_the_source_was_asked_is_no_gap() {
    breaks("the same, asking the target first", Gaps::new(Without::Order), KEPT);
}
