//! Scrapes the agents with a real Prometheus during a drain and a camera failure. Every dashboard
//! query must return data, and the alerts for both events must fire.

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use mtxfleet_tests::cluster::address::Loopback;
use mtxfleet_tests::cluster::agent::client;
use mtxfleet_tests::cluster::camera::CameraKind;
use mtxfleet_tests::cluster::node::Settings;
use mtxfleet_tests::cluster::process::{Process, ProcessSpec};
use mtxfleet_tests::cluster::wait::{TIMEOUT, wait_for};
use mtxfleet_tests::cluster::worker_process::WorkerProcess;
use mtxfleet_tests::cluster::{self, TestCluster, drain, programs};
use mtxfleet_tests::notes;
use mtxfleet_wire::LegEnd;
use serde::Deserialize;
use serde_json::{Value, json};

const RULES: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../docs/ref/alerts.yml");
/// The promtool test cases for the alert rules.
const CASES: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/data/alerts.yml");
const DASHBOARD: &str = include_str!("../../docs/ref/dashboard.json");

/// The timeout for the drain in this test, which disconnects a hung worker after 5 s.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(60);

struct Prometheus {
    process: Process,
    url: String,
}

/// One series of an instant query.
#[derive(Debug, Deserialize)]
struct Series {
    /// The timestamp, and the value as text.
    value: (f64, String),
}

#[derive(Debug, Deserialize)]
struct Alert {
    labels: Value,
    annotations: Value,
    state: String,
}

impl Prometheus {
    /// Starts Prometheus, which scrapes every agent once per second.
    async fn start(cluster: &TestCluster) -> Result<Self> {
        let agents: Vec<String> = cluster
            .nodes
            .iter()
            .map(|node| node.agent.http.to_string())
            .collect();
        let job = json!({ "job_name": "mtxfleet", "static_configs": [{ "targets": agents }] });
        let times = json!({ "scrape_interval": "1s", "evaluation_interval": "1s" });
        let config = cluster.directory().join("prometheus.yml");

        // JSON is valid YAML.
        std::fs::write(
            &config,
            json!({ "global": times, "rule_files": [RULES], "scrape_configs": [job] }).to_string(),
        )?;

        let listen = Loopback::next().port()?;
        let spec = ProcessSpec::new("prometheus", programs::find("prometheus")?).args([
            format!("--config.file={}", config.display()),
            format!(
                "--storage.tsdb.path={}",
                cluster.directory().join("prometheus").display()
            ),
            format!("--web.listen-address={listen}"),
        ]);
        let mut prometheus = Self {
            process: spec.start(&cluster.logs())?,
            url: format!("http://{listen}"),
        };

        wait_for(
            "Prometheus to scrape every agent twice",
            TIMEOUT,
            async || -> Result<()> {
                prometheus.process.check_alive()?;
                let scraped = prometheus
                    .query("sum_over_time(up{job=\"mtxfleet\"}[1m]) > 1")
                    .await?;
                ensure!(scraped.len() == agents.len(), "{scraped:?}");
                Ok(())
            },
        )
        .await?;

        Ok(prometheus)
    }

    async fn get(&self, what: &str, query: &[(&str, &str)]) -> Result<Value> {
        let answer = client()
            .get(format!("{}/api/v1/{what}", self.url))
            .query(query)
            .send()
            .await?;
        let mut answer: Value = answer.json().await?;
        ensure!(answer["status"] == "success", "{answer}");
        Ok(answer["data"].take())
    }

    async fn query(&self, expression: &str) -> Result<Vec<Series>> {
        let mut data = self
            .get("query", &[("query", expression)])
            .await
            .with_context(|| expression.to_owned())?;
        Ok(serde_json::from_value(data["result"].take())?)
    }

    async fn alerts(&self) -> Result<Vec<Alert>> {
        Ok(serde_json::from_value(
            self.get("alerts", &[]).await?["alerts"].take(),
        )?)
    }
}

/// Checks that every panel's queries return finite values.
async fn check_dashboard_has_data(prometheus: &Prometheus) -> Result<()> {
    let dashboard: Value = serde_json::from_str(DASHBOARD)?;
    let fleets = prometheus.get("label/cluster/values", &[]).await?;
    let fleet = fleets[0].as_str().context("no fleet")?;
    let panels = dashboard["panels"].as_array().context("no panels")?;
    for target in panels
        .iter()
        .flat_map(|panel| panel["targets"].as_array())
        .flatten()
    {
        let expression = target["expr"]
            .as_str()
            .context("no query")?
            .replace("$fleet", fleet);
        let found = prometheus.query(&expression).await?;
        let is_finite = |series: &Series| series.value.1.parse().is_ok_and(f64::is_finite);
        ensure!(found.iter().any(is_finite), "{expression} gives {found:?}");
    }

    Ok(())
}

