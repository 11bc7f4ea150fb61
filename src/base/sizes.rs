//! Pinned sizes of what lies on disks and goes over the wire: so that growth is seen when it is made, and
//! not when a cluster has a hundred thousand of it.

/// Fails when something takes over a tenth more than it did when this was written, or over a tenth less:
/// then the number is to be changed, and the change has a reason.
#[track_caller]
pub fn assert_size(label: &str, bytes: usize, expected: usize) {
    let tolerance = expected / 10;
    let is_within_tolerance = (expected - tolerance..=expected + tolerance).contains(&bytes);
    assert!(is_within_tolerance, "{label}: {bytes} bytes, expected about {expected}");
}
