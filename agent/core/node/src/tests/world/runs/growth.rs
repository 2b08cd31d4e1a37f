//! Recorded scenario: the distribution cluster scales out and in while the cloud intermittently
//! throttles and fails calls.

use mtxfleet_wire::Role;

use super::{cloud_fleet, compare, crowd};

#[test]
fn a_cluster_grows_and_shrinks_with_a_cloud_that_throttles_and_fails() {
    let mut world = cloud_fleet(4, 2, 6, 2);
    world.at(18, |world| world.set_cloud_flaky(Role::Distribution, true));
    crowd(&mut world, 20, 0..18, 50);
    world.at(45, |world| world.set_cloud_flaky(Role::Distribution, false));
    world.at(90, |world| world.set_cloud_flaky(Role::Distribution, true));
    world.at(110, |world| {
        world.set_cloud_flaky(Role::Distribution, false)
    });
    world.run_until(130);
    compare("growth", &world.transcript.finish());
}
