//! The counters that nearly every send, receive or acknowledgment increments.

use metrics::Counter;
use std::sync::LazyLock;

/// Keeps the handles of these counters, because looking one up in the registry costs far more than
/// incrementing it. Each is registered on first use, like any other metric.
pub(super) struct Counters {
    pub(super) stored_sends: LazyLock<Counter>,
    pub(super) messages_sent: LazyLock<Counter>,
    pub(super) receives: LazyLock<Counter>,
    pub(super) messages_received: LazyLock<Counter>,
    pub(super) leases: LazyLock<Counter>,
    pub(super) completed_acks: LazyLock<Counter>,
}

impl Default for Counters {
    fn default() -> Self {
        Self {
            stored_sends: lazy(|| metrics::counter!("tertulia_sends_total", "outcome" => "stored")),
            messages_sent: lazy(|| metrics::counter!("tertulia_messages_sent_total")),
            receives: lazy(|| metrics::counter!("tertulia_receives_total")),
            messages_received: lazy(|| metrics::counter!("tertulia_messages_received_total")),
            leases: lazy(|| metrics::counter!("tertulia_leases_total")),
            completed_acks: lazy(
                || metrics::counter!("tertulia_settlements_total", "action" => "ack", "outcome" => "done"),
            ),
        }
    }
}

fn lazy(register: fn() -> Counter) -> LazyLock<Counter> {
    LazyLock::new(register)
}
