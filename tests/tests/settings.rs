//! Tests fleet settings on real nodes. A change made on one node must take effect on all nodes,
//! including those that were down.

use anyhow::{Context as _, Result, ensure};
use futures::future::try_join_all;
use mtxfleet_tests::cluster::agent::{Api, client};
use mtxfleet_tests::cluster::camera::{Camera, CameraKind};
use mtxfleet_tests::cluster::fleet_balancer::FleetBalancer;
use mtxfleet_tests::cluster::node::Settings;
use mtxfleet_tests::cluster::operator::mtxfleet;
use mtxfleet_tests::cluster::wait::{TIMEOUT, wait_for};
use mtxfleet_tests::cluster::{self, TestCluster};
use mtxfleet_tests::publisher::{Media, Publisher};
use mtxfleet_wire::{
    Role, SettingsCommand, SettingsId, SettingsReport, SettingsVersion, SettingsView,
};

const VIDEO: Media = Media {
    media: "video",
    payload_type: 96,
    rtpmap: Some("H264/90000"),
    fmtp: Some("packetization-mode=1"),
};

/// Returns each node's report on its fleet settings.
async fn reports(cluster: &TestCluster) -> Result<Vec<SettingsReport>> {
    let requests = cluster.nodes.iter().map(async |node| {
        node.agent
            .member()
            .await?
            .settings
            .context("the node has not reported its settings yet")
    });
    try_join_all(requests).await
}

async fn wait_converged(cluster: &TestCluster) -> Result<SettingsId> {
    wait_for("all nodes to have the same settings", TIMEOUT, async || {
        let reported = reports(cluster).await?;
        ensure!(
            reported
                .iter()
                .all(|report| *report == reported[0] && !report.refused && !report.unwritten),
            "{reported:?}"
        );

        reported[0]
            .version
            .clone()
            .context("the nodes have no settings")
    })
    .await
}

async fn settings(at: &Api) -> Result<SettingsView> {
    let request = client()
        .get(format!("{}/v1/settings", at.url))
        .bearer_auth(at.token());
    Ok(request.send().await?.error_for_status()?.json().await?)
}

async fn history(at: &Api) -> Result<Vec<SettingsVersion>> {
    let request = client()
        .get(format!("{}/v1/settings/history", at.url))
        .bearer_auth(at.token());
    Ok(request.send().await?.error_for_status()?.json().await?)
}

async fn change(at: &Api, from: &SettingsId, text: &str) -> Result<SettingsVersion> {
    let command = SettingsCommand {
        from: Some(from.clone()),
        text: text.to_owned(),
        ..SettingsCommand::default()
    };
    let request = client()
        .post(format!("{}/v1/settings", at.url))
        .bearer_auth(at.token())
        .json(&command);
    Ok(request.send().await?.error_for_status()?.json().await?)
}

