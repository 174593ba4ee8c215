//! The memory that this process may use: the machine's, or less if a control group (a container or a systemd unit) limits it.
//!
//! sysinfo 0.38 reads only the root control group, so it would miss a systemd unit's limit.

use std::path::Path;

/// The limit in bytes. `None` except on Linux.
pub(crate) fn available_bytes() -> Option<u64> {
    available_under(Path::new("/"))
}

fn available_under(root: &Path) -> Option<u64> {
    let meminfo = std::fs::read_to_string(root.join("proc/meminfo")).ok()?;
    let total = meminfo.lines().find_map(|line| line.strip_prefix("MemTotal:")?.trim().strip_suffix("kB"))?;
    let machine = total.trim().parse::<u64>().ok()?.checked_mul(1024)?;
    let groups = std::fs::read_to_string(root.join("proc/self/cgroup")).unwrap_or_default();
    Some(groups.lines().filter_map(|line| group_limit(&root.join("sys/fs/cgroup"), line)).fold(machine, u64::min))
}

/// The lowest limit of a control group and its ancestors. `line` is `ID:CONTROLLERS:PATH`, without controllers in cgroup v2.
fn group_limit(mount: &Path, line: &str) -> Option<u64> {
    let (controllers, group) = line.split_once(':')?.1.split_once(':')?;
    let (mount, files) = match controllers {
        "" => (mount.to_owned(), &["memory.max", "memory.high"][..]),
        _ if controllers.split(',').any(|name| name == "memory") => (mount.join("memory"), &["memory.limit_in_bytes"][..]),
        _ => return None,
    };
    // A container may see the host's path, but have its own group mounted as the root.
    let dirs = Path::new(group.trim_start_matches('/')).ancestors().map(|dir| mount.join(dir));
    let paths = dirs.flat_map(|dir| files.iter().map(move |file| dir.join(file)));
    // An unlimited group has the text `max`.
    paths.filter_map(|path| std::fs::read_to_string(path).ok()?.trim().parse().ok()).min()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn available(groups: &str, limits: &[(&str, &str)]) -> Option<u64> {
        let root = tempfile::tempdir().unwrap();
        let process =
            [("proc/meminfo".to_owned(), "MemTotal:    1000 kB\nMemFree: 1 kB"), ("proc/self/cgroup".to_owned(), groups)];
        for (path, text) in limits.iter().map(|(path, text)| (format!("sys/fs/cgroup/{path}"), *text)).chain(process) {
            let path = root.path().join(path);
            std::fs::create_dir_all(path.parent().unwrap()).unwrap();
            std::fs::write(path, format!("{text}\n")).unwrap();
        }
        available_under(root.path())
    }

    #[test]
    fn lowest_limit_applies() {
        assert_eq!(available("0::/", &[]), Some(1_024_000));
        assert_eq!(available("0::/", &[("memory.max", "max")]), Some(1_024_000));
        assert_eq!(available("0::/", &[("memory.max", "500")]), Some(500));
        assert_eq!(
            available("0::/a/b", &[("a/b/memory.max", "900"), ("a/memory.high", "700"), ("c/memory.max", "1")]),
            Some(700)
        );
        assert_eq!(available("5:cpu:/x\n4:memory:/docker/x\n0::/", &[("memory/memory.limit_in_bytes", "600")]), Some(600));
        assert_eq!(available("4:memory:/", &[("memory/memory.limit_in_bytes", "9223372036854771712")]), Some(1_024_000));
    }

    #[test]
    fn without_procfs_the_limit_is_unknown() {
        assert_eq!(available_under(tempfile::tempdir().unwrap().path()), None);
    }
}
