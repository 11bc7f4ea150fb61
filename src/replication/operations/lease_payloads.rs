//! Supplies the messages of a lease request to a replica that lacks them (GrantsRequirePayload).

use crate::quorum::rounds::calls::Fallback;
use crate::replica::stream_cell::StreamCell;
use std::sync::Arc;
use tertulia_protocol::message::envelope::StoredMessage;
use tertulia_protocol::op::Request;

/// Returns a function that attaches `payloads` to the items of a lease request, in order. It is rarely
/// called, because the replicas normally have the messages.
pub(super) fn with_payloads(
    cell: Arc<StreamCell>,
    request: Arc<Request>,
    payloads: Vec<Option<StoredMessage>>,
) -> Fallback {
    Arc::new(move || attach_payloads(&cell, &request, &payloads))
}

fn attach_payloads(
    cell: &StreamCell,
    request: &Request,
    payloads: &[Option<StoredMessage>],
) -> Option<Request> {
    let Request::Lease(op) = request else { return None };
    let mut op = op.clone();

    cell.try_decide(|state| {
        for (item, payload) in op.dots.iter_mut().zip(payloads) {
            if let Some(stored) = payload
                && state.is_pending(op.reader, item.position.1)
            {
                state.attach_payload(op.reader, item, stored);
            }
        }
    })?;

    Some(Request::Lease(op))
}
