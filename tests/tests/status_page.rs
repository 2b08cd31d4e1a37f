//! Tests the status page in a browser, checking what an operator sees during a drain and a failure.

mod accessibility;
mod while_open;

use anyhow::{Context as _, Result, ensure};
use mtxfleet_tests::cluster::agent::Api;
use mtxfleet_tests::cluster::browser::{Browser, Screen};
use mtxfleet_tests::cluster::camera::CameraKind;
use mtxfleet_tests::cluster::node::Settings;
use mtxfleet_tests::cluster::operator::Listing;
use mtxfleet_tests::cluster::reader::ReconnectingReader;
use mtxfleet_tests::cluster::wait::{TIMEOUT, wait_for};
use mtxfleet_tests::cluster::worker::Worker;
use mtxfleet_tests::cluster::{self, TestCluster};
use mtxfleet_tests::notes;
use mtxfleet_wire::{DrainCommand, NodeId, OrchestratorView, Phase, Role};

const DESKTOP: Screen = Screen {
    width: 1280,
    height: 900,
    is_phone: false,
    is_dark: false,
};
const PHONE: Screen = Screen {
    width: 360,
    height: 740,
    is_phone: true,
    is_dark: false,
};

/// HTML that the page must show as text instead of interpreting it.
const HTML_INJECTION: &str = "<img src=x onerror=alert(1)>";

/// JavaScript that returns the totals that are visible without scrolling.
const TOTALS: &str = "return [...document.querySelectorAll('#parts a')]
    .filter((total) => total.getBoundingClientRect().bottom < innerHeight)
    .map(({ children }) => `${children[0].textContent} ${children[1].textContent}`);";

fn settings() -> Settings {
    Settings {
        drain: "viewer_window = \"2m\"\nviewer_cut = \"5s\"\n".to_owned(),
        plain_readers_are_viewers: true,
        ..cluster::leadership::settings()
    }
}

/// A fleet whose orchestrator is paused, in which one draining node waits for a viewer and another
/// node's MediaMTX hangs.
struct Scenario {
    _readers: (Worker, ReconnectingReader),
    cluster: TestCluster,
    /// The agent whose status page the test opens.
    at: Api,
    drained: NodeId,
    unhealthy: NodeId,
    /// What the drain waits for.
    blockers: Vec<String>,
}

impl Scenario {
    async fn start() -> Result<Self> {
        let builder = TestCluster::builder()
            .distribution(3)
            .cameras([CameraKind::H264])
            .settings(settings());
        let mut cluster = builder.start().await?;
        let at = cluster.nodes[0].agent.api.clone();

        // Pause the orchestrator, with a reason that would become an image if the page treated it
        // as HTML.
        at.pause(Role::Distribution, HTML_INJECTION).await?;
        wait_for(
            "decisions of an orchestrator",
            TIMEOUT,
            async || -> Result<()> {
                let view = at.orchestrator(Role::Distribution).await?;
                ensure!(
                    view.leader.is_some() && view.paused.is_some() && !view.decisions.is_empty(),
                    "{view:#?}"
                );
                Ok(())
            },
        )
        .await?;

        let worker = cluster.worker("anpr-1", "cam1").await?;
        wait_listed(&cluster, &at).await?;

        let draining = cluster
            .of_role(Role::Distribution)
            .next()
            .context("no node")?;
        let viewer = ReconnectingReader::start(&format!("rtsp://{}/cam1", draining.server.at.rtsp));
        wait_for("a viewer", TIMEOUT, async || {
            ensure!(viewer.receives(), "the viewer receives no frames");
            let load = draining.agent.member().await?.load.context("no load")?;
            ensure!(load.viewers == Some(1), "{load:?}");
            Ok(())
        })
        .await?;

        draining
            .agent
            .drain(&DrainCommand::default())
            .await?
            .map_err(|refused| anyhow::anyhow!("{refused:?}"))?;

        let mut blockers = Vec::new();
        wait_for(
            "a drain that waits for its viewer",
            TIMEOUT,
            async || -> Result<()> {
                let members = at.fleet().await?.members;
                let report = members
                    .into_iter()
                    .find_map(|member| member.drain)
                    .context("no node is draining")?;
                ensure!(report.phase == Phase::ViewerDraining, "{report:?}");

                // Until the agent has polled MediaMTX in this phase, the drain reports that it is
                // waiting for the poll.
                ensure!(
                    report
                        .waiting_for
                        .first()
                        .is_some_and(|why| why.contains("viewer")),
                    "{report:?}"
                );
                blockers = report.waiting_for;
                Ok(())
            },
        )
        .await?;

        let drained = draining.id.clone();

        // Freeze a server from which no other node pulls a stream, so that the viewer on the
        // draining node keeps playing.
        let frozen = cluster.nodes.last_mut().context("no node")?;
        frozen.server.process.freeze();

        let unhealthy = frozen.id.clone();
        wait_for(
            "the hung server to be reported",
            TIMEOUT,
            async || -> Result<()> {
                let health = at.health().await?;
                ensure!(
                    health
                        .problems
                        .iter()
                        .any(|problem| problem.problem == "mediamtx_away"),
                    "{health:?}"
                );
                Ok(())
            },
        )
        .await?;

        Ok(Self {
            _readers: (worker, viewer),
            cluster,
            at,
            drained,
            unhealthy,
            blockers,
        })
    }
}

