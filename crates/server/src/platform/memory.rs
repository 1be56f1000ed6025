//! The memory that this process may use: the lowest limit of its cgroup and of that group's ancestors, or else physical memory.

use std::path::{Path, PathBuf};

type Read<'a> = &'a dyn Fn(&Path) -> Option<String>;

/// `None` where the system does not report it.
pub(crate) fn limit_bytes() -> Option<u64> {
    limit(&|path| std::fs::read_to_string(path).ok())
}

/// The memory that the process takes. `None` where the system does not report it.
pub(crate) fn resident_bytes() -> Option<u64> {
    let sizes = std::fs::read_to_string("/proc/self/status").ok()?;
    let resident = sizes.lines().find_map(|line| line.strip_prefix("VmRSS:"))?;
    Some(resident.split_whitespace().next()?.parse::<u64>().ok()? << 10)
}

fn limit(read: Read<'_>) -> Option<u64> {
    let groups = read(Path::new("/proc/self/cgroup")).unwrap_or_default();
    groups.lines().filter_map(|line| cgroup_limit(read, line)).chain(physical_bytes(read)).min()
}

fn physical_bytes(read: Read<'_>) -> Option<u64> {
    let text = read(Path::new("/proc/meminfo"))?;
    let total = text.lines().find_map(|line| line.strip_prefix("MemTotal:"))?;
    total.split_whitespace().next()?.parse::<u64>().ok()?.checked_mul(1 << 10)
}

/// The limit for one line of `/proc/self/cgroup`: `id:controllers:path`, without controllers in version 2.
fn cgroup_limit(read: Read<'_>, line: &str) -> Option<u64> {
    let (controllers, path) = line.split_once(':')?.1.split_once(':')?;
    let is_version_1 = controllers.split(',').any(|name| name == "memory");
    let (mount, files): (_, &[&str]) = match controllers {
        "" => ("/sys/fs/cgroup", &["memory.max", "memory.high"]),
        _ if is_version_1 => ("/sys/fs/cgroup/memory", &["memory.limit_in_bytes"]),
        _ => return None,
    };
    // A container may be told the host's path while its own group is mounted as the root, which is the last ancestor.
    let directories =
        Path::new(path.trim_start_matches('/')).ancestors().map(|path| Path::new(mount).join(path));
    let inherited = is_version_1.then(|| inherited_limit(read, directories.clone())).flatten();
    let files = directories.flat_map(|directory| files.iter().map(move |file| directory.join(file)));
    // "max" means no limit. Version 1 writes a huge number instead.
    files.filter_map(|file| read(&file)?.trim().parse().ok()).chain(inherited).min()
}

/// Version 1 also reports the limits of ancestors that a container cannot see, such as that of its pod or task.
fn inherited_limit(read: Read<'_>, mut directories: impl Iterator<Item = PathBuf>) -> Option<u64> {
    let statistics = directories.find_map(|directory| read(&directory.join("memory.stat")))?;
    statistics.lines().find_map(|line| line.strip_prefix("hierarchical_memory_limit ")?.parse().ok())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_lowest_limit_applies() {
        const PHYSICAL: u64 = 8 << 20;
        type Files = &'static [(&'static str, &'static str)];
        let cases: [(&str, Files, u64); 9] = [
            ("", &[], PHYSICAL),
            ("0::/", &[("memory.max", "2000\n")], 2_000),
            ("0::/a/b", &[("a/b/memory.max", "max\n"), ("a/memory.max", "3000\n")], 3_000),
            ("0::/a", &[("a/memory.max", "3000"), ("a/memory.high", "2500"), ("b/memory.max", "1")], 2_500),
            ("0::/a", &[("a/memory.max", "max")], PHYSICAL),
            ("5:cpu:/x\n4:memory:/a\n0::/a", &[("memory/a/memory.limit_in_bytes", "4000")], 4_000),
            ("4:blkio,memory:/docker/id", &[("memory/memory.limit_in_bytes", "5000")], 5_000),
            (
                "4:memory:/task/id",
                &[("memory/memory.stat", "rss 1\nhierarchical_memory_limit 6000\n")],
                6_000,
            ),
            ("4:memory:/", &[("memory/memory.limit_in_bytes", "9223372036854771712")], PHYSICAL),
        ];
        for (groups, files, expected) in cases {
            let read = |path: &Path| match path.to_str()? {
                "/proc/meminfo" => Some(String::from("MemTotal:       8192 kB\nMemFree: 1 kB\n")),
                "/proc/self/cgroup" => Some(groups.to_owned()),
                _ => {
                    let name = path.strip_prefix("/sys/fs/cgroup").ok()?;
                    files.iter().find(|(file, _)| Path::new(file) == name).map(|(_, text)| (*text).to_owned())
                }
            };
            assert_eq!(limit(&read), Some(expected), "{groups}");
        }
        assert_eq!(limit(&|_| None), None);
    }
}
