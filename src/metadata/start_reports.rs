//! The report of a node's start and commit count, which travels in its polls for changed records
//! (RestoredNodesDoNotVote, G17). This crate only carries it.

use super::registers::Registers;
use serde::{Deserialize, Serialize};
use std::sync::Arc;
use tertulia_base::ids::NodeId;
use tertulia_protocol::layout::starts::NodeStart;

/// What a running node reports about itself.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct StartReport {
    pub node: NodeId,
    /// The address that the node advertises.
    pub address: String,
    pub start: NodeStart,
}

/// Supplies this node's reports, and receives those of its peers. No method may wait for a disk or
/// a peer, because trust in the catalog and the cluster time depend on prompt polls.
pub trait StartReports: Send + Sync {
    /// Returns the report for a poll that is about to be sent.
    fn current(&self) -> StartReport;

    /// Takes the report from a peer's poll. Returns whether this node has a record of that start.
    fn receive(&self, report: &StartReport) -> bool;

    /// Reports to `peer` in the background, with a call of its own, because no poll has delivered
    /// the report.
    fn report_separately(self: Arc<Self>, peer: NodeId);
}

impl Registers {
    /// Makes the polls carry start reports from now on. A second call is ignored.
    pub fn carry_start_reports(&self, reports: Arc<dyn StartReports>) {
        let _ = self.client.start_reports.set(reports);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{MEMBERS, TestCluster};
    use parking_lot::Mutex;
    use std::time::Duration;
    use tertulia_base::ids::Incarnation;
    use tertulia_base::limits::CHANGES_POLL_INTERVAL;
    use tertulia_net::rpc::Handler;
    use tokio::time::{Instant, sleep};

    /// The number of poll intervals for which a test runs.
    const INTERVALS: u32 = 10;

    /// What a node's polls have done with its reports.
    #[derive(Clone, Default)]
    struct Log {
        /// When each report was taken, for a poll or for a separate call.
        sent_at: Vec<Instant>,
        separate: u32,
        received: u32,
    }

    struct Recorder {
        is_start_known: bool,
        log: Mutex<Log>,
    }

    impl StartReports for Recorder {
        fn current(&self) -> StartReport {
            self.log.lock().sent_at.push(Instant::now());
            let start = NodeStart { incarnation: Incarnation(1), nonce: 2, commit: 3 };
            StartReport { node: MEMBERS[0], address: String::new(), start }
        }

        fn receive(&self, _: &StartReport) -> bool {
            self.log.lock().received += 1;
            self.is_start_known
        }

        fn report_separately(self: Arc<Self>, _: NodeId) {
            let mut log = self.log.lock();
            log.sent_at.push(Instant::now());
            log.separate += 1;
        }
    }

    /// Lets two nodes poll each other, and returns the log of the first. `disturb` gets the handler
    /// of the second.
    async fn run(is_start_known: bool, disturb: impl FnOnce(&TestCluster, Handler)) -> Log {
        let nodes = TestCluster::default();
        let registers = MEMBERS.map(|node| nodes.start(node));
        let recorders = registers.each_ref().map(|registers| {
            let recorder = Arc::new(Recorder { is_start_known, log: Mutex::default() });
            registers.carry_start_reports(recorder.clone());
            recorder
        });
        disturb(&nodes, registers[1].handler());

        sleep(CHANGES_POLL_INTERVAL * INTERVALS).await;
        recorders[0].log.lock().clone()
    }

    #[tokio::test(start_paused = true)]
    async fn known_start_is_reported_only_in_polls() {
        let log = run(true, |_, _| {}).await;
        assert!(log.received >= INTERVALS);
        assert_eq!(log.separate, 0);
    }

    #[tokio::test(start_paused = true)]
    async fn unknown_start_is_reported_separately() {
        let log = run(false, |_, _| {}).await;
        assert!(log.separate >= INTERVALS);
    }

    #[tokio::test(start_paused = true)]
    async fn failed_poll_is_followed_by_a_separate_report() {
        let log = run(true, |nodes, _| nodes.stop(MEMBERS[1])).await;
        assert!(log.separate >= INTERVALS);
    }

    fn delayed(handler: Handler, delay: Duration) -> Handler {
        Arc::new(move |body, time_left| {
            let response = handler(body, time_left);
            Box::pin(async move {
                sleep(delay).await;
                response.await
            })
        })
    }

    /// Covers G17.
    #[tokio::test(start_paused = true)]
    async fn slow_sync_delays_no_report() {
        for delay in [400, 1_400].map(Duration::from_millis) {
            let log =
                run(true, |nodes, handler| nodes.intercept(MEMBERS[1], delayed(handler, delay)))
                    .await;
            assert!(log.sent_at.len() >= INTERVALS as usize);

            // A timer is rounded up to the next millisecond.
            let gap_max = CHANGES_POLL_INTERVAL + Duration::from_millis(2);
            assert!(log.sent_at.windows(2).all(|pair| pair[1] - pair[0] <= gap_max), "{delay:?}");
        }
    }
}
