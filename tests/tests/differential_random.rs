//! Runs the differential test with hundreds of new seeds. The output of a failed run names the seeds that differ.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use mtxfleet_tests::cluster;

use crate::fleet::merge::differential;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn fleet_delivers_what_mediamtx_delivers_for_new_seeds() {
    let _turn = cluster::turn_alone().await;
    let first = SystemTime::now().duration_since(UNIX_EPOCH).expect("after 1970").as_secs().to_string();
    let arguments = ["--first-seed", &first, "--pairs", "300"];
    differential::run(&arguments, Duration::from_secs(3600)).await.expect("no pair differs");
}
