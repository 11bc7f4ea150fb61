//! Reads the memory limit of the process's container or service from Linux cgroups.

use std::path::{Path, PathBuf};

/// Returns the lowest memory limit of the process's cgroup and its ancestors, in bytes. Returns
/// `None` if there is no limit or it cannot be read.
pub(super) fn memory_limit() -> Option<usize> {
    lowest_limit(&|path| std::fs::read_to_string(path).ok())
}

fn lowest_limit(read: &dyn Fn(&Path) -> Option<String>) -> Option<usize> {
    let groups = read(Path::new("/proc/self/cgroup"))?;
    let files = groups.lines().flat_map(|line| limit_files(line).unwrap_or_default());
    // For "no limit", cgroup v2 reports `max` and v1 reports a number near 2^63.
    files
        .filter_map(|file| read(&file)?.trim().parse().ok())
        .filter(|bytes| (*bytes as u64) < 1 << 60)
        .min()
}

/// Returns the files that may contain a limit for a line of `/proc/self/cgroup`. A container may
/// see its own cgroup at the root of the mount, regardless of the path in the line.
fn limit_files(line: &str) -> Option<Vec<PathBuf>> {
    let (controllers, group) = line.split_once(':')?.1.split_once(":/")?;
    let (mount, file) = match controllers {
        "" => ("/sys/fs/cgroup", "memory.max"),
        "memory" => ("/sys/fs/cgroup/memory", "memory.limit_in_bytes"),
        _ => return None,
    };
    Some(Path::new(group).ancestors().map(|it| Path::new(mount).join(it).join(file)).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn limit_for(groups: &str, files: &[(&str, &str)]) -> Option<usize> {
        lowest_limit(&|path| match path.strip_prefix("/sys/fs/cgroup") {
            Ok(path) => {
                files.iter().find(|it| Path::new(it.0) == path).map(|it| format!("{}\n", it.1))
            }
            Err(_) => Some(groups.to_owned()),
        })
    }

    #[test]
    fn lowest_limit_of_cgroup_and_ancestors_applies() {
        let pod =
            [("pod/memory.max", "500"), ("pod/app/memory.max", "max"), ("other/memory.max", "1")];
        assert_eq!(limit_for("0::/pod/app\n", &pod), Some(500));
        assert_eq!(limit_for("0::/\n", &[("memory.max", "300")]), Some(300));
        assert_eq!(limit_for("0::/\n", &[("memory.max", "max")]), None);
        let cgroup_v1 = "5:cpu,cpuacct:/docker/a\n4:memory:/docker/a\n0::/\n";
        assert_eq!(limit_for(cgroup_v1, &[("memory/memory.limit_in_bytes", "700")]), Some(700));
        assert_eq!(
            limit_for(cgroup_v1, &[("memory/memory.limit_in_bytes", "9223372036854771712")]),
            None
        );
    }
}
