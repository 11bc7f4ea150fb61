//! How a cluster is founded: the first layout is the set of nodes that answer at the seeds, and is in force
//! once all of them have voted for it [F13].
//!
//! A node votes only once, and its vote is durable before another node learns of it. A layout is in force
//! with the votes of *all* its members; so two layouts that share a member are never both in force, whatever
//! seeds their operators wrote. A node votes only when all seeds answer with the same list of seeds, so that
//! no vote is wasted on a misspelt list.
//!
//! Nothing here waits or sends: [`Birth::hear`] judges one round of answers.

use super::members::Layout;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use tertulia_base::ids::NodeId;
use tertulia_base::rules::{Rule, rule_on};

/// How far a node has come in founding its cluster. Durable before other nodes see it. Only appended to.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum BirthState {
    /// The node has not voted.
    Waiting,
    /// The node has voted for this first layout. It never votes for another one.
    Voted(Layout),
    /// The node has seen this layout in force.
    InForce {
        /// The layout.
        layout: Layout,
        /// Whether the node is one of its members, and remembers all that it ever promised.
        is_member: bool,
    },
}

impl BirthState {
    /// The state of a node that is a cluster of its own.
    #[must_use]
    pub fn alone(node: NodeId) -> Self {
        Self::InForce { layout: Layout::alone(node), is_member: true }
    }
}

/// What a node tells other nodes about itself. Only appended to.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct BirthReport {
    /// The node.
    pub node: NodeId,
    /// The seeds in its configuration. It expects as many nodes.
    pub seeds: BTreeSet<String>,
    /// How far it has come.
    pub standing: BirthState,
    /// The version of the layout that the node uses; 0: it has none.
    pub version: u64,
    /// Whether it knows of any user, queue or topic.
    pub is_used: bool,
}

/// What a node that is a cluster of its own finds at its seeds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Company {
    /// Nothing that concerns it.
    None,
    /// Other nodes know a later layout of this node's cluster. As the only member it would have decided that
    /// itself, so its folder is an older copy.
    Later,
    /// Other nodes have a cluster, and this one is empty: the node gives it up and may join theirs.
    Better,
}

/// The result of one round of questions: for each other seed its answer, or why there is none.
pub type BirthRound = BTreeMap<String, Result<BirthReport, String>>;

/// What to do after a round.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum BirthStep {
    /// Make the vote for this layout durable, and then pass it to [`Birth::stand`].
    Vote(Layout),
    /// This layout is in force: make that durable, and then pass it to [`Birth::stand`].
    Enter {
        /// The layout.
        layout: Layout,
        /// Whether the node enters as a member.
        is_member: bool,
    },
    /// Ask again. The obstacles are for the operator to read.
    Wait(Vec<Obstacle>),
}

/// Why the cluster is not founded yet. The texts are for its operator.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Obstacle {
    /// A seed gives no answer.
    Silent {
        /// Which.
        seed: String,
        /// What is known of it.
        why: String,
    },
    /// A node has other seeds.
    OtherSeeds {
        /// Where it is.
        seed: String,
        /// Seeds that only that node has.
        more: Vec<String>,
        /// Seeds that only this node has.
        fewer: Vec<String>,
    },
    /// A node answers at two of the seeds.
    Twice {
        /// The node.
        node: NodeId,
        /// One of them.
        seed: String,
    },
    /// A node has given its vote to another set of nodes.
    VotedOtherwise {
        /// Where it is.
        seed: String,
    },
    /// A node has yet to vote.
    Undecided {
        /// Where it is.
        seed: String,
    },
    /// The node at a seed is not the one that this node voted with.
    Replaced {
        /// Where.
        seed: String,
    },
    /// A node is in another cluster than the one that this node voted for.
    Elsewhere {
        /// Where it is.
        seed: String,
    },
    /// A node that this one voted with is at none of the seeds.
    Missing {
        /// The node.
        node: NodeId,
    },
    /// Seeds belong to different clusters.
    TwoClusters {
        /// Two of them.
        seeds: [String; 2],
    },
    /// This node has set a member's damaged store aside, and finds no other member.
    NoMembers {
        /// The member that it replaces.
        replaces: NodeId,
    },
}

