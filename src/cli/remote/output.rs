//! Standard output, and whether its reader has taken what was written.
//!
//! A pipe holds what is written into it whether or not anybody reads it. So a message counts as shown only when
//! the pipe is empty again, and the next one is written after that: `head -3` takes three, and no more.

use crate::cli::exit::{Ends, FAILURE};
use crate::cli::process::print;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::fs::{FileType, fstat};
use std::io::{self, ErrorKind};
use std::time::Duration;
use tertulia_base::seams::{Spawn as _, SystemSpawn};
use tokio::sync::mpsc;

/// How often `--follow` looks whether somebody still reads.
const READER_PERIOD: Duration = Duration::from_millis(500);
/// The first and the longest pause between two looks at a pipe, in ns; each next one is twice as long.
const PAUSE_NS: (i64, i64) = (20_000, 20_000_000);

/// Whether the reader has closed its end, now or within so many ns. A file has no other end.
fn is_closed(within_ns: i64) -> bool {
    let stdout = io::stdout();
    let mut watched = [PollFd::new(&stdout, PollFlags::empty())];
    let is_watched = poll(&mut watched, Some(&Timespec { tv_sec: 0, tv_nsec: within_ns })).is_ok();
    is_watched && watched[0].revents().contains(PollFlags::ERR)
}

/// Returns when nobody can read any more what is printed: `head` has seen enough, say.
pub(super) async fn unread() {
    let mut looks = tokio::time::interval(READER_PERIOD);
    while !is_closed(0) {
        looks.tick().await;
    }
}

/// Prints, and into a pipe waits until its reader has taken all of it.
pub(super) fn show(text: &[u8]) -> Result<(), Ends> {
    print(text)?;
    let stdout = io::stdout();
    let is_pipe =
        fstat(&stdout).is_ok_and(|it| FileType::from_raw_mode(it.st_mode) == FileType::Fifo);
    let is_waiting = || rustix::io::ioctl_fionread(&stdout).is_ok_and(|bytes| bytes > 0);
    let mut pause_ns = PAUSE_NS.0;
    while is_pipe && is_waiting() {
        if is_closed(pause_ns) && is_waiting() {
            return Err(Ends::with(FAILURE, io::Error::from(ErrorKind::BrokenPipe)));
        }
        pause_ns = (2 * pause_ns).min(PAUSE_NS.1);
    }
    Ok(())
}

/// Shows texts on a thread of its own, which nobody waits for at the end. Tells of each, up to the first failure.
pub(super) fn show_aside(texts: Vec<Vec<u8>>) -> mpsc::Receiver<Result<(), Ends>> {
    let (tell, told) = mpsc::channel(texts.len().max(1));
    let showing = async move {
        for shown in texts.iter().map(|text| show(text)) {
            let is_last = shown.is_err();
            if tell.try_send(shown).is_err() || is_last {
                return;
            }
        }
    };
    SystemSpawn.dedicated("printer", Box::pin(showing));
    told
}
