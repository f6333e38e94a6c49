//! Determines how much memory this machine has.

use std::fs;
use std::path::{Path, PathBuf};

/// The file that holds a container's memory limit, on a host with cgroup v1.
const CONTAINER_LIMIT_V1: &str = "/sys/fs/cgroup/memory/memory.limit_in_bytes";

/// Returns the memory of the machine, or the limit of this process's container if that is lower. Unlimited if the
/// system reports neither.
pub(super) fn bytes() -> u64 {
    let machine = fs::read_to_string("/proc/meminfo").ok().and_then(|text| total(&text));
    let group = fs::read_to_string("/proc/self/cgroup").unwrap_or_default();
    let files = groups(&group).into_iter().map(|path| path.join("memory.max"));
    let files = files.chain([PathBuf::from(CONTAINER_LIMIT_V1)]);
    let limits = files.filter_map(|file| fs::read_to_string(file).ok()?.trim().parse().ok());
    machine.into_iter().chain(limits).min().unwrap_or(u64::MAX)
}

/// Returns the memory that this process could still get: neither the machine nor its container has less to spare.
#[must_use]
pub fn available_bytes() -> u64 {
    let read = |path: &Path| fs::read_to_string(path).unwrap_or_default();
    let machine = bytes_of(&read(Path::new("/proc/meminfo")), "MemAvailable:");
    let mut groups = groups(&read(Path::new("/proc/self/cgroup")));
    groups.push("/sys/fs/cgroup/memory".into());
    let spare = groups.iter().filter_map(|group| {
        let limits = ["memory.max", "memory.limit_in_bytes"].map(|it| read(&group.join(it)));
        let limit: u64 = limits.iter().find_map(|it| it.trim().parse().ok())?;
        // The cache of files gives way, so only the memory of processes counts.
        let used = read(&group.join("memory.stat")).lines().find_map(|line| {
            line.strip_prefix("anon ").or(line.strip_prefix("total_rss "))?.parse().ok()
        });
        Some(limit.saturating_sub(used.unwrap_or(0)))
    });
    machine.into_iter().chain(spare).min().unwrap_or(u64::MAX)
}

/// Returns the directories of this process's cgroup and of its ancestors, each of which may set a limit.
fn groups(cgroup: &str) -> Vec<PathBuf> {
    let own = cgroup.lines().find_map(|line| line.strip_prefix("0::/")).unwrap_or_default();
    let root = Path::new("/sys/fs/cgroup");
    let own = root.join(own);
    own.ancestors().take_while(|path| path.starts_with(root)).map(Path::to_owned).collect()
}

/// The memory of the whole machine, from `/proc/meminfo`.
fn total(meminfo: &str) -> Option<u64> {
    bytes_of(meminfo, "MemTotal:")
}

fn bytes_of(meminfo: &str, name: &str) -> Option<u64> {
    let line = meminfo.lines().find_map(|line| line.strip_prefix(name))?;
    let kib: u64 = line.trim().strip_suffix("kB")?.trim().parse().ok()?;
    kib.checked_mul(1024)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_limits_of_all_enclosing_groups_count() {
        let of =
            |text| groups(text).iter().map(|path| path.display().to_string()).collect::<Vec<_>>();
        let all = ["/sys/fs/cgroup/a.slice/b.service", "/sys/fs/cgroup/a.slice", "/sys/fs/cgroup"];
        assert_eq!(of("0::/a.slice/b.service\n"), all);
        assert_eq!(of("0::/\n"), ["/sys/fs/cgroup/"]);
    }

    #[test]
    fn the_memory_of_the_machine_is_read() {
        assert_eq!(total("MemTotal:       16384 kB\nMemFree: 1 kB\n"), Some(16 << 20));
        assert_eq!(total("MemFree: 1 kB\n"), None);
    }
}
