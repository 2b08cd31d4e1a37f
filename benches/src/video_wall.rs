//! Measures what happens when many clients with passwords connect at once: a video wall, cameras
//! that return after an outage, and a flood of wrong passwords. The fleet has TLS between its
//! machines, as by default. The peer is one plain MediaMTX with the same Argon2 hash.
//!
//! `MTXFLEET_BENCH_TILES` sets the size of the wall (default 64), `MTXFLEET_BENCH_CAMERAS` the
//! number of returning cameras (200), `MTXFLEET_BENCH_GUESSES` the wrong passwords per second
//! (200), and `MTXFLEET_BENCH_SECONDS` the duration of each delay measurement (20).

use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use futures::future::try_join_all;
use mtxfleet_tests::cluster::address::Loopback;
use mtxfleet_tests::cluster::fleet_balancer::FleetBalancer;
use mtxfleet_tests::cluster::node::Settings;
use mtxfleet_tests::cluster::process::ProcessSpec;
use mtxfleet_tests::cluster::wait::{TIMEOUT, wait_for};
use mtxfleet_tests::cluster::{TestCluster, operator};
use mtxfleet_tests::server_binary;
use serde_json::json;
use tokio::task::JoinSet;
use tokio::time::sleep;

use crate::balancer_load::clients::{Camera, Endpoint, Link, Video, Viewer, first_keyframes};
use crate::measurement::{Measurement, number};

const VIDEO: Video = Video {
    bits_per_second: 200_000,
    frames_per_second: 10,
    keyframe_interval: 40,
};
const KEYFRAME_INTERVAL: Duration = Duration::from_secs(4);

/// The results of one run. All values are in seconds, except for the frame delay.
struct Results {
    cold_wall: f64,
    cold_wall_slowest: f64,
    warm_wall: f64,
    added_delay_ms: f64,
    reconnect: f64,
}

#[tokio::main(flavor = "multi_thread", worker_threads = 2)]
pub async fn run() -> Result<()> {
    let server = match tokio::task::spawn_blocking(server_binary::find_real).await?? {
        Ok(server) => server,
        Err(reasons) => {
            eprintln!("NOT MEASURED without MediaMTX: {}", reasons.join("; "));
            return Ok(());
        }
    };
    let sizes = [
        ("TILES", 64),
        ("CAMERAS", 200),
        ("GUESSES", 200),
        ("SECONDS", 20),
    ];
    let [tiles, cameras, guesses, seconds] =
        sizes.map(|(name, default)| number(&format!("MTXFLEET_BENCH_{name}"), default));
    let sizes @ [tiles, cameras, guesses, _] = [tiles?, cameras?, guesses?, seconds?];

    let settings = Settings {
        server_files: true,
        tls: Some("on"),
        ..Settings::default()
    };
    let cluster = TestCluster::builder()
        .server(server.clone())
        .ingestion(2)
        .distribution(2)
        .redis(None);
    let cluster = cluster.settings(settings).start().await?;
    let run = async |command: &[&str]| {
        let (succeeded, output) = operator::mtxfleet(
            &cluster.token,
            &[command, &["--agent", &cluster.nodes[0].agent.url()]].concat(),
        )
        .await?;
        ensure!(succeeded, "{command:?}: {output}");
        Ok(output)
    };

    let added = run(&["user", "add", "bench", "--watch", "*", "--publish", "*"]).await?;
    let credentials = added
        .split_once("rtsp://")
        .and_then(|(_, url)| url.split_once('@'))
        .context("no URL")?
        .0;
    run(&["close", "--yes"]).await?;

    let shown = run(&["settings", "show", "--secrets"]).await?;
    let hash = shown
        .split('"')
        .find(|text| text.starts_with("argon2:"))
        .context("no password hash")?;
    let endpoint = |address| Endpoint {
        address,
        credentials: Some(credentials.to_owned()),
    };

    let nodes: Vec<_> = cluster.nodes.iter().map(|node| node.id.clone()).collect();
    let balancer = FleetBalancer::start("lb-1", &cluster, &nodes).await?;
    let own = measure(&endpoint(balancer.ingest), &endpoint(balancer.live), sizes).await?;
    drop((balancer, cluster));

    let dir = tempfile::tempdir()?;
    let address = Loopback::next().port()?;
    let config = json!({
        "rtspAddress": address, "rtspTransports": ["tcp"], "rtmp": false, "hls": false, "webrtc": false, "srt": false,
        "moq": false, "paths": { "all_others": {} },
        "authInternalUsers": [{ "user": "bench", "pass": hash, "permissions": [{ "action": "publish" }, { "action": "read" }] }],
    });
    std::fs::write(dir.path().join("plain.yml"), config.to_string())?;

    let _plain = ProcessSpec::new("plain", server.path)
        .args([dir.path().join("plain.yml").display().to_string()])
        .start(dir.path())?;
    let peer = measure(&endpoint(address), &endpoint(address), sizes).await?;

    let print = |what: String, unit, goal: &str, value: fn(&Results) -> f64| {
        Measurement::new(what, value(&own), unit, goal)
            .with_baseline("plain MediaMTX, same run", value(&peer))
            .print();
    };
    print(
        format!("first keyframe, wall of {tiles} cold streams, median"),
        "s",
        "at most the peer's",
        |of| of.cold_wall,
    );
    print(
        format!("first keyframe, wall of {tiles} cold streams, slowest"),
        "s",
        "none",
        |of| of.cold_wall_slowest,
    );
    print(
        format!("first keyframe, wall of {tiles} watched streams, median"),
        "s",
        "0.2 of the peer's",
        |of| of.warm_wall,
    );
    print(
        format!("until {cameras} reconnecting cameras all send video"),
        "s",
        "at most the peer's",
        |of| of.reconnect,
    );

    let flood = format!("added delay with {guesses} wrong passwords per second, 99th percentile");
    print(flood, "ms", "at most 20", |of| of.added_delay_ms);
    Ok(())
}

