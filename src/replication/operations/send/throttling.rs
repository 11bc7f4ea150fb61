//! Decides which sends are subject to their queue's throttle and to their owner's pace. See
//! `replica::send_throttle` and `operations::pacing`.

use super::{NewMessage, Sends};
use crate::operations::pacing::{LARGE_WRITE_BYTES, LARGE_WRITE_ROWS, Pace, paced_owner};
use crate::quorum::coordinator::StreamRef;
use crate::quorum::rounds::batch::{SMALL_BYTES_MAX, SMALL_MESSAGES_MAX};
use crate::replica::routes::Routes;
use crate::replica::stream_cell::Side;
use tertulia_base::ids::{SubscriptionId, UserId};
use tertulia_base::limits::FAN_OUT_ROWS_MAX;
use tertulia_protocol::stream::Stream;

/// Returns whether the node's CPU is saturated.
pub type SaturationProbe = Box<dyn Fn() -> bool + Send + Sync>;

/// Returns the number of ready messages, or 0 if they all wait for their groups.
fn backlog(stream: &mut Stream) -> u64 {
    let reader = SubscriptionId::QUEUE;
    if Side::Ready.may_have_messages(stream, reader) { stream.counts(reader).ready } else { 0 }
}

impl Sends {
    /// Enables the throttling of sends. Only the first call has an effect.
    pub fn set_saturation_probe(&self, probe: SaturationProbe) {
        let _ = self.saturation_probe.set(probe);
    }

    /// Returns the number of rows after which a publish of `count` messages is split.
    pub(super) fn part_rows_max(&self, stream: &StreamRef, routes: &Routes, count: usize) -> usize {
        let is_paced = count * routes.subscriptions().filters.len() > LARGE_WRITE_ROWS
            && paced_owner(self.ctx.replica.catalog(), stream).is_some();
        if is_paced { LARGE_WRITE_ROWS } else { FAN_OUT_ROWS_MAX }
    }

    /// Returns whose turn a write needs, if any. `rows` counts its matching subscriptions. An
    /// ordinary batch takes turns only while the CPU is saturated, when concurrency gains nothing.
    pub(super) fn choose_pace(
        &self,
        stream: &StreamRef,
        messages: &[&NewMessage],
        rows: usize,
    ) -> Option<(UserId, Pace)> {
        let bytes: usize = messages.iter().map(|it| it.content.size()).sum();
        let is_small = rows.max(messages.len()) <= SMALL_MESSAGES_MAX && bytes <= SMALL_BYTES_MAX;
        if is_small || !messages.iter().copied().any(NewMessage::is_from_client) {
            return None;
        }
        let owner = paced_owner(self.ctx.replica.catalog(), stream)?;
        if rows >= LARGE_WRITE_ROWS || bytes >= LARGE_WRITE_BYTES {
            return Some((owner, Pace::WithPause));
        }
        let is_saturated = self.saturation_probe.get()?;
        is_saturated().then_some((owner, Pace::BackToBack))
    }

    /// Waits for the queue's consumers, if they are falling behind and the CPU is saturated.
    pub(super) async fn throttle(&self, stream: &StreamRef, messages: &[NewMessage]) {
        if let Some(is_saturated) = self.saturation_probe.get()
            && messages.iter().all(NewMessage::can_wait)
            && let Some(cell) = self.ctx.replica.loaded_cell(stream.generation)
        {
            let timeout = stream.deadline.remaining() / 4;
            cell.send_throttle.admit(timeout, is_saturated, || cell.inspect(backlog)).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::operations::send::Dedup;
    use tertulia_protocol::crdt::dot::{DedupKey, DedupWindow};
    use tertulia_protocol::message::envelope::{Body, Content};

    #[test]
    fn urgent_delayed_and_scheduled_messages_do_not_wait() {
        let plain = || NewMessage::new(Content::new(Body::Text(String::new())));
        let key = DedupKey([1; 16]);
        let messages = [
            plain(),
            NewMessage { dedup: Some(Dedup::Key(key)), ..plain() },
            NewMessage::new(Content { priority: 1, ..plain().content }),
            NewMessage { delay_ms: 1, ..plain() },
            NewMessage { dedup: Some(Dedup::Tick(DedupWindow::new(key, 0, 1))), ..plain() },
        ];
        assert_eq!(
            messages.each_ref().map(NewMessage::can_wait),
            [true, true, false, false, false]
        );
    }
}
