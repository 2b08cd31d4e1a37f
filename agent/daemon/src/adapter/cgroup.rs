//! Measures a container's CPU and memory use against the limits of its cgroup, version 1 or 2.
//!
//! MediaMTX runs in another container, whose cgroup the agent cannot see. `mtxfleet run-mediamtx`
//! therefore measures that container and passes the result to the agent in a file.

use std::io::Read as _;
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use mtxfleet_wire::{Mono, UnixMillis};
use rustix::fs::OFlags;
use serde::{Deserialize, Serialize};

/// A usage report that is older than this comes from a container that has stopped. A running
/// container writes a report every second.
const MAX_REPORT_AGE: Duration = Duration::from_secs(10);
const MAX_REPORT_BYTES: u64 = 1024;

/// Usage as a fraction of the limit. A value that cannot be measured is `None`.
#[derive(Debug, Clone, Copy, Default, PartialEq, Serialize, Deserialize)]
pub struct Usage {
    pub cpu: Option<f32>,
    pub memory: Option<f32>,
}

#[derive(Serialize, Deserialize)]
struct Report {
    at: UnixMillis,
    #[serde(flatten)]
    usage: Usage,
}

impl Usage {
    /// Combines the usage of two containers. For each resource, the result is the value that is
    /// closer to its limit. If either value is unknown, the result is unknown.
    pub fn max(self, other: Self) -> Self {
        let max = |a: Option<f32>, b: Option<f32>| Some(a?.max(b?).clamp(0.0, 1.0));
        Self {
            cpu: max(self.cpu, other.cpu),
            memory: max(self.memory, other.memory),
        }
    }

    /// Replaces the report in `file` atomically.
    pub fn write(self, file: &Path, now: UnixMillis) -> std::io::Result<()> {
        let temporary = file.with_extension("new");
        std::fs::write(
            &temporary,
            serde_json::to_vec(&Report {
                at: now,
                usage: self,
            })?,
        )?;
        std::fs::rename(temporary, file)
    }

    /// Reads another container's report. Returns `None` if there is no such file. A stale or
    /// invalid report yields unknown values.
    pub fn read(file: &Path, now: UnixMillis) -> Option<Self> {
        // Do not follow links or block. MediaMTX's account controls this file, and could replace it
        // with a pipe or a symlink.
        let flags = (OFlags::NOFOLLOW | OFlags::NONBLOCK).bits().cast_signed();
        let opened = std::fs::File::options()
            .read(true)
            .custom_flags(flags)
            .open(file);
        if opened
            .as_ref()
            .is_err_and(|error| error.kind() == std::io::ErrorKind::NotFound)
        {
            return None;
        }

        let mut bytes = Vec::new();
        _ = opened.and_then(|file| file.take(MAX_REPORT_BYTES).read_to_end(&mut bytes));
        let report = serde_json::from_slice::<Report>(&bytes).ok();
        Some(
            report
                .filter(|report| now.since(report.at) < MAX_REPORT_AGE)
                .map(|report| report.usage)
                .unwrap_or_default(),
        )
    }
}

/// The cgroup of this process.
#[derive(Debug)]
pub struct Cgroup {
    /// The directories of the `cpu`, `cpuacct` and `memory` controllers. In version 2 they are all
    /// the same.
    cpu: PathBuf,
    cpu_accounting: PathBuf,
    memory: PathBuf,
    /// The machine's resources, which apply where the cgroup has no lower limit.
    cores: f64,
    memory_bytes: u64,
    previous: Option<(Mono, Duration)>,
}

impl Cgroup {
    pub fn current() -> Self {
        let membership = std::fs::read_to_string("/proc/self/cgroup").unwrap_or_default();
        let cores = rustix::thread::sched_getaffinity(None).map_or(1, |set| set.count());
        let meminfo = std::fs::read_to_string("/proc/meminfo").unwrap_or_default();
        let memory_bytes = field(&meminfo, "MemTotal:").map_or(u64::MAX, |kib| kib * 1024);
        Self::at(
            Path::new("/sys/fs/cgroup"),
            &membership,
            cores,
            memory_bytes,
        )
    }

