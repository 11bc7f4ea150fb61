//! Contexts stay small [F16]: gaps between the numbers of copies are closed, and ended boots of nodes (a
//! "life" is one boot) are forgotten once no message of theirs is open.

use super::Maintenance;
use super::links::Link;
use crate::quorum::coordinator::StreamRef;
use crate::repair::{RepairAnswer, RepairRequest};
use crate::replica::stream_cell::StreamCell;
use std::sync::Arc;
use tertulia_base::limits::LIVES_KEPT;
use tertulia_base::rules::{Rule, rule_on};
use tertulia_protocol::crdt::context::DotSet;
use tertulia_protocol::crdt::dot::Origin;
use tertulia_protocol::op::{Answer, Request, StoreOp};
use tertulia_protocol::stream::{CopyPath, Lives, done_below, ended, ended_copies, farewell};

impl Maintenance {
    /// Notes that copies went along a link, and closes their gaps in the background when there are many.
    pub(crate) fn note_copies(self: &Arc<Self>, cell: &StreamCell, link: &Link, copies: usize) {
        let (gaps, lives) = cell.closings.note(link.id, copies);
        if gaps {
            let (maintenance, link) = (self.clone(), link.anew());
            self.replica.spawn().task(Box::pin(async move {
                // If a replica does not answer, this is tried again after the next copies.
                let _ = maintenance.close_gaps(&link).await;
                if lives {
                    let _ = maintenance.end_lives_of_copies(&link).await;
                }
            }));
        }
    }

    /// Forgets ended boots in a stream that this node dispatches, when its context has many of them. Returns
    /// whether it tried.
    pub(crate) async fn tidy_lives(&self, cell: &StreamCell) -> bool {
        if cell.decide(|stream| stream.count_ended_lives()) < LIVES_KEPT {
            return false;
        }
        let Some(stream) = self.coordinator.stream_of(cell.generation) else { return false };
        let all_up = || stream.view.replicas().into_iter().all(|node| self.coordinator.is_up(node));
        if !self.coordinator.dispatches(&stream) || !all_up() || !cell.closings.may_end_lives() {
            return false;
        }
        let _ = self.end_lives(&stream).await;
        true
    }

    /// Forgets the ended boots of which no replica has an open message. `None` when a replica does not
    /// answer: it may be the only one that has one open.
    pub async fn end_lives(&self, stream: &StreamRef) -> Option<()> {
        let told = self.lives_at_all(stream, None).await?;
        self.close(stream, farewell(None, &ended(&told), &told)).await;
        Some(())
    }

    /// Forgets ended boots among the copies that a link has left in its target.
    pub async fn end_lives_of_copies(&self, link: &Link) -> Option<()> {
        let source = ended(&self.lives_at_all(&link.source, None).await?);
        // The target is asked after the source: what was copied before is there by now.
        let route = Some((link.id, 1));
        let told = self.lives_at_all(&link.target, route).await?;
        self.close(&link.target, farewell(route, &ended_copies(&source, &told), &told)).await;
        Some(())
    }

    async fn lives_at_all(&self, stream: &StreamRef, route: CopyPath) -> Option<Vec<Lives>> {
        let answers =
            self.repairer.ask_every(stream, RepairRequest::Lives(stream.generation, route)).await?;
        let lives = |(_, answer)| match answer {
            RepairAnswer::Lives(lives) => Some(lives),
            _ => None,
        };
        answers.into_iter().map(lives).collect()
    }

    /// Has replicas count dots as seen. One that is not reached learns of them by repair.
    async fn close(&self, stream: &StreamRef, closed: DotSet) {
        if closed.is_empty() {
            return;
        }
        let op = StoreOp { header: stream.header(), envelopes: Vec::new(), closed };
        let is_done = |answer| matches!(answer, Answer::Stored(_));
        self.coordinator.poll_all(stream, Request::Store(op), is_done).await;
    }

    /// Closes the gaps that a link has left in its target. `None` when a replica of either stream does not
    /// answer: it may be the only one that has seen a number.
    pub async fn close_gaps(&self, link: &Link) -> Option<()> {
        let request = RepairRequest::Journey(link.source.generation, link.reader);
        let mut told = Vec::new();
        for (node, answer) in self.repairer.ask_every(&link.source, request).await? {
            let RepairAnswer::Journey(journey) = answer else { return None };
            told.push((node, journey));
        }
        // The target is asked after the source: what was copied before is there by now.
        let route = Some((link.id, 1));
        let origin = |((node, boot), below)| (Origin { route, node, boot }, below);
        let below: Vec<(Origin, u64)> = done_below(&told).into_iter().map(origin).collect();
        let request = RepairRequest::Gaps(link.target.generation, below.clone());
        let answers = self.repairer.ask_every(&link.target, request).await?;
        let enough = if rule_on(Rule::GapsNeedAllReplicas) { answers.len() } else { 1 };
        let mut closed: Option<DotSet> = None;
        for (_, answer) in answers.into_iter().take(enough) {
            let RepairAnswer::Gaps(gaps) = answer else { return None };
            closed = Some(closed.map_or(gaps.clone(), |closed| closed.intersection(&gaps)));
        }
        let mut closed = closed?;
        // A boot that sent nothing along this link needs no entry.
        for (origin, below) in below {
            if closed.has_range(origin, 1, below) {
                closed.remove_origin(origin);
            }
        }
        self.close(&link.target, closed).await;
        Some(())
    }
}