impl fmt::Display for Obstacle {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Silent { seed, why } => write!(f, "{seed} does not answer: {why}"),
            Self::OtherSeeds { seed, more, fewer } => {
                write!(f, "{seed} has other cluster.seeds")?;
                if !more.is_empty() {
                    write!(f, ", it also names {}", more.join(", "))?;
                }
                if !fewer.is_empty() {
                    write!(f, ", it does not name {}", fewer.join(", "))?;
                }
                write!(f, "; make the lists equal")
            }
            Self::Twice { node, seed } => {
                write!(f, "{seed} is node {node} once more; cluster.seeds names a node twice")
            }
            Self::VotedOtherwise { seed } => write!(
                f,
                "{seed} has voted for a cluster with a node that is not there any more; nothing \
                 was stored yet: empty the data folders of all seeds and start them again"
            ),
            Self::Undecided { seed } => write!(f, "{seed} has not voted yet"),
            Self::Replaced { seed } => write!(
                f,
                "{seed} is another node than this one voted with (was its data folder emptied?); \
                 nothing was stored yet: empty the data folders of all seeds and start them again"
            ),
            Self::Elsewhere { seed } => write!(
                f,
                "{seed} is in a cluster that this node did not vote for; empty this node's data \
                 folder to have it enter that one"
            ),
            Self::Missing { node } => write!(
                f,
                "this node has voted for a cluster with node {node}, which is at none of \
                 cluster.seeds; give it the seeds that it had"
            ),
            Self::TwoClusters { seeds: [one, other] } => {
                write!(f, "{one} and {other} are in different clusters; take one of them out")
            }
            Self::NoMembers { replaces } => {
                write!(f, "no member responds. {}", replacement_hint(*replaces))
            }
        }
    }
}

/// What a node says at `/readyz` while it waits to replace the member whose damaged store it has set aside.
#[must_use]
pub fn replacement_hint(old: NodeId) -> String {
    format!(
        "The store of member {old} was damaged or outdated, and is kept in `store.damaged-{old}`. This node takes its \
         place once a majority of the members is up, unless that store had the only copy of a queue (see `tertulia \
         cluster status`). If the other members are lost for good, stop this node, rename that directory to `store`, and \
         run `tertulia cluster recover`"
    )
}

/// The founding of a cluster, as one node sees it.
#[derive(Clone, Debug)]
pub struct Birth {
    node: NodeId,
    seeds: BTreeSet<String>,
    standing: BirthState,
    version: u64,
    is_used: bool,
    /// The nodes known to have voted as this node did. A vote never changes, so old answers count too.
    votes: BTreeSet<NodeId>,
    replaces: Option<NodeId>,
}

impl Birth {
    /// From the durable state of a node; see [`BirthReport`].
    #[must_use]
    pub fn new(shown: BirthReport) -> Self {
        let BirthReport { node, seeds, standing, version, is_used } = shown;
        Self {
            node,
            seeds,
            standing,
            version,
            is_used,
            votes: BTreeSet::from([node]),
            replaces: None,
        }
    }

    /// Names the member whose damaged store this node has set aside, if any. Such a node only enters an existing
    /// cluster.
    #[must_use]
    pub fn replacing(self, replaces: Option<NodeId>) -> Self {
        Self { replaces, ..self }
    }

    /// What this node tells other nodes about itself.
    #[must_use]
    pub fn shown(&self) -> BirthReport {
        let (seeds, standing) = (self.seeds.clone(), self.standing.clone());
        BirthReport {
            node: self.node,
            seeds,
            standing,
            version: self.version,
            is_used: self.is_used,
        }
    }

    /// Judges a round for a node that is a cluster of its own. Of several such clusters without data the one
    /// with the lowest node id stays, and so does one that other nodes have entered.
    #[must_use]
    pub fn look_around(&self, round: &BirthRound) -> Company {
        let own = Layout::alone(self.node);
        let shown: Vec<(&BirthReport, &Layout, bool)> = round
            .values()
            .filter_map(|answer| match answer {
                Ok(shown) => match &shown.standing {
                    BirthState::InForce { layout, is_member } => Some((shown, layout, *is_member)),
                    _ => None,
                },
                Err(_) => None,
            })
            .collect();
        let (ours, theirs): (Vec<_>, Vec<_>) =
            shown.into_iter().partition(|(_, layout, _)| **layout == own);
        if ours.iter().any(|(shown, ..)| shown.version > self.version) {
            return Company::Later;
        }
        let is_better = |(shown, layout, is_member): &(&BirthReport, &Layout, bool)| {
            let is_first = layout.members.first().is_some_and(|first| *first < self.node);
            shown.is_used || !is_member || layout.members.len() > 1 || is_first
        };
        let yields = !self.is_used && ours.is_empty() && theirs.iter().any(is_better);
        if yields { Company::Better } else { Company::None }
    }

    /// How far the node has come.
    #[must_use]
    pub fn standing(&self) -> &BirthState {
        &self.standing
    }

    /// Takes over a step that is durable now.
    pub fn stand(&mut self, standing: BirthState) {
        self.standing = standing;
    }

    /// Judges a round of answers. `round` has every seed but the own one.
    #[must_use]
    pub fn hear(&mut self, round: &BirthRound) -> BirthStep {
        match self.standing.clone() {
            BirthState::InForce { layout, is_member } => BirthStep::Enter { layout, is_member },
            BirthState::Voted(layout) => self.count(layout, round),
            BirthState::Waiting => self.choose(round),
        }
    }

