//! The `store.*` settings.

use super::settings::{InvalidSetting, check_byte_range, check_range};
use super::sources::RawStore;
use std::time::Duration;
use tertulia_base::format::FormatLevel;
use tertulia_base::limits;
use tertulia_replication::repair::ScrubSettings;
use tertulia_store::StoreSettings;

pub(super) fn check_store(raw: &RawStore) -> Result<StoreSettings, InvalidSetting> {
    // The reserve must fit two full commits, so that messages can still be settled when only the
    // reserve is left [DiskSpaceIsReservedFirst].
    let min = 2 * limits::COMMIT_BYTES_MAX as u64;
    let max = usize::MAX >> 1;
    Ok(StoreSettings {
        format_level_max: FormatLevel::supported(),
        cache_bytes: check_byte_range("store.cache_bytes", raw.cache_bytes, 1 << 20, max)?,
        segment_bytes: check_range("store.segment_bytes", raw.segment_bytes, 1 << 20, 64 << 20)?,
        reserve_bytes: check_range("store.reserve_bytes", raw.reserve_bytes, min, u64::MAX >> 1)?,
    })
}

pub(super) fn check_scrub(raw: &RawStore) -> Result<ScrubSettings, InvalidSetting> {
    let seconds =
        check_range("store.scrub_interval_seconds", raw.scrub_interval_seconds, 1, 365 * 86_400)?;
    let rate =
        check_range("store.scrub_bytes_per_second", raw.scrub_bytes_per_second, 1 << 16, 1 << 40)?;
    Ok(ScrubSettings { interval: Duration::from_secs(seconds), bytes_per_second: rate })
}

pub(super) fn check_index_cache(raw: &RawStore) -> Result<Option<usize>, InvalidSetting> {
    let check = |bytes| check_byte_range("store.index_cache_bytes", bytes, 1 << 20, 1 << 40);
    raw.index_cache_bytes.map(check).transpose()
}
