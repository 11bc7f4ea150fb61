//! Lookups of webhooks.

use super::{Catalog, records_of};
use std::sync::Arc;
use tertulia_protocol::record::{Record, RecordKey};

impl Catalog {
    /// Returns the live queues and subscriptions that have a webhook.
    pub fn webhook_sources(&self) -> Vec<(RecordKey, Arc<Record>)> {
        let index = self.read();
        records_of(&index, Some(&index.webhook_sources))
    }
}
