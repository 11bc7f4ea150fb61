//! Tests that the polls for changed records deliver the commit counts, and wait for no disk (G17).

use crate::addresses::{RECOVERY_TIMEOUT, SECOND, expect_no_exit, prepare};
use crate::directed::{self, Script, TestResult, UNTIL_HEALED_MS, eventually, smoke_tests};
use crate::faults::Fault;
use metrics_exporter_prometheus::{PrometheusBuilder, PrometheusHandle};
use serde_json::json;
use std::rc::Rc;
use tokio::time::sleep;

smoke_tests! {
    idle_cluster_makes_no_report_calls: run_with_metrics(stay_idle);
    node_with_hung_disk_responds_to_polls: run_with_metrics(send_past_hung_disk);
    /// Covers RestoredNodesDoNotVote.
    restore_is_detected_after_one_poll: directed::run(3, SECOND, restore_after_one_poll);
}

const CALLS: &str = "tertulia_peer_calls_total{class=\"control\"} ";
const POLLS: &str = "tertulia_task_runs_total{task=\"metadata_sync\"} ";
const FAILED_POLLS: &str = "tertulia_task_errors_total{task=\"metadata_sync\"} ";

fn run_with_metrics<F>(scenario: fn(Rc<Script>, PrometheusHandle) -> F) -> TestResult
where
    F: Future<Output = TestResult> + 'static,
{
    let recorder = PrometheusBuilder::new().build_recorder();
    let metrics = recorder.handle();
    let start = move |script: Rc<Script>| scenario(script, metrics);
    metrics::with_local_recorder(&recorder, || directed::run(3, SECOND, start))
}

fn counter(metrics: &PrometheusHandle, prefix: &str) -> u64 {
    let text = metrics.render();
    text.lines().find_map(|line| line.strip_prefix(prefix)).unwrap().parse().unwrap()
}

/// Checks that all polls succeed during `work`, which takes at least ten seconds, and that the
/// nodes make hardly any other control calls.
async fn expect_only_polls(
    metrics: &PrometheusHandle,
    work: impl Future<Output = TestResult>,
) -> TestResult {
    let read = || [CALLS, POLLS, FAILED_POLLS].map(|prefix| counter(metrics, prefix));
    let before = read();
    work.await?;
    let after = read();

    // There are six polls per second. Separate reports to one node would add a third to the calls.
    let [calls, polls, failed]: [u64; 3] = std::array::from_fn(|it| after[it] - before[it]);
    if polls < 54 || failed > 0 || calls > polls + polls / 6 {
        return Err(format!("{calls} calls for {polls} polls, of which {failed} failed"));
    }
    Ok(())
}

/// Sends a message to the queue that [`prepare`] has created.
async fn send(script: &Script, query: &str) -> TestResult {
    let request = json!({ "messages": [{ "body": "x" }] });
    script.post(0, &format!("/queues/orders/messages{query}"), request).await.map(drop)
}

async fn stay_idle(script: Rc<Script>, metrics: PrometheusHandle) -> TestResult {
    prepare(&script).await?;

    let wait = async {
        sleep(10 * SECOND).await;
        Ok(())
    };
    expect_only_polls(&metrics, wait).await
}

/// Each poll brings the node a new commit count, which it cannot write.
async fn send_past_hung_disk(script: Rc<Script>, metrics: PrometheusHandle) -> TestResult {
    prepare(&script).await?;
    script.inject(vec![Fault::HungDisk { node: 2, ms: UNTIL_HEALED_MS }]).await;

    let keep_sending = async {
        for _ in 0..20 {
            send(&script, "").await?;
            sleep(SECOND / 2).await;
        }
        Ok(())
    };
    expect_only_polls(&metrics, keep_sending).await
}

/// The snapshot is of the same start, and lacks only one message. The peers restart too, so they
/// must have written the commit count.
async fn restore_after_one_poll(script: Rc<Script>) -> TestResult {
    prepare(&script).await?;
    let image = script.query(|cluster, _| cluster.snapshot(2)).await;
    send(&script, "?durability=all").await?;
    sleep(SECOND + SECOND / 4).await;

    script
        .apply(move |cluster, sim| {
            cluster.restore(sim, 2, image);
            for node in 0..2 {
                cluster.inject(sim, &Fault::Kill { node, down_ms: 100 });
            }
        })
        .await;

    let has_exited = async || match expect_no_exit(&script) {
        Err(exit) if exit.contains("is missing acknowledged writes") => Ok(()),
        other => Err(format!("the node should have set its store aside: {other:?}")),
    };
    eventually(RECOVERY_TIMEOUT, has_exited).await
}
