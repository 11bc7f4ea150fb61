//! Failure reasons given by consumers. A reason is encrypted before it reaches a replica, and is
//! read only to display a message's last error.

use super::Operations;
use super::receive::LeasedBatch;
use crate::quorum::coordinator::StreamRef;
use crate::replica::scan;
use crate::replica::stream_cell::StreamCell;
use bytes::Bytes;
use tertulia_base::env::blocking;
use tertulia_base::ids::SubscriptionId;
use tertulia_protocol::crdt::dot::Dot;
use tertulia_protocol::failure::{FailureKind, LastError};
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
    pub fn encrypt_reason(
        &self,
        stream: &StreamRef,
        reader: SubscriptionId,
        dot: Dot,
        reason: &Reason,
    ) -> Bytes {
        let key = &stream.key;
        let aad = associated_data(stream, reader);
        encrypt_reason(key, &dot, &aad, reason.0.as_bytes(), self.coordinator.rng()).into()
    }

    /// Returns the last error of each message, or `None` for one that has not failed.
    pub(crate) async fn read_last_errors(
        &self,
        cell: &StreamCell,
        stream: &StreamRef,
        reader: SubscriptionId,
        dots: Vec<Dot>,
    ) -> Vec<Option<LastError>> {
        let now_ms = self.replica.service_clock().now_ms();
        let (kinds, has_reason): (Vec<Option<FailureKind>>, Vec<bool>) = cell.decide(|state| {
            let look_up = |dot: &Dot| {
                let failure = state.attempt(reader, *dot).and_then(|it| it.last_failure(now_ms));
                let kind = failure.map(|it| it.kind);
                // With any other kind, a stored reason belongs to an earlier failure.
                (kind, kind == Some(FailureKind::Released) && state.has_reason(reader, *dot))
            };
            dots.iter().map(look_up).unzip()
        });
        let reasons = self.read_reasons(stream, reader, dots, has_reason).await;
        let errors = kinds.into_iter().zip(reasons);
        errors.map(|(kind, reason)| kind.map(|kind| LastError { kind, reason })).collect()
    }

    /// Reads the reasons of the messages that have one. A reason that cannot be read or decrypted
    /// is logged and omitted, so that the message itself can still be returned.
    async fn read_reasons(
        &self,
        stream: &StreamRef,
        reader: SubscriptionId,
        dots: Vec<Dot>,
        has_reason: Vec<bool>,
    ) -> Vec<Option<Reason>> {
        let store = self.replica.store().clone();
        if !has_reason.contains(&true) || store.barrier().await.is_err() {
            return vec![None; dots.len()];
        }
        let generation = stream.generation;
        let requested = dots.clone();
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
                tracing::error!(stream = %generation, internal_id = %dot, "failed to decrypt the failure reason of a message; omitting the reason");
            }
            String::from_utf8(plaintext?).ok().map(Reason)
        };
        dots.iter().zip(ciphertexts).map(decrypt).collect()
    }

    /// Adds the last error to the dead messages in a batch of deliveries.
    pub(crate) async fn add_delivery_reasons(&self, cell: &StreamCell, batch: &mut LeasedBatch) {
        let index_if_dead = |(i, d): (usize, &super::receive::Delivery)| d.dead_letter.map(|_| i);
        let dead: Vec<usize> =
            batch.deliveries.iter().enumerate().filter_map(index_if_dead).collect();
        if dead.is_empty() {
            return;
        }
        let dots = dead.iter().map(|i| batch.deliveries[*i].lease.position.1).collect();
        let errors = self.read_last_errors(cell, &batch.stream, batch.reader, dots).await;
        for (i, error) in dead.into_iter().zip(errors) {
            batch.deliveries[i].last_error = error;
        }
    }
}
