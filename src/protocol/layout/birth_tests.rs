//! The founding of clusters under failure schedules: nodes crash between their steps, lose their disks,
//! change their seeds, and receive outdated answers.

#![allow(clippy::unwrap_used)]
use super::*;
use proptest::prelude::*;

const PLACES: usize = 5;

/// What a node without any user, queue or topic tells of itself.
fn shown(node: NodeId, seeds: BTreeSet<String>, standing: BirthState) -> BirthReport {
    BirthReport { node, seeds, standing, version: 0, is_used: false }
}

/// A node at an address. What is durable survives a crash, the rest does not.
struct Place {
    node: NodeId,
    seeds: BTreeSet<String>,
    durable: BirthState,
    birth: Birth,
    /// Decided, not durable yet.
    deciding: Option<BirthState>,
}

impl Place {
    fn new(node: u64, seeds: BTreeSet<String>) -> Self {
        let (node, durable) = (NodeId(node), BirthState::Waiting);
        let birth = Birth::new(shown(node, seeds.clone(), durable.clone()));
        Self { node, seeds, durable, birth, deciding: None }
    }

    fn crash(&mut self) {
        self.birth = Birth::new(shown(self.node, self.seeds.clone(), self.durable.clone()));
        self.deciding = None;
    }
}

fn name(place: usize) -> String {
    format!("n{place}:1")
}

fn list(mask: u8, own: usize) -> BTreeSet<String> {
    (0..PLACES).filter(|at| *at == own || mask & (1 << at) != 0).map(name).collect()
}

#[derive(Clone, Debug)]
enum Event {
    /// The node asks its seeds. Each gives its current answer, or (bit in `lost`) none, or (bit in `old`) an
    /// earlier one.
    Round {
        at: usize,
        lost: u8,
        old: u8,
    },
    /// What the node has decided becomes durable.
    Sync {
        at: usize,
    },
    Crash {
        at: usize,
    },
    /// The disk is lost: another node starts at this address, with these seeds.
    Wipe {
        at: usize,
        mask: u8,
    },
    /// The node is started with other seeds.
    Reseed {
        at: usize,
        mask: u8,
    },
}

fn events() -> impl Strategy<Value = Vec<Event>> {
    let at = || 0..PLACES;
    // In most rounds all seeds answer: else no cluster would ever be founded.
    let few = || prop_oneof![4 => Just(0u8), 1 => any::<u8>()];
    let event = prop_oneof![
        12 => (at(), few(), few()).prop_map(|(at, lost, old)| Event::Round { at, lost, old }),
        8 => at().prop_map(|at| Event::Sync { at }),
        2 => at().prop_map(|at| Event::Crash { at }),
        1 => (at(), any::<u8>()).prop_map(|(at, mask)| Event::Wipe { at, mask }),
        1 => (at(), any::<u8>()).prop_map(|(at, mask)| Event::Reseed { at, mask }),
    ];
    prop::collection::vec(event, 1..120)
}

struct World {
    places: Vec<Place>,
    said: BTreeMap<String, Vec<BirthReport>>,
    next: u64,
    born: BTreeSet<Vec<NodeId>>,
}

impl World {
    fn new(masks: &[u8]) -> Self {
        let place = |(at, mask): (usize, &u8)| Place::new(at as u64 + 1, list(*mask, at));
        let places = masks.iter().enumerate().map(place).collect();
        Self { places, said: BTreeMap::new(), next: 100, born: BTreeSet::new() }
    }

    fn round(&mut self, at: usize, lost: u8, old: u8) {
        let mut round = BirthRound::new();
        for other in 0..PLACES {
            if other == at || !self.places[at].seeds.contains(&name(other)) {
                continue;
            }
            let now = self.places[other].birth.shown();
            let said = self.said.entry(name(other)).or_default();
            let answer = match (lost & (1 << other) != 0, old & (1 << other) != 0) {
                (true, _) => Err("lost".to_owned()),
                (false, true) if !said.is_empty() => Ok(said[said.len() / 2].clone()),
                _ => Ok(now.clone()),
            };
            said.push(now);
            round.insert(name(other), answer);
        }
        let place = &mut self.places[at];
        if matches!(place.durable, BirthState::InForce { .. }) {
            return; // A node in a cluster asks its seeds no more.
        }
        place.deciding = match place.birth.hear(&round) {
            BirthStep::Vote(layout) => Some(BirthState::Voted(layout)),
            BirthStep::Enter { layout, is_member } => {
                Some(BirthState::InForce { layout, is_member })
            }
            BirthStep::Wait(obstacles) => {
                assert!(!obstacles.is_empty(), "whoever waits can say why");
                None
            }
        };
    }

