//! Simulates the failure detector in virtual time with seeded schedules of crashes, stops,
//! partitions, packet loss and CPU starvation. The invariants are checked ten times a second.
//!
//! For a long run, use `MTXFLEET_DETECTOR_NODE_SECONDS=10000000 cargo test --release -p
//! mtxfleet-gossip --lib simulation -- --nocapture`. `MTXFLEET_DETECTOR_FIRST` sets the first seed.
//! `MTXFLEET_DETECTOR_SEED` replays one schedule and prints its log.

mod invariants;
mod process;
mod schedule;
mod world;

use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};

use invariants::{Invariant, Violation};
use schedule::{Conditions, MS, Micros, SECOND};
use world::{Defect, Outcomes, World};

/// The number of node-seconds that `make test` simulates.
const NODE_SECONDS: u64 = 8_000;
/// Each injected defect must be detected within about this many schedules.
const TRIES: u64 = 50;
/// In calm conditions, all nodes must suspect 99 % of single crashes within this time.
const SUSPICION_GOAL: Micros = 1_500 * MS;

fn variable(name: &str) -> Option<u64> {
    let text = std::env::var(name).ok()?;
    Some(
        text.parse()
            .unwrap_or_else(|_| panic!("{name} must be a number, but is {text:?}")),
    )
}

/// Runs schedules on all cores, starting at seed `first`, until `node_seconds` have been simulated
/// or an invariant is violated. Returns the outcomes for each kind of conditions, the next unused
/// seed and the first violation.
fn run(
    first: u64,
    node_seconds: u64,
    defect: Option<Defect>,
) -> ([Outcomes; 3], u64, Option<(u64, Violation)>) {
    let next = AtomicU64::new(first);
    let passed = AtomicU64::new(0);
    let found = AtomicU64::new(u64::MAX);
    let seen = Mutex::new(<[Outcomes; 3]>::default());
    let work = || {
        let mut worst: Option<(u64, Violation)> = None;
        while passed.load(Ordering::Relaxed) < node_seconds * SECOND
            && found.load(Ordering::Relaxed) == u64::MAX
        {
            let seed = next.fetch_add(1, Ordering::Relaxed);
            let mut world = World::new(seed, defect, false);
            let result = world.run();
            passed.fetch_add(world.seen.node_micros.max(SECOND), Ordering::Relaxed);
            if let Err(broken) = result {
                found.fetch_min(seed, Ordering::Relaxed);
                worst = Some((seed, broken));
            }
            seen.lock().expect("no panic in a schedule")[world.schedule.conditions as usize]
                .add(world.seen);
        }

        worst
    };

    let cores = std::thread::available_parallelism().map_or(1, usize::from);
    let broken = std::thread::scope(|scope| {
        let threads: Vec<_> = (0..cores).map(|_| scope.spawn(work)).collect();
        let found = threads
            .into_iter()
            .filter_map(|thread| thread.join().expect("no panic in a schedule"));
        found.min_by_key(|(seed, _)| *seed)
    });
    (
        seen.into_inner().expect("no panic in a schedule"),
        next.into_inner(),
        broken,
    )
}

impl Outcomes {
    fn add(&mut self, other: Self) {
        self.node_micros += other.node_micros;
        self.suspicions += other.suspicions;
        self.crashes += other.crashes;
        self.suspected_after.extend(other.suspected_after);
        self.dead_after.extend(other.dead_after);
    }
}

/// Formats the median, the 99th percentile and the maximum, in seconds.
fn spread(times: &mut [u64]) -> String {
    times.sort_unstable();
    let at = |share: f64| {
        let rank = (times.len() as f64 * share).ceil() as usize;
        times
            .get(rank.saturating_sub(1))
            .map_or(f64::NAN, |time| *time as f64 / SECOND as f64)
    };
    format!("{:.1} / {:.1} / {:.1} s", at(0.5), at(0.99), at(1.0))
}

#[test]
fn failures_are_detected_without_false_deaths() {
    if let Some(seed) = variable("MTXFLEET_DETECTOR_SEED") {
        let mut world = World::new(seed, None, true);
        let result = world.run();
        for line in world.log.iter().flatten() {
            println!("{line}");
        }
        println!("{:?}", world.schedule);
        panic!("schedule {seed}: {result:?}");
    }

    let wanted = variable("MTXFLEET_DETECTOR_NODE_SECONDS").unwrap_or(NODE_SECONDS);
    let first = variable("MTXFLEET_DETECTOR_FIRST").unwrap_or(0);
    let (mut seen, next, broken) = run(first, wanted, None);
    if let Some((seed, broken)) = broken {
        panic!("schedule {seed} breaks {broken:?}\nsee it with MTXFLEET_DETECTOR_SEED={seed}");
    }

    println!("seeds {first} to {}: every invariant held", next - 1);
    for (conditions, seen) in [Conditions::Calm, Conditions::Lossy, Conditions::Starved]
        .into_iter()
        .zip(&mut seen)
    {
        println!(
            "{conditions:?}: {} node-seconds, {} crashes, {} false suspicions; a single crash \
             was suspected by all nodes after (p50 / p99 / max) {} and declared dead by all \
             after {}",
            seen.node_micros / SECOND,
            seen.crashes,
            seen.suspicions,
            spread(&mut seen.suspected_after),
            spread(&mut seen.dead_after),
        );
    }

    let times = &seen[Conditions::Calm as usize].suspected_after;
    let late = times.iter().filter(|time| **time > SUSPICION_GOAL).count();
    assert!(
        late * 100 <= times.len(),
        "{late} of {} crashes were suspected too late",
        times.len()
    );
}

#[test]
fn crash_is_detected_although_its_last_heartbeat_arrives_late() {
    assert_eq!(World::new(2_405_982_243, None, false).run(), Ok(()));
}

#[test]
fn each_defect_is_found_by_its_invariant() {
    // Each search starts at the first seed that is known to expose the defect.
    let expected = [
        (
            3,
            Defect::OneIsBlind,
            &[Invariant::SilenceIsSuspectedByAll][..],
        ),
        (
            0,
            Defect::ReportsAreLost,
            &[Invariant::SilenceIsConfirmedByAll],
        ),
        (
            2,
            Defect::TheStoppedStayMute,
            &[Invariant::LifeIsSeenByAll, Invariant::NoFalseDeaths],
        ),
    ];

    for (first, defect, invariants) in expected {
        let (_, _, broken) = run(first, TRIES * 1_000, Some(defect));
        let (seed, broken) = broken.unwrap_or_else(|| panic!("{defect:?} is not found"));
        println!("{defect:?}: schedule {seed} breaks {broken:?}");
        assert!(
            invariants.contains(&broken.invariant),
            "{defect:?}: {broken:?}"
        );
    }
}