    /// The next step of a node that has not voted: it enters a layout that is in force, or votes.
    fn choose(&self, round: &BirthRound) -> BirthStep {
        let mut met = in_force(round);
        if let Some((seed, layout)) = met.next() {
            // Never as a member: if the layout names this node, the node has voted, and a folder without that
            // vote is an older copy [R4].
            return match met.find(|(_, other)| *other != layout) {
                None => BirthStep::Enter { layout: layout.clone(), is_member: false },
                Some((other, _)) => {
                    let seeds = [seed.clone(), other.clone()];
                    BirthStep::Wait(vec![Obstacle::TwoClusters { seeds }])
                }
            };
        }
        // If all stores were damaged, the cluster must not start over empty [R59].
        if let Some(replaces) = self.replaces.filter(|_| rule_on(Rule::ReplacementsDoNotBootstrap))
        {
            return BirthStep::Wait(vec![Obstacle::NoMembers { replaces }]);
        }
        let mut nodes = BTreeSet::from([self.node]);
        let mut obstacles = Vec::new();
        for (seed, answer) in round {
            match answer {
                Err(why) => obstacles.push(silent(seed, why)),
                Ok(far) if far.seeds != self.seeds => {
                    let seed = seed.clone();
                    let more = far.seeds.difference(&self.seeds).cloned().collect();
                    let fewer = self.seeds.difference(&far.seeds).cloned().collect();
                    obstacles.push(Obstacle::OtherSeeds { seed, more, fewer });
                }
                Ok(far) if !nodes.insert(far.node) => {
                    obstacles.push(Obstacle::Twice { node: far.node, seed: seed.clone() });
                }
                Ok(_) => {}
            }
        }
        let layout = Layout::first(nodes);
        if obstacles.is_empty() {
            // A node that voted for another layout never votes for this one: do not waste a vote on it.
            let otherwise = round.iter().filter(|(_, answer)| {
                matches!(answer, Ok(BirthReport { standing: BirthState::Voted(theirs), .. })
                    if *theirs != layout)
            });
            obstacles.extend(otherwise.map(|(seed, _)| voted_otherwise(seed)));
        }
        match obstacles.is_empty() {
            true => BirthStep::Vote(layout),
            false => BirthStep::Wait(obstacles),
        }
    }

    /// The next step of a node that has voted: it counts the votes, and enters only the layout it voted for.
    fn count(&mut self, layout: Layout, round: &BirthRound) -> BirthStep {
        if in_force(round).any(|(_, met)| *met == layout) {
            return BirthStep::Enter { layout, is_member: true };
        }
        let mut obstacles = Vec::new();
        for (seed, answer) in round {
            match answer {
                Err(why) => obstacles.push(silent(seed, why)),
                Ok(far) if !layout.members.contains(&far.node) => {
                    obstacles.push(match &far.standing {
                        BirthState::InForce { .. } => Obstacle::Elsewhere { seed: seed.clone() },
                        _ => Obstacle::Replaced { seed: seed.clone() },
                    });
                }
                Ok(far) => match &far.standing {
                    BirthState::Voted(theirs) if *theirs == layout => {
                        self.votes.insert(far.node);
                    }
                    BirthState::Voted(_) => obstacles.push(voted_otherwise(seed)),
                    BirthState::Waiting => {
                        obstacles.push(Obstacle::Undecided { seed: seed.clone() });
                    }
                    BirthState::InForce { .. } => {
                        obstacles.push(Obstacle::Elsewhere { seed: seed.clone() });
                    }
                },
            }
        }
        let missing = layout.members.difference(&self.votes).next().copied();
        match missing {
            None => BirthStep::Enter { layout, is_member: true },
            Some(node) if obstacles.is_empty() => BirthStep::Wait(vec![Obstacle::Missing { node }]),
            Some(_) => BirthStep::Wait(obstacles),
        }
    }
}

fn in_force(round: &BirthRound) -> impl Iterator<Item = (&String, &Layout)> {
    round.iter().filter_map(|(seed, answer)| match answer {
        Ok(BirthReport { standing: BirthState::InForce { layout, .. }, .. }) => {
            Some((seed, layout))
        }
        _ => None,
    })
}

fn silent(seed: &str, why: &str) -> Obstacle {
    Obstacle::Silent { seed: seed.to_owned(), why: why.to_owned() }
}

fn voted_otherwise(seed: &str) -> Obstacle {
    Obstacle::VotedOtherwise { seed: seed.to_owned() }
}

#[cfg(test)]
#[path = "birth_tests.rs"]
mod tests;