    /// Locates this process's cgroup directories below `root`. `membership` is the contents of
    /// `/proc/self/cgroup`.
    fn at(root: &Path, membership: &str, cores: u32, memory_bytes: u64) -> Self {
        let is_v2 = root.join("cgroup.controllers").exists();
        let directory = |controller: &str| {
            let controller = if is_v2 { "" } else { controller };
            let own = membership.lines().find_map(|line| {
                let (controllers, path) = line.split_once(':')?.1.split_once(':')?;
                controllers
                    .split(',')
                    .any(|name| name == controller)
                    .then_some(path.trim_start_matches('/'))
            });

            // Container runtimes usually mount the container's own cgroup as the root.
            let mount = root.join(controller);
            own.map(|own| mount.join(own))
                .filter(|own| own.is_dir())
                .unwrap_or(mount)
        };

        let cpu = directory("cpu");
        let cpu_accounting = directory("cpuacct");
        let memory = directory("memory");
        Self {
            cpu,
            cpu_accounting,
            memory,
            cores: cores.into(),
            memory_bytes,
            previous: None,
        }
    }

    /// Takes a sample. CPU usage is the average since the previous sample, so the first sample has
    /// none.
    pub fn sample(&mut self, now: Mono) -> Usage {
        let current = self.cpu_time().map(|used| (now, used));
        let cpu = std::mem::replace(&mut self.previous, current)
            .zip(current)
            .and_then(|(before, after)| {
                let available = after.0.since(before.0).as_secs_f64() * self.cpu_limit();
                (available > 0.0).then(|| {
                    (after.1.saturating_sub(before.1).as_secs_f64() / available).min(1.0) as f32
                })
            });
        Usage {
            cpu,
            memory: self.memory_in_use(),
        }
    }

    fn cpu_time(&self) -> Option<Duration> {
        let v2 = field(&read(&self.cpu, "cpu.stat"), "usage_usec").map(Duration::from_micros);
        v2.or_else(|| number(&self.cpu_accounting, "cpuacct.usage").map(Duration::from_nanos))
    }

    /// Returns the limit in cores. It is read for each sample, because a pod can be resized in
    /// place.
    fn cpu_limit(&self) -> f64 {
        // An unlimited quota is "max" in version 2 and -1 in version 1. Neither parses as an
        // unsigned number.
        let v2 = read(&self.cpu, "cpu.max");
        let v2 = v2
            .trim()
            .split_once(' ')
            .and_then(|(quota, period)| quota.parse().ok().zip(period.parse().ok()));
        let limit = v2.or_else(|| {
            number(&self.cpu, "cpu.cfs_quota_us").zip(number(&self.cpu, "cpu.cfs_period_us"))
        });
        limit.map_or(self.cores, |(quota, period)| {
            self.cores.min(quota as f64 / period as f64)
        })
    }

    /// Returns the fraction of the memory limit that is in use. Like the kubelet, it counts only
    /// the working set, because recordings fill the page cache and the kernel can reclaim that.
    fn memory_in_use(&self) -> Option<f32> {
        let either = |v2, v1| number(&self.memory, v2).or_else(|| number(&self.memory, v1));
        let stat = read(&self.memory, "memory.stat");
        let reclaimable =
            field(&stat, "total_inactive_file").or_else(|| field(&stat, "inactive_file"))?;
        let used = either("memory.current", "memory.usage_in_bytes")?.saturating_sub(reclaimable);
        let limit = either("memory.max", "memory.limit_in_bytes")
            .unwrap_or(u64::MAX)
            .min(self.memory_bytes);
        Some((used as f64 / limit.max(1) as f64).min(1.0) as f32)
    }
}

fn read(directory: &Path, file: &str) -> String {
    std::fs::read_to_string(directory.join(file)).unwrap_or_default()
}

fn number(directory: &Path, file: &str) -> Option<u64> {
    read(directory, file).trim().parse().ok()
}

