//! Shows operators what disk corruption has cost, until they clear the reports.

use super::{ClusterControl, ClusterState, NodeLiveness, NodeState, node_label};
use crate::error::Outcome;
use crate::{BrokerError, BrokerResult, Caller};
use futures_util::future::join_all;
use tertulia_base::boxed;
use tertulia_net::membership::Health;
use tertulia_replication::replica::losses::LossReport;

impl ClusterControl {
    /// Like [`Self::state`], but for an administrator the problems also name the queues and topics
    /// that have lost data.
    #[boxed]
    pub async fn state_for(&self, caller: &Caller) -> ClusterState {
        let mut state = self.state().await;
        if self.ctx.access.is_admin(caller) {
            let nodes = state.members.iter();
            let queries: Vec<_> = nodes.map(|node| self.describe_losses(node)).collect();
            state.problems.extend(join_all(queries).await.into_iter().flatten());
        }
        state
    }

    async fn describe_losses(&self, node: &NodeState) -> Vec<String> {
        if node.health.loss_reports == 0 || node.liveness == NodeLiveness::Dead {
            return Vec::new();
        }
        let label = node_label(node.node, &node.address);
        let reports = self.reporter.loss_reports(node.node).await;
        reports.iter().map(|it| format!("{label}: {}: {}", it.resource, describe(it))).collect()
    }

    /// Deletes the loss reports of all nodes that are known to have any. Requires an administrator.
    #[boxed]
    pub async fn clear_losses(&self, caller: &Caller) -> BrokerResult<()> {
        self.ctx.access.confirm_admin(caller).await?;

        let mut calls = Vec::new();
        for NodeState { node, health, .. } in self.state().await.members {
            if health.loss_reports > 0 {
                let detail = format!("lost_messages={}", health.lost_messages);
                caller.audit("clear_losses", "node", &node.to_string(), &detail);
                calls.push(self.reporter.clear_loss_reports(node));
            }
        }

        if join_all(calls).await.contains(&false) {
            return Err(BrokerError::NotEnoughReplicas { outcome: Outcome::Unknown });
        }
        Ok(())
    }
}

/// Describes a node's losses without naming a queue or topic, because anyone may read this.
pub(super) fn summarize(health: Health) -> Option<String> {
    let Health { loss_reports, lost_messages, .. } = health;
    (loss_reports > 0).then(|| {
        format!(
            "disk corruption has caused data loss (reports: {loss_reports}, messages known to be \
             lost: {lost_messages}); as an administrator, review the cluster status and then run \
             `tertulia cluster clear-losses`"
        )
    })
}

fn describe(report: &LossReport) -> String {
    let loss = report.loss;
    let mut parts = Vec::new();
    match report.lost_messages() {
        0 => {}
        1 => parts.push("1 message was lost".to_owned()),
        count => parts.push(format!("{count} messages were lost")),
    }
    if loss.acknowledgments > 0 {
        let count = loss.acknowledgments;
        parts.push(format!("acknowledged messages may be delivered again (at most {count})"));
    }

    let remarks = [
        (loss.has_lost_delivery_state, "leased, dead or just purged messages may be ready again"),
        (loss.has_lost_dedup_keys, "retries of earlier sends may not be deduplicated"),
        (loss.has_unknown_extent, "an unknown number of confirmed writes may be lost"),
    ];
    parts.extend(remarks.iter().filter(|(applies, _)| *applies).map(|(_, it)| (*it).to_owned()));
    parts.join("; ")
}
