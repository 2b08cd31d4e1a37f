//! Tests the elected orchestrator on a whole fleet: a dry run, a pause, scaling in, and cancelling
//! a drain when load returns.

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use mtxfleet_tests::cluster::audience::{Audience, PerCamera};
use mtxfleet_tests::cluster::camera::CameraKind;
use mtxfleet_tests::cluster::node::Settings;
use mtxfleet_tests::cluster::operator::mtxfleet;
use mtxfleet_tests::cluster::reader::ReconnectingReader;
use mtxfleet_tests::cluster::wait::{TIMEOUT, wait_for};
use mtxfleet_tests::cluster::{self, TestCluster};
use mtxfleet_tests::notes;
use mtxfleet_wire::{
    AvailabilityView, DecisionEffect, DecisionView, DrainOutcome, DrainRecord, NodeId, NodeState,
    OrchestratorView, OutcomeView, Role,
};
use tokio::io::{AsyncBufReadExt as _, BufReader};

/// The timeout for one scaling step. It covers the scaling windows and a drain with viewers on a
/// busy machine.
const SCALING_TIMEOUT: Duration = Duration::from_secs(90);

/// Returns agent settings under which the test's eight readers need only two of the four nodes.
/// Drains wait long for viewers, which leaves time to add load during a drain.
fn settings() -> Settings {
    let more = "\
[orchestrator]
enabled = true
dry_run = true
[distribution]
readers_per_node = 4
up_window = \"1s\"
down_window = \"4s\"
headroom = 0
spare = 0
gain = 0
cpu_limit = 0
";

    Settings {
        drain: "viewer_window = \"25s\"\nviewer_cut = \"5s\"\n".to_owned(),
        plain_readers_are_viewers: true,
        more: more.to_owned(),
        ..Settings::default()
    }
}

/// Returns the orchestrator's state as the first node sees it.
async fn orchestrator(cluster: &TestCluster) -> Result<OrchestratorView> {
    cluster.nodes[0]
        .agent
        .orchestrator(Role::Distribution)
        .await
}

async fn wait_decided(
    cluster: &TestCluster,
    what: &str,
    is_it: impl Fn(&DecisionView) -> bool,
) -> Result<DecisionView> {
    let mut found = None;
    wait_for(
        format!("a decision: {what}"),
        SCALING_TIMEOUT,
        async || -> Result<()> {
            let view = orchestrator(cluster).await?;
            found = view
                .decisions
                .iter()
                .rev()
                .find(|decision| is_it(decision))
                .cloned();
            ensure!(found.is_some(), "{view:#?}");
            Ok(())
        },
    )
    .await?;

    found.context("it was not found")
}

/// Returns the distribution nodes that report this state.
async fn in_state(cluster: &TestCluster, state: NodeState) -> Result<Vec<NodeId>> {
    let mut found = Vec::new();
    for node in cluster.of_role(Role::Distribution) {
        let load = node
            .agent
            .member()
            .await?
            .load
            .context("the node reported no load")?;
        if load.state == state {
            found.push(node.id.clone());
        }
    }

    Ok(found)
}

