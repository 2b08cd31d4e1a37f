//! Runs the life test in `tests/life`, which takes a fleet through maintenance and failures.

use std::time::Duration;

use mtxfleet_tests::cluster;

use crate::fleet::shared::python_module::run_in_network;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rules_hold_for_fixed_seeds() -> anyhow::Result<()> {
    let _turn = cluster::turn_alone().await;
    // The first seed migrates a server and reboots the machine with the floating address. The second
    // starts a new fleet. A third seed would take this test beyond five minutes.
    let arguments = ["--steps", "4", "--seeds", "342", "443"];
    run_in_network("life", &arguments, Duration::from_secs(900)).await
}

mod soak {
    use super::*;

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn rules_hold_for_new_seeds() -> anyhow::Result<()> {
        let _turn = cluster::turn_alone().await;
        run_in_network("life", &["--count", "3"], Duration::from_secs(3600)).await
    }
}
