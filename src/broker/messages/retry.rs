//! Makes messages that are waiting for a retry due immediately.

use super::Messaging;
use super::browse::saturating_i64;
use super::redrive::{RedriveReport, Selection};
use super::sources::Source;
use crate::{BrokerResult, Caller};
use tertulia_base::boxed;
use tertulia_base::limits::REDRIVE_BATCH_MAX;
use tertulia_protocol::record::Permission;

impl Messaging {
    /// Ends the backoff of failed messages. They keep their ids, their failure counts and their
    /// positions. A selected message that is not retrying is skipped.
    ///
    /// # Errors
    /// `QueueNotFound`, `Forbidden`, `MessageNotFound` if an id is not valid for this source,
    /// `Overloaded`, `NotEnoughReplicas`.
    #[boxed]
    pub async fn retry(
        &self,
        caller: &Caller,
        source: Source<'_>,
        selection: Selection,
    ) -> BrokerResult<RedriveReport> {
        let mut info = self.resolve_source(caller, source, Permission::Manage).await?;
        let (dots, max) = match &selection {
            Selection::Oldest(max) => {
                (None, usize::try_from(*max).unwrap_or(0).clamp(1, REDRIVE_BATCH_MAX))
            }
            Selection::Ids(ids) => {
                let mut dots = Vec::with_capacity(ids.len());
                for text in ids {
                    let (current, id) =
                        self.resolve_message(caller, source, Permission::Manage, text).await?;
                    info = current;
                    dots.push(id.dot());
                }
                (Some(dots), ids.len())
            }
        };
        let now_ms = self.clock.wall_ms();
        let request = self.operations.retrier.retry(&info.stream, info.reader, dots, max, now_ms);
        let result = self.translate_result(&info.address, request.await).await?;
        let skipped = match selection {
            Selection::Oldest(_) => result.skipped,
            Selection::Ids(_) => (max as u64).saturating_sub(result.retried + result.remaining),
        };
        let mut report = RedriveReport {
            moved: saturating_i64(result.retried),
            remaining: saturating_i64(result.remaining),
            skipped: saturating_i64(skipped),
        };
        report.finalize(Ok(()))?;
        let detail = format!("messages={}", report.moved);
        caller.audit("retry", (info.address.kind(), &info.address.to_string()), &detail);
        Ok(report)
    }
}
