//! Tests that `mtxfleet status` adds almost no latency compared with fetching the same JSON with curl.

use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use mtxfleet_tests::lab::{self, Lab, programs};
use mtxfleet_tests::notes;

/// How often each program is run, alternately.
const LOOKS: usize = 31;

/// How much slower than curl the median run may be.
const AT_MOST: Duration = Duration::from_millis(20);

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_look_takes_as_long_as_curl_for_the_same_json() {
    let _turn = lab::turn_alone().await;
    let lab = Lab::builder().start().await.expect("the fleet starts");
    let url = lab.nodes[0].agent.url();
    let looks = [
        (programs::of_workspace("mtxfleet").expect("built"), vec!["status", "--json", "--agent", &url]),
        (programs::find("curl").expect("installed"), vec!["--silent", "--fail"]),
    ];
    let fleet = format!("{url}/v1/fleet");
    let mut took = [const { Vec::new() }; 2];
    for _ in 0..LOOKS {
        for (number, (program, args)) in looks.iter().enumerate() {
            let mut look = Command::new(program);
            look.args(args).args((number == 1).then_some(&fleet)).stdout(Stdio::null());
            let begun = Instant::now();
            let status = tokio::task::block_in_place(|| look.status()).expect("it runs");
            took[number].push(begun.elapsed());
            assert!(status.success(), "{look:?}");
        }
    }
    let [ours, curls] = took.map(|mut took| {
        took.sort_unstable();
        took[LOOKS / 2]
    });
    notes::ran(&format!("mtxfleet status in {ours:.1?}, curl in {curls:.1?}"));
    assert!(ours < curls + AT_MOST, "{ours:?}, and curl {curls:?}");
}
