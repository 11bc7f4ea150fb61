//! Decides how much work the next sync with each peer does. Correctness never depends on it.

use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::time::Duration;
use tertulia_base::ids::NodeId;
use tokio::time::Instant;

/// How long two idle replicas may differ before they are compared in full. The logs are faster.
const QUIET_TIME: Duration = Duration::from_secs(3);
/// How long the digests of a busy stream may differ before it is compared in full.
const CHECK_INTERVAL_MIN: Duration = Duration::from_secs(30);
/// Added to that interval for each chunk, so that the cost per second is constant.
const CHECK_INTERVAL_PER_CHUNK: Duration = Duration::from_millis(1);

#[derive(Debug, Default)]
struct PeerState {
    is_unanswered: bool,
    /// The local digest and the peer's at the last background sync, and when they were first seen.
    digests: Option<((u64, u64), Instant)>,
    /// The digests at the last full comparison.
    checked_digests: Option<(u64, u64)>,
    /// The first background sync since then, or since the digests were last equal.
    unchecked_since: Option<Instant>,
}

/// What a stream's earlier syncs found. Bounded by the number of nodes.
#[derive(Debug, Default)]
pub(crate) struct SyncSchedule {
    peers: Mutex<BTreeMap<NodeId, PeerState>>,
    /// Held during a full comparison in the background. Two would pull the same messages.
    pub(crate) full_comparison: tokio::sync::Mutex<()>,
}

impl SyncSchedule {
    /// Records whether the response to a request is outstanding, and returns the previous value.
    pub(crate) fn set_unanswered(&self, peer: NodeId, is_unanswered: bool) -> bool {
        std::mem::replace(
            &mut self.peers.lock().entry(peer).or_default().is_unanswered,
            is_unanswered,
        )
    }

    /// Returns whether to look for a difference that the logs do not explain: as soon as neither
    /// replica changes, and otherwise rarely.
    pub(crate) fn is_check_due(&self, peer: NodeId, digests: (u64, u64), chunks: usize) -> bool {
        let mut peers = self.peers.lock();
        let state = peers.entry(peer).or_default();
        state.digests.take_if(|it| it.0 != digests);
        let is_quiet =
            state.digests.get_or_insert((digests, Instant::now())).1.elapsed() >= QUIET_TIME;
        let extra = CHECK_INTERVAL_PER_CHUNK * u32::try_from(chunks).unwrap_or(u32::MAX);
        let unchecked_for = state.unchecked_since.get_or_insert_with(Instant::now).elapsed();
        (is_quiet && state.checked_digests != Some(digests))
            || unchecked_for >= CHECK_INTERVAL_MIN + extra
    }

    /// Records that the digests were equal, or that the replicas were compared in full.
    pub(crate) fn record_check(&self, peer: NodeId, digests: (u64, u64)) {
        let mut peers = self.peers.lock();
        let state = peers.entry(peer).or_default();
        state.checked_digests = Some(digests);
        state.unchecked_since = None;
    }
}