async fn measure(
    ingest: &Endpoint,
    live: &Endpoint,
    [tiles, returning, guesses, seconds]: [usize; 4],
) -> Result<Results> {
    let publish = async |stream: String| {
        wait_for(&stream, 4 * TIMEOUT, async || {
            Camera::start(ingest, &stream, VIDEO).await
        })
        .await
    };
    let mut cameras = Vec::new();
    for number in 0..tiles {
        cameras.push(publish(format!("tile{number}")).await?);
        // Stagger the starts, so that the cameras' keyframes are spread evenly over one keyframe
        // interval.
        sleep(KEYFRAME_INTERVAL / tiles as u32).await;
    }

    sleep(KEYFRAME_INTERVAL).await;
    let wall = async || {
        let viewers: Vec<_> = (0..tiles)
            .map(|number| Viewer::start(live, &format!("tile{number}")))
            .collect();
        let times = first_keyframes(&viewers).await;
        (
            times[tiles / 2].as_secs_f64(),
            times[tiles - 1].as_secs_f64(),
            viewers,
        )
    };

    let (cold_wall, cold_wall_slowest, viewers) = wall().await;
    let (warm_wall, ..) = wall().await;

    // A camera sends its first keyframe as soon as a server has accepted it.
    let began = Instant::now();
    let returned =
        try_join_all((0..returning).map(|number| publish(format!("cam{number}")))).await?;
    let reconnect = began.elapsed().as_secs_f64();
    drop(returned);

    // Run the flood of wrong passwords last, because a server may need minutes to work through it.
    sleep(KEYFRAME_INTERVAL).await;
    let duration = Duration::from_secs(seconds as u64);
    let quiet = delay_percentile_ms(&viewers, duration).await;
    let mut flood = JoinSet::new();
    flood.spawn(guess_passwords(live.clone(), guesses as u32));

    let added_delay_ms = delay_percentile_ms(&viewers, duration).await - quiet;
    Ok(Results {
        cold_wall,
        cold_wall_slowest,
        warm_wall,
        added_delay_ms,
        reconnect,
    })
}

/// Returns the 99th percentile of the frame delay over the next `duration`.
async fn delay_percentile_ms(viewers: &[Viewer], duration: Duration) -> f64 {
    viewers.iter().for_each(|viewer| drop(viewer.take()));
    sleep(duration).await;
    let mut delays: Vec<Duration> = viewers
        .iter()
        .flat_map(|viewer| viewer.take().delays)
        .collect();
    delays.sort();
    delays
        .get(delays.len() * 99 / 100)
        .unwrap_or(&duration)
        .as_secs_f64()
        * 1e3
}

/// Opens `per_second` connections per second, each with a different wrong password.
async fn guess_passwords(live: Endpoint, per_second: u32) {
    let mut ticks = tokio::time::interval(Duration::from_secs(1) / per_second);
    let mut attempts = JoinSet::new();
    for number in 0_u64.. {
        ticks.tick().await;
        while attempts.try_join_next().is_some() {}
        let wrong = Endpoint {
            credentials: Some(format!("bench:wrong-{number}")),
            ..live.clone()
        };
        attempts.spawn(tokio::time::timeout(Duration::from_secs(3), async move {
            Link::connect(&wrong)
                .await?
                .call(
                    "DESCRIBE",
                    &format!("rtsp://{}/tile0", wrong.address),
                    "\r\n",
                )
                .await
        }));
    }
}
