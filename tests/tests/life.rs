//! Runs the life test in `tests/life`, which takes a fleet through maintenance and failures.

use std::time::Duration;

use mtxfleet_tests::cluster;

use crate::fleet::shared::python_module::run_in_network;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rules_hold_for_fixed_seeds() -> anyhow::Result<()> {
    let _turn = cluster::turn_alone().await;
    // These seeds migrate a server, reboot the machine with the floating address, roll a shorter
    // retention back, and replace a destroyed machine.
    let arguments = ["--steps", "4", "--seeds", "342", "443", "544"];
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
