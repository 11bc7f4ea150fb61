//! Standard output, and whether its reader has taken what was written.
//!
//! A pipe holds what is written into it whether or not anybody reads it. So a message counts as shown only when
//! the pipe is empty again, and the next one is written after that: `head -3` takes three, and no more.

use crate::cli::exit::{CliError, FAILURE};
use crate::cli::process::print;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::fs::{FileType, fstat};
use std::io::{self, ErrorKind};
use std::time::Duration;
use tertulia_base::env::{Spawn as _, SystemSpawn};
use tokio::sync::mpsc;

/// How often `--follow` looks whether somebody still reads.
const CLOSE_POLL_INTERVAL: Duration = Duration::from_millis(500);
/// The first and the longest pause between two looks at a pipe, in ns; each next one is twice as long.
const BACKOFF_NS: (i64, i64) = (20_000, 20_000_000);

/// Whether the reader has closed its end, now or within so many ns. A file has no other end.
fn is_closed(timeout_ns: i64) -> bool {
    let stdout = io::stdout();
    let mut fds = [PollFd::new(&stdout, PollFlags::empty())];
    let is_polled = poll(&mut fds, Some(&Timespec { tv_sec: 0, tv_nsec: timeout_ns })).is_ok();
    is_polled && fds[0].revents().contains(PollFlags::ERR)
}

/// Returns when nobody can read any more what is printed: `head` has seen enough, say.
pub(super) async fn stdout_closed() {
    let mut interval = tokio::time::interval(CLOSE_POLL_INTERVAL);
    while !is_closed(0) {
        interval.tick().await;
    }
}

/// Prints, and into a pipe waits until its reader has taken all of it.
pub(super) fn print_and_drain(text: &[u8]) -> Result<(), CliError> {
    print(text)?;
    let stdout = io::stdout();
    let is_pipe =
        fstat(&stdout).is_ok_and(|it| FileType::from_raw_mode(it.st_mode) == FileType::Fifo);
    let has_unread = || rustix::io::ioctl_fionread(&stdout).is_ok_and(|bytes| bytes > 0);
    let mut backoff_ns = BACKOFF_NS.0;
    while is_pipe && has_unread() {
        if is_closed(backoff_ns) && has_unread() {
            return Err(CliError::new(FAILURE, io::Error::from(ErrorKind::BrokenPipe)));
        }
        backoff_ns = (2 * backoff_ns).min(BACKOFF_NS.1);
    }
    Ok(())
}

/// Shows texts on a thread of its own, which nobody waits for at the end. Tells of each, up to the first failure.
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
