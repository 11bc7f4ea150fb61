//! Why messages failed, in their consumers' words: encrypted before a replica sees it, and read only to show
//! a dead letter.

use super::Operations;
use super::receive::Granted;
use crate::quorum::coordinator::StreamRef;
use crate::replica::scan;
use crate::replica::stream_cell::StreamCell;
use bytes::Bytes;
use tertulia_base::ids::SubscriptionId;
use tertulia_base::seams::blocking;
use tertulia_protocol::crdt::dot::Dot;
use tertulia_protocol::message::envelope::Reason;
use tertulia_security::sealing::{open_reason, seal_reason};

/// The associated data of an encrypted reason: one of another stream or reader does not open.
fn bound(stream: &StreamRef, reader: SubscriptionId) -> [u8; 32] {
    let mut bound = [0; 32];
    bound[..16].copy_from_slice(&stream.generation.0);
    bound[16..].copy_from_slice(&reader.0);
    bound
}

impl Operations {
    /// Seals why a message failed, for a settlement.
    #[must_use]
    pub fn seal_reason(
        &self,
        stream: &StreamRef,
        reader: SubscriptionId,
        dot: Dot,
        reason: &Reason,
    ) -> Bytes {
        let (key, bound) = (&stream.key, bound(stream, reader));
        seal_reason(key, &dot, &bound, reason.0.as_bytes(), self.coordinator.rng()).into()
    }

    /// The last failure reason of each message. The disk is read only if one of them has a reason. A reason
    /// that cannot be read or opened is logged and left out: a message without its reason is better than
    /// none.
    pub(crate) async fn reasons(
        &self,
        cell: &StreamCell,
        stream: &StreamRef,
        reader: SubscriptionId,
        dots: Vec<Dot>,
    ) -> Vec<Option<Reason>> {
        let told: Vec<bool> =
            cell.decide(|state| dots.iter().map(|dot| state.has_reason(reader, *dot)).collect());
        let store = self.replica.store().clone();
        if !told.contains(&true) || store.barrier().await.is_err() {
            return vec![None; dots.len()];
        }
        let (generation, wanted) = (stream.generation, dots.clone());
        let read = move || {
            let of = |(dot, told): (Dot, bool)| {
                if !told {
                    return Ok(None);
                }
                scan::reason(&store, generation, reader, dot)
            };
            wanted.into_iter().zip(told).map(of).collect::<Result<Vec<_>, _>>()
        };
        let sealed = blocking(&**self.replica.spawn(), read).await.unwrap_or_else(|error| {
            self.replica.note_unread(generation, &error.into());
            vec![None; dots.len()]
        });
        let bound = bound(stream, reader);
        let open = |(dot, sealed): (&Dot, Option<Bytes>)| {
            let plain = open_reason(&stream.key, dot, &bound, &sealed?);
            if plain.is_none() {
                tracing::error!(stream = %generation, %dot, "a reason does not open");
            }
            String::from_utf8(plain?).ok().map(Reason)
        };
        dots.iter().zip(sealed).map(open).collect()
    }

    /// Adds the last failure reason to the dead messages among some deliveries.
    pub(crate) async fn tell_reasons(&self, cell: &StreamCell, granted: &mut Granted) {
        let is_dead = |(i, d): (usize, &super::receive::Delivery)| d.death.map(|_| i);
        let dead: Vec<usize> = granted.deliveries.iter().enumerate().filter_map(is_dead).collect();
        if dead.is_empty() {
            return;
        }
        let dots = dead.iter().map(|i| granted.deliveries[*i].lease.place.1).collect();
        let reasons = self.reasons(cell, &granted.stream, granted.reader, dots).await;
        for (i, reason) in dead.into_iter().zip(reasons) {
            granted.deliveries[i].detail = reason;
        }
    }
}
