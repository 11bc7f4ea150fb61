//! Writes to standard output and detects when the process at the other end of a pipe has read it.
//!
//! A pipe accepts data even if it is never read. A message therefore counts as printed only
//! once the pipe is empty again, and only then is the next one written. This way, `head -3`
//! consumes exactly three messages.

use crate::exit::{CliError, FAILURE};
use crate::process::print;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::fs::{FileType, fstat};
use std::io::{self, ErrorKind};
use std::time::Duration;
use tertulia_base::env::{Spawn as _, SystemSpawn};
use tokio::sync::mpsc;

/// How often `--follow` checks whether standard output has been closed.
const CLOSE_POLL_INTERVAL: Duration = Duration::from_millis(500);
/// The initial and the maximum delay between two checks of a pipe. The delay doubles each time.
const BACKOFF_RANGE_NS: (i64, i64) = (20_000, 20_000_000);

/// Returns whether the reader has closed its end, waiting up to `timeout_ns` for that. Always false
/// for a file.
pub(super) fn is_closed(timeout_ns: i64) -> bool {
    let stdout = io::stdout();
    let mut fds = [PollFd::new(&stdout, PollFlags::empty())];
    let is_polled = poll(&mut fds, Some(&Timespec { tv_sec: 0, tv_nsec: timeout_ns })).is_ok();
    is_polled && fds[0].revents().contains(PollFlags::ERR)
}

/// Waits until the reader closes standard output, for example because `head` has exited.
pub(super) async fn stdout_closed() {
    let mut interval = tokio::time::interval(CLOSE_POLL_INTERVAL);
    while !is_closed(0) {
        interval.tick().await;
    }
}

/// Prints `text`. If standard output is a pipe, also waits until the reader has consumed all of it.
pub(super) fn print_and_drain(text: &[u8]) -> Result<(), CliError> {
    print(text)?;
    let stdout = io::stdout();
    let is_pipe =
        fstat(&stdout).is_ok_and(|it| FileType::from_raw_mode(it.st_mode) == FileType::Fifo);
    let has_unread = || rustix::io::ioctl_fionread(&stdout).is_ok_and(|bytes| bytes > 0);
    let mut backoff_ns = BACKOFF_RANGE_NS.0;
    while is_pipe && has_unread() {
        if is_closed(backoff_ns) && has_unread() {
            return Err(CliError::new(FAILURE, io::Error::from(ErrorKind::BrokenPipe)));
        }
        backoff_ns = (2 * backoff_ns).min(BACKOFF_RANGE_NS.1);
    }
    Ok(())
}

/// Prints `texts` on a dedicated thread that is not joined at exit. The channel yields one result
/// per text, up to the first error.
pub(super) fn spawn_printer(texts: Vec<Vec<u8>>) -> mpsc::Receiver<Result<(), CliError>> {
    let (sender, receiver) = mpsc::channel(texts.len().max(1));
    let print_all = async move {
        for result in texts.iter().map(|text| print_and_drain(text)) {
            let is_last = result.is_err();
            if sender.try_send(result).is_err() || is_last {
                return;
            }
        }
    };
    SystemSpawn.dedicated("printer", Box::pin(print_all));
    receiver
}
