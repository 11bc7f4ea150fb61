//! Pulls messages from a peer and stores them, one page per commit. A page is stored only after the
//! predecessors of its messages (BatchesSpreadInOrder).

use super::pull::KeyedPull;
use super::{RepairError, Repairer, requests};
use crate::quorum::coordinator::StreamRef;
use crate::replica::rows::ROW_BYTES;
use crate::replica::stream_cell::StreamCell;
use futures_util::future::try_join;
use std::sync::Arc;
use tertulia_base::boxed;
use tertulia_base::ids::NodeId;
use tertulia_base::limits::{PULL_BYTES_MAX, PULL_MESSAGES_MAX};
use tertulia_protocol::crdt::context::DotSet;
use tertulia_protocol::crdt::dot::{Dot, KeyedId};
use tertulia_protocol::stream::{PredecessorSearch, RepairMessage};
use tertulia_store::WriteClass;

impl Repairer {
    /// Pulls sequenced and derived messages.
    pub(super) async fn pull(
        &self,
        stream: &StreamRef,
        cell: &Arc<StreamCell>,
        peer: NodeId,
        dots: &DotSet,
    ) -> Result<(), RepairError> {
        if dots.is_empty() {
            return Ok(());
        }
        self.check_space(WriteClass::Growth)?;

        let _pulling = self.lag.start_pull();
        let fetch_page = |after| {
            let request = requests::Pull { stream: stream.generation, dots: dots.clone(), after };
            self.call_peer(peer, request)
        };
        let (mut page, mut next) = fetch_page(None).await?;
        while next.is_some() {
            // The peer reads the next page while this node writes the current one.
            let storing = self.store_page(stream, cell, peer, page);
            ((), (page, next)) = try_join(storing, fetch_page(next)).await?;
        }
        self.store_page(stream, cell, peer, page).await
    }

    pub(super) async fn pull_keyed_messages(
        &self,
        stream: &StreamRef,
        cell: &Arc<StreamCell>,
        peer: NodeId,
        ids: &[KeyedId],
    ) -> Result<(), RepairError> {
        if ids.is_empty() {
            return Ok(());
        }

        let pull = KeyedPull::start(&self.replica, cell, ids);
        let dots: Vec<Dot> = pull.ids.iter().copied().map(Dot::Keyed).collect();
        let mut remaining = &dots[..];
        while !remaining.is_empty() {
            let _pulling = self.lag.start_pull();
            let page = self.fetch_listed(cell, peer, &mut remaining).await?;
            self.store_page(stream, cell, peer, page).await?;
        }
        Ok(())
    }

    /// Stores a page of a peer's messages, after pulling those that must precede them.
    #[boxed]
    async fn store_page(
        &self,
        stream: &StreamRef,
        cell: &Arc<StreamCell>,
        peer: NodeId,
        page: Vec<RepairMessage>,
    ) -> Result<(), RepairError> {
        let mut search = cell.decide(|state| PredecessorSearch::new(state, &page));
        while let Some(ranges) = search.next_ranges() {
            let request = requests::ListGroups { stream: stream.generation, ranges };
            let listings = self.call_peer(peer, request).await?;
            if listings.is_empty() {
                return Err(RepairError::NoResponse);
            }

            let predecessors = cell.decide(|state| search.advance(state, &listings))?;
            self.pull_in_order(stream, cell, peer, predecessors).await?;
        }

        self.store_messages(stream, cell, page).await
    }

    /// Pulls messages and stores them in the given order.
    async fn pull_in_order(
        &self,
        stream: &StreamRef,
        cell: &Arc<StreamCell>,
        peer: NodeId,
        mut dots: Vec<Dot>,
    ) -> Result<(), RepairError> {
        let ids: Vec<KeyedId> = dots.iter().filter_map(|dot| dot.key()).collect();
        let pull = KeyedPull::start(&self.replica, cell, &ids);
        let allowed: DotSet = pull.ids.iter().copied().map(Dot::Keyed).collect();
        dots.retain(|dot| dot.key().is_none() || allowed.contains(*dot));

        let mut remaining = &dots[..];
        while !remaining.is_empty() {
            let page = self.fetch_listed(cell, peer, &mut remaining).await?;
            cell.decide(|state| state.check_predecessors(&page))?;
            self.store_messages(stream, cell, page).await?;
        }
        Ok(())
    }

    /// Fetches a page with the first of the `remaining` messages, and removes them from that list.
    async fn fetch_listed(
        &self,
        cell: &StreamCell,
        peer: NodeId,
        remaining: &mut &[Dot],
    ) -> Result<Vec<RepairMessage>, RepairError> {
        let dots = &remaining[..remaining.len().min(PULL_MESSAGES_MAX)];
        self.check_space(write_class(cell, dots.iter().copied()))?;

        let request = requests::PullListed { stream: cell.generation, dots: dots.to_vec() };
        let (page, next) = self.call_peer(peer, request).await?;

        let last = next.and_then(|(_, last)| dots.iter().position(|dot| *dot == last));
        *remaining = &remaining[last.map_or(dots.len(), |last| last + 1)..];
        Ok(page)
    }

    /// Fails while the disk has no space for a page, which would otherwise be transferred repeatedly.
    fn check_space(&self, class: WriteClass) -> Result<(), RepairError> {
        drop(self.replica.admit(class, PULL_BYTES_MAX)?);
        Ok(())
    }

    /// Stores messages in one commit, without looking for their predecessors.
    pub(super) async fn store_messages(
        &self,
        stream: &StreamRef,
        cell: &Arc<StreamCell>,
        mut messages: Vec<RepairMessage>,
    ) -> Result<(), RepairError> {
        // A message that fails to decrypt is corrupt on the peer, and is not stored (G18).
        messages.retain(|message| stream.decrypt(&message.envelope).is_some());
        if messages.is_empty() {
            return Ok(());
        }

        let class = write_class(cell, messages.iter().map(|message| message.envelope.header.dot));
        let message_bytes =
            |message: &RepairMessage| message.envelope.ciphertext().len() + ROW_BYTES;
        let bytes = messages.iter().map(message_bytes).sum();
        metrics::counter!("tertulia_messages_repaired_total").increment(messages.len() as u64);

        self.replica
            .apply_repair(cell, class, bytes, |state, now_ms| {
                ((), state.merge_messages(&messages, now_ms))
            })
            .await?;
        Ok(())
    }
}

/// Returns the disk space that pulled messages may use. A full disk must still adopt the earlier
/// attempts of messages that it has, or their groups would stall (EarliestTimestampOrdersGroup).
fn write_class(cell: &StreamCell, dots: impl Iterator<Item = Dot>) -> WriteClass {
    if cell.decide(|state| state.lacks_any_payload(dots)) {
        WriteClass::Growth
    } else {
        WriteClass::Reserve
    }
}
