//! Named records, and the etags that identify their versions.

use crate::{BrokerError, BrokerResult};
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use sha2::{Digest as _, Sha256};
use std::sync::Arc;
use tertulia_protocol::record::Record;

/// A named resource and its record.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Entry<T> {
    pub name: String,
    /// The record, from which the etag is computed.
    pub record: Arc<Record>,
    pub value: T,
}

/// Returns a record's etag: 22 characters of `[A-Za-z0-9_-]` that change with every version and
/// generation, except for versions that only note a use or a purge's progress, or change a queue's
/// move tasks. The etag is a hash, so it reveals nothing else.
pub fn etag(record: &Record) -> String {
    let hidden_writes = match (record.queue(), record.topic()) {
        (Some(queue), _) => queue.move_tasks.writes + queue.renewals,
        (_, Some(topic)) => topic.purges,
        _ => record.subscription().map_or(0, |subscription| subscription.renewals),
    };

    let hash = Sha256::new()
        .chain_update(record.generation.0)
        .chain_update(record.version.wrapping_sub(hidden_writes).to_le_bytes())
        .finalize();
    URL_SAFE_NO_PAD.encode(&hash[..16])
}

/// Checks an unquoted `If-Match` value against the record's etag. `*` matches any etag.
pub(crate) fn check_if_match(if_match: Option<&str>, record: &Record) -> BrokerResult<()> {
    match if_match {
        Some(expected) if expected != "*" && expected != etag(record) => {
            Err(BrokerError::PreconditionFailed)
        }
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;
    use tertulia_base::ids::Generation;
    use tertulia_protocol::record::{RecordState, Value};

    fn record(generation: [u8; 16], version: u64) -> Record {
        let generation = Generation(generation);
        Record { generation, version, state: RecordState::Live, value: Value::Empty }
    }

    proptest! {
        #[test]
        fn etag_identifies_generation_and_version(
            (generation, other_generation) in any::<([u8; 16], [u8; 16])>(), version in 0u64..u64::MAX,
        ) {
            let tag = etag(&record(generation, version));
            prop_assert_eq!(tag.len(), 22);
            prop_assert!(tag.bytes().all(|b| b.is_ascii_alphanumeric() || b == b'_' || b == b'-'));
            prop_assert_eq!(&tag, &etag(&record(generation, version)));
            prop_assert_ne!(&tag, &etag(&record(generation, version + 1)));
            prop_assert!(generation == other_generation || tag != etag(&record(other_generation, version)));
            prop_assert_eq!(check_if_match(Some(&tag), &record(generation, version)), Ok(()));
            let next = check_if_match(Some(&tag), &record(generation, version + 1));
            prop_assert_eq!(next, Err(BrokerError::PreconditionFailed));
        }
    }

    #[test]
    fn missing_or_wildcard_if_match_always_passes() {
        assert_eq!(check_if_match(None, &record([1; 16], 1)), Ok(()));
        assert_eq!(check_if_match(Some("*"), &record([1; 16], 1)), Ok(()));
        assert_eq!(
            check_if_match(Some(""), &record([1; 16], 1)),
            Err(BrokerError::PreconditionFailed)
        );
    }
}
