//! Reading and opening payloads. What does not open is a hole: counted, left to repair, never
//! delivered and never taken for settled [R13].

use super::Operations;
use super::receive::{Picked, Wanted};
use crate::quorum::coordinator::StreamRef;
use crate::replica::scan;
use std::sync::Arc;
use tertulia_base::limits::{LARGE_READS_BYTES_MAX, SMALL_READ_BYTES_MAX};
use tertulia_base::seams::blocking;
use tertulia_protocol::message::envelope::{Content, Kept};
use tertulia_protocol::stream::Place;
use tokio::sync::OwnedSemaphorePermit;

impl Operations {
    /// Opens what was picked, from memory or from the disk. What does not open is a hole: it is
    /// counted and left to repair, never delivered and never taken for settled [R13].
    pub(crate) async fn open(
        self: &Arc<Self>,
        mut picked: Picked,
        stream: &StreamRef,
        wanted: &Wanted,
    ) -> Opened {
        let (bytes_max, count) = (wanted.bytes_max, picked.messages.len());
        let (now_ms, retention) =
            (self.replica.service().now_ms(), (wanted.reader, wanted.retention_ms));
        let missing: Vec<Place> =
            picked.messages.iter().filter(|(_, e)| e.is_none()).map(|(p, _)| *p).collect();
        let (read, _turn) = self.read_in_turn(stream, missing, bytes_max).await;
        let mut read = read.into_iter();
        let (mut messages, mut bytes) = (Vec::with_capacity(picked.messages.len()), 0);
        let mut rest = Vec::new();
        for (place, payload) in std::mem::take(&mut picked.messages) {
            let found = match payload {
                Some(payload) => Payload::Here(payload),
                None => read.next().unwrap_or(Payload::Later),
            };
            let full = bytes >= bytes_max && !messages.is_empty();
            match found {
                Payload::Here(payload) if full => rest.push((place, Some(payload))),
                Payload::Later => rest.push((place, None)),
                Payload::Here(kept) if self.replica.has_expired(&picked.cell, retention, &kept) => {
                    picked.cell.decide(|state| state.doom(wanted.reader, place, now_ms));
                    picked.cell.note_left_over();
                }
                Payload::Here(kept) => match stream.open(&kept.envelope) {
                    Some(content) => {
                        bytes += content.body.len();
                        messages.push(OpenMessage { place, content, kept });
                    }
                    None => self.replica.note_hole(&picked.cell, place),
                },
                Payload::Nothing => self.replica.note_hole(&picked.cell, place),
            }
        }
        // The last message may exceed the limit: it goes back, unless it is the only one.
        if bytes > bytes_max
            && messages.len() > 1
            && let Some(last) = messages.pop()
        {
            rest.push((last.place, Some(last.kept)));
        }
        let is_stuck = count > 0 && rest.len() == count;
        picked.messages = rest;
        let back = messages.iter().map(|m| (m.place, Some(m.kept.clone()))).collect();
        let (cell, operations, reader) = (picked.cell.clone(), self.clone(), wanted.reader);
        let side = wanted.side();
        let picked = Picked { cell, operations, reader, side, messages: back };
        Opened { messages, picked, is_stuck }
    }

    /// Reads payloads in order until they have `bytes_max` bytes.
    pub(crate) async fn read(
        &self,
        stream: &StreamRef,
        places: Vec<Place>,
        bytes_max: usize,
    ) -> Vec<Payload> {
        self.read_in_turn(stream, places, bytes_max).await.0
    }

    /// Reads like [`Self::read`], and returns the turn of a large read, too. The caller keeps the turn while
    /// it opens the payloads, and must not wait for anything meanwhile.
    pub(super) async fn read_in_turn(
        &self,
        stream: &StreamRef,
        places: Vec<Place>,
        bytes_max: usize,
    ) -> (Vec<Payload>, Option<OwnedSemaphorePermit>) {
        if places.is_empty() {
            return (Vec::new(), None);
        }
        let turn = self.turn_to_read(stream, &places, bytes_max).await;
        let (store, generation) = (self.replica.store().clone(), stream.generation);
        if store.barrier().await.is_err() {
            return (Vec::new(), None);
        }
        let copy = (generation, self.replica.is_only_copy(generation));
        let read = move || {
            let mut bytes = 0;
            let mut found = Vec::with_capacity(places.len());
            for place in places {
                if bytes >= bytes_max {
                    break;
                }
                found.push(match scan::payload(&store, copy, place) {
                    Ok(Some(kept)) => {
                        bytes += kept.envelope.sealed.len();
                        Payload::Here(kept)
                    }
                    Ok(None) => Payload::Nothing,
                    Err(error) => return (found, turn, Some(error)),
                });
            }
            // The turn goes along with the work, which runs on if the caller leaves.
            (found, turn, None)
        };
        let (found, turn, error) = blocking(&**self.replica.spawn(), read).await;
        if let Some(error) = error {
            self.replica.note_unread(generation, &error);
        }
        (found, turn)
    }

    /// Waits until large messages may be read. They are charged to a client only once they are open, so the
    /// reads before that need a bound of their own. `None`: the read is small, and waits for no other.
    async fn turn_to_read(
        &self,
        stream: &StreamRef,
        places: &[Place],
        bytes_max: usize,
    ) -> Option<OwnedSemaphorePermit> {
        let bytes = self.replica.loaded_cell(stream.generation)?.decide(|state| {
            let sizes = places.iter().map(|place| state.sizes().get(place.1) as usize);
            sizes.fold(0, |sum, size| if sum < bytes_max { sum + size } else { sum })
        });
        if bytes <= SMALL_READ_BYTES_MAX {
            return None;
        }
        let permits = u32::try_from(bytes.min(LARGE_READS_BYTES_MAX)).ok()?;
        self.large_reads.clone().acquire_many_owned(permits).await.ok()
    }
}

/// What became of reading a payload.
pub(crate) enum Payload {
    /// It is here.
    Here(Kept),
    /// Its row is gone or damaged.
    Nothing,
    /// It was not read: there is enough already, or the disk does not answer.
    Later,
}

pub(crate) struct OpenMessage {
    pub(crate) place: Place,
    pub(crate) content: Content,
    pub(crate) kept: Kept,
}

/// Opened messages, still only picked.
pub(crate) struct Opened {
    pub(crate) messages: Vec<OpenMessage>,
    pub(crate) picked: Picked,
    /// Nothing of what was picked could be read: looking again finds the same.
    pub(crate) is_stuck: bool,
}
