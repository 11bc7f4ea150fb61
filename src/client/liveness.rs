//! A file whose modification time shows a supervisor that the process is not stuck.

use crate::error::Error;
use std::convert::Infallible;
use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, UNIX_EPOCH};
use tertulia_base::clock::{Clock as _, SystemClock};
use tertulia_base::env::{Spawn as _, SystemSpawn};
use tokio::runtime::Handle;
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep};

const INTERVAL: Duration = Duration::from_secs(5);

pub(crate) struct LivenessFile(PathBuf);

impl LivenessFile {
    /// Creates or updates the file.
    pub(crate) async fn create(path: &Path) -> Result<Self, Error> {
        let file = Self(path.to_owned());
        file.touch().await?;
        Ok(file)
    }

    /// Keeps updating the file, except while `host` has been blocked for more than `blocked_max`.
    pub(crate) async fn keep_fresh(&self, host: &Handle, blocked_max: Duration) -> Infallible {
        let mut ping = host.spawn(async {});
        let mut pinged_at = Instant::now();
        loop {
            sleep(INTERVAL).await;

            if ping.is_finished() {
                ping = host.spawn(async {});
                pinged_at = Instant::now();
            }

            if pinged_at.elapsed() <= blocked_max
                && let Err(error) = self.touch().await
            {
                tracing::warn!(%error, "liveness file not updated");
            }
        }
    }

    /// Updates the file on another thread, because a slow disk must not delay lease extensions.
    async fn touch(&self) -> Result<(), Error> {
        let (sender, receiver) = oneshot::channel();
        let path = self.0.clone();
        SystemSpawn.blocking(Box::new(move || _ = sender.send(touch(&path))));

        let result = receiver.await.unwrap_or_else(|_| Err(io::ErrorKind::Interrupted.into()));
        result.map_err(|error| Error::LivenessFile(self.0.clone(), Arc::new(error)))
    }
}

fn touch(path: &Path) -> io::Result<()> {
    let file = File::options().create(true).append(true).open(path)?;
    file.set_modified(UNIX_EPOCH + Duration::from_millis(SystemClock.wall_ms()))
}
