//! Tests the status page while it stays open: its CPU cost for the agent, how quickly it shows a
//! change, and that updates keep the user's focus and selection.

use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use mtxfleet_tests::cluster::agent::{Agent, client};
use mtxfleet_tests::cluster::browser::Browser;
use mtxfleet_tests::cluster::camera::CameraKind;
use mtxfleet_tests::cluster::process::cpu_seconds;
use mtxfleet_tests::cluster::wait::{TIMEOUT, wait_for};
use mtxfleet_tests::cluster::{self, TestCluster, drain};
use mtxfleet_tests::notes;
use serde_json::json;

use super::{DESKTOP, browser, settings};

/// The delay between a response and the next request, as in `page.js`.
const PAUSE: Duration = Duration::from_millis(250);
/// The number of pages that are open at once.
const PAGES: usize = 100;
/// How long the pages stay open.
const OPEN_FOR: Duration = Duration::from_secs(10);
/// The share of a core that the open pages may cost an unoptimised agent.
const MAX_CPU_SHARE: f64 = 0.2;
/// The longest time from a command until the page shows its effect.
const MAX_UPDATE_DELAY: Duration = Duration::from_secs(1);
/// The number of changes that are timed. Each is made at a different point in the page's polling
/// cycle.
const CHANGES: u32 = 8;
const DRAIN_TIMEOUT: Duration = Duration::from_secs(60);
/// The longest time that rendering a large fleet may take. Typed input does not appear while the
/// page renders.
const MAX_RENDER_TIME: Duration = Duration::from_millis(500);

/// JavaScript that types into a field and selects a node's name, as a user would.
const TYPE_AND_SELECT: &str = "
    const field = document.querySelector('#streams input');
    field.focus();
    field.value = 'cam';
    field.dispatchEvent(new Event('input'));
    const names = [...document.querySelectorAll('#distribution .nodes .name')];
    getSelection().selectAllChildren(names.find((name) => name.textContent === 'dist-1'));
";
/// JavaScript that returns the focused field's text, the selection and the order of the nodes.
const READ_STATE: &str = "return {
    focus: document.activeElement.value,
    selected: getSelection().toString(),
    nodes: [...document.querySelectorAll('#distribution .nodes .name')].map((name) => name.textContent),
};";

/// JavaScript that clones this fleet's data into 100 nodes and 2,000 streams, renders them twice
/// with different metrics, and returns the longer time in milliseconds.
const RENDER_LARGE_FLEET: &str = "
    const like = (kind) => lines.get([...lines.keys()].find((key) => key.startsWith(kind)));
    const [node, stream] = ['node/dist-', 'stream/'].map(like);
    return Math.max(...[1, 2].map((turn) => {
        for (let n = 0; n < 100; n += 1) {
            lines.set(`node/large-${n}`, node);
            lines.set(`figures/large-${n}`, [0, n, turn, 0, 1e6 * turn, 40, 50, 1e9, 0]);
        }
        for (let n = 0; n < 2000; n += 1) lines.set(`stream/camera-${n}`, { ...stream, bitrate: 1e6 * turn });
        orders.clear();
        const begun = performance.now();
        draw();
        return performance.now() - begun;
    }));
";

async fn fleet() -> Result<TestCluster> {
    TestCluster::builder()
        .distribution(3)
        .cameras([CameraKind::H264])
        .settings(settings())
        .start()
        .await
}

/// Polls the agent as an open page does, for `OPEN_FOR`.
async fn keep_open(url: &str) -> Result<()> {
    let begun = Instant::now();
    let mut since = String::new();
    while begun.elapsed() < OPEN_FOR {
        let answer = client()
            .get(format!("{url}/page.json?since={since}"))
            .send()
            .await?
            .error_for_status()?;
        let answer: serde_json::Value = serde_json::from_str(&answer.text().await?)?;
        answer["since"]
            .as_str()
            .context("no version")?
            .clone_into(&mut since);
        tokio::time::sleep(PAUSE).await;
    }

    Ok(())
}

