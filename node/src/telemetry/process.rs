//! Process resource usage, for the cluster status and benchmarks. It is injectable because it appears in responses, and the
//! simulation runs many nodes in one process.

/// CPU time and memory of the whole process.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Usage {
    /// CPU time of all threads since the process started, in microseconds.
    pub cpu_micros: u64,
    /// Resident memory in bytes, or 0 if the OS does not report it.
    pub memory_bytes: u64,
}

/// A source of process resource usage.
pub trait Process: Send + Sync + 'static {
    /// The usage so far.
    fn usage(&self) -> Usage;

    /// The limit on open file descriptors, if there is one. The node caps its connections so that storage never runs out.
    fn open_files_max(&self) -> Option<usize> {
        None
    }
}

/// The current process.
#[derive(Clone, Copy, Debug, Default)]
pub struct OwnProcess;

impl Process for OwnProcess {
    fn usage(&self) -> Usage {
        let cpu = rustix::time::clock_gettime(rustix::time::ClockId::ProcessCPUTime);
        let cpu_micros = u64::try_from(cpu.tv_sec * 1_000_000 + cpu.tv_nsec / 1_000).unwrap_or(0);
        Usage { cpu_micros, memory_bytes: resident_bytes().unwrap_or(0) }
    }

    fn open_files_max(&self) -> Option<usize> {
        usize::try_from(rustix::process::getrlimit(rustix::process::Resource::Nofile).current?).ok()
    }
}

/// Parses the Linux procfs line `VmRSS:     12345 kB`.
fn resident_bytes() -> Option<u64> {
    let status = std::fs::read_to_string("/proc/self/status").ok()?;
    let line = status.lines().find_map(|line| line.strip_prefix("VmRSS:"))?;
    let kilobytes: u64 = line.trim().strip_suffix("kB")?.trim().parse().ok()?;
    Some(kilobytes * 1024)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cpu_time_increases_and_memory_is_reported() {
        let before = OwnProcess.usage();
        let mut sum = 0u64;
        while OwnProcess.usage().cpu_micros < before.cpu_micros + 1_000 {
            sum = sum.wrapping_mul(31).wrapping_add(1);
        }
        assert!(OwnProcess.usage().memory_bytes > 0 && sum != 1);
    }
}
