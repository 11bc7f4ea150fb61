//! Pinned sizes of what lies on disks and goes over the wire: so that growth is seen when it is made, and
//! not when a cluster has a hundred thousand of it.

/// Fails when something takes over a tenth more than it did when this was written, or over a tenth less:
/// then the number is to be changed, and the change has a reason.
#[track_caller]
pub fn pin(what: &str, bytes: usize, pinned: usize) {
    let slack = pinned / 10;
    let fits = (pinned - slack..=pinned + slack).contains(&bytes);
    assert!(fits, "{what}: {bytes} bytes, it was {pinned}");
}
