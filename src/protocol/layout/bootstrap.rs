//! How a cluster is founded: the first layout is the set of nodes that answer at the seeds, and is in force
//! once all of them have voted for it [F13].
//!
//! A node votes only once, and its vote is durable before another node learns of it. A layout is in force
//! with the votes of *all* its members; so two layouts that share a member are never both in force, whatever
//! seeds their operators wrote. A node votes only when all seeds answer with the same list of seeds, so that
//! no vote is wasted on a misspelt list.
//!
//! Nothing here waits or sends: [`Bootstrap::process_round`] judges one round of answers.

use super::members::InitialLayout;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use tertulia_base::ids::NodeId;
use tertulia_base::rules::{Rule, rule_on};

/// How far a node has come in founding its cluster. Durable before other nodes see it. Only appended to.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum BootstrapState {
    /// The node has not voted.
    Waiting,
    /// The node has voted for this first layout. It never votes for another one.
    Voted(InitialLayout),
    /// The node has seen this layout in force.
    Active {
        /// The layout.
        layout: InitialLayout,
        /// Whether the node is one of its members, and remembers all that it ever promised.
        is_member: bool,
    },
}

impl BootstrapState {
    /// The state of a node that is a cluster of its own.
    #[must_use]
    pub fn single_node(node: NodeId) -> Self {
        Self::Active { layout: InitialLayout::single_node(node), is_member: true }
    }
}

/// What a node tells other nodes about itself. Only appended to.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct BootstrapReport {
    /// The node.
    pub node: NodeId,
    /// The seeds in its configuration. It expects as many nodes.
    pub seeds: BTreeSet<String>,
    /// How far it has come.
    pub state: BootstrapState,
    /// The version of the layout that the node uses; 0: it has none.
    pub version: u64,
    /// Whether it knows of any user, queue or topic.
    pub has_data: bool,
}

/// What a node that is a cluster of its own finds at its seeds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DiscoveredPeers {
    /// Nothing that concerns it.
    None,
    /// Other nodes know a later layout of this node's cluster. As the only member it would have decided that
    /// itself, so its folder is an older copy.
    NewerLayout,
    /// Other nodes have a cluster, and this one is empty: the node gives it up and may join theirs.
    PreferredCluster,
}

/// The result of one round of questions: for each other seed its answer, or why there is none.
pub type BootstrapRound = BTreeMap<String, Result<BootstrapReport, String>>;

/// What to do after a round.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum BootstrapStep {
    /// Make the vote for this layout durable, and then pass it to [`Bootstrap::set_state`].
    Vote(InitialLayout),
    /// This layout is in force: make that durable, and then pass it to [`Bootstrap::set_state`].
    Activate {
        /// The layout.
        layout: InitialLayout,
        /// Whether the node enters as a member.
        is_member: bool,
    },
    /// Ask again. The obstacles are for the operator to read.
    Wait(Vec<Blocker>),
}

