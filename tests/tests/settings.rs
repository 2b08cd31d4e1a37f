//! Tests fleet settings on real nodes. A change made on one node must take effect on all nodes, including those that
//! were down.

use anyhow::{Context as _, Result, ensure};
use futures::future::try_join_all;
use mtxfleet_tests::lab::agent::{Api, client};
use mtxfleet_tests::lab::camera::{Camera, CameraKind};
use mtxfleet_tests::lab::fleet_balancer::FleetBalancer;
use mtxfleet_tests::lab::node::Settings;
use mtxfleet_tests::lab::operator::mtxfleet;
use mtxfleet_tests::lab::wait::{PATIENCE, wait_for};
use mtxfleet_tests::lab::{self, Lab};
use mtxfleet_tests::publisher::{Media, Publisher};
use mtxfleet_wire::{Role, SettingsId, SettingsOrder, SettingsReport, SettingsVersion, SettingsView};

const VIDEO: Media =
    Media { media: "video", payload_type: 96, rtpmap: Some("H264/90000"), fmtp: Some("packetization-mode=1") };

/// Returns each node's report on its fleet settings.
async fn reports(lab: &Lab) -> Result<Vec<SettingsReport>> {
    let said = lab.nodes.iter().map(async |node| node.agent.member().await?.settings.context("the node has not reported its settings yet"));
    try_join_all(said).await
}

async fn wait_alike(lab: &Lab) -> Result<SettingsId> {
    wait_for("all nodes to have the same settings", PATIENCE, async || {
        let said = reports(lab).await?;
        ensure!(said.iter().all(|report| *report == said[0] && !report.refused && !report.unwritten), "{said:?}");
        said[0].version.clone().context("the nodes have no settings")
    })
    .await
}

async fn settings(at: &Api) -> Result<SettingsView> {
    let request = client().get(format!("{}/v1/settings", at.url)).bearer_auth(at.token());
    Ok(request.send().await?.error_for_status()?.json().await?)
}

async fn history(at: &Api) -> Result<Vec<SettingsVersion>> {
    let request = client().get(format!("{}/v1/settings/history", at.url)).bearer_auth(at.token());
    Ok(request.send().await?.error_for_status()?.json().await?)
}

async fn change(at: &Api, from: &SettingsId, text: &str) -> Result<SettingsVersion> {
    let order = SettingsOrder { from: Some(from.clone()), text: text.to_owned(), ..SettingsOrder::default() };
    let request = client().post(format!("{}/v1/settings", at.url)).bearer_auth(at.token()).json(&order);
    Ok(request.send().await?.error_for_status()?.json().await?)
}

