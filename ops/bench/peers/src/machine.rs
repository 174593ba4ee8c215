//! Operating system statistics: CPU time, memory, disk usage and background load.

use std::collections::BTreeSet;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, bail};
use procfs::process::{Process, Stat, all_processes};
use procfs::{CurrentSI, KernelStats};
use serde::{Deserialize, Serialize};

/// The `statfs` type of tmpfs.
const TMPFS_MAGIC: i64 = 0x0102_1994;
/// Unit of `st_blocks`, regardless of the file system's block size.
const BLOCK_BYTES: u64 = 512;

/// The machine that ran the benchmark.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Machine {
    /// Number of available cores.
    pub processors: usize,
    /// CPU model name.
    pub processor: String,
    /// Memory, in bytes.
    pub memory_bytes: u64,
    /// Kernel version.
    pub kernel: String,
}

impl Machine {
    /// Describes the current machine.
    #[must_use]
    pub fn this() -> Self {
        let text = |path: &str| std::fs::read_to_string(path).unwrap_or_default();
        let processor = text("/proc/cpuinfo")
            .lines()
            .find_map(|line| line.strip_prefix("model name")?.split_once(':').map(|(_, name)| name.trim().to_owned()));
        let memory = text("/proc/meminfo")
            .lines()
            .find_map(|line| line.strip_prefix("MemTotal:")?.trim().strip_suffix(" kB")?.parse::<u64>().ok());
        Self {
            processors: std::thread::available_parallelism().map_or(1, Into::into),
            processor: processor.unwrap_or_else(|| "unknown".to_owned()),
            memory_bytes: memory.unwrap_or(0) * 1024,
            kernel: version(&text("/proc/sys/kernel/osrelease")).to_owned(),
        }
    }
}

/// Strips the distribution's build suffix from a kernel release.
fn version(release: &str) -> &str {
    release.split('-').next().unwrap_or_default().trim()
}

/// Cumulative CPU time, in seconds.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) struct ProcessorTime {
    /// Everything except this process and its descendants, running or exited.
    pub others: f64,
    /// The server processes and their descendants.
    pub servers: f64,
    /// This process.
    pub own: f64,
}

impl ProcessorTime {
    /// Reads the current values.
    pub fn read(servers: &[u32]) -> Result<Self> {
        let ticks_per_second = rustix::param::clock_ticks_per_second() as f64;
        let kernel = KernelStats::current().context("read /proc/stat")?;
        let total = kernel.total;
        let busy = total.user
            + total.nice
            + total.system
            + total.irq.unwrap_or(0)
            + total.softirq.unwrap_or(0)
            + total.steal.unwrap_or(0);
        // Take one snapshot, because the load keeps running.
        let all = processes()?;
        let own = Process::myself().and_then(|process| process.stat()).context("read /proc/self/stat")?;
        let of_trees = |roots: &[u32]| trees(&all, roots).map(ticks).sum::<u64>() as f64;
        Ok(Self {
            others: (busy as f64 - of_trees(&[std::process::id()])) / ticks_per_second,
            servers: of_trees(servers) / ticks_per_second,
            own: (own.utime + own.stime) as f64 / ticks_per_second,
        })
    }
}

/// Ticks of a process and its exited children.
fn ticks(stat: &Stat) -> u64 {
    let ended = u64::try_from(stat.cutime + stat.cstime).unwrap_or(0);
    stat.utime + stat.stime + ended
}

/// Proportional set size of the servers and their descendants, in bytes.
pub(crate) fn memory_bytes(servers: &[u32]) -> Result<u64> {
    let mut bytes = 0;
    for stat in trees(&processes()?, servers) {
        // The process may have exited since it was listed.
        let Ok(rollup) = Process::new(stat.pid).and_then(|process| process.smaps_rollup()) else { continue };
        let map = rollup.memory_map_rollup.0.into_iter().next().context("an empty memory map")?;
        bytes += map.extension.map.get("Pss").copied().unwrap_or(0);
    }
    Ok(bytes)
}

/// Cumulative disk traffic, in bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct DiskTraffic {
    /// The kernel counts a page when it becomes dirty. Pages of files that were deleted before writeback are subtracted.
    pub written: u64,
    /// Excludes reads that the page cache served.
    pub fetched: u64,
}

/// The traffic of the servers and their descendants, running or exited. `None` if the kernel does not report it.
pub(crate) fn disk_traffic(servers: &[u32]) -> Option<DiskTraffic> {
    let (mut written, mut canceled, mut fetched) = (0, 0, 0);
    for stat in trees(&processes().ok()?, servers) {
        match Process::new(stat.pid).and_then(|process| process.io()) {
            Ok(io) => {
                written += io.write_bytes;
                canceled += io.cancelled_write_bytes;
                fetched += io.read_bytes;
            }
            Err(_) if servers.contains(&stat.pid.cast_unsigned()) => return None,
            // A child may have exited since it was listed.
            Err(_) => {}
        }
    }
    (!servers.is_empty()).then(|| DiskTraffic { written: written.saturating_sub(canceled), fetched })
}

/// Drops the files under `dir` from the page cache.
pub(crate) fn evict_from_page_cache(dir: &Path) -> Result<()> {
    let evict = |entry: std::fs::DirEntry| {
        if entry.file_type()?.is_dir() {
            return evict_from_page_cache(&entry.path());
        }
        let file = match std::fs::File::open(entry.path()) {
            // A compaction may have deleted it.
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Ok(()),
            file => file?,
        };
        // Dirty pages would stay.
        file.sync_data()?;
        Ok(rustix::fs::fadvise(&file, 0, None, rustix::fs::Advice::DontNeed)?)
    };
    std::fs::read_dir(dir)?.try_for_each(|entry| evict(entry?)).with_context(|| format!("evict {}", dir.display()))
}

