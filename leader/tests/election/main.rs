//! Simulates the election in virtual time with seeded fault schedules, and checks its invariants
//! after every step.
//!
//! To run many schedules, use `MTXFLEET_ELECTION_SCHEDULES=100000 cargo test --release -p
//! mtxfleet-leader --test election -- --nocapture`. `MTXFLEET_ELECTION_FIRST` sets the first seed.
//! `MTXFLEET_ELECTION_SEED` replays one schedule and prints its log.

mod invariants;
mod redis;
mod world;

use std::ops::Range;
use std::sync::atomic::{AtomicU64, Ordering};

use invariants::{Invariant, Violation};
use world::{Defect, World};

/// The number of random fault schedules that `make test` simulates.
const SCHEDULES: u64 = 100;
/// Each deliberately injected bug must be detected within this many random fault schedules.
const TRIES: u64 = 3_000;

fn variable(name: &str) -> Option<u64> {
    let text = std::env::var(name).ok()?;
    Some(
        text.parse()
            .unwrap_or_else(|_| panic!("{name} must be a number, but is {text:?}")),
    )
}

/// Runs the schedules on all cores and returns the lowest seed that violates an invariant.
fn first_violation(seeds: Range<u64>, defect: Option<Defect>) -> Option<(u64, Violation)> {
    let next = AtomicU64::new(seeds.start);
    let found = AtomicU64::new(u64::MAX);
    let work = || {
        let mut worst: Option<(u64, Violation)> = None;
        loop {
            let seed = next.fetch_add(1, Ordering::Relaxed);
            if seed >= seeds.end || seed > found.load(Ordering::Relaxed) {
                return worst;
            }
            if let Err(broken) = World::new(seed, defect, false).run() {
                found.fetch_min(seed, Ordering::Relaxed);
                if worst.as_ref().is_none_or(|(known, _)| seed < *known) {
                    worst = Some((seed, broken));
                }
            }
        }
    };

    let cores = std::thread::available_parallelism().map_or(1, usize::from);
    std::thread::scope(|scope| {
        let threads: Vec<_> = (0..cores).map(|_| scope.spawn(work)).collect();
        let found = threads
            .into_iter()
            .filter_map(|thread| thread.join().expect("no panic in a schedule"));
        found.min_by_key(|(seed, _)| *seed)
    })
}

#[test]
fn election_is_safe_and_live_under_any_faults() {
    if let Some(seed) = variable("MTXFLEET_ELECTION_SEED") {
        let mut world = World::new(seed, None, true);
        let result = world.run();
        for line in world.log.iter().flatten() {
            println!("{line}");
        }
        panic!("schedule {seed}: {result:?}");
    }

    let first = variable("MTXFLEET_ELECTION_FIRST").unwrap_or(0);
    let count = variable("MTXFLEET_ELECTION_SCHEDULES").unwrap_or(SCHEDULES);
    if let Some((seed, broken)) = first_violation(first..first + count, None) {
        panic!(
            "schedule {seed} breaks {:?}: {}\nsee it with MTXFLEET_ELECTION_SEED={seed}",
            broken.invariant, broken.what
        );
    }

    println!(
        "{count} schedules, seeds {first} to {}: every invariant held",
        first + count - 1
    );
}

#[test]
fn each_defect_is_found_by_its_invariant() {
    let expected = [
        (
            Defect::ObeyAnyone,
            &[
                Invariant::EpochsNeverFallPerAgent,
                Invariant::NoOlderPlanCarriedOut,
                Invariant::NoOtherRunOfAnEpochAccepted,
                Invariant::TokenPersistedBeforeActed,
            ][..],
        ),
        (
            Defect::ActPastExpiry,
            &[
                Invariant::OneActingAtATime,
                Invariant::TokenPersistedBeforeActed,
            ],
        ),
        (
            Defect::ActBeforeDisk,
            &[Invariant::TokenPersistedBeforeActed],
        ),
        (
            Defect::ForgetTerms,
            &[
                Invariant::EpochsNeverFallPerAgent,
                Invariant::NoOlderPlanCarriedOut,
            ],
        ),
        (Defect::PlanWithoutLease, &[Invariant::NoShrinkWithoutLease]),
        (Defect::GrowAlone, &[Invariant::GrowOnlyNeedsMajority]),
        (
            Defect::HideHistory,
            &[
                Invariant::OneActorPerEpochAndRole,
                Invariant::OneActingAtATime,
            ],
        ),
        (Defect::GiveUp, &[Invariant::EventuallyHasLeader]),
        (Defect::SkipWait, &[Invariant::OneActingAtATime]),
    ];

    for (defect, invariants) in expected {
        let (seed, broken) = first_violation(0..TRIES, Some(defect))
            .unwrap_or_else(|| panic!("{defect:?} is not found"));
        println!(
            "{defect:?}: schedule {seed} breaks {:?}: {}",
            broken.invariant, broken.what
        );
        assert!(
            invariants.contains(&broken.invariant),
            "{defect:?}: {broken:?}"
        );
    }
}
