//! The founding of the cluster, by the rules of `layout::birth`: asks the seeds in rounds, makes each step
//! durable before other nodes see it, and reports at `/readyz` what it waits for.

use super::identity;
use super::ports::Reach;
use super::running::Born;
use super::seeds::Seeds;
use super::start_error::StartError;
use bytes::Bytes;
use std::sync::Arc;
use std::time::Duration;
use tertulia_api::Readiness;
use tertulia_base::limits;
use tertulia_base::seams::Rng;
use tertulia_net::rpc::{Doors, Handler};
use tertulia_protocol::layout::birth::{
    Birth, BirthReport, BirthState, BirthStep, Company, Obstacle,
};
use tertulia_protocol::layout::members::Layout;
use tertulia_store::{Store, WriteClass};
use tokio::sync::watch;

/// The kind of call by which a node asks another how far it has come. Kinds from 100 on are for nodes that
/// are in no cluster yet.
pub(super) const BIRTH_CALL: u16 = 100;
/// What a node that votes on nothing says at `/readyz`.
pub(super) const NO_MEMBER: &str = "this node is no member of the cluster: it holds no messages and votes on nothing (its data \
     folder is a new one, or an older copy of its own)";

/// Obstacles named at once.
const OBSTACLES_NAMED_MAX: usize = 8;

/// What other nodes are told while this node asks its seeds: only what is durable.
pub(super) type Shows = watch::Sender<BirthReport>;

/// Does some work, and answers the calls of other nodes meanwhile.
pub(super) async fn beside<T>(doors: Doors, reach: &Reach, work: impl Future<Output = T>) -> T {
    let Some(listener) = reach.listener() else { return work.await };
    tokio::select! {
        () = doors.run(listener) => unreachable!("doors are open for ever"),
        done = work => done,
    }
}

/// Waits until a layout is in force: one that the seeds have already, or one that is voted for now. Answers
/// it, and whether the node is a member.
///
/// # Errors
/// [`StartError`].
pub(super) async fn attend(
    (born, shows, doors): (&Born, Shows, Doors),
    reach: &Reach,
    seeds: &mut Seeds,
    (ready, rng): (&watch::Sender<Readiness>, &dyn Rng),
) -> Result<(Layout, bool), StartError> {
    let birth = Birth::new(shows.borrow().clone()).replacing(born.replaces);
    let rounds = Rounds { birth, shows, store: &born.store, ready };
    beside(doors, reach, rounds.run(seeds, rng)).await
}

/// Checks, for a node that is a cluster of its own, whether it has to give way to a cluster at its seeds.
///
/// # Errors
/// [`StartError::OlderCopy`], [`StartError::Unused`].
pub(super) async fn look_around(
    (shows, doors): (&Shows, Doors),
    reach: &Reach,
    seeds: &mut Seeds,
) -> Result<(), StartError> {
    let birth = Birth::new(shows.borrow().clone());
    let round = beside(doors, reach, seeds.round()).await;
    match birth.look_around(&round) {
        Company::None => Ok(()),
        Company::Later => Err(StartError::OlderCopy { node: birth.shown().node }),
        Company::Better => {
            Err(StartError::Unused { why: "the nodes at cluster.seeds have a cluster" })
        }
    }
}

/// Answers how far this node has come.
pub(super) fn handler(shown: impl Fn() -> BirthReport + Send + Sync + 'static) -> Handler {
    Arc::new(move |_body, _left| {
        let answer = postcard::to_stdvec(&shown()).ok().map(Bytes::from);
        Box::pin(async move { answer })
    })
}

struct Rounds<'a> {
    birth: Birth,
    /// What other nodes are told: only what is durable.
    shows: watch::Sender<BirthReport>,
    store: &'a Store,
    ready: &'a watch::Sender<Readiness>,
}

impl Rounds<'_> {
    /// Asks until a layout is in force; answers it, and whether this node is a member.
    async fn run(mut self, seeds: &mut Seeds, rng: &dyn Rng) -> Result<(Layout, bool), StartError> {
        let mut pause = limits::BIRTH_PAUSE_MIN;
        loop {
            if let BirthState::InForce { layout, is_member } = self.birth.standing() {
                return Ok((layout.clone(), *is_member));
            }
            match self.birth.hear(&seeds.round().await) {
                BirthStep::Vote(layout) => {
                    tracing::info!(members = layout.members.len(), "votes for the first layout");
                    self.stand(BirthState::Voted(layout)).await?;
                    pause = limits::BIRTH_PAUSE_MIN;
                }
                BirthStep::Enter { layout, is_member } => {
                    self.stand(BirthState::InForce { layout, is_member }).await?;
                }
                BirthStep::Wait(obstacles) => {
                    if self.say(&obstacles) {
                        pause = limits::BIRTH_PAUSE_MIN;
                    }
                    tokio::time::sleep(jittered(pause, rng)).await;
                    pause = (pause * 2).min(limits::BIRTH_PAUSE_MAX);
                }
            }
        }
    }

    /// Makes a step of the founding durable, and then shows it to other nodes.
    async fn stand(&mut self, standing: BirthState) -> Result<(), StartError> {
        let unusable = |error: &dyn std::fmt::Display| StartError::Unusable(error.to_string());
        let row = identity::put_standing(&standing);
        let admission =
            self.store.admit(WriteClass::Reserve, row.bytes()).map_err(|e| unusable(&e))?;
        self.store.submit(admission, vec![row]).await.map_err(|e| unusable(&e))?;
        self.birth.stand(standing);
        self.shows.send_replace(self.birth.shown());
        Ok(())
    }

    /// Reports at `/readyz` what is waited for; answers whether that has changed.
    fn say(&self, obstacles: &[Obstacle]) -> bool {
        let named = obstacles.iter().take(OBSTACLES_NAMED_MAX);
        let mut why = named.map(ToString::to_string).collect::<Vec<_>>().join("; ");
        if let Some(more) = obstacles.len().checked_sub(OBSTACLES_NAMED_MAX).filter(|n| *n > 0) {
            why += &format!("; and {more} more");
        }
        let next = Readiness::Starting(format!("the cluster is not born yet: {why}"));
        let is_news = *self.ready.borrow() != next;
        if is_news {
            tracing::warn!(why, "the cluster is not born yet");
            self.ready.send_replace(next);
        }
        is_news
    }
}

/// Up to half shorter by chance, so that nodes do not ask in step.
pub(super) fn jittered(pause: Duration, rng: &dyn Rng) -> Duration {
    let half = pause / 2;
    half + Duration::from_millis(rng.below(u64::try_from(half.as_millis()).unwrap_or(1)))
}