/// All running processes.
fn processes() -> Result<Vec<Stat>> {
    Ok(all_processes().context("read /proc")?.filter_map(|process| process.ok()?.stat().ok()).collect())
}

/// These processes and all their descendants.
fn trees<'a>(all: &'a [Stat], roots: &[u32]) -> impl Iterator<Item = &'a Stat> + use<'a> {
    let mut found: BTreeSet<i32> = roots.iter().filter_map(|root| i32::try_from(*root).ok()).collect();
    // A parent may be listed after its child, so iterate to a fixed point.
    loop {
        let before = found.len();
        found.extend(all.iter().filter(|stat| found.contains(&stat.ppid)).map(|stat| stat.pid).collect::<Vec<_>>());
        if found.len() == before {
            break;
        }
    }
    all.iter().filter(move |stat| found.contains(&stat.pid))
}

/// Disk space allocated to the files under `dir`, in bytes.
pub(crate) fn disk_bytes(dir: &Path) -> u64 {
    let Ok(entries) = std::fs::read_dir(dir) else { return 0 };
    // A file may be deleted during the scan.
    entries
        .filter_map(Result::ok)
        .map(|entry| match entry.metadata() {
            Ok(metadata) if metadata.is_dir() => disk_bytes(&entry.path()),
            Ok(metadata) => metadata.blocks() * BLOCK_BYTES,
            Err(_) => 0,
        })
        .sum()
}

/// A directory on persistent storage. fsync on tmpfs is free and would make the results meaningless.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RealDisk(PathBuf);

impl RealDisk {
    /// Uses `dir`, or else the first temporary directory that is on a disk.
    ///
    /// # Errors
    /// Fails if the directory is on tmpfs or does not exist.
    pub fn find(dir: Option<&Path>) -> Result<Self> {
        if let Some(dir) = dir {
            if is_in_memory(dir)? {
                bail!("{} is on tmpfs, where fsync is free; choose a directory on a disk", dir.display());
            }
            return Ok(Self(dir.to_owned()));
        }
        let places = [std::env::temp_dir(), PathBuf::from("/var/tmp")];
        let found = places.into_iter().find(|place| is_in_memory(place).is_ok_and(|in_memory| !in_memory));
        found.map(Self).context("no temporary directory is on a disk; specify one with --dir")
    }

    /// The directory.
    #[must_use]
    pub fn path(&self) -> &Path {
        &self.0
    }
}

fn is_in_memory(dir: &Path) -> Result<bool> {
    let system = rustix::fs::statfs(dir).with_context(|| format!("statfs {}", dir.display()))?;
    Ok(system.f_type == TMPFS_MAGIC)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tmpfs_and_missing_directories_are_rejected() {
        if Path::new("/dev/shm").exists() {
            assert!(RealDisk::find(Some(Path::new("/dev/shm"))).is_err());
        }
        assert!(RealDisk::find(Some(Path::new("/no/such/folder"))).is_err());
    }

    #[test]
    fn kernel_version_omits_build_suffix() {
        assert_eq!(version("6.1.0-18-cloud-amd64\n"), "6.1.0");
        assert_eq!(version("6.6.3\n"), "6.6.3");
    }

    #[test]
    fn disk_usage_counts_blocks_recursively() {
        let dir = tempfile::tempdir().expect("a temporary folder");
        std::fs::create_dir(dir.path().join("deep")).expect("a folder");
        std::fs::write(dir.path().join("deep/file"), vec![1; 100_000]).expect("a file");
        std::fs::File::open(dir.path().join("deep/file")).and_then(|file| file.sync_all()).expect("synced");
        // The block count depends on the file system.
        let blocks = std::fs::metadata(dir.path().join("deep/file")).expect("the file exists").blocks();
        assert!(blocks > 0 && disk_bytes(dir.path()) == blocks * 512);
    }

    #[tokio::test]
    async fn written_bytes_include_running_and_exited_children() {
        let dir = tempfile::tempdir_in(RealDisk::find(None).expect("a disk").path()).expect("a folder");
        let mut command = std::process::Command::new("/bin/sh");
        let script = "head -c 1000000 /dev/urandom > a; (head -c 2000000 /dev/urandom > b; touch done; sleep 1000) & wait";
        command.args(["-c", script]).current_dir(dir.path());
        let server = crate::process::Server::start("x", command, dir.path().join("log")).expect("a shell");
        let is_done = async || Ok(std::fs::metadata(dir.path().join("done"))?);
        crate::process::until_ready("the files are written", &[&server], is_done).await.expect("the script runs");
        let written = disk_traffic(&[server.id()]).expect("readable").written;
        assert!(written >= 3_000_000, "{written}");
        assert_eq!(disk_traffic(&[]), None);
    }

    #[test]
    fn own_process_is_not_counted_as_a_server() {
        let none = ProcessorTime::read(&[]).expect("readable");
        assert!(none.servers == 0.0 && none.own <= ProcessorTime::read(&[std::process::id()]).expect("readable").servers);
        assert!(memory_bytes(&[std::process::id()]).expect("readable") > 100_000);
        assert_eq!(memory_bytes(&[]).expect("readable"), 0);
    }
}
