//! Works out what is known about the last delivery of a webhook.

use super::{WebhookInfo, Webhooks, stream_of};
use crate::LastOutcome;
use tertulia_protocol::record::{Record, RecordKey, Webhook};

/// How long a dispatcher may take to notice a new revision of a webhook.
const NOTICE_MS: u64 = 10_000;

impl Webhooks {
    fn is_new(&self, webhook: &Webhook) -> bool {
        webhook.updated_ms >= self.started_ms
            && self.ctx.clock.wall_ms() < webhook.updated_ms + NOTICE_MS
    }

    /// Resets the last outcome when this node starts to run a webhook.
    pub(super) fn note_takeover(&self, key: &RecordKey, webhook: &Webhook) {
        let is_first = self.is_new(webhook) && self.outcomes.local_kind(webhook.revision).is_none();
        let outcome = if is_first {
            LastOutcome::NOT_RUN
        } else {
            LastOutcome::after_failover(self.ctx.clock.wall_ms())
        };
        self.outcomes.record(key, webhook.revision, outcome);
    }

    /// Remembers a webhook that another node runs, so that it is not taken for new in a failover.
    pub(super) fn note_existing(&self, key: &RecordKey, source: &Record) {
        if let Some(webhook) = source.webhook()
            && self.outcomes.local_kind(webhook.revision).is_none()
        {
            self.outcomes.record(key, webhook.revision, LastOutcome::unreported());
        }
    }

    pub(super) async fn with_last_outcome(
        &self,
        source: &Record,
        info: WebhookInfo,
    ) -> WebhookInfo {
        let revision = info.webhook.revision;
        let outcomes = self.outcomes.collect(stream_of(source), &[revision]).await;
        let last_outcome = match outcomes.map(|mut it| it.remove(&revision)) {
            Some(Some(outcome)) => outcome,
            Some(None) if self.is_new(&info.webhook) => LastOutcome::NOT_RUN,
            _ => LastOutcome::unreported(),
        };
        WebhookInfo { last_outcome, ..info }
    }
}
