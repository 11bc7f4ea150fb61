//! The implementation for Linux, the only system that is supported in production.

mod cgroup;
mod sock_diag;

use super::{CpuTicks, Os, poll_one, raise_file_limit_to};
use rustix::event::PollFlags;
use rustix::fs::{Advice, FallocateFlags, MemfdFlags, fadvise, fallocate, memfd_create};
use rustix::io::ioctl_fionread;
use rustix::net::sockopt;
use rustix::time::{ClockId, clock_gettime};
use std::fs::{File, read_to_string};
use std::io;
use std::num::NonZeroU64;
use std::os::fd::BorrowedFd;
use std::os::linux::net::SocketAddrExt as _;
use std::os::unix::net::SocketAddr;
use std::process::Command;
use std::time::Duration;
use tokio::net::TcpStream;
use tokio::signal::unix::SignalKind;

pub(super) struct Linux;

impl Os for Linux {
    fn boottime(&self) -> Duration {
        clock_gettime(ClockId::Boottime).try_into().unwrap_or_default()
    }

    fn boot_id(&self) -> Option<String> {
        read_to_string("/proc/sys/kernel/random/boot_id").ok()
    }

    fn is_clock_synchronized(&self) -> Option<bool> {
        // Calling `adjtimex` directly would require `unsafe`.
        let args = ["show", "--property=NTPSynchronized", "--value"];
        match Command::new("timedatectl").args(args).output().ok()?.stdout.trim_ascii() {
            b"yes" => Some(true),
            b"no" => Some(false),
            _ => None,
        }
    }

    fn memory_limit(&self) -> Option<usize> {
        cgroup::memory_limit()
    }

    fn resident_memory(&self) -> Option<u64> {
        let kibibytes: u64 = process_status("VmRSS:")?.strip_suffix(" kB")?.parse().ok()?;
        Some(kibibytes << 10)
    }

    fn cpu_ticks(&self) -> Option<CpuTicks> {
        read_to_string("/proc/stat").ok().map(|stat| parse_ticks(&stat))
    }

    fn raise_file_limit(&self) -> Option<u64> {
        raise_file_limit_to(u64::MAX)
    }

    fn is_signal_ignored(&self, signal: SignalKind) -> bool {
        ignored_signals().is_some_and(|mask| mask & (1 << (signal.as_raw_value() - 1)) != 0)
    }

    fn allocate(&self, file: &File, len: u64) -> io::Result<()> {
        Ok(fallocate(file, FallocateFlags::empty(), 0, len)?)
    }

    fn punch_hole(&self, file: &File, offset: u64, len: u64) -> io::Result<()> {
        Ok(fallocate(file, FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE, offset, len)?)
    }

    fn drop_cache(&self, file: &File, offset: u64, len: NonZeroU64) -> io::Result<()> {
        Ok(fadvise(file, offset, Some(len), Advice::DontNeed)?)
    }

    fn prefetch(&self, file: &File, offset: u64, len: u64) {
        // The kernel cuts each request short at the device's limit, which is rarely below this.
        const STEP_BYTES: u64 = 256 << 10;
        for start in (0..len.div_ceil(STEP_BYTES)).map(|step| step * STEP_BYTES) {
            let step_len = NonZeroU64::new(STEP_BYTES.min(len - start));
            let _ = fadvise(file, offset + start, step_len, Advice::WillNeed);
        }
    }

    fn anonymous_file(&self) -> io::Result<File> {
        Ok(File::from(memfd_create("tertulia", MemfdFlags::CLOEXEC)?))
    }

    fn has_unread_data(&self, pipe: BorrowedFd<'_>) -> bool {
        ioctl_fionread(pipe).is_ok_and(|bytes| bytes > 0)
    }

    fn is_reader_closed(&self, pipe: BorrowedFd<'_>, timeout: Duration) -> bool {
        poll_one(pipe, PollFlags::empty(), timeout).contains(PollFlags::ERR)
    }

    fn peer_silence(&self, tcp: &TcpStream) -> io::Result<Duration> {
        sock_diag::peer_silence(tcp)
    }

    fn set_send_timeout(&self, tcp: &TcpStream, timeout: Duration) -> io::Result<()> {
        Ok(sockopt::set_tcp_user_timeout(tcp, timeout.as_millis().try_into().unwrap_or(u32::MAX))?)
    }

    fn abstract_socket_address(&self, name: &[u8]) -> io::Result<SocketAddr> {
        SocketAddr::from_abstract_name(name)
    }
}

/// Returns the mask of the signals that this process ignores. Signal 1 is the lowest bit.
fn ignored_signals() -> Option<u128> {
    u128::from_str_radix(&process_status("SigIgn:")?, 16).ok()
}

/// Returns the value that follows `label` in the status of this process.
fn process_status(label: &str) -> Option<String> {
    let status = read_to_string("/proc/self/status").ok()?;
    let value = status.lines().find_map(|line| line.strip_prefix(label))?;
    Some(value.trim().to_owned())
}

/// Returns the busy and total ticks in `/proc/stat`. The fourth and fifth columns are idle time and
/// I/O wait, and those after the eighth repeat a part of the user time.
fn parse_ticks(stat: &str) -> CpuTicks {
    let ticks = || stat.split_whitespace().skip(1).take(8).map_while(|it| it.parse::<u64>().ok());
    let total: u64 = ticks().sum();
    CpuTicks { busy: total - ticks().skip(3).take(2).sum::<u64>(), total }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn idle_and_guest_ticks_are_not_busy() {
        let stat = "cpu  10 0 10 60 15 0 5 0 7 0\ncpu0 1 2 3";
        assert_eq!(parse_ticks(stat), CpuTicks { busy: 25, total: 100 });
        assert_eq!(parse_ticks(""), CpuTicks::default());
    }
}