/// Returns the number that follows `name` at the start of a line.
fn field(text: &str, name: &str) -> Option<u64> {
    text.lines().find_map(|line| {
        let mut words = line.split_whitespace();
        (words.next()? == name).then(|| words.next()?.parse().ok())?
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the usage on a machine with 4 cores and 4,000 bytes, in one second in which
    /// `counter` changes from 0 to `used`.
    fn usage(
        membership: &str,
        files: &[(&str, &str)],
        (counter, prefix, used): (&str, &str, u64),
    ) -> Usage {
        let root = tempfile::tempdir().unwrap();
        let write = |name: &str, text: &str| {
            let file = root.path().join(name);
            std::fs::create_dir_all(file.parent().unwrap()).unwrap();
            std::fs::write(file, format!("{text}\n")).unwrap();
        };
        files.iter().for_each(|(name, text)| write(name, text));
        write(counter, &format!("{prefix}0"));

        let mut cgroup = Cgroup::at(root.path(), membership, 4, 4_000);
        assert_eq!(cgroup.sample(Mono(Duration::ZERO)).cpu, None);
        write(counter, &format!("{prefix}{used}"));
        cgroup.sample(Mono(Duration::from_secs(1)))
    }

    #[test]
    fn version_2_usage_is_relative_to_the_limits() {
        let files = [
            ("cgroup.controllers", "cpu memory"),
            ("cpu.max", "50000 100000"),
            ("memory.max", "1000"),
            ("memory.current", "900"),
            ("memory.stat", "anon 1\ninactive_file 650"),
        ];
        let expected = Usage {
            cpu: Some(0.5),
            memory: Some(0.25),
        };
        assert_eq!(
            usage("0::/", &files, ("cpu.stat", "usage_usec ", 250_000)),
            expected
        );
    }

    #[test]
    fn without_limits_usage_is_relative_to_the_machine() {
        let files = [
            ("cgroup.controllers", "cpu memory"),
            ("pod/cpu.max", "max 100000"),
            ("pod/memory.max", "max"),
            ("pod/memory.current", "2000"),
            ("pod/memory.stat", "inactive_file 0"),
        ];
        let expected = Usage {
            cpu: Some(0.25),
            memory: Some(0.5),
        };
        assert_eq!(
            usage(
                "0::/pod",
                &files,
                ("pod/cpu.stat", "usage_usec ", 1_000_000)
            ),
            expected
        );
    }

    #[test]
    fn version_1_usage_is_relative_to_the_limits() {
        let files = [
            ("cpu/cpu.cfs_quota_us", "200000"),
            ("cpu/cpu.cfs_period_us", "100000"),
            ("memory/memory.limit_in_bytes", "9223372036854771712"),
            ("memory/memory.usage_in_bytes", "1500"),
            (
                "memory/memory.stat",
                "inactive_file 1\ntotal_inactive_file 500",
            ),
        ];
        let membership = "4:cpu,cpuacct:/kubepods/a\n3:memory:/kubepods/a\n0::/";
        let expected = Usage {
            cpu: Some(0.75),
            memory: Some(0.25),
        };

        assert_eq!(
            usage(
                membership,
                &files,
                ("cpuacct/cpuacct.usage", "", 1_500_000_000)
            ),
            expected
        );
    }

    #[test]
    fn stale_or_invalid_report_is_unknown() {
        let directory = tempfile::tempdir().unwrap();
        let file = directory.path().join("usage.json");
        let usage = Usage {
            cpu: Some(0.5),
            memory: Some(0.25),
        };
        assert_eq!(Usage::read(&file, UnixMillis(0)), None);

        usage.write(&file, UnixMillis(1_000)).unwrap();
        assert_eq!(Usage::read(&file, UnixMillis(2_000)), Some(usage));
        assert_eq!(
            Usage::read(&file, UnixMillis(20_000)),
            Some(Usage::default())
        );

        std::fs::write(&file, "{").unwrap();
        assert_eq!(
            Usage::read(&file, UnixMillis(2_000)),
            Some(Usage::default())
        );
    }
}
