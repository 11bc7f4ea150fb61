//! Failure reasons given by consumers. A reason is encrypted before it reaches a replica, and is
//! read only to display a dead letter.

use super::Operations;
use super::receive::LeasedBatch;
use crate::quorum::coordinator::StreamRef;
use crate::replica::scan;
use crate::replica::stream_cell::StreamCell;
use bytes::Bytes;
use tertulia_base::env::blocking;
use tertulia_base::ids::SubscriptionId;
use tertulia_protocol::crdt::dot::Dot;
use tertulia_protocol::message::envelope::Reason;
use tertulia_security::encryption::{decrypt_reason, encrypt_reason};

/// Returns the associated data for an encrypted reason, which prevents decrypting it for another
/// stream or reader.
fn associated_data(stream: &StreamRef, reader: SubscriptionId) -> [u8; 32] {
    let mut aad = [0; 32];
    aad[..16].copy_from_slice(&stream.generation.0);
    aad[16..].copy_from_slice(&reader.0);
    aad
}

impl Operations {
    /// Encrypts a failure reason for a settlement.
    #[must_use]
    pub fn encrypt_reason(
        &self,
        stream: &StreamRef,
        reader: SubscriptionId,
        dot: Dot,
        reason: &Reason,
    ) -> Bytes {
        let (key, aad) = (&stream.key, associated_data(stream, reader));
        encrypt_reason(key, &dot, &aad, reason.0.as_bytes(), self.coordinator.rng()).into()
    }

    /// Returns the last failure reason of each message. Reads from disk only if at least one
    /// message has a reason. A reason that cannot be read or decrypted is logged and omitted, so
    /// that the message itself can still be returned.
    pub(crate) async fn read_reasons(
        &self,
        cell: &StreamCell,
        stream: &StreamRef,
        reader: SubscriptionId,
        dots: Vec<Dot>,
    ) -> Vec<Option<Reason>> {
        let has_reason: Vec<bool> =
            cell.decide(|state| dots.iter().map(|dot| state.has_reason(reader, *dot)).collect());
        let store = self.replica.store().clone();
        if !has_reason.contains(&true) || store.barrier().await.is_err() {
            return vec![None; dots.len()];
        }
        let (generation, requested) = (stream.generation, dots.clone());
        let read = move || {
            let read_one = |(dot, has_reason): (Dot, bool)| {
                if !has_reason {
                    return Ok(None);
                }
                scan::reason(&store, generation, reader, dot)
            };
            requested.into_iter().zip(has_reason).map(read_one).collect::<Result<Vec<_>, _>>()
        };
        let ciphertexts = blocking(&**self.replica.spawn(), read).await.unwrap_or_else(|error| {
            self.replica.handle_read_error(generation, &error.into());
            vec![None; dots.len()]
        });
        let aad = associated_data(stream, reader);
        let decrypt = |(dot, ciphertext): (&Dot, Option<Bytes>)| {
            let plaintext = decrypt_reason(&stream.key, dot, &aad, &ciphertext?);
            if plaintext.is_none() {
                tracing::error!(stream = %generation, internal_id = %dot, "failed to decrypt the failure reason of a dead letter; omitting the reason");
            }
            String::from_utf8(plaintext?).ok().map(Reason)
        };
        dots.iter().zip(ciphertexts).map(decrypt).collect()
    }

    /// Adds the last failure reason to the dead messages in a batch of deliveries.
    pub(crate) async fn add_delivery_reasons(&self, cell: &StreamCell, batch: &mut LeasedBatch) {
        let index_if_dead = |(i, d): (usize, &super::receive::Delivery)| d.dead_letter.map(|_| i);
        let dead: Vec<usize> =
            batch.deliveries.iter().enumerate().filter_map(index_if_dead).collect();
        if dead.is_empty() {
            return;
        }
        let dots = dead.iter().map(|i| batch.deliveries[*i].lease.position.1).collect();
        let reasons = self.read_reasons(cell, &batch.stream, batch.reader, dots).await;
        for (i, reason) in dead.into_iter().zip(reasons) {
            batch.deliveries[i].failure_reason = reason;
        }
    }
}
