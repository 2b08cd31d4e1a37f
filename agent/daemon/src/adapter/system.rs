//! Samples the machine's CPU and memory use with sysinfo, and its free disk space with `statvfs`.
//! It does not list processes or devices, which keeps sampling cheap.

use std::path::PathBuf;
use std::sync::mpsc;
use std::time::Duration;

use mtxfleet_node::server::sample::MachineSample;
use mtxfleet_sys::clock::Clock;
use mtxfleet_sys::disk::free_space;
use sysinfo::{MemoryRefreshKind, System};

use super::cgroup::{Cgroup, Usage};

/// Free space becomes unknown after this many samples without a response from the disk.
const MAX_UNANSWERED: u32 = 5;

/// Takes a [`MachineSample`] in tens of microseconds. It is meant to be called once per second, and
/// sysinfo does not refresh CPU usage more often than every 200 ms.
#[derive(Debug)]
pub struct MachineSampler {
    system: Option<System>,
    container: Option<Container>,
    recordings: Option<Disk>,
    /// False until the first sample has been taken. That sample has no CPU usage, because usage is
    /// the difference between two samples.
    has_sampled: bool,
}

impl MachineSampler {
    /// Creates a sampler that also measures the free space for `recording_dir`. If that directory
    /// does not exist yet, it measures the file system that would contain it.
    pub fn new(recording_dir: Option<PathBuf>) -> Self {
        let system = System::new()
            .inspect_err(
                |error| tracing::warn!(%error, "cannot read this machine's CPU and memory usage"),
            )
            .ok();
        Self {
            system,
            container: None,
            recordings: recording_dir.map(Disk::new),
            has_sampled: false,
        }
    }

    /// Measures CPU and memory against the limits of the node's containers instead of the machine.
    /// `mediamtx_usage` is the file that `mtxfleet run-mediamtx` writes, and `relay_usage` is the
    /// file that `mtxfleet node-relay` writes.
    #[must_use]
    pub fn in_container(self, mediamtx_usage: PathBuf, relay_usage: PathBuf) -> Self {
        let container = Container {
            own: Cgroup::current(),
            mediamtx_usage,
            relay_usage,
            clock: Clock::start(),
        };
        Self {
            container: Some(container),
            ..self
        }
    }

    /// Takes a sample. Values that cannot be read are `None`.
    pub fn sample(&mut self) -> MachineSample {
        let (cpu, memory) = match (&mut self.container, &mut self.system) {
            (Some(container), _) => {
                let Usage { cpu, memory } = container.sample();
                (cpu, memory)
            }
            (None, Some(system)) => {
                system.refresh_cpu_usage();
                system.refresh_memory_specifics(MemoryRefreshKind::nothing().with_ram());
                (
                    cpu_usage(system).filter(|_| self.has_sampled),
                    memory_in_use(system),
                )
            }
            (None, None) => (None, None),
        };

        self.has_sampled = true;
        MachineSample {
            cpu,
            memory,
            disk_free: self.recordings.as_mut().and_then(Disk::free),
        }
    }
}

#[derive(Debug)]
struct Container {
    own: Cgroup,
    mediamtx_usage: PathBuf,
    relay_usage: PathBuf,
    clock: Clock,
}

impl Container {
    /// Samples the CPU and memory use of the node's containers. A container that has written no
    /// report is left out.
    fn sample(&mut self) -> Usage {
        let own = self.own.sample(self.clock.mono());
        let mediamtx = Usage::read(&self.mediamtx_usage, Clock::wall());
        // While the relay's container is down, the agent runs a relay in its own container, so a
        // stale report is ignored.
        let relay =
            Usage::read(&self.relay_usage, Clock::wall()).filter(|usage| usage.cpu.is_some());
        mediamtx.into_iter().chain(relay).fold(own, Usage::max)
    }
}

/// Measures free space on a dedicated thread, because `statvfs` can block forever on a network file
/// system whose server is down.
#[derive(Debug)]
struct Disk {
    requests: mpsc::Sender<()>,
    found: mpsc::Receiver<Option<u64>>,
    free: Option<u64>,
    unanswered: u32,
}

