//! Runs the same checks against the portable implementation and the one for this machine.
#![allow(clippy::unwrap_used)]

use super::portable::Portable;
use super::*;
use std::io::{Read as _, Write as _};
use std::os::fd::AsFd as _;
use std::os::unix::fs::{FileExt as _, MetadataExt as _};
use std::process::Command;

fn systems() -> [&'static dyn Os; 2] {
    [&Portable, current()]
}

/// Returns true in a new process that runs only the calling test, after the shell command `setup`.
/// In the original process, checks that this run passes and returns false.
fn is_rerun_after(setup: &str) -> bool {
    if std::env::var_os("TEST_IS_RERUN").is_some() {
        return true;
    }
    let output = Command::new("/bin/sh")
        .args(["-c", &format!("{setup}; exec \"$0\" --exact \"$1\"")])
        .arg(std::env::current_exe().unwrap())
        .arg(std::thread::current().name().unwrap())
        .env("TEST_IS_RERUN", "1")
        .output()
        .unwrap();
    assert!(String::from_utf8_lossy(&output.stdout).contains(" 1 passed"), "{output:?}");
    false
}

#[test]
fn variable_selects_the_portable_implementation() {
    if is_rerun_after("export TEST_PORTABLE_OS=1") {
        assert!(!is_linux());
        assert_eq!(current().cpu_ticks(), None);
    }
}

#[test]
fn ignored_signals_are_detected() {
    if is_rerun_after("trap '' HUP") {
        for os in systems() {
            assert!(os.is_signal_ignored(SignalKind::hangup()));
            assert!(!os.is_signal_ignored(SignalKind::terminate()));
        }
    }
}

#[test]
fn file_limit_is_raised_and_never_lowered() {
    if is_rerun_after("ulimit -S -n 100") {
        assert!(Portable.raise_file_limit() > Some(100));
        let highest = current().raise_file_limit();
        assert_eq!(Portable.raise_file_limit(), highest);
    }
}

#[test]
fn boottime_advances() {
    for os in systems() {
        let start = os.boottime();
        std::thread::sleep(Duration::from_millis(10));
        assert!(os.boottime() - start >= Duration::from_millis(9));
    }
}

#[test]
fn anonymous_file_is_readable_and_has_no_name() {
    for os in systems() {
        let file = os.anonymous_file().unwrap();
        file.write_all_at(b"body", 0).unwrap();
        assert_eq!(file.metadata().unwrap().nlink(), 0);
        assert_eq!(io::read_to_string(file).unwrap(), "body");
    }
}

#[test]
fn unsupported_disk_calls_leave_the_file_unchanged() {
    let file = Portable.anonymous_file().unwrap();
    file.write_all_at(b"body", 0).unwrap();
    for result in [Portable.allocate(&file, 100), Portable.punch_hole(&file, 0, 4)] {
        assert_eq!(result.unwrap_err().kind(), io::ErrorKind::Unsupported);
    }
    // An error here would keep the store from opening.
    Portable.drop_cache(&file, 0, NonZeroU64::MIN).unwrap();
    assert_eq!(io::read_to_string(file).unwrap(), "body");
}

#[test]
fn writer_sees_unread_data_and_a_closed_reader() {
    for os in systems() {
        let (mut reader, mut writer) = io::pipe().unwrap();
        writer.write_all(b"x").unwrap();
        assert!(os.has_unread_data(writer.as_fd()));
        reader.read_exact(&mut [0]).unwrap();
        assert!(!os.has_unread_data(writer.as_fd()));
        assert!(!os.is_reader_closed(writer.as_fd(), Duration::ZERO));
        drop(reader);
        // A process that another test is spawning may briefly hold a copy of the reader.
        assert!((0..3_000).any(|_| os.is_reader_closed(writer.as_fd(), Duration::from_millis(10))));
        assert!(!os.is_reader_closed(os.anonymous_file().unwrap().as_fd(), Duration::ZERO));
    }
}
