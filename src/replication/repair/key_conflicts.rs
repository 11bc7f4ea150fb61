//! Two contents were sent under one key and raced: the replicas are asked which of them stands [F1].

use super::Repairer;
use super::{RepairAnswer, RepairError, RepairRequest};
use crate::quorum::coordinator::StreamRef;
use crate::replica::rows::ROW_BYTES;
use crate::replica::stream_cell::StreamCell;
use futures_util::StreamExt as _;
use futures_util::future::join_all;
use futures_util::stream::FuturesUnordered;
use std::collections::BTreeSet;
use std::sync::Arc;
use tertulia_base::ids::{Generation, NodeId};
use tertulia_protocol::crdt::dot::KeyedId;
use tertulia_protocol::layout::view::View;
use tertulia_protocol::stream::{ContentByReplica, KeyedFact, decided_content, majority_content};
use tertulia_store::WriteClass;

/// Rows that giving up one content changes at most.
const ROWS: usize = 8;

/// What the replicas are asked about some names.
type ContentQuestion = fn(Generation, Vec<KeyedId>) -> RepairRequest;

/// Which content stands by what the replicas say; `None`: that cannot be told.
type Decide = fn(&View, &ContentByReplica) -> Option<[u8; 32]>;

/// Adds what a replica says of some names.
fn hear(told: &mut [ContentByReplica], (node, contents): (NodeId, Vec<Option<[u8; 32]>>)) {
    for (told, content) in told.iter_mut().zip(contents) {
        told.insert(node, content);
    }
}

impl Repairer {
    /// Asks each of the other replicas which contents it has under some names. One that does not answer
    /// counts as an empty list.
    fn ask_contents<'a>(
        &'a self,
        stream: &'a StreamRef,
        ids: &'a [KeyedId],
        question: ContentQuestion,
    ) -> impl Iterator<Item = impl Future<Output = (NodeId, Vec<Option<[u8; 32]>>)>> {
        let me = self.replica.node();
        let others = stream.view.replicas().into_iter().filter(move |node| *node != me);
        others.map(move |node| async move {
            match self.ask_repair(node, question(stream.generation, ids.to_vec())).await {
                Ok(RepairAnswer::Contents(contents)) => (node, contents),
                _ => (node, Vec::new()),
            }
        })
    }

    /// Those of some keyed messages whose content here is the one that a majority has. When two contents
    /// raced for a name, links copy only that one [F1].
    pub(crate) async fn standing_contents(
        &self,
        stream: &StreamRef,
        cell: &StreamCell,
        ids: &[KeyedId],
    ) -> BTreeSet<KeyedId> {
        // A topic with many links must not take all calls that repair may make at once.
        let _turn = self.contents_asked.acquire().await;
        let replica = &self.replica;
        let me = replica.node();
        let own = replica.look(cell, |state, now_ms| state.contents(ids, now_ms));
        let mut told: Vec<ContentByReplica> =
            own.iter().map(|own| ContentByReplica::from([(me, *own)])).collect();
        let mut asked: FuturesUnordered<_> =
            self.ask_contents(stream, ids, RepairRequest::Contents).collect();
        let decided = |told: &ContentByReplica| decided_content(&stream.view, told);
        // A replica that is down does not delay what the others agree on.
        while told.iter().any(|told| decided(told).is_none()) {
            let Some(answer) = asked.next().await else { break };
            hear(&mut told, answer);
        }
        let stands = |i: &usize| own[*i].is_some() && decided(&told[*i]) == own[*i];
        (0..ids.len()).filter(stands).map(|i| ids[i]).collect()
    }

    /// Where a peer has another content under a key, asks the replicas which one stands, and gives up the
    /// one here if it lost.
    pub(crate) async fn settle_contents(
        &self,
        stream: &StreamRef,
        cell: &Arc<StreamCell>,
        facts: &[KeyedFact],
    ) -> Result<(), RepairError> {
        let (disputed, premature, outlasted) = self.replica.look(cell, |state, now_ms| {
            let disputed = state.disputed(facts, now_ms);
            (disputed, state.premature(facts, now_ms), state.outlasted(facts, now_ms))
        });
        let contents = RepairRequest::Contents;
        self.give_up_contents(stream, cell, &disputed, (contents, decided_content)).await?;
        self.give_up_contents(stream, cell, &premature, (contents, majority_content)).await?;
        let waiting = RepairRequest::WaitingContents;
        self.give_up_contents(stream, cell, &outlasted, (waiting, majority_content)).await
    }

    /// Gives up those of some contents here that did not win. Where that cannot be told, because
    /// replicas are away, they stay until the next comparison.
    async fn give_up_contents(
        &self,
        stream: &StreamRef,
        cell: &Arc<StreamCell>,
        disputed: &[(KeyedId, [u8; 32])],
        (question, decide): (ContentQuestion, Decide),
    ) -> Result<(), RepairError> {
        if disputed.is_empty() {
            return Ok(());
        }
        let replica = &self.replica;
        let me = replica.node();
        let ids: Vec<KeyedId> = disputed.iter().map(|(id, _)| *id).collect();
        let mut told: Vec<ContentByReplica> =
            disputed.iter().map(|(_, own)| ContentByReplica::from([(me, Some(*own))])).collect();
        for answer in join_all(self.ask_contents(stream, &ids, question)).await {
            hear(&mut told, answer);
        }
        let lost = |((id, own), told): (&(KeyedId, [u8; 32]), &ContentByReplica)| {
            let content = decide(&stream.view, told)?;
            (content != *own).then_some((*id, (*own, content)))
        };
        let lost: Vec<_> = disputed.iter().zip(&told).filter_map(lost).collect();
        if lost.is_empty() {
            return Ok(());
        }
        metrics::counter!("tertulia_contents_given_up_total").increment(lost.len() as u64);
        let size = (WriteClass::Reserve, lost.len() * ROWS * ROW_BYTES);
        let give_up = |state: &mut tertulia_protocol::stream::Stream, now_ms| {
            let one = |(id, contents)| state.give_up_content(id, contents, now_ms);
            ((), lost.into_iter().flat_map(one).collect())
        };
        replica.take_in(cell, size, give_up).await?;
        Ok(())
    }
}