/// Why the cluster is not founded yet. The texts are for its operator.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Blocker {
    /// A seed gives no answer.
    Unreachable {
        /// Which.
        seed: String,
        /// What is known of it.
        reason: String,
    },
    /// A node has other seeds.
    SeedMismatch {
        /// Where it is.
        seed: String,
        /// Seeds that only that node has.
        extra: Vec<String>,
        /// Seeds that only this node has.
        missing: Vec<String>,
    },
    /// A node answers at two of the seeds.
    DuplicateNode {
        /// The node.
        node: NodeId,
        /// One of them.
        seed: String,
    },
    /// A node has given its vote to another set of nodes.
    ConflictingVote {
        /// Where it is.
        seed: String,
    },
    /// A node has yet to vote.
    NotVoted {
        /// Where it is.
        seed: String,
    },
    /// The node at a seed is not the one that this node voted with.
    ReplacedNode {
        /// Where.
        seed: String,
    },
    /// A node is in another cluster than the one that this node voted for.
    OtherCluster {
        /// Where it is.
        seed: String,
    },
    /// A node that this one voted with is at none of the seeds.
    MissingNode {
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

impl fmt::Display for Blocker {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Unreachable { seed, reason } => write!(f, "{seed} does not respond: {reason}"),
            Self::SeedMismatch { seed, extra, missing } => {
                write!(f, "{seed} has different cluster.seeds")?;
                if !extra.is_empty() {
                    write!(f, ", with extra {}", extra.join(", "))?;
                }
                if !missing.is_empty() {
                    write!(f, ", missing {}", missing.join(", "))?;
                }
                write!(f, "; use the same list on every node")
            }
            Self::DuplicateNode { node, seed } => {
                write!(
                    f,
                    "{seed} is another address of node {node}; cluster.seeds must not list a node twice"
                )
            }
            Self::ConflictingVote { seed } => write!(
                f,
                "{seed} voted for a cluster with a node that no longer exists; no data has been \
                 stored yet, so empty the data directories of all seeds and restart them"
            ),
            Self::NotVoted { seed } => write!(f, "{seed} has not voted yet"),
            Self::ReplacedNode { seed } => write!(
                f,
                "{seed} is not the node that this node voted for (was its data directory emptied?); \
                 no data has been stored yet, so empty the data directories of all seeds and \
                 restart them"
            ),
            Self::OtherCluster { seed } => write!(
                f,
                "{seed} belongs to a cluster that this node did not vote for; to join that cluster, \
                 empty this node's data directory"
            ),
            Self::MissingNode { node } => write!(
                f,
                "this node voted for a cluster with node {node}, which is not at any address in \
                 cluster.seeds; restore the previous seed list"
            ),
            Self::TwoClusters { seeds: [first, second] } => {
                write!(
                    f,
                    "{first} and {second} belong to different clusters; remove one from cluster.seeds"
                )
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
        "The store of member {old} was corrupt or outdated and has been moved to `store.damaged-{old}`. This node replaces \
         the member once a majority of the members is up, unless that store held the only replica of a queue (see \
         `tertulia cluster status`). If the other members are permanently lost, stop this node, rename that directory \
         to `store`, and run `tertulia cluster recover`"
    )
}

/// The founding of a cluster, as one node sees it.
#[derive(Clone, Debug)]
pub struct Bootstrap {
    node: NodeId,
    seeds: BTreeSet<String>,
    state: BootstrapState,
    version: u64,
    has_data: bool,
    /// The nodes known to have voted as this node did. A vote never changes, so old answers count too.
    votes: BTreeSet<NodeId>,
    replaces: Option<NodeId>,
}

impl Bootstrap {
    /// From the durable state of a node; see [`BootstrapReport`].
    #[must_use]
    pub fn new(report: BootstrapReport) -> Self {
        let BootstrapReport { node, seeds, state, version, has_data } = report;
        Self {
            node,
            seeds,
            state,
            version,
            has_data,
            votes: BTreeSet::from([node]),
            replaces: None,
        }
    }

    /// Names the member whose damaged store this node has set aside, if any. Such a node only enters an existing
    /// cluster.
    #[must_use]
    pub fn with_replaced_member(self, replaces: Option<NodeId>) -> Self {
        Self { replaces, ..self }
    }

    /// What this node tells other nodes about itself.
    #[must_use]
    pub fn report(&self) -> BootstrapReport {
        let (seeds, state) = (self.seeds.clone(), self.state.clone());
        BootstrapReport {
            node: self.node,
            seeds,
            state,
            version: self.version,
            has_data: self.has_data,
        }
    }

    /// Judges a round for a node that is a cluster of its own. Of several such clusters without data the one
    /// with the lowest node id stays, and so does one that other nodes have entered.
    #[must_use]
    pub fn classify_peers(&self, round: &BootstrapRound) -> DiscoveredPeers {
        let own_layout = InitialLayout::single_node(self.node);
        let report: Vec<(&BootstrapReport, &InitialLayout, bool)> = round
            .values()
            .filter_map(|response| match response {
                Ok(report) => match &report.state {
                    BootstrapState::Active { layout, is_member } => {
                        Some((report, layout, *is_member))
                    }
                    _ => None,
                },
                Err(_) => None,
            })
            .collect();
        let (same_cluster, other_clusters): (Vec<_>, Vec<_>) =
            report.into_iter().partition(|(_, layout, _)| **layout == own_layout);
        if same_cluster.iter().any(|(report, ..)| report.version > self.version) {
            return DiscoveredPeers::NewerLayout;
        }
        let is_preferred =
            |(report, layout, is_member): &(&BootstrapReport, &InitialLayout, bool)| {
                let has_lower_id = layout.members.first().is_some_and(|first| *first < self.node);
                report.has_data || !is_member || layout.members.len() > 1 || has_lower_id
            };
        let should_yield =
            !self.has_data && same_cluster.is_empty() && other_clusters.iter().any(is_preferred);
        if should_yield { DiscoveredPeers::PreferredCluster } else { DiscoveredPeers::None }
    }

    /// How far the node has come.
    #[must_use]
    pub fn state(&self) -> &BootstrapState {
        &self.state
    }

    /// Takes over a step that is durable now.
    pub fn set_state(&mut self, state: BootstrapState) {
        self.state = state;
    }

    /// Judges a round of answers. `round` has every seed but the own one.
    #[must_use]
    pub fn process_round(&mut self, round: &BootstrapRound) -> BootstrapStep {
        match self.state.clone() {
            BootstrapState::Active { layout, is_member } => {
                BootstrapStep::Activate { layout, is_member }
            }
            BootstrapState::Voted(layout) => self.count_votes(layout, round),
            BootstrapState::Waiting => self.decide_vote(round),
        }
    }

    /// The next step of a node that has not voted: it enters a layout that is in force, or votes.
    fn decide_vote(&self, round: &BootstrapRound) -> BootstrapStep {
        let mut active = active_layouts(round);
        if let Some((seed, layout)) = active.next() {
            // Never as a member: if the layout names this node, the node has voted, and a folder without that
            // vote is an older copy [R4].
            return match active.find(|(_, other)| *other != layout) {
                None => BootstrapStep::Activate { layout: layout.clone(), is_member: false },
                Some((other, _)) => {
                    let seeds = [seed.clone(), other.clone()];
                    BootstrapStep::Wait(vec![Blocker::TwoClusters { seeds }])
                }
            };
        }
        // If all stores were damaged, the cluster must not start over empty [R59].
        if let Some(replaces) = self.replaces.filter(|_| rule_on(Rule::ReplacementsDoNotBootstrap))
        {
            return BootstrapStep::Wait(vec![Blocker::NoMembers { replaces }]);
        }
        let mut nodes = BTreeSet::from([self.node]);
        let mut blockers = Vec::new();
        for (seed, response) in round {
            match response {
                Err(reason) => blockers.push(unreachable_seed(seed, reason)),
                Ok(peer) if peer.seeds != self.seeds => {
                    let seed = seed.clone();
                    let extra = peer.seeds.difference(&self.seeds).cloned().collect();
                    let missing = self.seeds.difference(&peer.seeds).cloned().collect();
                    blockers.push(Blocker::SeedMismatch { seed, extra, missing });
                }
                Ok(peer) if !nodes.insert(peer.node) => {
                    blockers.push(Blocker::DuplicateNode { node: peer.node, seed: seed.clone() });
                }
                Ok(_) => {}
            }
        }
        let layout = InitialLayout::new(nodes);
        if blockers.is_empty() {
            // A node that voted for another layout never votes for this one: do not waste a vote on it.
            let conflicting = round.iter().filter(|(_, response)| {
                matches!(response, Ok(BootstrapReport { state: BootstrapState::Voted(vote), .. })
                    if *vote != layout)
            });
            blockers.extend(conflicting.map(|(seed, _)| conflicting_vote(seed)));
        }
        match blockers.is_empty() {
            true => BootstrapStep::Vote(layout),
            false => BootstrapStep::Wait(blockers),
        }
    }

    /// The next step of a node that has voted: it counts the votes, and enters only the layout it voted for.
    fn count_votes(&mut self, layout: InitialLayout, round: &BootstrapRound) -> BootstrapStep {
        if active_layouts(round).any(|(_, active)| *active == layout) {
            return BootstrapStep::Activate { layout, is_member: true };
        }
        let mut blockers = Vec::new();
        for (seed, response) in round {
            match response {
                Err(reason) => blockers.push(unreachable_seed(seed, reason)),
                Ok(peer) if !layout.members.contains(&peer.node) => {
                    blockers.push(match &peer.state {
                        BootstrapState::Active { .. } => {
                            Blocker::OtherCluster { seed: seed.clone() }
                        }
                        _ => Blocker::ReplacedNode { seed: seed.clone() },
                    });
                }
                Ok(peer) => match &peer.state {
                    BootstrapState::Voted(vote) if *vote == layout => {
                        self.votes.insert(peer.node);
                    }
                    BootstrapState::Voted(_) => blockers.push(conflicting_vote(seed)),
                    BootstrapState::Waiting => {
                        blockers.push(Blocker::NotVoted { seed: seed.clone() });
                    }
                    BootstrapState::Active { .. } => {
                        blockers.push(Blocker::OtherCluster { seed: seed.clone() });
                    }
                },
            }
        }
        let missing = layout.members.difference(&self.votes).next().copied();
        match missing {
            None => BootstrapStep::Activate { layout, is_member: true },
            Some(node) if blockers.is_empty() => {
                BootstrapStep::Wait(vec![Blocker::MissingNode { node }])
            }
            Some(_) => BootstrapStep::Wait(blockers),
        }
    }
}

fn active_layouts(round: &BootstrapRound) -> impl Iterator<Item = (&String, &InitialLayout)> {
    round.iter().filter_map(|(seed, response)| match response {
        Ok(BootstrapReport { state: BootstrapState::Active { layout, .. }, .. }) => {
            Some((seed, layout))
        }
        _ => None,
    })
}

fn unreachable_seed(seed: &str, reason: &str) -> Blocker {
    Blocker::Unreachable { seed: seed.to_owned(), reason: reason.to_owned() }
}

fn conflicting_vote(seed: &str) -> Blocker {
    Blocker::ConflictingVote { seed: seed.to_owned() }
}

#[cfg(test)]
#[path = "bootstrap_tests.rs"]
mod tests;
