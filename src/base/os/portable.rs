//! The implementation for macOS. It uses only calls that Linux has too, so it can be tested there.

use super::{CpuTicks, Os, poll_one, raise_file_limit_to};
use crate::rng::{Rng, SystemRng};
use rustix::event::PollFlags;
use rustix::fs::fstat;
use rustix::io::ioctl_fionread;
use rustix::time::{ClockId, clock_gettime};
use std::fs::File;
use std::io;
use std::num::NonZeroU64;
use std::os::fd::BorrowedFd;
use std::os::unix::fs::OpenOptionsExt as _;
use std::os::unix::net::SocketAddr;
use std::process::Command;
use std::time::Duration;
use tokio::net::TcpStream;
use tokio::signal::unix::SignalKind;

/// `OPEN_MAX` on macOS, which may reject a higher soft limit even if there is no hard limit.
const OPEN_FILES_MAX: u64 = 10_240;

pub(super) struct Portable;

impl Os for Portable {
    fn boottime(&self) -> Duration {
        // On macOS, this clock counts sleep. The one behind `Instant` does not.
        clock_gettime(ClockId::Monotonic).try_into().unwrap_or_default()
    }

    fn boot_id(&self) -> Option<String> {
        None
    }

    fn is_clock_synchronized(&self) -> Option<bool> {
        None
    }

    fn memory_limit(&self) -> Option<usize> {
        None
    }

    fn resident_memory(&self) -> Option<u64> {
        None
    }

    fn cpu_ticks(&self) -> Option<CpuTicks> {
        None
    }

    fn raise_file_limit(&self) -> Option<u64> {
        raise_file_limit_to(OPEN_FILES_MAX)
    }

    fn is_signal_ignored(&self, signal: SignalKind) -> bool {
        // Calling `sigaction` would require `unsafe`. A shell inherits the ignored signals, and POSIX
        // does not let it trap them.
        let number = signal.as_raw_value();
        let script = format!("trap 'exit 1' {number}; kill -{number} $$; exit 0");
        let output = Command::new("/bin/sh").args(["-c", &script]).env_clear().output();
        output.is_ok_and(|output| output.status.success())
    }

    fn allocate(&self, _file: &File, _len: u64) -> io::Result<()> {
        Err(io::ErrorKind::Unsupported.into())
    }

    fn punch_hole(&self, _file: &File, _offset: u64, _len: u64) -> io::Result<()> {
        Err(io::ErrorKind::Unsupported.into())
    }

    fn drop_cache(&self, _file: &File, _offset: u64, _len: NonZeroU64) -> io::Result<()> {
        Ok(())
    }

    fn prefetch(&self, _file: &File, _offset: u64, _len: u64) {}

    fn anonymous_file(&self) -> io::Result<File> {
        let rng: &dyn Rng = &SystemRng;
        let name = format!("tertulia-{:032x}", u128::from_le_bytes(rng.bytes()));
        let path = std::env::temp_dir().join(name);
        let file =
            File::options().read(true).write(true).create_new(true).mode(0o600).open(&path)?;
        std::fs::remove_file(path)?;
        Ok(file)
    }

    fn has_unread_data(&self, pipe: BorrowedFd<'_>) -> bool {
        // On the writing end, macOS reports the data only as the size of the pipe.
        fstat(pipe).is_ok_and(|stat| stat.st_size > 0)
            || ioctl_fionread(pipe).is_ok_and(|bytes| bytes > 0)
    }

    fn is_reader_closed(&self, pipe: BorrowedFd<'_>, timeout: Duration) -> bool {
        // macOS reports a hangup only if some event is requested. A pipe is usually writable, so that
        // poll cannot be used to wait.
        std::thread::sleep(timeout);
        poll_one(pipe, PollFlags::OUT, Duration::ZERO).intersects(PollFlags::ERR | PollFlags::HUP)
    }

    fn peer_silence(&self, _tcp: &TcpStream) -> io::Result<Duration> {
        Err(io::ErrorKind::Unsupported.into())
    }

    fn set_send_timeout(&self, _tcp: &TcpStream, _timeout: Duration) -> io::Result<()> {
        Err(io::ErrorKind::Unsupported.into())
    }

    fn abstract_socket_address(&self, _name: &[u8]) -> io::Result<SocketAddr> {
        Err(io::ErrorKind::Unsupported.into())
    }
}
