//! Checks that the wall clock is synchronized, and agrees with the cluster's.

use super::Check;
use std::time::Duration;
use tertulia_base::env::{SystemSpawn, blocking};
use tertulia_base::limits;
use tertulia_base::os;

const TIMEDATECTL_TIMEOUT: Duration = Duration::from_secs(3);
/// The offset from which `tertulia cluster status` also reports a clock as wrong.
const OFFSET_MS_MAX: u64 = 5_000;
const REMEDY: &str = "run an NTP client, such as chrony or systemd-timesyncd, on every node";

/// Checks the kernel's NTP status.
pub(super) async fn check_sync() -> Check {
    const NAME: &str = "time sync";
    let query = blocking(&SystemSpawn, || os::current().is_clock_synchronized());
    match tokio::time::timeout(TIMEDATECTL_TIMEOUT, query).await.ok().flatten() {
        Some(true) => Check::passed(NAME, "the clock is synchronized"),
        Some(false) => Check::warning(NAME, "the clock is not synchronized", REMEDY),
        None => Check::skipped(NAME, "timedatectl is not available"),
    }
}

/// Checks the median of the local clock's offsets from the peers, if there are any.
pub(super) fn check_offset(mut offsets_ms: Vec<i64>) -> Option<Check> {
    const NAME: &str = "clock offset";
    offsets_ms.sort_unstable();
    let median_ms = *offsets_ms.get(offsets_ms.len() / 2)?;
    let direction = if median_ms < 0 { "behind" } else { "ahead of" };
    let offset_ms = median_ms.unsigned_abs();
    let detail = format!("{offset_ms} ms {direction} the cluster clock");
    Some(match offset_ms {
        ..=limits::HLC_SKEW_MS_MAX => Check::passed(NAME, detail),
        OFFSET_MS_MAX.. => Check::failed(NAME, detail, REMEDY),
        _ => Check::warning(NAME, detail, REMEDY),
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::doctor::Status;

    #[test]
    fn offset_check_uses_the_median() {
        let status = |offsets_ms: &[i64]| check_offset(offsets_ms.to_vec()).map(|it| it.status);
        assert!(status(&[]).is_none());
        assert!(matches!(status(&[2, 60_000, -1]), Some(Status::Passed)));
        assert!(matches!(status(&[900]), Some(Status::Warning { .. })));
        assert!(matches!(status(&[-60_000, 0, -60_001]), Some(Status::Failed { .. })));
    }
}