async fn wait_drained(cluster: &TestCluster, nodes: usize) -> Result<Vec<DrainRecord>> {
    wait_for(
        format!("{nodes} drained node(s)"),
        SCALING_TIMEOUT,
        async || -> Result<()> {
            let offline = in_state(cluster, NodeState::Offline).await?;
            ensure!(
                offline.len() == nodes,
                "{offline:?}; {:#?}",
                orchestrator(cluster).await?.decisions.last()
            );
            Ok(())
        },
    )
    .await?;

    let mut records = Vec::new();
    for node in in_state(cluster, NodeState::Offline).await? {
        let view = cluster
            .node(&node)?
            .agent
            .drain_view()
            .await?
            .context("it drained")?;
        records.push(view.record.context("it ended")?);
    }
    Ok(records)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn orchestrator_dry_runs_pauses_scales_in_and_cancels_a_drain() {
    let _turn = cluster::turn().await;
    let builder = TestCluster::builder()
        .distribution(4)
        .cameras([CameraKind::H264])
        .settings(settings());
    let mut cluster = builder.start().await.expect("the fleet starts");
    let audience = Audience::start(
        &cluster,
        PerCamera {
            workers: 4,
            controls: 0,
            viewers: 0,
        },
    )
    .await
    .expect("readers");

    // Put a viewer on each node, so that any drain has a viewer to wait for.
    let at_nodes = |cluster: &TestCluster| -> Vec<ReconnectingReader> {
        let url = |node: &cluster::node::Node| format!("rtsp://{}/cam1", node.server.at.rtsp);
        cluster
            .of_role(Role::Distribution)
            .map(|node| ReconnectingReader::start(&url(node)))
            .collect()
    };
    let _viewers = at_nodes(&cluster);

    // In a dry run the orchestrator decides, but makes no plan.
    let shrink = |effect: DecisionEffect| {
        move |decision: &DecisionView| {
            decision.outcome == OutcomeView::Shrink { drain: 1 }
                && decision.effect == effect
                && decision.count > 3
        }
    };
    let tried = wait_decided(
        &cluster,
        "a dry run that would shrink",
        shrink(DecisionEffect::DryRun),
    )
    .await
    .expect("tried");

    assert_eq!(
        (tried.victims.len(), tried.inputs.serving),
        (1, 4),
        "{tried:#?}"
    );
    assert_eq!(
        orchestrator(&cluster).await.expect("shown").plan,
        None,
        "a dry run plans nothing"
    );

    // The pause must survive a restart of all agents. The test also uses that restart to turn the
    // dry run off.
    let at = cluster.nodes[0].agent.url();
    let token = cluster.token.clone();
    let command = async |args: &[&str]| {
        let (done, output) = mtxfleet(&token, &[args, &["--agent", &at]].concat())
            .await
            .expect("it ends");
        assert!(done, "{args:?}: {output}");
    };
    command(&["pause", "distribution", "--reason", "a test"]).await;

    // Protect the chosen node, so that the orchestrator must choose another.
    let kept = tried.victims[0].node.clone();
    command(&["protect", kept.as_str()]).await;
    wait_for(
        "every agent to know of the pause",
        TIMEOUT,
        async || -> Result<()> {
            for node in &cluster.nodes {
                ensure!(
                    node.agent
                        .orchestrator(Role::Distribution)
                        .await?
                        .paused
                        .is_some(),
                    "{} does not",
                    node.id
                );
            }
            Ok(())
        },
    )
    .await
    .expect("passed on");

    let directory = cluster.directory().to_owned();
    for node in &mut cluster.nodes {
        node.reconfigure(&directory, |text| {
            text.replace("dry_run = true", "dry_run = false")
        })
        .expect("written");
        node.agent.process.signal(libc::SIGTERM);
    }

    for node in &mut cluster.nodes {
        node.restart_agent().await.expect("it starts");
    }
    let held = wait_decided(
        &cluster,
        "a decision that the pause blocks",
        shrink(DecisionEffect::Paused),
    )
    .await
    .expect("held");
    assert_eq!(
        in_state(&cluster, NodeState::Active)
            .await
            .expect("it is reported")
            .len(),
        4,
        "{held:#?}"
    );

    // After `resume`, the orchestrator drains one node.
    let mut follows =
        tokio::process::Command::new(cluster::programs::of_workspace("mtxfleet").expect("built"));
    follows
        .args(["decisions", "--last", "0", "--follow", "--agent", &at])
        .stdout(std::process::Stdio::piped());

    let mut follows = follows.kill_on_drop(true).spawn().expect("started");
    let mut lines = BufReader::new(follows.stdout.take().expect("piped")).lines();
    let mut shown = async |part: &str| {
        while !lines
            .next_line()
            .await
            .expect("text")
            .expect("more")
            .contains(part)
        {}
    };
    tokio::time::timeout(TIMEOUT, shown("distribution: "))
        .await
        .expect("its heading");
    command(&["resume", "distribution"]).await;

    let first = wait_drained(&cluster, 1).await.expect("drained");
    tokio::time::timeout(TIMEOUT, shown(" drain "))
        .await
        .expect("--follow prints the decision");
    assert!(
        in_state(&cluster, NodeState::Active)
            .await
            .expect("it is reported")
            .contains(&kept),
        "the node is protected"
    );

    command(&["unprotect", kept.as_str()]).await;
    assert_eq!(first[0].outcome, DrainOutcome::Completed);
    assert!(
        first[0].reason.starts_with("plan ") && first[0].phases.len() == 5,
        "{:#?}",
        first[0]
    );

    // It starts a second drain, and cancels it when load returns.
    wait_for("a second drain", SCALING_TIMEOUT, async || -> Result<()> {
        let draining = in_state(&cluster, NodeState::Draining).await?;
        ensure!(
            draining.len() == 1,
            "{draining:?}; {:#?}",
            orchestrator(&cluster).await?.decisions.last()
        );
        Ok(())
    })
    .await
    .expect("begun");

    let mut more = Vec::new();
    for at in 0..4 {
        more.push(
            cluster
                .worker(&format!("later-{at}"), "cam1")
                .await
                .expect("it reads"),
        );
    }

    let is_cancelled =
        |decision: &DecisionView| matches!(decision.outcome, OutcomeView::Grow { cancel: 1, .. });
    wait_decided(&cluster, "a cancelled drain", is_cancelled)
        .await
        .expect("cancelled");
    wait_for(
        "three nodes in service",
        SCALING_TIMEOUT,
        async || -> Result<()> {
            let active = in_state(&cluster, NodeState::Active).await?;
            ensure!(active.len() == 3, "{active:?}");
            Ok(())
        },
    )
    .await
    .expect("put back");

    // Any agent can show the decisions.
    let args = [
        "decisions",
        "--role",
        "distribution",
        "--last",
        "100",
        "--agent",
        &at,
    ];
    let (_, text) = mtxfleet(&token, &args).await.expect("it ends");

    // Check only the heading. Which decisions this agent still has depends on timing, and all were
    // checked above.
    for part in ["distribution: dist-", "is the orchestrator (term"] {
        assert!(text.contains(part), "{part} in\n{text}");
    }

    notes::ran(&format!(
        "orchestrated drains and a cancelled one, on {}",
        cluster.server.kind
    ));

    drop(more);
    let results = audience.finish().await.expect("the frames can be compared");
    for worker in &results.workers {
        assert!(worker.frames.is_perfect(), "{worker:#?}");
    }

    // Availability history must survive an agent restart. The test expects more observed time than
    // has passed since the restart, so the history must have come from disk.
    cluster.nodes[0].restart_agent().await.expect("it starts");
    let agent = &cluster.nodes[0].agent;
    let seen = wait_for(
        "its availability",
        TIMEOUT,
        async || -> Result<AvailabilityView> {
            let view = agent.availability().await?;
            ensure!(view.at.0 > 0, "not computed yet");
            Ok(view)
        },
    );

    let lines = seen.await.expect("reckoned").lines;
    assert!(
        lines.iter().any(|line| line.day.watched_seconds > 10),
        "the history was reset: {lines:#?}"
    );
}
