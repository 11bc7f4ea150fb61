//! Keeps platform-specific code in `base::os`. A cross-build is too slow to run on every change, and
//! would not notice a path that only Linux has.

use super::{Source, violated_rules};
use regex::Regex;
use std::sync::LazyLock;

static PLATFORM_SPECIFIC: LazyLock<Regex> = LazyLock::new(|| {
    let pattern = r#"(?x-u)
        "/(proc|sys|dev/shm)\b | "(timedatectl|systemctl)" | cfg!?\((not\()?(unix|windows)
        | \b( target_(os|family|vendor) | os::(linux|macos|darwin) | Boottime | setrlimit | prctl
            | fallocate | fadvise | fdatasync | statx | memfd_create | ioctl_\w+ | PollFlags
            | epoll | eventfd | inotify | pidfd_\w+ | sched_[gs]etaffinity
            | netlink | SocketFlags | (set_)?tcp_user_timeout | from_abstract_name )\b"#;
    Regex::new(pattern).unwrap()
});

pub(super) fn check(source: &mut Source<'_>) {
    if source.module.iter().take(2).eq(["base", "os"]) {
        return;
    }
    for (line, text) in (1..).zip(source.text.lines()) {
        if source.scan.is_test(line) || text.trim_start().starts_with("//") {
            continue;
        }
        if let Some(found) = PLATFORM_SPECIFIC.find(text) {
            source.report("platform", line, format!("`{}` belongs in `base::os`", found.as_str()));
        }
    }
}

#[test]
fn platform_specific_code_is_detected() {
    for text in [
        r#"#[cfg(target_os = "linux")] fn f() {}"#,
        r#"fn f() { read("/proc/stat"); }"#,
        "use rustix::fs::{fallocate, fstat};",
        "use std::os::linux::net::SocketAddrExt;",
    ] {
        assert_eq!(violated_rules("src/store/a.rs", text), ["platform"], "{text}");
        assert_eq!(violated_rules("src/base/os/linux.rs", text), [""; 0], "{text}");
        for allowed in [format!("// {text}"), format!("#[cfg(test)] mod t {{ {text} }}")] {
            assert_eq!(violated_rules("src/store/a.rs", &allowed), [""; 0], "{allowed}");
        }
    }
}