    fn sync(&mut self, at: usize) {
        let place = &mut self.places[at];
        let Some(standing) = place.deciding.take() else { return };
        if let BirthState::InForce { layout, is_member } = &standing {
            let members: Vec<NodeId> = layout.members.iter().copied().collect();
            match is_member {
                true => assert_eq!(
                    (place.durable.clone(), layout.members.contains(&place.node)),
                    (BirthState::Voted(layout.clone()), true)
                ),
                false => assert!(self.born.contains(&members), "what it enters was born"),
            }
            self.born.insert(members);
        }
        place.durable = standing.clone();
        place.birth.stand(standing);
    }

    fn run(&mut self, event: Event) {
        match event {
            Event::Round { at, lost, old } => self.round(at, lost, old),
            Event::Sync { at } => self.sync(at),
            Event::Crash { at } => self.places[at].crash(),
            Event::Wipe { at, mask } => {
                self.next += 1;
                self.places[at] = Place::new(self.next, list(mask, at));
            }
            Event::Reseed { at, mask } => {
                self.places[at].seeds = list(mask, at);
                self.places[at].crash();
            }
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 1_000, ..ProptestConfig::default() })]

    #[test]
    fn f13_two_sets_that_overlap_are_never_both_born(
        masks in prop_oneof![
            prop::collection::vec(any::<u8>(), PLACES),
            any::<u8>().prop_map(|mask| vec![mask; PLACES]),
        ],
        events in events(),
    ) {
        let mut world = World::new(&masks);
        for event in events {
            world.run(event);
            for one in &world.born {
                for other in &world.born {
                    let overlap = one.iter().any(|node| other.contains(node));
                    prop_assert!(one == other || !overlap, "{one:?} and {other:?}");
                }
            }
        }
    }

    #[test]
    fn f13_whatever_crashes_between_vote_and_force_the_cluster_is_born_in_the_end(
        crashes in prop::collection::vec((0..3usize, any::<u8>()), 0..40),
    ) {
        let mut world = World::new(&[0b111; PLACES]);
        for (at, lost) in crashes {
            world.round(at, lost, 0);
            if lost & 1 == 0 {
                world.sync(at);
            }
            world.places[at].crash();
        }
        for at in [0, 1, 2, 0, 1, 2] {
            world.round(at, 0, 0);
            world.sync(at);
        }
        let all = Layout::first((1..=3).map(NodeId).collect());
        for place in &world.places[..3] {
            let standing = BirthState::InForce { layout: all.clone(), is_member: true };
            prop_assert_eq!(&place.durable, &standing);
        }
    }
}

fn seeds() -> BTreeSet<String> {
    (0..3).map(name).collect()
}

fn says(node: u64, standing: BirthState) -> Result<BirthReport, String> {
    Ok(shown(NodeId(node), seeds(), standing))
}

fn of(nodes: [u64; 3]) -> Layout {
    Layout::first(nodes.into_iter().map(NodeId).collect())
}

fn heard(
    standing: BirthState,
    one: Result<BirthReport, String>,
    two: Result<BirthReport, String>,
) -> BirthStep {
    let round = BTreeMap::from([(name(1), one), (name(2), two)]);
    Birth::new(shown(NodeId(1), seeds(), standing)).hear(&round)
}

fn words(step: BirthStep) -> String {
    let BirthStep::Wait(obstacles) = step else { panic!("{step:?}") };
    obstacles.iter().map(ToString::to_string).collect::<Vec<_>>().join(" | ")
}

#[test]
fn f13_what_holds_a_birth_up_is_said_in_words() {
    use BirthState::{InForce, Voted, Waiting};
    let silent = || Err("connection refused".to_owned());
    let step = heard(Waiting, says(2, Waiting), silent());
    assert_eq!(words(step), "n2:1 does not answer: connection refused");
    let mut other = says(3, Waiting).unwrap();
    other.seeds = [name(0), name(2), name(7)].into();
    let step = heard(Waiting, says(2, Waiting), Ok(other));
    assert!(
        words(step).contains("it also names n7:1, it does not name n1:1; make the lists equal")
    );
    assert!(words(heard(Waiting, says(2, Waiting), says(2, Waiting))).contains("twice"));
    assert!(words(heard(Waiting, says(2, Waiting), says(1, Waiting))).contains("twice"));
    let gone = heard(Waiting, says(2, Voted(of([9, 2, 3]))), says(3, Waiting));
    assert!(words(gone).contains("empty the data folders of all seeds"));
    let replaced = heard(Voted(of([1, 2, 3])), says(2, Voted(of([1, 2, 3]))), says(9, Waiting));
    assert!(words(replaced).contains("another node than this one voted with"));
    let far = |node, nodes| says(node, InForce { layout: of(nodes), is_member: true });
    let elsewhere = heard(Voted(of([1, 2, 3])), far(9, [7, 8, 9]), silent());
    assert!(words(elsewhere).contains("did not vote for"));
    assert!(words(heard(Waiting, far(9, [7, 8, 9]), far(4, [4, 5, 6]))).contains("different"));
}