/// Opens this agent's status page in a new browser.
async fn browser(cluster: &TestCluster, at: &Api, screen: Screen) -> Result<Browser> {
    let browser = Browser::open(
        "operator",
        "about:blank",
        cluster.directory(),
        &cluster.logs(),
    )
    .await?;
    open_on(&browser, at, screen).await?;
    Ok(browser)
}

/// Reloads the page and waits until it is fully rendered. The workers appear last, because the
/// agent only reads their statistics while the page is open.
async fn open_on(browser: &Browser, at: &Api, screen: Screen) -> Result<()> {
    browser.show_on(screen).await?;
    browser.go(&at.url).await?;
    wait_for(
        "the page to be rendered",
        TIMEOUT,
        async || -> Result<()> {
            let is_drawn = browser
                .run("return typeof lines === 'object' && lines.has('workers');")
                .await?;
            ensure!(is_drawn == true, "the page has not received the workers");
            Ok(())
        },
    )
    .await
}

/// Waits until the command line lists the worker, whose statistics arrive through Redis, and the
/// stream that it reads.
async fn wait_listed(cluster: &TestCluster, at: &Api) -> Result<()> {
    wait_for(
        "the worker's statistics",
        TIMEOUT,
        async || -> Result<()> {
            let listed = Listing::from_command("workers", &at.url).await?;
            let stats = listed.row("WORKER", "anpr-1")?;
            ensure!(
                stats["FRAMES"].parse::<u64>()? > 0 && stats["LEGS"] == "1",
                "{}",
                listed.text
            );

            let expected = [
                ("STREAM", "cam1"),
                ("LOST", "0"),
                ("UNPROVEN", "0"),
                ("REPLAYED", "0"),
                ("BEHIND", "-"),
            ];
            for (column, value) in expected {
                ensure!(
                    stats[column] == value,
                    "{column} is not {value}:\n{}",
                    listed.text
                );
            }

            Ok(())
        },
    )
    .await?;

    wait_for("the worker's stream", TIMEOUT, async || -> Result<()> {
        let listed = Listing::from_command("streams", &at.url).await?;
        let owned = listed.row("NODE", cluster.nodes[0].id.as_str())?;
        ensure!(
            owned["OWNER"] == owned["NODE"] && owned["FLOWING"] == "yes",
            "{}",
            listed.text
        );
        ensure!(
            owned["BITRATE"].ends_with("bit/s") && owned["AGE"].ends_with(['s', 'm']),
            "{}",
            listed.text
        );

        let read = listed
            .rows
            .iter()
            .find(|row| row["WORKERS"] == "1")
            .context("no worker reads the stream")?;
        ensure!(
            read["OWNER"] == owned["NODE"] && read["NODE"].starts_with("dist-"),
            "{}",
            listed.text
        );
        Ok(())
    })
    .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn page_shows_drains_decisions_and_problems_and_escapes_html() {
    if let Some(missing) = Browser::missing() {
        return notes::skipped("the status page in a browser", &missing);
    }
    let _turn = cluster::turn().await;
    let scene = Scenario::start().await.expect("the fleet starts");
    let before = scene
        .at
        .orchestrator(Role::Distribution)
        .await
        .expect("shown");
    let decision = &before.decisions[0];
    let reason = decision
        .reasons
        .first()
        .expect("a decision has a reason")
        .clone();
    let by = &scene
        .cluster
        .node(&decision.by)
        .expect("it exists")
        .agent
        .process;
    let log = std::fs::read_to_string(by.log_path()).expect("its log");

    // The numbers in the reason change every second, so compare only its text.
    let words = reason
        .split(|c: char| c.is_ascii_digit())
        .max_by_key(|part| part.len())
        .unwrap_or_default();
    let number = format!("number={} ", decision.number);
    let logged =
        |line: &str| line.contains("decided to ") && line.contains(words) && line.contains(&number);
    assert!(
        log.lines().any(logged),
        "{decision:?} is not in the log:\n{log}"
    );

    let browser = browser(&scene.cluster, &scene.at, DESKTOP)
        .await
        .expect("it opens");
    let page = browser
        .run("return document.documentElement.outerHTML;")
        .await
        .expect("a page");
    let page = page.as_str().expect("text");
    let shows = |what: &str| {
        assert!(
            page.contains(what),
            "the page does not show {what:?}:\n{page}"
        )
    };

    // Another orchestrator may have been elected while the page was rendered.
    let after = scene
        .at
        .orchestrator(Role::Distribution)
        .await
        .expect("shown");
    let leads = |view: &OrchestratorView| {
        let (Some(leader), Some(epoch)) = (&view.leader, view.epoch) else {
            return false;
        };
        page.contains(&format!(
            r#"Autoscaling is run by <strong class="name">{leader}</strong>, term {epoch}"#
        ))
    };

    assert!(
        leads(&before) || leads(&after),
        "the page does not show the orchestrator:\n{page}"
    );

    // The draining node has no workers left, and one viewer.
    let cell = |name: &str, count: u32| {
        format!(r#"<td class="number" role="cell" data-label="{name}">{count}</td>"#)
    };
    shows(&format!(
        "draining</span></td>{}{}",
        cell("Workers", 0),
        cell("Viewers", 1)
    ));
    shows(r#"<li class="now" aria-current="step">4 viewer draining</li>"#);
    shows(&format!(
        r#"<strong class="name">{}</strong>"#,
        scene.drained
    ));

    // The numbers in the text that says what the drain is waiting for change every second, so
    // compare only its words.
    shows(
        scene.blockers[0]
            .trim_start_matches(|c: char| c.is_ascii_digit())
            .split(|c: char| c.is_ascii_digit())
            .next()
            .expect("words"),
    );
    shows(
        &reason
            .replace('&', "&amp;")
            .replace('<', "&lt;")
            .replace('>', "&gt;"),
    );
    shows(&format!(
        r#"Affects <strong class="name">{}</strong>"#,
        scene.unhealthy
    ));
    shows("<b>MediaMTX is not responding.</b>");
    shows("systemctl restart mediamtx");
    shows(r#"<span class="name">anpr-1</span>"#);
    shows("&lt;img src=x onerror=alert(1)&gt;");

    assert!(
        !page.contains("<img"),
        "the pause reason was not escaped:\n{page}"
    );

    let totals = browser.run(TOTALS).await.expect("totals");
    assert_eq!(
        totals,
        serde_json::json!(["Cameras 1", "Viewers 1", "AI workers 1", "Nodes 4"])
    );

    // The open page is served by a different node than the draining one. It must still show the
    // drain's result.
    let draining = &scene.cluster.node(&scene.drained).expect("it exists").agent;
    draining
        .undrain()
        .await
        .expect("it responds")
        .expect("the drain is cancelled");
    wait_for(
        "the finished drain to be listed",
        TIMEOUT,
        async || -> Result<()> {
            let listed = browser
                .run("return document.getElementById('drains').innerText;")
                .await?;
            let expected = format!("The drain of {} was cancelled after", scene.drained);
            ensure!(
                listed.as_str().is_some_and(|text| text.contains(&expected)),
                "{listed}"
            );
            Ok(())
        },
    )
    .await
    .expect("listed");

    notes::ran("the status page in chromium, during and after a drain");
}
