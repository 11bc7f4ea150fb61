//! A queue is deleted while a client sends [R39, F5, G12]. The node that deletes it may die at any moment;
//! any node that finds the deletion unfinished completes it.

use super::{breaks, holds, is_majority};
use stateright::{Model, Property};

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum Record {
    Live,
    Sealed,
    Free,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct World {
    record: Record,
    /// Replicas that take no sends any more.
    sealed: u8,
    /// A node works on the deletion.
    is_minded: bool,
    /// The deletion was answered.
    is_answered: bool,
    /// The replicas that have stored the send, and whether it began after the deletion was answered.
    stored: u8,
    is_late: bool,
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum Act {
    /// The record says that the queue ends.
    Intend,
    Seal(u8),
    Free,
    Die,
    /// Another node takes the deletion over, as the record tells it to.
    TakeOver,
    Answer,
    /// A send begins anew.
    Begin,
    Store(u8),
}

struct Deletions {
    /// The record says that the queue ends before any replica is sealed.
    tells_first: bool,
}

impl Model for Deletions {
    type State = World;
    type Action = Act;

    fn init_states(&self) -> Vec<World> {
        let (record, is_minded) = (Record::Live, true);
        let (sealed, stored, is_late, is_answered) = (0, 0, false, false);
        vec![World { record, sealed, is_minded, is_answered, stored, is_late }]
    }

    fn actions(&self, _: &World, acts: &mut Vec<Act>) {
        acts.extend([Act::Intend, Act::Free, Act::Die, Act::TakeOver, Act::Answer, Act::Begin]);
        acts.extend((0..3).flat_map(|at| [Act::Seal(at), Act::Store(at)]));
    }

    fn next_state(&self, last: &World, act: Act) -> Option<World> {
        let mut world = last.clone();
        let may_seal = world.record == Record::Sealed || !self.tells_first;
        match act {
            Act::Intend if world.is_minded && self.tells_first && world.record == Record::Live => {
                world.record = Record::Sealed;
            }
            Act::Seal(at) if world.is_minded && may_seal => world.sealed |= 1 << at,
            Act::Free if world.is_minded && is_majority(world.sealed) => {
                world.record = Record::Free
            }
            Act::Die => world.is_minded = false,
            Act::TakeOver if world.record == Record::Sealed => world.is_minded = true,
            Act::Answer if world.is_minded && world.record == Record::Free => {
                world.is_answered = true;
            }
            Act::Begin => (world.stored, world.is_late) = (0, world.is_answered),
            Act::Store(at) if world.sealed >> at & 1 == 0 => world.stored |= 1 << at,
            _ => return None,
        }
        (world != *last).then_some(world)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        vec![
            Property::always(
                "no send that begins after a deletion is acknowledged",
                |_, world: &World| !(world.is_late && is_majority(world.stored)),
            ),
            Property::always(FINISHED, |_, world: &World| {
                world.is_minded || world.sealed == 0 || world.record != Record::Live
            }),
            Property::sometimes(
                "a send is acknowledged while it is deleted",
                |_, world: &World| world.sealed != 0 && is_majority(world.stored),
            ),
            Property::sometimes("a deletion is answered", |_, world: &World| world.is_answered),
        ]
    }
}

const FINISHED: &str = "what takes no sends is said to end";

#[test]
fn g12_a_deletion_meets_a_send() {
    holds("a queue is deleted while somebody sends", Deletions { tells_first: true });
}

#[test]
fn h48_a_seal_without_a_record_that_tells_of_it() {
    breaks("the same, sealing first", Deletions { tells_first: false }, FINISHED);
}

/// A queue is deleted only if it is empty, and two nodes carry that out at once: a message that is on its
/// way is counted by one of them and not by the other.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
struct Asked {
    record: Ending,
    has_links: bool,
    /// Whether each node has found a message; `None`: it has not counted yet.
    found: [Option<bool>; 2],
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum Ending {
    Live,
    /// The queue ends if it is empty.
    IfEmpty,
    /// The queue ends in any case.
    Doomed,
    Free,
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum Look {
    Count(usize, bool),
    Revive(usize),
    Doom(usize),
    EndLinks(usize),
    Free,
}

struct Refusals {
    /// The end of the queue is decided before any of its links is ended.
    decides_first: bool,
}

impl Model for Refusals {
    type State = Asked;
    type Action = Look;

    fn init_states(&self) -> Vec<Asked> {
        vec![Asked { record: Ending::IfEmpty, has_links: true, found: [None; 2] }]
    }

    fn actions(&self, _: &Asked, acts: &mut Vec<Look>) {
        for who in 0..2 {
            acts.extend([Look::Count(who, true), Look::Count(who, false), Look::Revive(who)]);
            acts.extend([Look::Doom(who), Look::EndLinks(who)]);
        }
        acts.push(Look::Free);
    }

    fn next_state(&self, last: &Asked, act: Look) -> Option<Asked> {
        let mut world = *last;
        let is_open = world.record == Ending::IfEmpty;
        match act {
            Look::Count(who, found) if is_open => world.found[who] = Some(found),
            Look::Revive(who) if is_open && world.found[who] == Some(true) => {
                world.record = Ending::Live;
            }
            Look::Doom(who) if is_open && world.found[who] == Some(false) => {
                world.record = Ending::Doomed;
            }
            Look::EndLinks(who) if world.found[who] == Some(false) => {
                if self.decides_first && world.record != Ending::Doomed {
                    return None;
                }
                world.has_links = false;
            }
            Look::Free if world.record == Ending::Doomed && !world.has_links => {
                world.record = Ending::Free;
            }
            _ => return None,
        }
        (world != *last).then_some(world)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        vec![
            Property::always(WHOLE, |_, world: &Asked| {
                world.record != Ending::Live || world.has_links
            }),
            Property::sometimes("it is refused", |_, world: &Asked| world.record == Ending::Live),
            Property::sometimes("it ends", |_, world: &Asked| world.record == Ending::Free),
        ]
    }
}

const WHOLE: &str = "what lives on has all that belongs to it";

#[test]
fn f5_a_deletion_that_is_refused_takes_nothing_along() {
    holds("a queue is deleted if it is empty", Refusals { decides_first: true });
}

#[test]
fn f5_a_deletion_by_a_local_count_wrongly_removes_links() {
    breaks("the same, by each one's own count", Refusals { decides_first: false }, WHOLE);
}
