//! Tests cameras that the fleet pulls: placement, recovery after a MediaMTX crash, takeover from a
//! dead node, rebalancing, invalid inventories, and that passwords never leak.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use base64::Engine as _;
use mtxfleet_leader::placement;
use mtxfleet_tests::cluster::camera::{Camera, CameraKind};
use mtxfleet_tests::cluster::camera_box::{CameraBox, PASSWORD, USER};
use mtxfleet_tests::cluster::node::Settings;
use mtxfleet_tests::cluster::wait::{TIMEOUT, wait_for};
use mtxfleet_tests::cluster::{self, TestCluster, programs};
use mtxfleet_tests::notes;
use mtxfleet_tests::server_binary::{self, ServerBinary};
use mtxfleet_wire::{MemberView, NodeId, Role, StreamName, StreamView};

const NAMES: [&str; 8] = [
    "gate",
    "yard",
    "site/north",
    "site/south",
    "site/east",
    "site/west",
    "site/roof",
    "site/cellar",
];

/// Returns an inventory entry for an unreachable camera.
fn unreachable_camera() -> String {
    format!(
        "[[camera]]\nname = \"away\"\nurl = \"rtsp://127.0.0.1:1/away\"\nuser = \"{USER}\"\n\
         password = \"{PASSWORD}\"\n"
    )
}

/// The timeout for another node to take over a dead node's cameras. A node is declared dead after
/// about 5 s, and its cameras are then taken over immediately. A busy machine is slower.
const TAKEOVER_TIMEOUT: Duration = Duration::from_secs(90);