#[test]
fn f13_a_node_that_meets_a_layout_in_force_enters_it_as_no_member() {
    use BirthState::{InForce, Voted, Waiting};
    let far = says(2, InForce { layout: of([1, 2, 3]), is_member: true });
    let lost = || Err("lost".to_owned());
    // Not as a member, though the layout names this node: its folder is an older copy [R4].
    let step = heard(Waiting, far.clone(), lost());
    assert_eq!(step, BirthStep::Enter { layout: of([1, 2, 3]), is_member: false });
    let step = heard(Voted(of([1, 2, 3])), far, lost());
    assert_eq!(step, BirthStep::Enter { layout: of([1, 2, 3]), is_member: true });
}

#[test]
fn golden_bytes_of_what_is_shown_and_kept() {
    let bytes = |standing| {
        let shown = shown(NodeId(1), ["a:1".to_owned()].into(), standing);
        postcard::to_stdvec(&shown).unwrap()
    };
    let layout = || Layout { version: 1, slots: 256, members: [NodeId(5)].into() };
    assert_eq!(bytes(BirthState::Waiting), [1, 1, 3, b'a', b':', b'1', 0, 0, 0]);
    assert_eq!(
        bytes(BirthState::Voted(layout())),
        [1, 1, 3, b'a', b':', b'1', 1, 1, 0x80, 2, 1, 5, 0, 0]
    );
    assert_eq!(
        bytes(BirthState::InForce { layout: layout(), is_member: true }),
        [1, 1, 3, b'a', b':', b'1', 2, 1, 0x80, 2, 1, 5, 1, 0, 0]
    );
}

/// What a node that is a cluster of its own finds when these nodes answer at its seeds.
fn finds(is_used: bool, others: &[BirthReport]) -> Company {
    let own = BirthReport {
        version: 3,
        is_used,
        ..shown(NodeId(5), seeds(), BirthState::alone(NodeId(5)))
    };
    let round = others.iter().enumerate().map(|(at, shown)| (name(at), Ok(shown.clone())));
    Birth::new(own).look_around(&round.collect())
}

#[test]
fn f13_of_clusters_of_one_that_hold_nothing_one_stays() {
    let alone = |node: u64| shown(NodeId(node), seeds(), BirthState::alone(NodeId(node)));
    assert_eq!(finds(false, &[]), Company::None);
    assert_eq!(finds(false, &[shown(NodeId(1), seeds(), BirthState::Waiting)]), Company::None);
    assert_eq!(finds(false, &[alone(9)]), Company::None, "the other one goes");
    assert_eq!(finds(false, &[alone(9), alone(4)]), Company::Better);
    assert_eq!(finds(false, &[BirthReport { is_used: true, ..alone(9) }]), Company::Better);
    assert_eq!(finds(true, &[BirthReport { is_used: true, ..alone(4) }]), Company::None);
    let entered = |node: u64, of: u64| {
        let layout = Layout::alone(NodeId(of));
        shown(NodeId(node), seeds(), BirthState::InForce { layout, is_member: false })
    };
    assert_eq!(finds(false, &[entered(1, 9)]), Company::Better, "others count on that one");
    assert_eq!(finds(false, &[entered(1, 5), alone(4)]), Company::None, "and on this one here");
    let three = BirthState::InForce { layout: of([6, 7, 8]), is_member: true };
    assert_eq!(finds(false, &[shown(NodeId(6), seeds(), three)]), Company::Better);
}

/// [R4] The folder is from before other nodes joined: as the only member it would decide alone.
#[test]
fn r4_a_node_alone_whose_cluster_has_gone_on_is_an_older_copy() {
    let standing = BirthState::InForce { layout: Layout::alone(NodeId(5)), is_member: true };
    let joined = |version| BirthReport { version, ..shown(NodeId(1), seeds(), standing.clone()) };
    assert_eq!(finds(true, &[joined(3)]), Company::None);
    assert_eq!(finds(true, &[joined(3), joined(4)]), Company::Later);
}
