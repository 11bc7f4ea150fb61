//! Reads and clears the loss reports of any node.

use crate::operations::Operations;
use crate::operations::admin::node_reports::REPORT_TIMEOUT;
use crate::operations::wire::{ForwardRequest, ForwardResult};
use crate::replica::losses::LossReport;
use tertulia_base::boxed;
use tertulia_base::ids::NodeId;

/// The maximum number of reports that are listed per node.
const LISTED_REPORTS_MAX: usize = 100;

impl Operations {
    pub(crate) fn local_loss_reports(&self) -> Vec<LossReport> {
        self.replica.corruption().losses().largest(LISTED_REPORTS_MAX)
    }

    pub(crate) async fn clear_local_loss_reports(&self) -> bool {
        let Ok(ticket) = self.replica.corruption().losses().clear(self.replica.store()) else {
            return false;
        };
        matches!(tokio::time::timeout(REPORT_TIMEOUT, ticket).await, Ok(Ok(_)))
    }

    /// Returns a node's largest loss reports, or none if it does not respond.
    #[boxed]
    pub async fn loss_reports(&self, node: NodeId) -> Vec<LossReport> {
        if node == self.replica.node() {
            return self.local_loss_reports();
        }
        match self.forward(node, ForwardRequest::LossReports, REPORT_TIMEOUT).await {
            Ok(ForwardResult::LossReports(reports)) => reports,
            _ => Vec::new(),
        }
    }

    /// Deletes a node's loss reports, and returns whether it has confirmed that.
    #[boxed]
    pub async fn clear_loss_reports(&self, node: NodeId) -> bool {
        if node == self.replica.node() {
            return self.clear_local_loss_reports().await;
        }
        let result = self.forward(node, ForwardRequest::ClearLossReports, REPORT_TIMEOUT).await;
        matches!(result, Ok(ForwardResult::LossReportsCleared(true)))
    }
}
