//! Tells a node that has stopped responding from one that is merely slow.
//!
//! When requests are waiting and their node has been quiet for a while, it gets a probe on another
//! connection. A node that responds to anything is alive, however long its requests take. It is
//! *silent* only if it does not respond while another node does, so a problem on our side, or of
//! the whole cluster, repeats no request.
//!
//! There is no background task. The waiting requests take turns at checking their node.

use crate::endpoint::Endpoint;
use futures_util::{FutureExt as _, StreamExt as _, stream};
use parking_lot::Mutex;
use std::convert::Infallible;
use std::future::pending;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep_until, timeout};

/// How long a node may be quiet before a request probes it.
const QUIET_MAX: Duration = Duration::from_millis(500);
/// The same for a long poll. This sets the cost of an idle consumer.
const POLL_QUIET_MAX: Duration = Duration::from_secs(3);
/// The minimum time between the starts of two checks of a node.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// How long a probe may take before the other nodes are probed for comparison.
const PROBE_PATIENCE: Duration = Duration::from_secs(1);
const COMPARISON_TIMEOUT: Duration = Duration::from_secs(5);
const CONCURRENT_PROBES_MAX: usize = 4;
/// How long a node still has at least, after another one has responded.
const LAST_CHANCE_MIN: Duration = Duration::from_millis(500);
/// A timer that is later than this shows that our own process or runtime was not running.
const TIMER_DELAY_MAX: Duration = Duration::from_millis(250);
/// How long a failover avoids a silent node.
const AVOIDANCE_TIME: Duration = Duration::from_secs(30);

/// Sends probes.
pub(crate) trait Prober: Sync {
    /// Returns whether the node at this index responds, with any status.
    fn probe(&self, node: usize) -> impl Future<Output = bool> + Send;
}

#[derive(Clone, Copy)]
struct Silence {
    found_at: Instant,
    /// The node that responded instead.
    replacement: usize,
}

#[derive(Clone, Copy, Default)]
struct NodeState {
    heard_at: Option<Instant>,
    /// Cleared by the next response.
    silence: Option<Silence>,
}

/// What a client and its consumers know about the nodes. Only one of them has to find a silent node.
struct Findings {
    endpoints: Vec<Endpoint>,
    nodes: Mutex<Vec<NodeState>>,
    silence_found: Notify,
}

/// Watches the nodes for one transport.
pub(crate) struct Monitor {
    findings: Arc<Findings>,
    /// For each node, the earliest time of the next check. The request that holds the lock runs it.
    /// Consumers have their own locks, because the application's runtime may be blocked.
    next_checks: Vec<tokio::sync::Mutex<Instant>>,
}

impl Monitor {
    pub(crate) fn new(endpoints: Vec<Endpoint>) -> Self {
        let nodes = Mutex::new(vec![NodeState::default(); endpoints.len()]);
        Self::with_findings(Arc::new(Findings { endpoints, nodes, silence_found: Notify::new() }))
    }

    /// Returns a monitor for another runtime, which shares its findings with this one.
    pub(crate) fn share(&self) -> Self {
        Self::with_findings(self.findings.clone())
    }

    fn with_findings(findings: Arc<Findings>) -> Self {
        let next_checks = findings.endpoints.iter().map(|_| Instant::now().into()).collect();
        Self { findings, next_checks }
    }

    pub(crate) fn record_response(&self, node: usize) {
        self.findings.nodes.lock()[node] =
            NodeState { heard_at: Some(Instant::now()), silence: None };
    }

    /// Returns whether a failover should prefer other nodes.
    pub(crate) fn is_avoided(&self, node: usize) -> bool {
        self.state(node).silence.is_some_and(|it| it.found_at.elapsed() < AVOIDANCE_TIME)
    }

    /// Returns the node to move to, if `node` was found to be silent after `since`.
    pub(crate) fn replacement(&self, node: usize, since: Instant) -> Option<usize> {
        self.state(node).silence.filter(|it| it.found_at > since).map(|it| it.replacement)
    }

