//! Randomized runs in which the seed chooses the load and the faults. These runs have no golden
//! files and only check the invariants.

use mtxfleet_wire::Role;

use super::World;
use super::runs::{crowd, small_fleet};

/// The length of each run in seconds. The first seconds are spent electing an orchestrator and
/// connecting the readers.
const RUN_SECONDS: u64 = 42;

fn random_scenario(seed: u64) -> World {
    let mut world = small_fleet(seed, &["ing-1"], 6, (2, 6, 3));
    let draw =
        |what: &str, least: u64, most: u64| world.random.between("fate", what, 0, least, most);
    let first = draw("first", 12, 20);
    let second = draw("second", 16, 28);
    let third = draw("third", 18, 34);
    let node = draw("node", 1, 3);
    let other = draw("other", 1, 3);
    let viewers = draw("viewers", 0, 20) as u32;
    let stay = draw("stay", 10, 40);
    let away = draw("away", 2, 25);
    let event = draw("event", 0, 4);
    let also = draw("also", 0, 4);
    let from = draw("from", 8, 30);

    crowd(&mut world, from, 0..viewers, stay);
    let node = format!("dist-{node}");
    let other = format!("dist-{other}");
    world.at(first, move |world| world.drain(&node));

    for (at, event) in [(second, event), (third, also)] {
        let other = other.clone();
        world.at(at, move |world| match event {
            0 => world.crash(&other),
            1 => {
                world.kill_agent(&other);
                world.after(1_000 * away, move |world| world.start_agent_again(&other));
            }
            2 => {
                world.set_redis_down(true);
                world.after(1_000 * away, |world| world.set_redis_down(false));
            }
            3 => {
                world.set_cloud_flaky(Role::Distribution, true);
                world.after(1_000 * away, |world| {
                    world.set_cloud_flaky(Role::Distribution, false)
                });
            }
            _ => world.drain(&other),
        });
    }

    world
}

fn run(seeds: std::ops::Range<u64>) {
    for seed in seeds {
        random_scenario(seed).run_until(RUN_SECONDS);
    }
}

// The seeds are split over two tests so that they run in parallel.
#[test]
fn invariants_hold_for_the_first_seed_batch() {
    run(100..108);
}

#[test]
fn invariants_hold_for_the_second_seed_batch() {
    run(108..116);
}

#[test]
fn seed_determines_the_transcript() {
    let text = |seed| {
        let mut world = random_scenario(seed);
        world.run_until(22);
        world.transcript.finish()
    };
    assert_eq!(text(7), text(7));
    assert_ne!(text(7), text(8));
}
