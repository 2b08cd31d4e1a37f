//! Recorded scenario: a distribution node crashes, and the cloud launches a replacement.

use super::{cloud_fleet, compare};

#[test]
fn a_distribution_node_crashes_and_is_replaced() {
    let mut world = cloud_fleet(2, 3, 6, 3);
    world.at(30, |world| world.crash("dist-2"));
    world.run_until(80);
    compare("replacement", &world.transcript.finish());
}