/// Kills a camera, and drains a node on which a frozen worker is reading.
async fn cause_alerts(cluster: &mut TestCluster) -> Result<()> {
    cluster.nodes[0].agent.wait_known("cam2").await?;
    let mut worker = WorkerProcess::start(cluster, "anpr-1", "cam1", None, true)?;
    let mut reads_at = None;
    wait_for("where the worker reads", TIMEOUT, async || {
        reads_at = cluster.legs_of("cam1").await?.pop();
        ensure!(reads_at.is_some(), "nowhere");
        Ok(())
    })
    .await?;

    let (node, _) = reads_at.context("it is not known")?;
    worker.process.freeze();
    cluster.cameras[1].process.kill();
    let record = drain::run(&cluster.node(&node)?.agent, "test", DRAIN_TIMEOUT, |_| {}).await?;
    ensure!(
        matches!(&record.legs[..], [leg] if leg.how == LegEnd::Disconnected),
        "{record:#?}"
    );
    Ok(())
}

#[test]
fn alert_rules_pass_their_promtool_tests() {
    let promtool = match programs::find("promtool") {
        Ok(promtool) => promtool,
        Err(missing) => {
            return notes::skipped("alerts on series", &format!("{missing} prometheus"));
        }
    };
    let tried = std::process::Command::new(promtool)
        .args(["test", "rules", CASES])
        .output()
        .expect("it runs");
    assert!(tried.status.success(), "{tried:?}");

    let [rules, cases] =
        [RULES, CASES].map(|file| std::fs::read_to_string(file).expect("readable"));
    for alert in rules
        .lines()
        .filter_map(|line| line.trim().strip_prefix("- alert: "))
    {
        assert!(
            cases.contains(&format!("alertname=\"{alert}\"")),
            "{alert} has no test case"
        );
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn dashboard_has_data_and_alerts_fire_for_a_lost_camera_and_a_cut_worker() {
    let promtool = match programs::find("prometheus").and_then(|_| programs::find("promtool")) {
        Ok(promtool) => promtool,
        Err(missing) => {
            return notes::skipped(
                "dashboard and alerts in Prometheus",
                &format!("{missing} prometheus"),
            );
        }
    };
    let checked = std::process::Command::new(promtool)
        .args(["check", "rules", RULES])
        .output()
        .expect("it runs");

    assert!(
        checked.status.success(),
        "{}",
        String::from_utf8_lossy(&checked.stderr)
    );

    let _turn = cluster::turn().await;
    // Enable an orchestrator, because the dashboard also shows the desired cluster size.
    let settings = Settings {
        drain: "worker_deadline = \"5s\"\n".to_owned(),
        ..cluster::leadership::settings()
    };
    let builder = TestCluster::builder()
        .cameras([CameraKind::H264; 2])
        .settings(settings);
    let mut cluster = builder.start().await.expect("the fleet starts");
    let prometheus = Prometheus::start(&cluster).await.expect("it asks");
    cause_alerts(&mut cluster).await.expect("a drain");

    let expected = BTreeSet::from(["MtxfleetCameraLost", "MtxfleetDrainCutWorkers"]);
    wait_for("both alerts", TIMEOUT, async || {
        let alerts = prometheus.alerts().await?;
        let firing = alerts.iter().filter(|alert| alert.state == "firing");
        let names: BTreeSet<&str> = firing
            .filter_map(|alert| alert.labels["alertname"].as_str())
            .collect();
        ensure!(names.is_superset(&expected), "{alerts:#?}");

        let mentions = |what: &str| {
            alerts
                .iter()
                .any(|alert| alert.annotations.to_string().contains(what))
        };
        ensure!(
            mentions("camera_gone: 1") && mentions("runbook.md#camera_gone"),
            "{alerts:#?}"
        );
        Ok(())
    })
    .await
    .expect("they fire");

    check_dashboard_has_data(&prometheus)
        .await
        .expect("figures");
    notes::ran("every query of the dashboard and two alerts in Prometheus");
}
