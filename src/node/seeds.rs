//! Asks the seeds: before the cluster is founded, how far each of them has come; later, for members whose
//! addresses are unknown.

use super::birth::{BIRTH_CALL, jittered};
use bytes::Bytes;
use futures_util::future::join_all;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use tertulia_base::ids::NodeId;
use tertulia_base::limits;
use tertulia_base::seams::Rng;
use tertulia_metadata::Layouts;
use tertulia_net::membership::Members;
use tertulia_net::rpc::{Dialer, PeerClient, Whereabouts};
use tertulia_protocol::layout::birth::{BirthReport, BirthRound};
use tertulia_protocol::layout::view::ViewId;
use tokio::sync::watch;

/// Where nodes are reached.
pub(super) type Addresses = BTreeMap<NodeId, Whereabouts>;

const TWO_CLUSTERS: &str = "another cluster has the same cluster.name and secret, and its nodes \
                            gossip with this one's. If one was recovered from the other, its nodes go on: \
                            start those of the older one again with empty data folders, and have them \
                            join. Else give each cluster its own name and secret";

/// The other seeds, each with the connection over which it was asked last.
pub(super) struct Seeds {
    lines: BTreeMap<String, Option<SeedConnection>>,
    dialer: Dialer,
    addresses: watch::Sender<Addresses>,
}

struct SeedConnection {
    node: NodeId,
    found: Whereabouts,
    client: PeerClient,
}

impl Seeds {
    pub(super) fn new(
        others: BTreeSet<String>,
        dialer: Dialer,
        addresses: watch::Sender<Addresses>,
    ) -> Self {
        let lines = others.into_iter().map(|seed| (seed, None)).collect();
        Self { lines, dialer, addresses }
    }

    /// Whether there are no other seeds.
    pub(super) fn is_empty(&self) -> bool {
        self.lines.is_empty()
    }

    /// Asks them all at once; ends within [`limits::BIRTH_ASK_TIME`].
    pub(super) async fn round(&mut self) -> BirthRound {
        let dialer = &self.dialer;
        let asking = self.lines.iter_mut().map(|(seed, line)| async move {
            let asked = ask(dialer, seed, line);
            let answer = tokio::time::timeout(limits::BIRTH_ASK_TIME, asked).await;
            let answer = answer.unwrap_or_else(|_| Err("it takes too long".to_owned()));
            if answer.is_err() {
                *line = None;
            }
            (seed.clone(), answer)
        });
        let round: BirthRound = join_all(asking).await.into_iter().collect();
        let found: Addresses =
            self.lines.values().flatten().map(|line| (line.node, line.found)).collect();
        self.addresses.send_if_modified(|known| {
            let before = known.clone();
            known.extend(found);
            *known != before
        });
        round
    }

    /// Worker: takes from gossip where nodes are, and warns of another cluster of the same name. `first`:
    /// the layout that this cluster was founded with.
    pub(super) fn follow(
        &self,
        mut members: watch::Receiver<Members>,
        layouts: Arc<Layouts>,
        (me, first): (NodeId, ViewId),
    ) -> impl Future<Output = ()> + Send + 'static {
        let addresses = self.addresses.clone();
        async move {
            let mut warned = BTreeSet::new();
            loop {
                let now = members.borrow_and_update().clone();
                let named = layouts.now().seats.involved();
                addresses.send_if_modified(|known| heed(known, &now, &named, me));
                for (node, member) in &now {
                    let theirs = member.layout.unwrap_or(first);
                    // Two clusters were founded with one name and secret [F13].
                    if theirs.version == first.version && theirs != first && warned.insert(*node) {
                        tracing::error!(%node, at = ?member.rpc, TWO_CLUSTERS);
                    }
                }
                if members.changed().await.is_err() {
                    return;
                }
            }
        }
    }

    /// Worker: looks at the seeds for members whose addresses are not known.
    pub(super) async fn search(mut self, layouts: Arc<Layouts>, rng: Arc<dyn Rng>) {
        let mut pause = limits::BIRTH_PAUSE_MIN;
        let mut known = self.addresses.subscribe();
        loop {
            // A member that has been replaced meanwhile is not looked for.
            let layout = layouts.now();
            let all_known =
                |known: &Addresses| layout.others.iter().all(|node| known.contains_key(node));
            if self.lines.is_empty() || all_known(&known.borrow()) {
                // These connections are not needed for long.
                self.lines.values_mut().for_each(|line| *line = None);
                layouts.after(layout.seats.version).await;
                pause = limits::BIRTH_PAUSE_MIN;
                continue;
            }
            self.round().await;
            let found = known.wait_for(|known| all_known(known));
            let _ = tokio::time::timeout(jittered(pause, &*rng), found).await;
            pause = (pause * 2).min(limits::SEARCH_PAUSE_MAX);
        }
    }
}