impl Disk {
    fn new(dir: PathBuf) -> Self {
        let (requests, asked) = mpsc::channel();
        let (answers, found) = mpsc::channel();
        std::thread::spawn(
            move || while asked.recv().is_ok() && answers.send(free_space(&dir)).is_ok() {},
        );

        let _ = requests.send(());
        let free = found.recv_timeout(Duration::from_secs(1));
        let _ = free.is_ok().then(|| requests.send(()));
        Self {
            requests,
            found,
            free: free.unwrap_or_default(),
            unanswered: 0,
        }
    }

    /// Returns the latest measurement, or `None` if the disk has stopped responding.
    fn free(&mut self) -> Option<u64> {
        match self.found.try_recv() {
            Ok(free) => {
                self.free = free;
                self.unanswered = 0;
                let _ = self.requests.send(());
            }
            Err(_) => self.unanswered = self.unanswered.saturating_add(1),
        }

        if self.unanswered == MAX_UNANSWERED {
            tracing::warn!(
                "the disk of mediamtx.recording_dir is not responding, so its free space is unknown"
            );
        }
        self.free.filter(|_| self.unanswered < MAX_UNANSWERED)
    }
}

fn cpu_usage(system: &System) -> Option<f32> {
    let share = system.global_cpu_usage() / 100.0;
    // Without /proc, sysinfo finds no CPUs and reports 0 % usage.
    (!system.cpus().is_empty() && share.is_finite()).then(|| share.clamp(0.0, 1.0))
}

fn memory_in_use(system: &System) -> Option<f32> {
    let total = system.total_memory();
    let used = total.saturating_sub(system.available_memory());
    (total > 0).then(|| (used as f64 / total as f64) as f32)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn first_sample_has_everything_except_cpu_usage() {
        let mut sampler = MachineSampler::new(Some("/".into()));
        let first = sampler.sample();
        assert_eq!(first.cpu, None);
        assert!(
            first.memory.is_some_and(|share| share > 0.0 && share < 1.0),
            "{first:?}"
        );
        assert!(first.disk_free.is_some());

        let second = sampler.sample();
        assert!(
            second.cpu.is_some_and(|share| (0.0..=1.0).contains(&share)),
            "{second:?}"
        );
    }

    #[test]
    fn busy_relay_container_counts_until_its_report_is_stale() {
        let dir = tempfile::tempdir().unwrap();
        let relay = dir.path().join("relay.json");
        let busy = Usage {
            cpu: Some(1.0),
            memory: Some(1.0),
        };
        let mut sampler =
            MachineSampler::new(None).in_container(dir.path().join("missing.json"), relay.clone());
        let own = sampler.sample().memory;
        busy.write(&relay, Clock::wall()).unwrap();
        assert_eq!(sampler.sample().memory, own.and(busy.memory));

        busy.write(&relay, mtxfleet_wire::UnixMillis(0)).unwrap();
        assert_eq!(
            sampler.sample().memory.map(|share| share < 1.0),
            own.map(|_| true)
        );
    }

    #[test]
    fn missing_directory_uses_its_parents_disk() {
        let dir = tempfile::tempdir().unwrap();
        let free_at = |path: PathBuf| MachineSampler::new(Some(path)).sample().disk_free.unwrap();
        let parent = free_at(dir.path().into());
        let child = free_at(dir.path().join("not/yet"));
        // Allow for other processes that write to this disk.
        assert!(parent.abs_diff(child) < (1 << 30), "{parent} {child}");
    }

    #[test]
    fn unresponsive_disk_does_not_block_and_becomes_unknown() {
        let (requests, _asked) = mpsc::channel();
        let (_answers, found) = mpsc::channel();
        let mut disk = Disk {
            requests,
            found,
            free: Some(7),
            unanswered: 0,
        };
        let seen: Vec<Option<u64>> = (0..6).map(|_| disk.free()).collect();
        assert_eq!(seen, [Some(7), Some(7), Some(7), Some(7), None, None]);
    }

    #[test]
    fn without_a_recording_directory_the_disk_is_unknown() {
        assert_eq!(MachineSampler::new(None).sample().disk_free, None);
    }
}
