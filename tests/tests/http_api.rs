//! Runs schemathesis against the HTTP API of an agent that has a camera. It sends valid and invalid
//! requests to every route in the OpenAPI document.

use std::path::Path;

use anyhow::{Context as _, Result, ensure};
use mtxfleet_tests::cluster::agent::{Agent, client};
use mtxfleet_tests::cluster::camera::CameraKind;
use mtxfleet_tests::cluster::python::Python;
use mtxfleet_tests::cluster::wait::{TIMEOUT, wait_for};
use mtxfleet_tests::cluster::{self, TestCluster};
use mtxfleet_tests::notes;
use mtxfleet_wire::RecordingsView;

/// The version is pinned, because newer versions add checks.
const SCHEMATHESIS: &str = "schemathesis==4.32.5";
/// The schemathesis arguments that exclude two routes from testing. The event stream never ends,
/// and `/readyz` correctly returns 503 when the node is not ready.
const LEFT_OUT: [&str; 4] = ["--exclude-path", "/v1/events", "--exclude-path", "/readyz"];
/// The schemathesis arguments that select the recording and playback routes, which are tested again
/// with the parameters of an existing recording.
const RECORDINGS: [&str; 2] = ["--include-path-regex", "^/v1/(recordings|playback)/"];

async fn finds_nothing(
    python: &Python,
    agent: &Agent,
    directory: &Path,
    options: &[&str],
) -> Result<()> {
    let document = agent.url() + "/v1/openapi.json";
    let authorization = format!("Authorization: Bearer {}", agent.token());
    let fixed = [
        "run",
        &document,
        "--header",
        &authorization,
        "--seed",
        "1",
        "--max-examples",
        "30",
    ];

    // Use a long timeout, because the machine may be busy.
    let settings = [
        "--request-timeout",
        "20",
        "--continue-on-failure",
        "--no-color",
    ];
    python
        .run(
            "schemathesis",
            &[&fixed[..], &settings, options].concat(),
            directory,
        )
        .await?;

    Ok(())
}

/// Writes a schemathesis configuration that names a stream and a time for which a recording exists.
async fn name_a_recording(agent: &Agent, directory: &Path) -> Result<()> {
    let url = agent.url() + "/v1/recordings/cam1";
    wait_for("a recording", TIMEOUT, async || -> Result<()> {
        let answer = client()
            .get(&url)
            .bearer_auth(agent.token())
            .send()
            .await?
            .error_for_status()?;
        let view: RecordingsView = serde_json::from_str(&answer.text().await?)?;
        let span = view.spans.first().context("none yet")?;
        ensure!(span.seconds > 2.0, "{span:?}");

        let start = jiff::Timestamp::from_millisecond(span.start.0.cast_signed())?;
        let parameters =
            format!("[parameters]\n\"path.stream\" = \"cam1\"\n\"query.start\" = \"{start}\"\n");
        Ok(std::fs::write(
            directory.join("schemathesis.toml"),
            parameters,
        )?)
    })
    .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn schemathesis_finds_nothing_wrong_with_the_http_api() {
    let _turn = cluster::turn().await;
    let directory = tempfile::tempdir().expect("a temporary directory");
    let directory = directory.path();
    let python = match Python::install(&[SCHEMATHESIS], directory).await {
        Ok(python) => python,
        Err(error) => {
            // If pip failed, its last line gives the reason.
            let why = format!("{error:#}");
            return notes::skipped(
                "the HTTP API under schemathesis",
                why.lines().next_back().unwrap_or_default(),
            );
        }
    };

    let cluster = TestCluster::builder()
        .distribution(1)
        .cameras([CameraKind::H264])
        .start()
        .await
        .expect("the fleet starts");
    let agent = &cluster.nodes[0].agent;
    name_a_recording(agent, directory)
        .await
        .expect("it records");
    finds_nothing(&python, agent, directory, &RECORDINGS)
        .await
        .expect("nothing");
    std::fs::remove_file(directory.join("schemathesis.toml")).expect("it was there");
    finds_nothing(&python, agent, directory, &LEFT_OUT)
        .await
        .expect("nothing");
    notes::ran(&format!("the HTTP API under {SCHEMATHESIS}"));
}