/// Takes over the addresses of nodes that seem alive, and of those that had none yet. A node that is
/// neither in gossip nor `named` by the layout is forgotten: else it would be dialled for ever. Answers
/// whether anything has changed.
fn heed(known: &mut Addresses, members: &Members, named: &BTreeSet<NodeId>, me: NodeId) -> bool {
    let count = known.len();
    known.retain(|node, _| members.contains_key(node) || named.contains(node));
    let mut is_news = known.len() < count;
    for (node, member) in members.iter().filter(|(node, _)| **node != me) {
        if let Some(at) = member.rpc
            && (member.is_alive || !known.contains_key(node))
        {
            let place = Whereabouts { at, boot: member.boot };
            is_news |= known.insert(*node, place) != Some(place);
        }
    }
    is_news
}

/// Asks one seed, over the connection that is there or a new one. The error is for people.
async fn ask(
    dialer: &Dialer,
    seed: &str,
    line: &mut Option<SeedConnection>,
) -> Result<BirthReport, String> {
    let open = match line.take().filter(|line| line.client.is_open()) {
        Some(line) => line,
        None => connect(dialer, seed).await?,
    };
    let answer = open.client.call(BIRTH_CALL, Bytes::new(), limits::BIRTH_ASK_TIME).await;
    let bytes = answer.map_err(|error| error.to_string())?;
    let (shown, _later) = postcard::take_from_bytes::<BirthReport>(&bytes)
        .map_err(|_| "its answer is of another release".to_owned())?;
    // A node speaks only for itself: for the one that its certificate names.
    if shown.node != open.node {
        return Err("it speaks for another node".to_owned());
    }
    *line = Some(open);
    Ok(shown)
}

async fn connect(dialer: &Dialer, seed: &str) -> Result<SeedConnection, String> {
    let addresses = dialer.net.resolve(seed).await.map_err(|error| error.to_string())?;
    let mut why = "the name has no address".to_owned();
    for at in addresses {
        match dialer.knock(at).await {
            Ok((client, far)) => {
                let found = Whereabouts { at, boot: far.boot };
                return Ok(SeedConnection { node: far.node, found, client });
            }
            Err(error) => why = error.to_string(),
        }
    }
    Err(why)
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::net::SocketAddr;
    use tertulia_base::ids::Boot;
    use tertulia_net::membership::{Ailments, Member};

    #[test]
    fn a_node_in_neither_gossip_nor_the_layout_has_no_address() {
        let at = |port| SocketAddr::from(([127, 0, 0, 1], port));
        let member = |port| Member {
            boot: Boot(1),
            rpc: Some(at(port)),
            http: String::new(),
            zone: None,
            version: String::new(),
            layout: None,
            records: None,
            replaces: None,
            ailments: Ailments::default(),
            is_alive: false,
        };
        let [me, away, replaced] = [1, 2, 3].map(NodeId);
        let place = |port| Whereabouts { at: at(port), boot: Boot(1) };
        let mut known = Addresses::from([(away, place(2)), (replaced, place(3))]);
        let named = BTreeSet::from([me, away]);
        let mut members = Members::from([(replaced, member(3))]);
        assert!(!heed(&mut known, &members, &named, me), "it may still return");
        members.clear();
        assert!(heed(&mut known, &members, &named, me));
        assert_eq!(known, Addresses::from([(away, place(2))]));
        members.insert(replaced, member(4));
        assert!(heed(&mut known, &members, &named, me) && known[&replaced] == place(4));
    }
}