async fn has_camera(lab: &Lab, name: &str) -> Result<()> {
    let streams = lab.nodes[0].agent.streams().await?;
    ensure!(streams.iter().any(|of| of.stream.name.as_str() == name && of.stream.flowing), "{streams:?}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_user_of_one_node_is_one_of_all_and_changes_made_at_once_end_alike_everywhere() {
    let _turn = lab::turn().await;
    let settings_of = Settings { server_files: true, ..Settings::default() };
    let lab = Lab::builder().ingestion(2).distribution(1).redis(None).cameras([CameraKind::H264]).settings(settings_of);
    let mut lab = lab.start().await.expect("the fleet starts");
    let [first, second, third] = [0, 1, 2].map(|number| lab.nodes[number].agent.api.clone());
    let run = async |args: &[&str], at: &Api| {
        let args = [args, &["--agent", &at.url]].concat();
        let (done, said) = mtxfleet(at.token(), &args).await.expect("it runs");
        assert!(done, "{args:?}: {said}");
        said
    };

    let said = run(&["user", "add", "gate", "--publish", "gate*"], &third).await;
    assert!(said.contains("In force on 3 node(s)") && said.contains("The fleet is open"), "{said}");
    let login = said.split_once("rtsp://").and_then(|(_, url)| url.split_once('@')).expect("a URL").0.to_owned();
    let in_the_way = lab.folder().join(lab.nodes[1].id.as_str()).join("mediamtx.yml.new");
    std::fs::create_dir(&in_the_way).expect("made");
    let said = run(&["user", "add", "yard", "--publish", "yard*"], &third).await;
    assert!(said.contains(&format!("Not in force yet on {} (its mediamtx.yml", lab.nodes[1].id)), "{said}");
    std::fs::remove_dir(in_the_way).expect("it exists");
    let said = run(&["close", "--yes"], &second).await;
    assert!(said.contains("cam1") && said.contains("In force on 3 node(s)"), "{said}");
    wait_alike(&lab).await.expect("the settings converge");
    has_camera(&lab, "cam1").await.expect("a connected camera stays connected");
    assert!(Publisher::start(lab.nodes[1].server.at.rtsp, "gate2", &[VIDEO]).await.is_err(), "a closed fleet must refuse anonymous publishers");
    let to = format!("{login}@{}", lab.nodes[1].server.at.rtsp);
    let _gate = Camera::start("gate1", CameraKind::H264, &to, &lab.logs()).expect("it starts");
    wait_for("the camera with credentials", PATIENCE, async || has_camera(&lab, "gate1").await).await.expect("the camera may publish");
    // The balancer sees which clients the nodes refuse, and reports them.
    let balancer = FleetBalancer::start("lb-1", &lab, &[lab.nodes[0].id.clone()]).await.expect("it starts");
    wait_for("the health summary to name the camera without credentials", PATIENCE, async || {
        ensure!(Publisher::start(balancer.ingest, "gate3", &[VIDEO]).await.is_err(), "the camera was accepted");
        let (_, said) = mtxfleet(first.token(), &["status", "--agent", &first.url]).await?;
        ensure!(said.contains("gate3 (127.0.0.1 wants to publish it without a login)"), "{said}");
        Ok(())
    })
    .await
    .expect("the refusal is reported");

    // While one node is down, the other two change the same version concurrently.
    lab.nodes[2].agent.process.kill();
    let before = settings(&first).await.expect("the request succeeds");
    let from = before.version.expect("the fleet has settings").version;
    let text = |notice: u8| format!("{}\n[drain]\nnotice = \"{notice}s\"\n", before.text);
    let (one, two) = (text(7), text(8));
    let made = tokio::join!(change(&first, &from, &one), change(&second, &from, &two));
    let made = [made.0, made.1].map(|made| made.ok().map(|made| made.version));
    // The third node comes back without any state.
    std::fs::remove_dir_all(lab.folder().join(lab.nodes[2].id.as_str()).join("state")).expect("it exists");
    lab.nodes[2].agent.process.restart().expect("it starts");
    let holds = wait_alike(&lab).await.expect("the settings converge");
    let all = history(&third).await.expect("the request succeeds");
    assert!(made.contains(&Some(holds.clone())), "{holds} of {made:?}");
    for made in made.into_iter().flatten().filter(|made| *made != holds) {
        assert!(all.iter().any(|version| version.version == made && version.lost), "{made} of {all:?}");
    }
    change(&first, &from, &before.text).await.expect_err("a change based on an outdated version must be refused");
    run(&["settings", "settle"], &first).await;
    run(&["settings", "restore", from.as_str()], &third).await;
    wait_alike(&lab).await.expect("the settings converge");
    assert_eq!(settings(&second).await.expect("the request succeeds").text, before.text);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_key_is_in_force_without_anybody_restarting_an_agent() {
    let _turn = lab::turn().await;
    let lab = Lab::builder().ingestion(1).distribution(1).cameras([CameraKind::H264]).start().await.expect("the fleet starts");
    let (node, at) = (&lab.nodes[1], &lab.nodes[1].agent.api);
    let started = async || at.member().await.expect("the request succeeds").facts.expect("known").started;
    let first = started().await;
    let receiver = tokio::net::TcpListener::bind("127.0.0.1:0").await.expect("a port");
    let doorman = lab::address::Loopback::next().port().expect("a port");
    let file = lab.folder().join("settings.toml");
    let edit = async |text: String| {
        std::fs::write(&file, text).expect("written");
        let args = ["settings", "edit", "--from", file.to_str().expect("text"), "--agent", &at.url];
        let (done, said) = mtxfleet(at.token(), &args).await.expect("it runs");
        assert!(done && said.contains("In force on 2 node(s)"), "{said}");
    };
    let leads = async |wanted: bool| {
        let is_so = async || {
            let view = at.orchestrator(Role::Distribution).await?;
            ensure!(view.leader.is_some() == wanted && view.off != wanted, "{view:?}");
            Ok(())
        };
        wait_for(format!("an orchestrator to be running: {wanted}"), PATIENCE, is_so).await.expect("in time");
    };
    let reload = async |change: &dyn Fn(String) -> String| {
        node.reconfigure(lab.folder(), change).expect("written");
        let (done, said) = mtxfleet(at.token(), &["reload", "--agent", &at.url]).await.expect("it runs");
        assert!(done, "{said}");
        said
    };

    let (url, secret) = (receiver.local_addr().expect("bound"), "A".repeat(32));
    edit(format!("orchestrator.enabled = true\n[[webhook]]\nurl = \"http://{url}/\"\nsecret = \"whsec_{secret}\"\n"))
        .await;
    leads(true).await;
    edit(format!("[[webhook]]\nurl = \"http://{url}/\"\nsecret = \"whsec_{secret}\"\n")).await;
    leads(false).await;
    let said = reload(&|text| format!("{text}\n[access]\nhttp = \"http://{url}/\"\ndoorman = \"{doorman}\"\n")).await;
    assert!(said.contains("access.http is in force"), "{said}");
    tokio::net::TcpStream::connect(doorman).await.expect("the authentication fallback is listening");
    assert_eq!(started().await, first, "these changes must not restart the agent");

    let said = reload(&|text| text.replace("[gossip]", "[gossip]\ninterval = \"150ms\"")).await;
    assert!(said.contains("gossip.interval is in force"), "{said}");
    assert!(started().await > first, "this change must restart the agent");
    assert!(reload(&|text| text).await.contains("nothing has changed"));
    tokio::time::timeout(PATIENCE, receiver.accept())
        .await
        .expect("the webhook is called when the node rejoins")
        .expect("it connects");
}
