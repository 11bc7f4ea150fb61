//! How a replica stores messages: those that it numbers as the coordinator, and those that others send.

use super::reading::MessageRow;
use super::rows::ROW_BYTES;
use super::stream_cell::{Side, StreamCell};
use super::{Replica, StoreFailed};
use std::collections::BTreeMap;
use std::sync::Arc;
use tertulia_base::ids::SubscriptionId;
use tertulia_protocol::crdt::context::DotSet;
use tertulia_protocol::crdt::dot::{DedupKey, DedupWindow, Dot, KeyedId};
use tertulia_protocol::message::envelope::Envelope;
use tertulia_protocol::op::{Answer, OpHeader, ReplicaRefusal, Reply, StoreOp, StoreVote};
use tertulia_protocol::stream::Place;
use tertulia_store::{Admission, Flush, Ticket, WriteClass};

/// How a message that is being sent gets its name.
#[derive(Clone, Copy, Debug)]
pub enum Naming {
    /// It gets this replica's next number.
    Numbered,
    /// It is a copy, and has this name.
    Given(KeyedId),
    /// By its deduplication key and its content hash.
    ByKey(DedupKey, [u8; 32]),
}

/// What a replica assigns to a message that is being sent.
#[derive(Clone, Copy, Debug)]
pub struct Assigned {
    /// Its stamp and name.
    pub place: Place,
    /// The cluster time, in ms.
    pub sent_ms: u64,
    /// Its deduplication window, if it has a key.
    pub dedup: Option<DedupWindow>,
}

impl Replica {
    /// Names, seals and stores messages in one decision: the coordinator's own vote. Each naming comes with
    /// whether its message has a group.
    ///
    /// # Errors
    /// [`ReplicaRefusal`], and no number was drawn.
    pub fn originate(
        &self,
        cell: &Arc<StreamCell>,
        header: OpHeader,
        admission: Admission,
        namings: &[(Naming, bool)],
        mut seal: impl FnMut(usize, Assigned) -> Arc<Envelope>,
    ) -> Result<(StoreOp, Vec<StoreVote>, Ticket), ReplicaRefusal> {
        let _pass = self.parts.layouts.pass();
        self.check_view(&header)?;
        let (_, bounds) = self.bounds(cell.generation).ok_or(ReplicaRefusal::Sealed)?;
        let keep = self.budget.has_room();
        // A cluster has the median of its clocks instead, and relies on stamps that follow it: a node that takes
        // over a group may have missed its last message [F24].
        let is_single_node = self.parts.layouts.now().seats.len() == 1;
        let stored = self.look(cell, |stream, now_ms| {
            stream.may_store(header.record_version)?;
            let (sent_ms, mut minted) = (self.parts.hlc.wall_ms(), 0);
            let mut envelopes = Vec::with_capacity(namings.len());
            for (i, (naming, has_group)) in namings.iter().enumerate() {
                let hlc = match is_single_node && *has_group {
                    true => self.parts.hlc.monotonic(),
                    false => self.parts.hlc.now(),
                };
                let (place, dedup) = match *naming {
                    Naming::Numbered => {
                        minted += 1;
                        ((hlc, stream.mint(minted - 1)), None)
                    }
                    Naming::Given(id) => ((hlc, Dot::Keyed(id)), None),
                    Naming::ByKey(key, content_mac) => {
                        let window = DedupWindow::new(key, sent_ms, bounds.dedup_ms);
                        match stream.retry_of(window, &content_mac) {
                            Some((id, first)) => ((first.hlc, Dot::Keyed(id)), Some(first.window)),
                            None => ((hlc, Dot::Keyed(window.name(&content_mac))), Some(window)),
                        }
                    }
                };
                envelopes.push(seal(i, Assigned { place, sent_ms, dedup }));
            }
            let op = StoreOp { header, envelopes, closed: DotSet::new() };
            let (votes, changes) = stream.store(&op, bounds, now_ms, keep)?;
            let next = stream.next_wake_ms();
            Ok((op, votes, self.submit(admission, cell.generation, stream, changes), next))
        });
        let (op, votes, ticket, next) = stored?;
        self.after_store(cell, &op, next);
        Ok((op, votes, ticket))
    }