/// Returns the share of a core that the agent uses while `pages` pages are open.
async fn cost(agent: &Agent, pages: usize) -> Result<f64> {
    let before = cpu_seconds(agent.process.pid())?;
    let begun = Instant::now();
    let polling = futures::future::try_join_all((0..pages).map(|_| keep_open(&agent.api.url)));
    let (polled, ()) = tokio::join!(polling, tokio::time::sleep(OPEN_FOR));
    polled?;
    Ok((cpu_seconds(agent.process.pid())? - before) / begun.elapsed().as_secs_f64())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn hundred_open_pages_cost_the_agent_little_cpu() {
    let _turn = cluster::turn().await;
    let cluster = fleet().await.expect("the fleet starts");
    let agent = &cluster.nodes[0].agent;
    let alone = cost(agent, 0).await.expect("it runs");
    let watched = cost(agent, PAGES).await.expect("it answers");
    assert!(
        watched - alone < MAX_CPU_SHARE,
        "{alone:.3} of a core, and {watched:.3} with {PAGES} pages open"
    );

    notes::ran(&format!(
        "{PAGES} open status pages: the agent uses {watched:.3} of a core, and {alone:.3} \
         without them"
    ));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn page_updates_within_a_second_and_keeps_focus_and_selection() {
    if let Some(missing) = Browser::missing() {
        return notes::skipped("changes on the status page", &missing);
    }
    let _turn = cluster::turn_alone().await;
    let cluster = fleet().await.expect("the fleet starts");
    let agent = &cluster.nodes[0].agent;
    let browser = browser(&cluster, &agent.api, DESKTOP)
        .await
        .expect("it opens");
    let first_camera = "return document.querySelector('#streams tbody tr').getBoundingClientRect().bottom < \
         innerHeight;";
    assert_eq!(
        browser.run(first_camera).await.expect("a camera"),
        true,
        "the camera table is below the fold"
    );

    browser.run(TYPE_AND_SELECT).await.expect("done");

    let mut longest = Duration::ZERO;
    for change in 1..=CHANGES {
        let protects = change % 2 == 1;
        tokio::time::sleep(PAUSE * change / CHANGES).await;
        let ordered = Instant::now();
        agent.protect(protects).await.expect("done");
        wait_for(
            "the page to show the node's new protection state",
            TIMEOUT,
            async || {
                let shown = browser
                    .run("return document.querySelector('#ingestion .nodes').innerText;")
                    .await?;
                ensure!(
                    shown
                        .as_str()
                        .is_some_and(|text| text.contains("protected") == protects),
                    "{shown}"
                );
                Ok(())
            },
        )
        .await
        .expect("shown");

        longest = longest.max(ordered.elapsed());
    }

    assert!(
        longest < MAX_UPDATE_DELAY,
        "a change took {longest:?} to appear"
    );

    notes::ran(&format!(
        "the status page shows {CHANGES} changes, the slowest after {:.2} s",
        longest.as_secs_f64()
    ));

    // Draining moves the node whose name is selected from the first row to the last.
    drain::run(&cluster.nodes[1].agent, "test", DRAIN_TIMEOUT, |_| {})
        .await
        .expect("drained");
    wait_for("the drained node to be the last", TIMEOUT, async || {
        let seen = browser.run(READ_STATE).await?;
        ensure!(
            seen["nodes"] == json!(["dist-2", "dist-3", "dist-1"]),
            "{seen}"
        );
        ensure!(
            seen["focus"] == "cam" && seen["selected"] == "dist-1",
            "{seen}"
        );
        Ok(())
    })
    .await
    .expect("focus and selection are unchanged");

    let drawn = browser
        .run(RENDER_LARGE_FLEET)
        .await
        .expect("drawn")
        .as_f64()
        .expect("milliseconds");
    assert!(
        drawn < MAX_RENDER_TIME.as_secs_f64() * 1e3,
        "rendering a large fleet took {drawn:.0} ms"
    );

    notes::ran(&format!(
        "the status page renders 100 nodes and 2,000 streams in {drawn:.0} ms"
    ));
}