type Owners = BTreeMap<StreamName, NodeId>;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn cameras_are_placed_restored_taken_over_and_moved_on_mediamtx() {
    let found = tokio::task::spawn_blocking(server_binary::find_real)
        .await
        .expect("no panic");
    match found.expect("MEDIAMTX_BIN works, when it is set") {
        Ok(server) => camera_lifecycle(server).await.expect("the check passes"),
        Err(reasons) => notes::skipped("pulled cameras on MediaMTX itself", &reasons.join("; ")),
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn cameras_are_placed_restored_taken_over_and_moved_on_the_mock() {
    camera_lifecycle(server_binary::find_mock().expect("built"))
        .await
        .expect("the check passes");
}

async fn camera_lifecycle(server: ServerBinary) -> Result<()> {
    let _turn = cluster::turn().await;
    let cameras = "file = \"../cameras.toml\"\nsettle = \"2s\"\nlet_go_after = \"1s\"".to_owned();
    let settings = Settings {
        cameras,
        ..Settings::default()
    };
    let builder = TestCluster::builder()
        .ingestion(3)
        .distribution(1)
        .settings(settings)
        .server(server);
    let mut cluster = builder.start().await?;

    notes::ran(&format!(
        "pulled cameras in a whole fleet, on {}",
        cluster.server.kind
    ));

    let the_box = CameraBox::start(cluster.directory(), &cluster.logs()).await?;
    let inventory = cluster.directory().join("cameras.toml");

    // The unreachable camera comes first, to check that it does not delay the others.
    replace(
        &inventory,
        &(unreachable_camera() + &the_box.inventory(NAMES)),
    )?;

    let all = nodes(&cluster);
    let placed = wait_placed(&cluster, &all, TAKEOVER_TIMEOUT)
        .await
        .context("at first")?;
    wait_for(
        "the unreachable camera to be named",
        TIMEOUT,
        async || -> Result<()> {
            let members = members(&cluster).await?;
            let named = members.iter().filter_map(|member| member.cameras.as_ref());
            ensure!(named.clone().any(|report| {
                report
                    .unreachable
                    .first
                    .iter()
                    .any(|name| name.as_str() == "away")
            }));
            Ok(())
        },
    )
    .await?;

    let restarted = NodeId::new("ingest-1")?;
    let node = cluster.node_mut(&restarted)?;
    node.server.process.kill();
    node.server.process.restart()?;
    node.server.wait_ready().await?;
    assert_eq!(
        wait_placed(&cluster, &all, TAKEOVER_TIMEOUT)
            .await
            .context("MediaMTX was killed")?,
        placed
    );

    let killed = NodeId::new("ingest-2")?;
    // Publish a camera to the node that is about to be killed. The camera's registry entry must be
    // removed even though that node stays down.
    let at = cluster.node(&killed)?.server.at.rtsp.to_string();
    let published = Camera::start("published", CameraKind::H264, &at, &cluster.logs())?;
    wait_for(
        "the published camera in the registry",
        TIMEOUT,
        async || -> Result<()> {
            let owned = registered(&cluster, &killed).await?;
            ensure!(owned.iter().any(|name| name == "published"), "{owned:?}");
            Ok(())
        },
    )
    .await?;

    let node = cluster.node_mut(&killed)?;
    node.agent.process.kill();
    node.server.process.kill();
    let left: BTreeSet<NodeId> = all
        .iter()
        .filter(|node| **node != killed)
        .cloned()
        .collect();
    let without = wait_placed(&cluster, &left, TAKEOVER_TIMEOUT)
        .await
        .context("a node was killed")?;
    wait_takeover_event(&cluster, &killed).await?;
    drop(published);
    wait_for(
        "no entry of the killed node in the registry",
        TIMEOUT,
        async || -> Result<()> {
            let owned = registered(&cluster, &killed).await?;
            ensure!(owned.is_empty(), "{owned:?}");
            Ok(())
        },
    )
    .await?;

    let node = cluster.node_mut(&killed)?;
    node.server.process.restart()?;
    node.server.wait_ready().await?;
    node.restart_agent().await?;

    // During the move, every camera must be streaming from some node at all times.
    let mut gaps: BTreeSet<&str> = BTreeSet::new();
    let back = wait_for(
        "the restarted node to get its share of the cameras",
        TAKEOVER_TIMEOUT,
        async || -> Result<Owners> {
            let streams = streams(&cluster, &all).await?;
            let is_nowhere = |name: &&&str| {
                !streams
                    .iter()
                    .any(|s| s.stream.flowing && s.stream.name.as_str() == **name)
            };
            gaps.extend(NAMES.iter().filter(is_nowhere));
            is_placed(&cluster, &all).await
        },
    )
    .await?;

    assert_eq!(
        gaps,
        BTreeSet::new(),
        "these cameras were briefly not streaming from any node"
    );
    assert_eq!(back, placed);

    let share = placement::bound(NAMES.len() + 1, all.len());
    assert!(
        placement::moved(&without, &back) <= share + 1,
        "{without:?}\n{back:?}"
    );

    // Add an invalid entry and a duplicate name. The other entries apply, and these two cameras
    // stay on their current nodes.
    let gate =
        format!("[[camera]]\nname = \"gate\"\nurl = \"rtsp://{USER}:{PASSWORD}@127.0.0.1:1/x\"\n");
    let twice = the_box.inventory(["yard", "yard"]);
    let good = the_box.inventory(
        NAMES
            .into_iter()
            .filter(|name| !["gate", "yard"].contains(name)),
    );
    replace(&inventory, &(gate + &unreachable_camera() + &twice + &good))?;

    let left_out = [StreamName::new("gate")?, StreamName::new("yard")?];
    wait_inventory_problem(&cluster, "camera.url", &left_out)
        .await
        .context("wrong entries")?;
    assert_eq!(is_placed(&cluster, &all).await?, placed);

    // If the file cannot be parsed, the last valid inventory stays in effect.
    replace(&inventory, "[[camera\n")?;
    wait_inventory_problem(&cluster, "not valid TOML", &left_out)
        .await
        .context("a truncated file")?;
    assert_eq!(is_placed(&cluster, &all).await?, placed);
    check_no_password_leak(&cluster).await
}

/// Waits until every ingestion node reports an inventory problem containing `what`, and has applied
/// all entries except `left_out`.
async fn wait_inventory_problem(
    cluster: &TestCluster,
    what: &str,
    left_out: &[StreamName],
) -> Result<()> {
    wait_for(
        "the inventory problem to be reported",
        TIMEOUT,
        async || -> Result<()> {
            for member in members(cluster)
                .await?
                .iter()
                .filter(|member| is_ingestion(member))
            {
                let report = member.cameras.as_ref().context("no report")?;
                ensure!(
                    report
                        .problem
                        .as_ref()
                        .is_some_and(|problem| problem.contains(what)),
                    "{report:?}"
                );
                ensure!(report.wrong.first == left_out, "{report:?}");
                ensure!(
                    report.listed as usize == NAMES.len() + 1 - left_out.len(),
                    "{report:?}"
                );
            }

            Ok(())
        },
    )
    .await
}

fn nodes(cluster: &TestCluster) -> BTreeSet<NodeId> {
    cluster
        .of_role(Role::Ingestion)
        .map(|node| node.id.clone())
        .collect()
}

fn is_ingestion(member: &MemberView) -> bool {
    member
        .facts
        .as_ref()
        .is_some_and(|facts| facts.role == Role::Ingestion)
}

/// Replaces the file atomically, as an operator's tools would.
fn replace(path: &Path, text: &str) -> Result<()> {
    let temporary = path.with_extension("new");
    std::fs::write(&temporary, text)?;
    Ok(std::fs::rename(temporary, path)?)
}

async fn members(cluster: &TestCluster) -> Result<Vec<MemberView>> {
    Ok(cluster
        .node(&NodeId::new("dist-1")?)?
        .agent
        .fleet()
        .await?
        .members)
}

/// Returns the streams that a node owns according to the registry.
async fn registered(cluster: &TestCluster, owner: &NodeId) -> Result<Vec<String>> {
    let mut redis = cluster
        .redis
        .as_ref()
        .context("the cluster has no Redis")?
        .connect()
        .await?;
    let key = mtxfleet_wire::RegistryKeys::new(&cluster::CLUSTER.parse()?).streams();
    let streams: BTreeMap<String, String> = redis::cmd("HGETALL")
        .arg(&key)
        .query_async(&mut redis)
        .await?;
    let owned = |text: &String| -> Result<bool> {
        let record: mtxfleet_wire::StreamRecord = serde_json::from_str(text)?;
        Ok(record.owner == *owner)
    };
    let mut names = Vec::new();

    for (name, text) in streams {
        if owned(&text).with_context(|| text.clone())? {
            names.push(name);
        }
    }
    Ok(names)
}

/// Returns the streams that these nodes own, as the distribution node sees them.
async fn streams(cluster: &TestCluster, nodes: &BTreeSet<NodeId>) -> Result<Vec<StreamView>> {
    let streams = cluster
        .node(&NodeId::new("dist-1")?)?
        .agent
        .streams()
        .await?;
    Ok(streams
        .into_iter()
        .filter(|view| view.stream.owned && nodes.contains(&view.node))
        .collect())
}

async fn wait_placed(
    cluster: &TestCluster,
    nodes: &BTreeSet<NodeId>,
    timeout: Duration,
) -> Result<Owners> {
    wait_for(
        format!("every camera to flow at its place among {nodes:?}"),
        timeout,
        async || is_placed(cluster, nodes).await,
    )
    .await
}

/// Checks that every camera streams from its assigned node and from no other.
async fn is_placed(cluster: &TestCluster, nodes: &BTreeSet<NodeId>) -> Result<Owners> {
    let mut names: Vec<StreamName> = NAMES
        .iter()
        .map(|name| StreamName::new(*name))
        .collect::<Result<_, _>>()?;
    names.push(StreamName::new("away")?);

    let mut expected = placement::place(&names, nodes);
    for node in nodes {
        let here = expected.values().filter(|target| *target == node).count();
        ensure!(
            here <= placement::bound(names.len(), nodes.len()),
            "{node} has {here}"
        );
    }

    expected.retain(|name, _| name.as_str() != "away");
    let mut seen = Owners::new();
    let is_published = |view: &StreamView| view.stream.name.as_str() == "published";
    for view in streams(cluster, nodes)
        .await?
        .into_iter()
        .filter(|view| !is_published(view))
    {
        ensure!(
            view.stream.flowing,
            "{} does not flow at {}",
            view.stream.name,
            view.node
        );

        let other = seen.insert(view.stream.name.clone(), view.node.clone());
        ensure!(
            other.is_none(),
            "{} is at {} and at {other:?}",
            view.stream.name,
            view.node
        );
    }

    ensure!(seen == expected, "{seen:?}, not {expected:?}");
    Ok(seen)
}

/// Waits for a `camera.taken` event that names the killed node.
async fn wait_takeover_event(cluster: &TestCluster, killed: &NodeId) -> Result<()> {
    let redis = cluster
        .redis
        .as_ref()
        .context("the cluster has no Redis")?
        .url();
    let mut connection = redis::Client::open(redis)?
        .get_multiplexed_async_connection()
        .await?;
    let key = mtxfleet_wire::RegistryKeys::new(&cluster::CLUSTER.parse()?).event_log();
    wait_for("the event camera.taken", TIMEOUT, async || -> Result<()> {
        let log: Vec<(String, Vec<String>)> = redis::cmd("XRANGE")
            .arg(&key)
            .arg("-")
            .arg("+")
            .query_async(&mut connection)
            .await?;
        let from = format!("\"from\":\"{killed}\"");
        let events = log.iter().flat_map(|(_, fields)| fields);
        let taken: Vec<&String> = events
            .filter(|event| event.contains("camera.taken"))
            .collect();
        ensure!(taken.iter().any(|event| event.contains(&from)), "{taken:?}");

        Ok(())
    })
    .await
}

/// Checks that the camera password, in plain text or Base64, does not appear in logs, state files,
/// API responses (which include all gossip), command output or Redis.
async fn check_no_password_leak(cluster: &TestCluster) -> Result<()> {
    let mut texts: Vec<(String, Vec<u8>)> = Vec::new();
    let mut directories = vec![cluster.directory().to_owned()];
    while let Some(directory) = directories.pop() {
        for entry in std::fs::read_dir(directory)? {
            let path = entry?.path();
            let is_source = path
                .file_name()
                .is_some_and(|name| name == "cameras.toml" || name == "camera-box.yml");
            match path.is_dir() {
                true => directories.push(path),
                false if is_source => {}
                // A file may be replaced or removed during the scan.
                false => texts.push((
                    path.display().to_string(),
                    std::fs::read(&path).unwrap_or_default(),
                )),
            }
        }
    }

    ensure!(
        texts
            .iter()
            .any(|(location, _)| location.contains("ingest-1/state")),
        "no agent state was found in {:?}",
        cluster.directory()
    );

    let client = reqwest::Client::new();
    let pages = [
        "metrics",
        "livez",
        "readyz",
        "v1/health",
        "v1/node",
        "v1/fleet",
        "v1/streams",
        "v1/drain",
        "v1/orchestrators",
        "page.json?all=1",
    ];

    for node in &cluster.nodes {
        for page in pages.into_iter().chain([
            "v1/decisions",
            "v1/availability",
            "v1/recordings/gate",
            "v1/workers",
            "",
        ]) {
            let url = format!("{}/{page}", node.agent.url());
            texts.push((
                url.clone(),
                client.get(&url).send().await?.bytes().await?.into(),
            ));
        }

        for command in ["streams", "status", "availability", "decisions", "workers"] {
            let program = programs::of_workspace("mtxfleet")?;
            let mut run = tokio::process::Command::new(program);
            run.args([command, "--agent", &node.agent.url()])
                .env("MTXFLEET_TOKEN", &cluster.token);
            let output = run.kill_on_drop(true).output().await?;
            texts.push((
                format!("mtxfleet {command}"),
                [output.stdout, output.stderr].concat(),
            ));
        }
    }

    let mut redis = cluster
        .redis
        .as_ref()
        .context("the cluster has no Redis")?
        .connect()
        .await?;

    // Disable compression, so that DUMP returns searchable text.
    let _: String = redis::cmd("CONFIG")
        .arg(&["SET", "rdbcompression", "no"])
        .query_async(&mut redis)
        .await?;
    let keys: Vec<String> = redis::cmd("KEYS").arg("*").query_async(&mut redis).await?;
    ensure!(keys.iter().any(|key| key.ends_with(":streams")), "{keys:?}");

    for key in keys {
        let dump: Option<Vec<u8>> = redis::cmd("DUMP").arg(&key).query_async(&mut redis).await?;
        texts.push((key, dump.unwrap_or_default()));
    }

    let basic = base64::engine::general_purpose::STANDARD.encode(format!("{USER}:{PASSWORD}"));
    for (location, text) in texts {
        for secret in [PASSWORD, &basic] {
            let holds = text
                .windows(secret.len())
                .any(|part| part == secret.as_bytes());
            ensure!(!holds, "{location} contains the camera password");
        }
    }
    Ok(())
}