    /// Watches a node on behalf of a request that starts now, and returns if the node is silent.
    pub(crate) async fn wait_for_silence(
        &self,
        node: usize,
        is_long_poll: bool,
        prober: &impl Prober,
    ) {
        let started_at = Instant::now();
        let quiet_max = if is_long_poll { POLL_QUIET_MAX } else { QUIET_MAX };

        tokio::select! {
            biased;
            () = self.wait_for_finding(node, started_at) => {}
            never = self.check_whenever_quiet(node, quiet_max, prober) => match never {},
        }
    }

    fn state(&self, node: usize) -> NodeState {
        self.findings.nodes.lock()[node]
    }

    fn has_responded(&self, node: usize, since: Instant) -> bool {
        self.state(node).heard_at.is_some_and(|it| it >= since)
    }

    async fn wait_for_finding(&self, node: usize, since: Instant) {
        loop {
            let found = self.findings.silence_found.notified();
            if self.replacement(node, since).is_some() {
                return;
            }
            found.await;
        }
    }

    async fn check_whenever_quiet(
        &self,
        node: usize,
        quiet_max: Duration,
        prober: &impl Prober,
    ) -> Infallible {
        let mut due = Instant::now() + quiet_max;
        loop {
            sleep_until(due).await;

            // A response, or the check of another request, postpones this one.
            let mut next_check = self.next_checks[node].lock().await;
            let quiet_until = self.state(node).heard_at.map_or(due, |it| it + quiet_max);
            due = quiet_until.max(*next_check);
            if Instant::now() < due {
                continue;
            }

            // The state of a check is large, and most requests need none.
            *next_check = Instant::now() + CHECK_INTERVAL;
            if let Some(replacement) = Box::pin(self.check(node, prober)).await {
                self.record_silence(node, replacement);
            }
            due = Instant::now() + quiet_max;
        }
    }

    /// Probes a node. If it is silent, returns one that responds.
    async fn check(&self, node: usize, prober: &impl Prober) -> Option<usize> {
        let started_at = Instant::now();
        let probe = self.probe(node, prober).shared();
        let _ = timeout(PROBE_PATIENCE, probe.clone()).await;
        if self.has_responded(node, started_at) {
            return None;
        }

        // The probe stays open during the comparison, because a late response counts too.
        let responded = async {
            if !probe.await {
                pending().await
            }
        };
        let replacement = tokio::select! {
            biased;
            () = responded => None,
            replacement = self.compare(node, prober) => replacement,
        };
        replacement.filter(|_| !self.has_responded(node, started_at))
    }

    /// Finds another node that responds, and then leaves `node` the time to do the same.
    async fn compare(&self, node: usize, prober: &impl Prober) -> Option<usize> {
        let (replacement, response_time) = self.find_responsive(node, prober).await?;

        let deadline = Instant::now() + LAST_CHANCE_MIN.max(response_time * 2);
        sleep_until(deadline).await;

        // If we were not running, the response may be waiting to be read.
        (deadline.elapsed() < TIMER_DELAY_MAX).then_some(replacement)
    }

    /// Returns the first node other than `node` to respond, and how long it took.
    async fn find_responsive(
        &self,
        node: usize,
        prober: &impl Prober,
    ) -> Option<(usize, Duration)> {
        let count = self.next_checks.len();
        let mut others: Vec<_> = (1..count).map(|offset| (node + offset) % count).collect();
        others.sort_by_key(|other| self.is_avoided(*other));

        let mut probes = stream::iter(others)
            .map(|other| self.time_probe(other, prober))
            .buffer_unordered(CONCURRENT_PROBES_MAX);
        loop {
            if let Some(response) = probes.next().await? {
                return Some(response);
            }
        }
    }

    async fn time_probe(&self, node: usize, prober: &impl Prober) -> Option<(usize, Duration)> {
        let started_at = Instant::now();
        let has_responded = timeout(COMPARISON_TIMEOUT, self.probe(node, prober)).await.ok()?;
        has_responded.then(|| (node, started_at.elapsed()))
    }

    async fn probe(&self, node: usize, prober: &impl Prober) -> bool {
        let has_responded = prober.probe(node).await;
        if has_responded {
            self.record_response(node);
        }
        has_responded
    }

