//! Recorded scenario: Redis goes down while a node drains and load grows.

use super::{cloud_fleet, compare, crowd};

#[test]
fn redis_is_lost_for_a_while_during_a_drain_and_while_load_grows() {
    let mut world = cloud_fleet(3, 2, 6, 3);
    world.at(20, |world| world.drain("dist-2"));
    world.at(22, |world| world.set_redis_down(true));
    crowd(&mut world, 30, 0..20, 45);
    world.at(65, |world| world.set_redis_down(false));
    world.run_until(115);
    compare("redis", &world.transcript.finish());
}
