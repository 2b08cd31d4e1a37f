//! A node that `mtxfleet init` set up imports a server's configuration, loses its state or its
//! whole machine, and gets its settings back from a backup or from Redis.

use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, ensure};
use mtxfleet_tests::cluster::address::Loopback;
use mtxfleet_tests::cluster::process::{Process, ProcessSpec};
use mtxfleet_tests::cluster::redis::{Persistence, Redis};
use mtxfleet_tests::cluster::wait::{TIMEOUT, wait_for};
use mtxfleet_tests::cluster::{self, operator, programs};
use mtxfleet_tests::server_binary;

const OLD_SERVER: &str = "authInternalUsers:\n- {user: guard, pass: nightshift, permissions: [{action: read}]}\n\
    pathDefaults: {record: yes, recordDeleteAfter: 7d, recordPath: 'old/%path_%s'}\npaths:\n  gate: {source: 'rtsp://127.0.0.1:1/a'}\n";

struct Node {
    directory: PathBuf,
    url: String,
    agent: Process,
    _server: Process,
}

impl Node {
    async fn start(directory: &Path, flags: &[&str]) -> Result<Self> {
        let mut loopback = Loopback::next();
        let server = server_binary::find_mock()?;
        let path = |file: &str| directory.join(file).display().to_string();
        let rtsp = loopback.port()?;
        let http = loopback.port()?;
        let mut keys = vec![
            format!("node.state_dir={}", path("state")),
            format!("mediamtx.recording_dir={}", path("recordings")),
            format!("mediamtx.program={}", server.path.display()),
            format!("mediamtx.rtsp={rtsp}"),
            format!("mediamtx.rtsp_listen={rtsp}"),
            format!("http.listen={http}"),
        ];

        for key in [
            "gossip.listen",
            "mediamtx.rtsps",
            "resolver.listen",
            "balancer.haproxy.agent_check",
        ] {
            keys.push(format!("{key}={}", loopback.port()?));
        }

        for key in ["api", "metrics", "playback"] {
            keys.push(format!("mediamtx.{key}=http://{}", loopback.port()?));
        }
        let address = loopback.ip().to_string();
        let config_dir = path("");
        let mut init = vec![
            "init",
            "--role",
            "ingestion",
            "--advertise",
            &address,
            "--directory",
            &config_dir,
        ];

        init.extend(
            keys.iter()
                .flat_map(|key| ["--set", key])
                .chain(flags.iter().copied()),
        );

        let (succeeded, output) = operator::mtxfleet("", &init).await?;
        ensure!(succeeded, "{output}");
        let agent = ProcessSpec::new("agent", programs::of_workspace("mtxfleet")?).args([
            "agent",
            "--config",
            &path("agent.toml"),
        ]);
        let node = Self {
            directory: directory.to_owned(),
            url: format!("http://{http}"),
            _server: ProcessSpec::new("server", &server.path)
                .args([path("mediamtx.yml")])
                .start(directory)?,
            agent: agent.start(directory)?,
        };

        node.wait_for_output(&["settings", "history"], "mtxfleet init")
            .await?;
        Ok(node)
    }

    fn path(&self, file: &str) -> String {
        self.directory.join(file).display().to_string()
    }

    /// Returns whether the command succeeded, and its output.
    async fn run(&self, args: &[&str]) -> Result<(bool, String)> {
        operator::mtxfleet(
            "",
            &[
                args,
                &[
                    "--agent",
                    &self.url,
                    "--token-file",
                    &self.path("http.token"),
                ],
            ]
            .concat(),
        )
        .await
    }

    async fn output(&self, args: &[&str]) -> Result<String> {
        let (succeeded, output) = self.run(args).await?;
        ensure!(succeeded, "{args:?}: {output}");
        Ok(output)
    }

    async fn wait_for_output(&self, args: &[&str], part: &str) -> Result<()> {
        wait_for(
            format!("{args:?} to print {part:?}"),
            TIMEOUT,
            async || -> Result<()> {
                let (_, output) = self.run(args).await?;
                ensure!(output.contains(part), "{output}");
                Ok(())
            },
        )
        .await
    }

