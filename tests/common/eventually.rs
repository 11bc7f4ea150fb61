//! Polling helper for asynchronous conditions.

use std::time::Duration;

/// Polls until `condition` returns `true`.
///
/// # Panics
/// Panics if that takes longer than `timeout`.
pub async fn eventually(
    description: &str,
    timeout: Duration,
    mut condition: impl AsyncFnMut() -> bool,
) {
    let poll = async {
        while !condition().await {
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    };
    let is_met = tokio::time::timeout(timeout, poll).await.is_ok();
    assert!(is_met, "condition not met within {timeout:?}: {description}");
}
