#![allow(clippy::unwrap_used)]

use super::*;
use proptest::prelude::*;

/// What a node has on its disk.
#[derive(Clone, Debug, Default)]
struct Folder {
    starts: Starts,
    boot: u64,
    commit: u64,
}

/// What may happen to a node whose starts are remembered by two other members.
#[derive(Clone, Debug)]
enum Event {
    /// The node starts and commits. `reached`: the members that answer it; `told`: those among them that
    /// learn of the start before the node dies or votes.
    Starts { reached: [bool; 2], told: [bool; 2], commits: u64 },
    /// The node reports its commits to a member.
    Tells { fellow: usize },
    /// Its folder is copied.
    Copied,
}

/// One node of three, and what the two others remember of it.
#[derive(Default)]
struct World {
    folder: Folder,
    /// What each of the others remembers.
    fellows: [Option<NodeStart>; 2],
    running: Option<NodeStart>,
    copy: Option<Folder>,
    lives: u64,
    /// The members that know of more than the copy has.
    ahead: [bool; 2],
}

impl World {
    /// Starts the node; `Err`: it finds that its folder is an older copy. `Ok`: whether it votes.
    fn start(&mut self, reached: [bool; 2], told: [bool; 2], commits: u64) -> Result<bool, ()> {
        self.running = None;
        self.lives += 1;
        let folder = &mut self.folder;
        folder.starts.end(Boot(folder.boot), folder.commit);
        folder.boot += 1;
        folder.commit += 1;
        let heard = (0..2).filter(|at| reached[*at]).filter_map(|at| self.fellows[at]);
        if heard.into_iter().any(|start| folder.starts.lacks(&start)) {
            return Err(());
        }
        if reached == [false; 2] {
            return Ok(false);
        }
        let start = NodeStart { boot: Boot(folder.boot), life: self.lives, commit: folder.commit };
        folder.starts.begin(start);
        folder.commit += 1;
        let mut votes = false;
        for at in 0..2 {
            if reached[at] && told[at] {
                let now = NodeStart::remember(self.fellows[at], start);
                assert!(now.is_same(&start), "nobody else starts this node");
                self.fellows[at] = Some(now);
                self.ahead[at] = true;
                votes = true;
            }
        }
        if votes {
            folder.commit += commits;
            self.running = Some(start);
        }
        Ok(votes)
    }
}

fn events() -> impl Strategy<Value = Vec<Event>> {
    let starts = (any::<[bool; 2]>(), any::<[bool; 2]>(), 0..5_u64)
        .prop_map(|(reached, told, commits)| Event::Starts { reached, told, commits });
    let event = prop_oneof![
        4 => starts,
        4 => (0..2_usize).prop_map(|fellow| Event::Tells { fellow }),
        1 => Just(Event::Copied),
    ];
    prop::collection::vec(event, 1..60)
}

proptest! {
    /// H4: each member that knows of more than the restored copy has detects it; and a node whose folder was
    /// never restored is never rejected, however many of its starts went wrong.
    #[test]
    fn h4_an_older_copy_is_found_out_and_nobody_else_is(events in events(), idle in 0..4_u64) {
        let mut world = World::default();
        let first = NodeStart { boot: Boot(1), life: 0, commit: 1 };
        world.folder.boot = 1;
        world.folder.commit = 1;
        world.folder.starts.begin(first);
        world.running = Some(first);
        for event in events {
            match event {
                Event::Starts { reached, told, commits } => {
                    prop_assert!(world.start(reached, told, commits).is_ok(), "it was never put back");
                }
                Event::Tells { fellow } => {
                    if let Some(start) = world.running {
                        let now = NodeStart { commit: world.folder.commit, ..start };
                        let known = world.fellows[fellow];
                        world.fellows[fellow] = Some(NodeStart::remember(known, now));
                        let copied = world.copy.as_ref().map_or(0, |copy| copy.commit);
                        world.ahead[fellow] |= now.commit > copied;
                    }
                }
                Event::Copied => {
                    world.copy = Some(world.folder.clone());
                    world.ahead = [false; 2];
                }
            }
        }
        if let Some(copy) = world.copy.clone() {
            world.folder = copy;
            // Starts without another member in reach do not hide that the folder is an older copy.
            for _ in 0..idle {
                prop_assert_eq!(world.start([false; 2], [false; 2], 0), Ok(false));
            }
            for fellow in (0..2).filter(|at| world.ahead[*at]) {
                let found = world.fellows[fellow].is_some_and(|start| world.folder.starts.lacks(&start));
                prop_assert!(found, "fellow {} was told of more", fellow);
            }
        }
    }
}

#[test]
fn a_start_older_than_the_stored_history_is_not_reported_as_missing() {
    let mut starts = Starts::default();
    let start = |boot| NodeStart { boot: Boot(boot), life: boot * 7, commit: boot };
    (1..=100).for_each(|boot| starts.begin(start(boot)));
    assert!(!starts.lacks(&start(3)), "older than what the folder remembers");
    assert!(!starts.lacks(&start(100)));
    assert!(starts.lacks(&start(101)));
    assert!(starts.lacks(&NodeStart { life: 1, ..start(99) }), "another start of that number");
    assert!(starts.lacks(&NodeStart { commit: 100, ..start(99) }), "commits that are gone");
}

#[test]
fn of_two_starts_with_one_number_the_first_is_remembered() {
    let first = NodeStart { boot: Boot(4), life: 1, commit: 10 };
    let second = NodeStart { boot: Boot(4), life: 2, commit: 99 };
    assert_eq!(NodeStart::remember(Some(first), second), first);
    assert_eq!(NodeStart::remember(Some(first), NodeStart { commit: 5, ..first }), first);
    assert_eq!(NodeStart::remember(Some(first), NodeStart { boot: Boot(5), ..second }).life, 2);
}