    /// Returns the settings without the line that names their version.
    async fn settings(&self) -> Result<String> {
        Ok(self
            .output(&["settings", "show", "--secrets"])
            .await?
            .split_once('\n')
            .context("no version line")?
            .1
            .to_owned())
    }

    fn lose_state(&mut self) -> Result<()> {
        self.agent.kill();
        std::fs::remove_dir_all(self.directory.join("state"))?;
        self.agent.restart()
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn imported_settings_come_back_from_a_backup() -> Result<()> {
    let _turn = cluster::turn().await;
    let root = tempfile::tempdir()?;
    let path = |file: &str| root.path().join(file).display().to_string();
    let mut node = Node::start(&root.path().join("first"), &[]).await?;
    let config = node.path("agent.toml");
    let backup = path("backup");
    std::fs::write(path("mediamtx.yml"), OLD_SERVER)?;

    let recorded = std::fs::metadata(path("mediamtx.yml"))?
        .modified()?
        .duration_since(std::time::UNIX_EPOCH)?
        .as_secs();
    std::fs::create_dir(path("old"))?;

    for age_in_days in [1, 8] {
        std::fs::write(
            path(&format!("old/gate_{}.mp4", recorded - age_in_days * 86_400)),
            "video",
        )?;
    }

    let import = [
        "import",
        &path("mediamtx.yml"),
        "--config",
        &config,
        "--yes",
    ];
    let (succeeded, output) = node.run(&import[..4]).await?;
    ensure!(
        !succeeded && output.contains("--yes"),
        "it must ask first: {output}"
    );
    ensure!(
        node.output(&import)
            .await?
            .contains("Linked 1 old recording file.")
    );
    ensure!(node.output(&import).await?.contains("nothing to change"));
    ensure!(
        node.output(&["settings", "history"])
            .await?
            .matches("imported")
            .count()
            == 1
    );

    let settings = node.settings().await?;
    node.output(&["backup", &backup, "--config", &config])
        .await?;

    node.lose_state()?;
    node.wait_for_output(&["status"], "mtxfleet restore")
        .await?;
    ensure!(!node.run(&["status", "--check"]).await?.0);
    ensure!(
        !node.run(&["backup", &backup]).await?.0,
        "an empty backup must not replace the good one"
    );

    node.output(&["restore", &backup, "--yes"]).await?;
    ensure!(node.settings().await? == settings);
    ensure!(
        !node.run(&["backup", &backup]).await?.0,
        "a backup without the cluster key must not replace the good one"
    );

    let key = std::fs::read(node.path("cluster.key"))?;
    drop(node);
    let node = Node::start(&root.path().join("second"), &["--from", &backup]).await?;
    ensure!(node.settings().await? == settings && std::fs::read(node.path("cluster.key"))? == key);

    node.output(&["camera", "remove", "gate"]).await?;
    let mut node = node;
    node.lose_state()?;
    node.wait_for_output(&["user", "add", "anna", "--watch", "*"], "anna may watch")
        .await?;
    node.output(&["user", "list"])
        .await
        .context("starting over must not revoke the token")?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn settings_come_back_from_redis() -> Result<()> {
    let _turn = cluster::turn().await;
    let root = tempfile::tempdir()?;
    let redis = Redis::start(
        &mut Loopback::next(),
        Persistence::Nothing,
        root.path(),
        root.path(),
    )
    .await?;
    let mut node = Node::start(
        &root.path().join("node"),
        &["--set", &format!("registry.url={}", redis.url())],
    )
    .await?;

    wait_for("the copy in Redis", TIMEOUT, async || -> Result<()> {
        let copies: usize = redis::cmd("HLEN")
            .arg("mtxfleet:{fleet}:settings")
            .query_async(&mut redis.connect().await?)
            .await?;
        ensure!(copies == 1);
        Ok(())
    })
    .await?;
    node.lose_state()?;
    node.wait_for_output(&["user", "list"], "viewer").await
}
