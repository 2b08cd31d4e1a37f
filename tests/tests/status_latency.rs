//! Tests that `mtxfleet status` adds almost no latency compared with fetching the same JSON with
//! curl.

use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use mtxfleet_tests::cluster::{self, TestCluster, programs};
use mtxfleet_tests::notes;

/// How often each program is run, alternately.
const RUNS: usize = 31;

/// How much slower than curl the median run may be.
const MAX_OVERHEAD: Duration = Duration::from_millis(20);

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn status_is_about_as_fast_as_curl() {
    let _turn = cluster::turn_alone().await;
    let cluster = TestCluster::builder()
        .start()
        .await
        .expect("the fleet starts");
    let url = cluster.nodes[0].agent.url();
    let commands = [
        (
            programs::of_workspace("mtxfleet").expect("built"),
            vec!["status", "--json", "--agent", &url],
        ),
        (
            programs::find("curl").expect("installed"),
            vec!["--silent", "--fail"],
        ),
    ];

    let fleet = format!("{url}/v1/fleet");
    let mut took = [const { Vec::new() }; 2];
    for _ in 0..RUNS {
        for (number, (program, args)) in commands.iter().enumerate() {
            let mut command = Command::new(program);
            command
                .args(args)
                .args((number == 1).then_some(&fleet))
                .stdout(Stdio::null());
            let begun = Instant::now();
            let status = tokio::task::block_in_place(|| command.status()).expect("it runs");
            took[number].push(begun.elapsed());
            assert!(status.success(), "{command:?}");
        }
    }

    let [ours, curls] = took.map(|mut took| {
        took.sort_unstable();
        took[RUNS / 2]
    });
    notes::ran(&format!(
        "mtxfleet status in {ours:.1?}, curl in {curls:.1?}"
    ));
    assert!(ours < curls + MAX_OVERHEAD, "{ours:?}, and curl {curls:?}");
}