    /// Wakes the receivers that wait for what was stored.
    fn after_store(&self, cell: &Arc<StreamCell>, op: &StoreOp, next: Option<u64>) {
        if let Some(at_ms) = next {
            self.parts.lapses.watch(cell, at_ms);
        }
        let mut news: BTreeMap<SubscriptionId, usize> = BTreeMap::new();
        for header in op.envelopes.iter().map(|envelope| &envelope.header) {
            if header.set_version == 0 {
                *news.entry(SubscriptionId::QUEUE).or_default() += 1;
            }
            for id in &header.matched {
                *news.entry(*id).or_default() += 1;
            }
        }
        for (id, count) in news {
            cell.ring(id, Side::Ready, count);
        }
    }

    /// Waits until a ticket of [`Replica::originate`] is durable, and answers with its votes.
    ///
    /// # Errors
    /// [`StoreFailed`].
    pub async fn stored(
        &self,
        ticket: Ticket,
        votes: Vec<StoreVote>,
    ) -> Result<Reply, StoreFailed> {
        self.reply(ticket, Answer::Stored(votes)).await
    }

    pub(crate) async fn store_op(
        &self,
        op: &StoreOp,
        flush: Flush,
    ) -> Result<(Ticket, Answer), ReplicaRefusal> {
        self.check_view(&op.header)?;
        self.check_minters(op)?;
        for envelope in &op.envelopes {
            // A stamp far ahead is refused, not merged [F24]. A link's copy has the stamp of its original.
            if envelope.header.hop == 0 {
                self.parts
                    .hlc
                    .observe(envelope.header.hlc)
                    .map_err(|_| ReplicaRefusal::ClockAhead)?;
            }
        }
        let cell = self.cell(op.header.stream).await?;
        let (_, bounds) = self.bounds(cell.generation).ok_or(ReplicaRefusal::Sealed)?;
        self.compare_known(&cell, op).await?;
        let bytes = op.envelopes.iter().map(|e| e.sealed.len() + ROW_BYTES).sum();
        let admission = self.admit(WriteClass::Growth, bytes)?.with(flush);
        let keep = self.budget.has_room();
        let (votes, ticket, next) = self.look(&cell, |stream, now_ms| {
            let (votes, changes) = stream.store(op, bounds, now_ms, keep)?;
            let next = stream.next_wake_ms();
            Ok((votes, self.submit(admission, cell.generation, stream, changes), next))
        })?;
        self.after_store(&cell, op, next);
        Ok((ticket, Answer::Stored(votes)))
    }

    /// Refuses a known dot with another content [R11]. A keyed dot is a hash of its content.
    async fn compare_known(&self, cell: &StreamCell, op: &StoreOp) -> Result<(), ReplicaRefusal> {
        let known: Vec<Arc<Envelope>> = cell.decide(|stream| {
            let is_known = |e: &&Arc<Envelope>| {
                let place = (e.header.hlc, e.header.dot);
                !matches!(e.header.dot, Dot::Keyed(_))
                    && stream.is_present(e.header.dot)
                    && !stream.is_hole(place)
            };
            op.envelopes.iter().filter(is_known).cloned().collect()
        });
        if known.is_empty() {
            return Ok(());
        }
        // The row may still be on its way to the disk.
        self.parts.store.barrier().await.map_err(|_| ReplicaRefusal::Stopping)?;
        let places = known.iter().map(|e| (e.header.hlc, e.header.dot)).collect();
        let rows = self.read_messages(cell.generation, places).await?;
        let is_same = known.iter().zip(rows).all(|(e, row)| match row {
            MessageRow::Intact(kept) => kept.envelope.header.content_mac == e.header.content_mac,
            // The dot is stored under another stamp.
            MessageRow::Absent => false,
            // This request fills the hole [F23].
            MessageRow::Damaged => true,
        });
        if is_same { Ok(()) } else { Err(ReplicaRefusal::OtherContent) }
    }
}
