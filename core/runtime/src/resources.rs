//! Determines how much memory and how many file descriptors the operating system lets this process
//! use, and disables core dumps.

use std::{fs, path::Path};

use rustix::process::{DumpableBehavior, Resource, getrlimit, set_dumpable_behavior, setrlimit};

/// Returns the lowest memory limit of the cgroup of this process and of its ancestors, or `None` if
/// there is none below the size of the machine's memory. Supports cgroup v1 and v2.
pub fn cgroup_memory_limit_bytes() -> Option<u64> {
    let memberships = fs::read_to_string("/proc/self/cgroup").ok()?;
    // cgroup v1 represents the absence of a limit as a very large number.
    lowest_limit(&memberships, Path::new("/sys/fs/cgroup"))
        .filter(|limit| physical_memory_bytes().is_none_or(|physical| *limit < physical))
}

/// Returns the size of the machine's memory, or `None` if it is unknown.
pub fn physical_memory_bytes() -> Option<u64> {
    let text = fs::read_to_string("/proc/meminfo").ok()?;
    let total = text
        .lines()
        .find_map(|line| line.strip_prefix("MemTotal:"))?;
    let kib: u64 = total.trim().strip_suffix("kB")?.trim().parse().ok()?;
    kib.checked_mul(1024)
}

/// Raises the soft limit on file descriptors to the hard limit if possible, and returns the limit
/// that is then in effect.
pub fn raise_descriptor_limit() -> u64 {
    let mut limit = getrlimit(Resource::Nofile);
    limit.current = limit.maximum;
    // If the limit cannot be raised, the caller adapts to the lower one.
    let _ = setrlimit(Resource::Nofile, limit);
    getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX)
}

/// Prevents core dumps, which would contain keys and PHI. An operator can enable them again with
/// `prlimit`.
pub fn disable_core_dumps() {
    let mut limit = getrlimit(Resource::Core);
    // Linux ignores a limit of 0 when it pipes a dump to a program, but not a limit of 1 byte.
    limit.current = Some(1);
    if setrlimit(Resource::Core, limit).is_err() {
        // The hard limit is 0. This alternative also prevents profiling, so it is not the default.
        let _ = set_dumpable_behavior(DumpableBehavior::NotDumpable);
    }
}

/// Returns the lowest limit of the cgroups in `memberships`, which has the format of
/// `/proc/self/cgroup`. In a container, the mount point can be the process's own cgroup although
/// its path is longer. That case is covered, because the mount point counts as an ancestor.
fn lowest_limit(memberships: &str, mount_point: &Path) -> Option<u64> {
    let limit_of = |line: &str| {
        let (_, rest) = line.split_once(':')?;
        let (controllers, path) = rest.split_once(':')?;
        let (root, file_name) = if controllers.is_empty() {
            (mount_point.to_owned(), "memory.max")
        } else if controllers.split(',').any(|name| name == "memory") {
            (mount_point.join("memory"), "memory.limit_in_bytes")
        } else {
            return None;
        };
        Path::new(path.trim_start_matches('/'))
            .ancestors()
            .filter_map(|cgroup| fs::read_to_string(root.join(cgroup).join(file_name)).ok())
            .filter_map(|text| text.trim().parse::<u64>().ok())
            .min()
    };
    memberships.lines().filter_map(limit_of).min()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn limit_is_the_lowest_of_all_ancestors() {
        let mount = tempfile::tempdir().expect("a directory");
        for (path, limit) in [
            ("pod/memory.max", "1000\n"),
            ("pod/app/memory.max", "max\n"),
            ("other/memory.max", "max\n"),
            ("memory/memory.limit_in_bytes", "2000\n"),
        ] {
            let path = mount.path().join(path);
            fs::create_dir_all(path.parent().expect("a parent")).expect("created");
            fs::write(path, limit).expect("written");
        }
        let limit = |memberships| lowest_limit(memberships, mount.path());
        assert_eq!(limit("0::/pod/app\n"), Some(1_000));
        assert_eq!(limit("0::/other\n"), None);
        assert_eq!(limit("5:cpu:/\n4:memory:/docker/1\n0::/\n"), Some(2_000));
    }
}
