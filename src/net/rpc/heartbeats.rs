//! Schedules the heartbeats that a server sends, and measures the round trip from their echoes.

use super::Frame;
use std::time::Duration;
use tertulia_base::limits::{
    BUSY_HEARTBEAT_INTERVAL, PEER_CONGESTED_AFTER, PEER_HEARTBEAT_INTERVAL,
};
use tokio::time::Instant;

/// The heartbeat state of one connection.
pub(super) struct Heartbeats {
    started: Instant,
    /// When a heartbeat is due even if the connection is idle.
    due_at: Instant,
    /// When to call [`Self::poll`] next.
    pub(super) check_at: Instant,
    /// The clock reading in the last echo.
    echoed_ms: Option<u64>,
    /// The last two round-trip times. The shorter one is reported, so that a single pause of either
    /// process does not look like a slow network.
    round_trips_ms: [Option<u32>; 2],
}

impl Heartbeats {
    pub(super) fn new() -> Self {
        let now = Instant::now();
        Self {
            started: now,
            due_at: now,
            check_at: now,
            echoed_ms: None,
            round_trips_ms: [None; 2],
        }
    }

    /// Returns the age of the connection.
    pub(super) fn elapsed(&self) -> Duration {
        self.started.elapsed()
    }

    /// Records that the client is waiting for this server.
    pub(super) fn start_work(&mut self) {
        self.check_at = self.check_at.min(Instant::now() + BUSY_HEARTBEAT_INTERVAL);
    }

    /// Returns a heartbeat if one is due, which is always the case while the server is busy.
    pub(super) fn poll(&mut self, is_busy: bool) -> Option<Frame> {
        let now = Instant::now();
        let is_due = is_busy || now >= self.due_at;
        if is_due {
            self.due_at = now + PEER_HEARTBEAT_INTERVAL;
        }
        self.check_at = if is_busy { now + BUSY_HEARTBEAT_INTERVAL } else { self.due_at };
        let round_trip_ms = self.round_trips_ms.into_iter().flatten().min().max(self.overdue_ms());
        is_due.then(|| Frame::Heartbeat { at_ms: self.elapsed_ms(), round_trip_ms })
    }

    /// Returns a lower bound on the current round trip, if it shows congestion. An echo travels
    /// behind the client's queued calls, so waiting for it could take as long as the congestion.
    fn overdue_ms(&self) -> Option<u32> {
        let next_sent_by = Duration::from_millis(self.echoed_ms.unwrap_or(0))
            .saturating_add(PEER_HEARTBEAT_INTERVAL);
        let overdue = self.elapsed().saturating_sub(next_sent_by);
        u32::try_from(overdue.as_millis()).ok().filter(|_| overdue >= PEER_CONGESTED_AFTER)
    }

    /// Records the echo of the heartbeat with the reading `at_ms`. A client that is receiving a
    /// large frame repeats its last echo, which says nothing about the round trip.
    pub(super) fn record_echo(&mut self, at_ms: u64) {
        if self.echoed_ms.replace(at_ms) != Some(at_ms) {
            let round_trip_ms = u32::try_from(self.elapsed_ms().saturating_sub(at_ms)).ok();
            self.round_trips_ms = [self.round_trips_ms[1], round_trip_ms];
        }
    }

    fn elapsed_ms(&self) -> u64 {
        u64::try_from(self.elapsed().as_millis()).unwrap_or(u64::MAX)
    }
}
