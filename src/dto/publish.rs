//! Converts the results of a publish to a response.

use tertulia_types::messages::{SendResponse, SendResult};
use tertulia_types::publish::{PublishResponse, PublishResult};

/// Combines the result of each message with the number of subscriptions that it matched.
pub fn with_matches(response: SendResponse, matches: Vec<i32>) -> PublishResponse {
    let to_result = |(result, match_count): (SendResult, i32)| PublishResult {
        index: result.index,
        status: result.status,
        id: result.id,
        uuid: result.uuid,
        replicas: result.replicas,
        code: result.code,
        detail: result.detail,
        retryable: result.retryable,
        matched_subscriptions: match_count,
    };
    let results = response.results.into_iter().zip(matches).map(to_result).collect();
    PublishResponse { results, failed_count: response.failed_count }
}