    fn record_silence(&self, node: usize, replacement: usize) {
        let Findings { endpoints, nodes, silence_found } = &*self.findings;
        if !self.is_avoided(node) {
            let from = &endpoints[node];
            let to = &endpoints[replacement];
            tracing::info!(%from, %to, "a node is not responding; switching to another");
        }

        nodes.lock()[node].silence = Some(Silence { found_at: Instant::now(), replacement });
        silence_found.notify_waiters();
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;
    use futures_util::future::join_all;
    use tokio::time::{advance, sleep};

    const NEVER: Duration = Duration::from_hours(1);
    const MINUTE: Duration = Duration::from_mins(1);

    /// Nodes that respond to a probe after a fixed time.
    struct Nodes {
        delays: Vec<Duration>,
        probed: Mutex<Vec<usize>>,
    }

    impl Prober for Nodes {
        async fn probe(&self, node: usize) -> bool {
            self.probed.lock().push(node);
            sleep(self.delays[node]).await;
            true
        }
    }

    fn cluster(delays: &[Duration]) -> (Monitor, Nodes) {
        let monitor = Monitor::new(vec!["https://node".parse().unwrap(); delays.len()]);
        (monitor, Nodes { delays: delays.to_vec(), probed: Mutex::default() })
    }

    #[tokio::test(start_paused = true)]
    async fn silent_node_is_replaced_by_one_that_responds() {
        for (is_long_poll, expected_ms) in [(false, 2_000), (true, 4_500)] {
            let (monitor, nodes) = cluster(&[NEVER, NEVER, Duration::ZERO]);
            let started_at = Instant::now();
            monitor.wait_for_silence(0, is_long_poll, &nodes).await;

            assert_eq!(started_at.elapsed().as_millis(), expected_ms);
            assert_eq!(monitor.replacement(0, started_at), Some(2));
            assert!(monitor.is_avoided(0));
            advance(AVOIDANCE_TIME).await;
            assert!(!monitor.is_avoided(0));
        }
    }

    #[tokio::test(start_paused = true)]
    async fn slow_requests_share_their_probes() {
        for (is_long_poll, expected) in [(false, 60), (true, 20)] {
            let (monitor, nodes) = cluster(&[Duration::ZERO; 3]);
            let requests = (0..100).map(|_| monitor.wait_for_silence(0, is_long_poll, &nodes));
            timeout(MINUTE + QUIET_MAX / 2, join_all(requests)).await.unwrap_err();
            assert_eq!(*nodes.probed.lock(), vec![0; expected]);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn node_is_not_silent_if_the_others_are_no_better() {
        for delays in [[NEVER, NEVER], [Duration::from_secs(4), Duration::from_secs(2)]] {
            let (monitor, nodes) = cluster(&delays);
            timeout(MINUTE, monitor.wait_for_silence(0, false, &nodes)).await.unwrap_err();
        }
    }

    #[tokio::test(start_paused = true)]
    async fn response_to_any_request_proves_life() {
        let (monitor, nodes) = cluster(&[NEVER, Duration::ZERO]);
        let respond = async {
            for _ in 0..60 {
                sleep(Duration::from_millis(1_100)).await;
                monitor.record_response(0);
            }
        };
        tokio::select! {
            () = monitor.wait_for_silence(0, false, &nodes) => panic!("the node responds"),
            () = respond => {}
        }
    }

    #[tokio::test(start_paused = true)]
    async fn pause_of_our_own_process_proves_nothing() {
        let (monitor, nodes) = cluster(&[NEVER, Duration::ZERO]);
        let pause = async {
            sleep(Duration::from_millis(1_700)).await;
            advance(MINUTE).await;
            sleep(Duration::from_secs(1)).await;
        };
        tokio::select! {
            () = monitor.wait_for_silence(0, false, &nodes) => panic!("the check was interrupted"),
            () = pause => {}
        }
    }

    #[tokio::test(start_paused = true)]
    async fn poll_of_a_consumer_ends_with_the_finding_of_its_client() {
        let (client, nodes) = cluster(&[NEVER, Duration::ZERO]);
        let consumer = client.share();
        tokio::join!(
            client.wait_for_silence(0, false, &nodes),
            consumer.wait_for_silence(0, true, &nodes),
        );
        assert_eq!(*nodes.probed.lock(), [0, 1]);
    }
}
