//! Measures the node's disk space, memory and uptime for the cluster status and the metrics.

use super::deps::NodeDeps;
use parking_lot::Mutex;
use std::sync::Arc;
use std::time::Duration;
use tertulia_base::env::{Clock, Disk};
use tertulia_net::membership::Usage;
use tokio::time::Instant;

/// How long a measurement is reused. This also limits how often a node gossips a new one.
const MAX_AGE: Duration = Duration::from_secs(5);

/// Measures the node's [`Usage`] on demand.
pub(super) struct UsageMeter {
    disk: Arc<dyn Disk>,
    /// The cluster clock.
    clock: Arc<dyn Clock>,
    resident_memory: fn() -> Option<u64>,
    memory_limit_bytes: Option<u64>,
    started_at: Instant,
    /// The last measurement, and when it was taken.
    last: Mutex<Option<(Usage, Instant)>>,
}

impl UsageMeter {
    /// Starts counting the uptime.
    pub(super) fn new(deps: &NodeDeps) -> Arc<Self> {
        Arc::new(Self {
            disk: deps.disk.clone(),
            clock: deps.clock.clone(),
            resident_memory: deps.resident_memory,
            memory_limit_bytes: deps.memory_limit_bytes,
            started_at: Instant::now(),
            last: Mutex::default(),
        })
    }

    /// Returns a measurement that is at most [`MAX_AGE`] old.
    pub(super) fn current(&self) -> Usage {
        let last = *self.last.lock();
        if let Some((usage, measured_at)) = last
            && measured_at.elapsed() < MAX_AGE
        {
            return usage;
        }

        // Recompute the start time, so that the uptime stays correct if the clock has been set.
        let now = Duration::from_millis(self.clock.wall_ms());
        let usage = Usage {
            started_at_seconds: now.saturating_sub(self.started_at.elapsed()).as_secs(),
            disk: self.disk.space(),
            memory_bytes: (self.resident_memory)(),
            memory_limit_bytes: self.memory_limit_bytes,
        };

        *self.last.lock() = Some((usage, Instant::now()));
        usage
    }

    /// Updates the metrics. A value that is unknown has no metric.
    pub(super) fn export_metrics(&self) {
        let usage = self.current();
        metrics::gauge!("tertulia_uptime_seconds").set(self.started_at.elapsed().as_secs() as f64);

        if let Some(disk) = usage.disk {
            metrics::gauge!("tertulia_disk_total_bytes").set(disk.total_bytes as f64);
            metrics::gauge!("tertulia_disk_used_bytes").set(disk.used_bytes as f64);
        }
        if let Some(bytes) = usage.memory_bytes {
            metrics::gauge!("tertulia_memory_resident_bytes").set(bytes as f64);
        }
        if let Some(bytes) = usage.memory_limit_bytes {
            metrics::gauge!("tertulia_memory_limit_bytes").set(bytes as f64);
        }
    }
}