async fn has_camera(cluster: &TestCluster, name: &str) -> Result<()> {
    let streams = cluster.nodes[0].agent.streams().await?;
    ensure!(
        streams
            .iter()
            .any(|of| of.stream.name.as_str() == name && of.stream.flowing),
        "{streams:?}"
    );
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn users_replicate_and_concurrent_changes_converge() {
    let _turn = cluster::turn().await;
    let node_settings = Settings {
        server_files: true,
        ..Settings::default()
    };
    let cluster = TestCluster::builder()
        .ingestion(2)
        .distribution(1)
        .redis(None)
        .cameras([CameraKind::H264])
        .settings(node_settings);
    let mut cluster = cluster.start().await.expect("the fleet starts");
    let [first, second, third] = [0, 1, 2].map(|number| cluster.nodes[number].agent.api.clone());
    let run = async |args: &[&str], at: &Api| {
        let args = [args, &["--agent", &at.url]].concat();
        let (done, output) = mtxfleet(at.token(), &args).await.expect("it runs");
        assert!(done, "{args:?}: {output}");
        output
    };

    let output = run(&["user", "add", "gate", "--publish", "gate*"], &third).await;
    assert!(
        output.contains("In effect on 3 nodes")
            && output.contains("still accepts clients without credentials"),
        "{output}"
    );

    let credentials = output
        .split_once("rtsp://")
        .and_then(|(_, url)| url.split_once('@'))
        .expect("a URL")
        .0
        .to_owned();
    let obstacle = cluster
        .directory()
        .join(cluster.nodes[1].id.as_str())
        .join("mediamtx.yml.new");
    std::fs::create_dir(&obstacle).expect("made");

    let output = run(&["user", "add", "yard", "--publish", "yard*"], &third).await;
    assert!(
        output.contains(&format!(
            "Not yet in effect on {} (that node's mediamtx.yml",
            cluster.nodes[1].id
        )),
        "{output}"
    );

    std::fs::remove_dir(obstacle).expect("it exists");
    let output = run(&["close", "--yes"], &second).await;
    assert!(
        output.contains("cam1") && output.contains("In effect on 3 nodes"),
        "{output}"
    );

    wait_converged(&cluster)
        .await
        .expect("the settings converge");
    has_camera(&cluster, "cam1")
        .await
        .expect("a connected camera stays connected");
    assert!(
        Publisher::start(cluster.nodes[1].server.at.rtsp, "gate2", &[VIDEO])
            .await
            .is_err(),
        "a closed fleet must refuse anonymous publishers"
    );

    let to = format!("{credentials}@{}", cluster.nodes[1].server.at.rtsp);
    let _gate = Camera::start("gate1", CameraKind::H264, &to, &cluster.logs()).expect("it starts");
    wait_for("the camera with credentials", TIMEOUT, async || {
        has_camera(&cluster, "gate1").await
    })
    .await
    .expect("the camera may publish");

    // The balancer sees which clients the nodes refuse, and reports them.
    let balancer = FleetBalancer::start("lb-1", &cluster, &[cluster.nodes[0].id.clone()])
        .await
        .expect("it starts");
    wait_for(
        "the health summary to name the camera without credentials",
        TIMEOUT,
        async || {
            ensure!(
                Publisher::start(balancer.ingest, "gate3", &[VIDEO])
                    .await
                    .is_err(),
                "the camera was accepted"
            );

            let (_, output) = mtxfleet(first.token(), &["status", "--agent", &first.url]).await?;
            ensure!(
                output.contains("gate3 (127.0.0.1 wants to publish it without credentials)"),
                "{output}"
            );
            Ok(())
        },
    )
    .await
    .expect("the refusal is reported");

    // While one node is down, the other two change the same version concurrently.
    cluster.nodes[2].agent.process.kill();
    let before = settings(&first).await.expect("the request succeeds");
    let from = before.version.expect("the fleet has settings").version;
    let text = |notice: u8| format!("{}\n[drain]\nnotice = \"{notice}s\"\n", before.text);
    let one = text(7);
    let two = text(8);
    let made = tokio::join!(change(&first, &from, &one), change(&second, &from, &two));
    let made = [made.0, made.1].map(|made| made.ok().map(|made| made.version));

    // The third node comes back without any state.
    std::fs::remove_dir_all(
        cluster
            .directory()
            .join(cluster.nodes[2].id.as_str())
            .join("state"),
    )
    .expect("it exists");
    cluster.nodes[2].agent.process.restart().expect("it starts");

    let winner = wait_converged(&cluster)
        .await
        .expect("the settings converge");
    let all = history(&third).await.expect("the request succeeds");
    // On a slow machine, the fleet has merged the two versions by now.
    let winner = all
        .iter()
        .find(|it| it.version == winner && it.why.starts_with("merged"))
        .and_then(|it| it.from.clone())
        .unwrap_or(winner);
    assert!(made.contains(&Some(winner.clone())), "{winner} of {made:?}");

    for made in made.into_iter().flatten().filter(|made| *made != winner) {
        assert!(
            all.iter()
                .any(|version| version.version == made && version.lost),
            "{made} of {all:?}"
        );
    }

    change(&first, &from, &before.text)
        .await
        .expect_err("a change based on an outdated version must be refused");
    wait_for("the merge", TIMEOUT, async || {
        let all = history(&first).await?;
        ensure!(
            all[0].why.contains("conflicts in drain.notice") || !all.iter().any(|it| it.lost),
            "{all:?}"
        );
        Ok(())
    })
    .await
    .expect("the conflict is recorded");
    run(&["settings", "settle"], &first).await;
    run(&["settings", "restore", from.as_str()], &third).await;
    wait_converged(&cluster)
        .await
        .expect("the settings converge");
    assert_eq!(
        settings(&second).await.expect("the request succeeds").text,
        before.text
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_key_takes_effect_without_a_manual_restart() {
    let _turn = cluster::turn().await;
    let cluster = TestCluster::builder()
        .ingestion(1)
        .distribution(1)
        .cameras([CameraKind::H264])
        .start()
        .await
        .expect("the fleet starts");
    let node = &cluster.nodes[1];
    let at = &cluster.nodes[1].agent.api;
    let started = async || {
        at.member()
            .await
            .expect("the request succeeds")
            .facts
            .expect("known")
            .started
    };

    let first = started().await;
    let receiver = tokio::net::TcpListener::bind("127.0.0.1:0")
        .await
        .expect("a port");
    let auth_fallback = cluster::address::Loopback::next().port().expect("a port");
    let file = cluster.directory().join("settings.toml");
    let edit = async |text: String| {
        std::fs::write(&file, text).expect("written");
        let args = [
            "settings",
            "edit",
            "--from",
            file.to_str().expect("text"),
            "--agent",
            &at.url,
        ];
        let (done, output) = mtxfleet(at.token(), &args).await.expect("it runs");
        assert!(done && output.contains("In effect on 2 nodes"), "{output}");
    };

    let wait_orchestrating = async |wanted: bool| {
        let matches = async || {
            let view = at.orchestrator(Role::Distribution).await?;
            ensure!(
                view.leader.is_some() == wanted && view.off != wanted,
                "{view:?}"
            );
            Ok(())
        };
        wait_for(
            format!("an orchestrator to be running: {wanted}"),
            TIMEOUT,
            matches,
        )
        .await
        .expect("in time");
    };

    let reload = async |change: &dyn Fn(String) -> String| {
        node.reconfigure(cluster.directory(), change)
            .expect("written");
        let (done, output) = mtxfleet(at.token(), &["reload", "--agent", &at.url])
            .await
            .expect("it runs");
        assert!(done, "{output}");
        output
    };

    let url = receiver.local_addr().expect("bound");
    let secret = "A".repeat(32);
    edit(format!(
        "orchestrator.enabled = true\n[[webhook]]\nurl = \"http://{url}/\"\n\
         secret = \"whsec_{secret}\"\n"
    ))
    .await;
    wait_orchestrating(true).await;
    edit(format!(
        "[[webhook]]\nurl = \"http://{url}/\"\nsecret = \"whsec_{secret}\"\n"
    ))
    .await;
    wait_orchestrating(false).await;

    let output = reload(&|text| {
        format!("{text}\n[access]\nhttp = \"http://{url}/\"\ndoorman = \"{auth_fallback}\"\n")
    })
    .await;
    assert!(output.contains("access.http is now in effect"), "{output}");

    tokio::net::TcpStream::connect(auth_fallback)
        .await
        .expect("the authentication fallback is listening");
    assert_eq!(
        started().await,
        first,
        "these changes must not restart the agent"
    );

    let output = reload(&|text| text.replace("[gossip]", "[gossip]\ninterval = \"150ms\"")).await;
    assert!(
        output.contains("gossip.interval is now in effect"),
        "{output}"
    );
    assert!(
        started().await > first,
        "this change must restart the agent"
    );
    assert!(reload(&|text| text).await.contains("no changes"));

    tokio::time::timeout(TIMEOUT, receiver.accept())
        .await
        .expect("the webhook is called when the node rejoins")
        .expect("it connects");
}
