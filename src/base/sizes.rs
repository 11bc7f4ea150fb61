//! Size checks for stored and wire formats, so that growth is noticed in the change that causes it
//! rather than in a large cluster.

/// Panics if `bytes` differs from `expected` by more than 10 %. If the change is intended, update
/// the expected size.
#[track_caller]
pub fn assert_size(label: &str, bytes: usize, expected: usize) {
    let tolerance = expected / 10;
    let is_within_tolerance = (expected - tolerance..=expected + tolerance).contains(&bytes);
    assert!(is_within_tolerance, "{label}: {bytes} bytes, expected about {expected}");
}
