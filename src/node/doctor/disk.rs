//! Checks the data directory, and the free space and fsync latency of its disk.

use super::{Check, Status, with_disk_timeout};
use crate::config::Settings;
use crate::data_dir;
use std::fs::{self, File};
use std::io::{self, Write as _};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;
use tertulia_base::env::Rng;
use tertulia_base::limits;
use tertulia_base::rng::SystemRng;
use tertulia_store::{CHECKPOINT_BYTES_MAX, FileDisk};
use tokio::time::Instant;

const FSYNC_SAMPLES_MAX: usize = 20;
/// No further sample is started after this time.
const FSYNC_SAMPLING_TIME: Duration = Duration::from_secs(1);
/// The median latency above which a disk is reported as slow. Even a hard disk is faster.
const FSYNC_SLOW: Duration = Duration::from_millis(50);

pub(super) async fn check(settings: &Settings) -> Vec<Check> {
    let run = async |name: &'static str, check: fn(&str, &Settings) -> Check| {
        let settings = settings.clone();
        with_disk_timeout(name, move || check(name, &settings))
            .await
            .unwrap_or_else(|timed_out| timed_out)
    };

    // This comes first, so that it does not mistake the fsync check's file for unrelated data.
    let directory = run("data directory", check_directory).await;
    // Nothing may be written to a directory that the node would refuse.
    if matches!(directory.status, Status::Failed { .. }) {
        return vec![directory];
    }

    let (free_space, fsync) =
        tokio::join!(run("free space", check_free_space), run("fsync", check_fsync));
    vec![directory, free_space, fsync]
}

fn check_directory(name: &str, settings: &Settings) -> Check {
    let dir = settings.data_dir.display();
    match data_dir::inspect(&settings.data_dir) {
        Ok(true) => Check::passed(name, dir),
        Ok(false) => Check::passed(name, format!("{dir} will be created on the first start")),
        Err(error) => Check::from_error(name, error, "choose another data_dir"),
    }
}

/// Returns the store's directory or, before the first start, its closest existing ancestor.
fn existing_dir(settings: &Settings) -> PathBuf {
    let store = settings.data_dir.join(data_dir::STORE_DIR);
    store.ancestors().find(|dir| dir.exists()).unwrap_or(Path::new(".")).to_owned()
}

fn check_free_space(name: &str, settings: &Settings) -> Check {
    let dir = existing_dir(settings);
    let disk = match rustix::fs::statvfs(&dir) {
        Ok(disk) => disk,
        Err(error) => return inaccessible(name, &dir, &error.into()),
    };

    // The store counts its ballast as free space, so do the same.
    let ballast = settings.data_dir.join(data_dir::STORE_DIR).join(FileDisk::BALLAST);
    let ballast_bytes = ballast.metadata().map_or(0, |file| file.blocks() * 512);
    let free = disk.f_bavail.saturating_mul(disk.f_frsize).saturating_add(ballast_bytes);
    let [full, low] = [1, limits::DISK_LOW_FACTOR].map(|factor| {
        settings.store.reserve_bytes.saturating_mul(factor).saturating_add(CHECKPOINT_BYTES_MAX)
    });

    let detail = format!("{} MiB in {}", free >> 20, dir.display());
    if free >= low {
        return Check::passed(name, detail);
    }

    let detail = format!("{detail}, and the node rejects sends below {} MiB", full >> 20);
    let remedy = format!(
        "free up space or enlarge the disk until {} MiB are free, or lower store.reserve_bytes",
        low >> 20
    );
    let check = Check::failed(name, detail, remedy);
    if free < full { check } else { check.into_warning() }
}

fn check_fsync(name: &str, settings: &Settings) -> Check {
    let dir = existing_dir(settings);
    let mut samples = match measure_fsync(&dir) {
        Ok(samples) => samples,
        Err(error) => return inaccessible(name, &dir, &error),
    };

    samples.sort_unstable();
    let median = samples[samples.len() / 2];
    let max = samples[samples.len() - 1];
    let detail = format!("median {median:.1?}, maximum {max:.1?}");

    if median <= FSYNC_SLOW {
        return Check::passed(name, detail);
    }
    let remedy = "every send waits for an fsync, so move data_dir to a faster or less busy disk";
    Check::warning(name, detail, remedy)
}

/// Times small synced writes to a temporary file in `dir`. Returns at least one sample.
fn measure_fsync(dir: &Path) -> io::Result<Vec<Duration>> {
    let rng: &dyn Rng = &SystemRng;
    let path = dir.join(format!(".tertulia-doctor-{:016x}", rng.u64()));
    let mut file = File::create_new(&path)?;
    // Unlink the file first, so that it is not left behind if an fsync hangs.
    fs::remove_file(&path)?;

    // Random bytes, because a compressing file system would not write zeros.
    let block: [u8; 4096] = rng.bytes();
    let started_at = Instant::now();
    let mut samples = Vec::new();
    loop {
        let written_at = Instant::now();
        file.write_all(&block)?;
        file.sync_data()?;
        samples.push(written_at.elapsed());
        if samples.len() == FSYNC_SAMPLES_MAX || started_at.elapsed() >= FSYNC_SAMPLING_TIME {
            return Ok(samples);
        }
    }
}

fn inaccessible(name: &str, dir: &Path, error: &io::Error) -> Check {
    let remedy = "run this command as the node's user, and check that this user can write to the \
                  directory and that the disk has free space and inodes";
    Check::failed(name, format!("{}: {error}", dir.display()), remedy)
}
