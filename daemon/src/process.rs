//! Process statistics from the kernel, for INFO. Unavailable values are reported as zero.

use std::fs;
use std::path::Path;

use procfs_core::process::{Stat, Status};
use procfs_core::{ExplicitSystemInfo, FromRead as _, FromReadSI as _, KernelStats, Meminfo};

/// Memory usage, in bytes.
#[derive(Clone, Copy, Default, Debug)]
pub struct Memory {
    pub rss: u64,
    pub peak_rss: u64,
    /// Anonymous resident memory. Excludes file mappings, which the kernel can reclaim at any time.
    pub anonymous: u64,
    /// Virtual address space, whether or not it is backed by memory.
    pub virtual_size: u64,
    pub system: u64,
}

/// Space on the file system that holds the data, in bytes.
#[derive(Clone, Copy, Debug)]
pub struct Disk {
    /// Space available to this process.
    pub free: u64,
    pub size: u64,
}

/// Open file descriptors, and their limit.
#[derive(Clone, Copy, Default, Debug)]
pub struct Descriptors {
    pub open: u64,
    pub max: u64,
}

/// Seconds of processor time.
#[derive(Clone, Copy, Default, Debug)]
pub struct CpuTimes {
    pub user: f64,
    pub system: f64,
}

pub struct Process;

/// Clock ticks per second in `/proc/self/stat`. The kernel ABI fixes it on all supported platforms.
const TICKS_PER_SECOND: u64 = 100;

impl Process {
    pub fn memory() -> Memory {
        let system = Meminfo::from_file("/proc/meminfo").map_or(0, |machine| machine.mem_total);
        let Ok(status) = Status::from_file("/proc/self/status") else { return Memory { system, ..Memory::default() } };
        let bytes = |kib: Option<u64>| kib.unwrap_or(0) * 1024;
        Memory {
            rss: bytes(status.vmrss),
            peak_rss: bytes(status.vmhwm),
            anonymous: bytes(status.rssanon),
            virtual_size: bytes(status.vmsize),
            system,
        }
    }

    pub fn cpu_times() -> CpuTimes {
        let times = |stat: Stat| CpuTimes { user: seconds(stat.utime), system: seconds(stat.stime) };
        Stat::from_file("/proc/self/stat").map(times).unwrap_or_default()
    }

    /// Idle time in seconds, summed over all processors. `None` if the kernel does not report it.
    pub fn idle_seconds() -> Option<f64> {
        let total = kernel_stats()?.total;
        let idle = total.idle + total.iowait?;
        (idle > 0).then(|| seconds(idle))
    }

    pub fn disk(dir: &Path) -> Option<Disk> {
        let stats = rustix::fs::statvfs(dir).ok()?;
        Some(Disk { free: stats.f_bavail * stats.f_frsize, size: stats.f_blocks * stats.f_frsize })
    }

    pub fn descriptors() -> Descriptors {
        let open = fs::read_dir("/proc/self/fd").map_or(0, Iterator::count) as u64;
        Descriptors { open, max: rlimit::Resource::NOFILE.get_soft().unwrap_or(0) }
    }

    /// The start time of the process, in seconds since 1970.
    pub fn started() -> Option<f64> {
        Some(kernel_stats()?.btime as f64 + seconds(Stat::from_file("/proc/self/stat").ok()?.starttime))
    }

    pub fn os() -> String {
        let release = fs::read_to_string("/proc/sys/kernel/osrelease").unwrap_or_default();
        format!("Linux {} {}", release.trim(), std::env::consts::ARCH)
    }

    pub fn executable() -> String {
        std::env::current_exe().map(|path| path.display().to_string()).unwrap_or_default()
    }
}

fn seconds(ticks: u64) -> f64 {
    ticks as f64 / TICKS_PER_SECOND as f64
}

fn kernel_stats() -> Option<KernelStats> {
    // The parser uses only the tick rate.
    let system = ExplicitSystemInfo {
        ticks_per_second: TICKS_PER_SECOND,
        boot_time_secs: 0,
        page_size: 0,
        is_little_endian: cfg!(target_endian = "little"),
    };
    KernelStats::from_file("/proc/stat", &system).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn this_process_uses_memory_and_time() {
        let memory = Process::memory();
        assert!(memory.rss > 100_000 && memory.peak_rss >= memory.rss && memory.system > memory.rss, "{memory:?}");
        assert!(
            memory.anonymous > 0 && memory.anonymous <= memory.rss && memory.virtual_size > memory.rss,
            "{memory:?}"
        );
        let disk = Process::disk(Path::new("/")).unwrap();
        assert!(disk.size > 0 && disk.free <= disk.size, "{disk:?}");
        let descriptors = Process::descriptors();
        assert!((3..=descriptors.max).contains(&descriptors.open), "{descriptors:?}");
        let now = std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH).unwrap().as_secs_f64();
        assert!((now - 86_400.0..now + 2.0).contains(&Process::started().unwrap()));
        let started = std::time::Instant::now();
        // The kernel counts in ticks, and other processes may have the processors for a while.
        while Process::cpu_times().user == 0.0 {
            assert!(started.elapsed().as_secs() < 30, "no time in user mode");
            (0..1_000_000).for_each(|_| std::hint::spin_loop());
        }
        // The kernel's iowait counter can decrease.
        assert!(Process::idle_seconds().is_none_or(|idle| idle > 0.0));
        assert!(Process::os().starts_with("Linux "));
    }
}
