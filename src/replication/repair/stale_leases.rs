//! Ends the leases whose release this replica has missed. Repair leaves leased messages alone, so
//! these would stay hidden here until their leases expire.

use super::calls::Responses;
use super::requests::{self, WithLayout};
use super::{ATTEMPTS_MAX, Repairer};
use crate::quorum::coordinator::StreamRef;
use crate::replica::rows::ROW_BYTES;
use crate::replica::stream_cell::StreamCell;
use std::sync::Arc;
use tertulia_base::ids::SubscriptionId;
use tertulia_protocol::crdt::context::DotSet;
use tertulia_protocol::crdt::dot::Dot;
use tertulia_protocol::lease::{Attempt, LeaseState};
use tertulia_protocol::stream::Stream;
use tertulia_store::WriteClass;

impl Repairer {
    /// Ends the local leases on `dots` that a peer has recorded as released [OnlyHoldersRelease], or
    /// that a majority has replaced [MajorityEndsStaleLeases]. If too few replicas respond, the
    /// leases stay.
    pub(crate) async fn end_stale_leases(
        &self,
        stream: &StreamRef,
        cell: &Arc<StreamCell>,
        reader: SubscriptionId,
        dots: &DotSet,
    ) {
        for batch in self.filter_leased(cell, reader, dots).chunks(ATTEMPTS_MAX) {
            self.end_stale_batch(stream, cell, reader, &batch.iter().copied().collect()).await;
        }
    }

    async fn end_stale_batch(
        &self,
        stream: &StreamRef,
        cell: &Arc<StreamCell>,
        reader: SubscriptionId,
        dots: &DotSet,
    ) {
        let query = |node| async move {
            if node == self.replica.node() {
                return Ok(WithLayout { value: Vec::new(), layout_version: self.layout_version() });
            }
            let request =
                requests::Attempts { stream: cell.generation, reader, dots: dots.clone() };
            let mut ended = self.call_with_layout(node, cell.generation, request).await?;
            ended.value.retain(|attempt| !matches!(attempt.state, LeaseState::Leased { .. }));
            if !ended.value.is_empty() {
                let bytes = ended.value.len() * ROW_BYTES;
                let merge = |state: &mut Stream, now_ms| {
                    ((), state.merge_releases(reader, &ended.value, now_ms))
                };
                self.replica.apply_repair(cell, WriteClass::Reserve, bytes, merge).await?;
            }
            Ok(ended)
        };
        let is_enough =
            |_: &Responses<Vec<Attempt>>| self.filter_leased(cell, reader, dots).is_empty();
        let read = self.read_majority(stream, stream.deadline.expires_at(), query, is_enough);
        let has_ended_leases = |it: &Responses<Vec<Attempt>>| it.has_majority(|it| !it.is_empty());
        let Some(Responses { view, values }) = read.await.filter(has_ended_leases) else { return };
        let bytes = values.iter().map(|(_, attempts)| attempts.len() * ROW_BYTES).sum();
        let merge = |state: &mut Stream, now_ms| {
            ((), state.end_replaced_leases(reader, &view, &values, now_ms))
        };
        if let Err(error) = self.replica.apply_repair(cell, WriteClass::Reserve, bytes, merge).await
        {
            tracing::debug!(%error, "failed to end stale leases");
        }
    }

    fn filter_leased(&self, cell: &StreamCell, reader: SubscriptionId, dots: &DotSet) -> Vec<Dot> {
        self.replica.with_state(cell, |state, now_ms| {
            let is_leased = |it: &Attempt| it.is_leased(now_ms);
            dots.iter().filter(|dot| state.attempt(reader, *dot).is_some_and(is_leased)).collect()
        })
    }
}
