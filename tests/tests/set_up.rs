//! Tests a fleet that `mtxfleet init` sets up, from empty directories to a drain, without editing
//! any file. Because all nodes run on one machine, `--set` gives them separate ports. Discovery,
//! secrets and the MediaMTX configuration are left to `init`.

use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context as _, Result, bail, ensure};
use mtxfleet_ai_client::StreamConfig;
use mtxfleet_tests::cluster::address::Loopback;
use mtxfleet_tests::cluster::agent::client;
use mtxfleet_tests::cluster::camera::{Camera, CameraKind};
use mtxfleet_tests::cluster::process::{Process, ProcessSpec};
use mtxfleet_tests::cluster::wait::{TIMEOUT, wait_for};
use mtxfleet_tests::cluster::worker::Worker;
use mtxfleet_tests::cluster::{self, programs};
use mtxfleet_tests::server_binary::{self, ServerBinary};
use mtxfleet_wire::MemberView;

/// The number of frames that a worker must receive between two events. It is more than one GOP.
const SETTLE_FRAMES: usize = 60;

pub struct Fleet {
    program: PathBuf,
    dir: PathBuf,
    nodes: Vec<Node>,
    /// The credentials that `init` printed for a camera and for a viewer, as `name:password`.
    credentials: Vec<String>,
}

struct Node {
    /// The directory with the node's files.
    dir: PathBuf,
    rtsp: String,
    http: String,
    agent: Process,
    _server: Process,
}

impl Fleet {
    /// Sets up one ingestion node and two distribution nodes, each in its own subdirectory of
    /// `dir`.
    pub async fn set_up(program: &Path, server: &ServerBinary, dir: &Path) -> Result<Self> {
        let (nodes, credentials) = Default::default();
        let mut fleet = Self {
            program: program.to_owned(),
            dir: dir.to_owned(),
            nodes,
            credentials,
        };
        for (name, role) in [
            ("ingest-1", "ingestion"),
            ("dist-1", "distribution"),
            ("dist-2", "distribution"),
        ] {
            let node = fleet
                .add(name, role, server)
                .with_context(|| format!("cannot set up {name}"))?;
            fleet.nodes.push(node);
        }

        fleet.wait_in_service().await?;
        Ok(fleet)
    }

    async fn wait_in_service(&self) -> Result<()> {
        wait_for("three nodes in service", TIMEOUT, async || -> Result<()> {
            let shown = self.run(&["status", "--nodes"])?;
            ensure!(shown.matches(" active").count() == 3, "{shown}");
            Ok(())
        })
        .await
    }

    /// Changes each node's files and restarts its agent, one node at a time, as an operator would.
    pub async fn change(&mut self, change: impl Fn(&Path) -> Result<()>) -> Result<()> {
        for number in 0..self.nodes.len() {
            let node = &mut self.nodes[number];
            change(&node.dir)?;
            node.agent.restart()?;
            let ready = format!("{}/readyz", node.http);
            wait_for(&ready, TIMEOUT, async || {
                client().get(&ready).send().await?.error_for_status()
            })
            .await?;
            self.wait_in_service().await?;
        }
        Ok(())
    }

    /// Returns each node's `mediamtx.yml`, starting with the ingestion node's.
    pub fn server_files(&self) -> Result<Vec<String>> {
        self.nodes
            .iter()
            .map(|node| Ok(std::fs::read_to_string(node.dir.join("mediamtx.yml"))?))
            .collect()
    }

    fn add(&mut self, name: &str, role: &str, server: &ServerBinary) -> Result<Node> {
        let mut loopback = Loopback::next();
        let ip = loopback.ip();
        let directory = self.dir.join(name);
        let at = |file: &str| directory.join(file).display().to_string();
        let rtsp = loopback.port()?;
        let http = loopback.port()?;
        let mut settings = vec![
            format!("node.id={name}"),
            format!("node.state_dir={}", at("state")),
            format!("mediamtx.rtsp={rtsp}"),
            format!("http.listen={http}"),
            "cluster.min_distribution=1".to_owned(),
            // By default, MediaMTX would listen on all interfaces.
            format!("mediamtx.rtsp_listen={rtsp}"),
            "mediamtx.own_settings=own.yml".to_owned(),
            format!("mediamtx.program={}", server.path.display()),
        ];

        std::fs::create_dir_all(&directory)?;
        std::fs::write(at("own.yml"), "# Settings of our own.\n")?;
        for key in [
            "gossip.listen",
            "mediamtx.rtsps",
            "resolver.listen",
            "balancer.haproxy.agent_check",
        ] {
            settings.push(format!("{key}={}", loopback.port()?));
        }

        for key in ["api", "metrics", "playback"] {
            settings.push(format!("mediamtx.{key}=http://{}", loopback.port()?));
        }
        if role == "ingestion" {
            settings.push(format!("mediamtx.recording_dir={}", at("recordings")));
        }

        let mut command = Command::new(&self.program);
        command
            .args(["init", "--role", role, "--advertise", &ip.to_string()])
            .arg("--directory")
            .arg(&directory);
        command.args(settings.iter().flat_map(|setting| ["--set", setting]));
        if !self.nodes.is_empty() {
            let invitation = self.dir.join("invitation.toml");
            let config = self.dir.join("ingest-1/agent.toml").display().to_string();
            std::fs::write(
                &invitation,
                output(Command::new(&self.program).args(["invite", "--config", &config]))?,
            )?;
            command.arg("--from").arg(invitation);
        }

        let printed = output(&mut command)?;
        let urls = printed
            .split_whitespace()
            .filter_map(|word| word.strip_prefix("rtsp://")?.split_once('@'));
        self.credentials
            .extend(urls.map(|(userinfo, _)| userinfo.to_owned()));
        output(Command::new(&self.program).args(["check-config", &at("agent.toml")]))?;

        let [config, file] = [at("agent.toml"), at("mediamtx.yml")];
        Ok(Node {
            _server: ProcessSpec::new(format!("{name}-server"), &server.path)
                .args([file])
                .start(&self.dir)?,
            agent: ProcessSpec::new(name, &self.program)
                .args(["agent", "--config", &config])
                .start(&self.dir)?,
            dir: directory,
            rtsp: rtsp.to_string(),
            http: format!("http://{http}"),
        })
    }

    /// Runs a command with an explicit agent URL and token file.
    pub fn run(&self, args: &[&str]) -> Result<String> {
        let token = self.dir.join("ingest-1/http.token").display().to_string();
        let mut command = Command::new(&self.program);
        output(
            command
                .args(args)
                .args(["--agent", &self.nodes[0].http, "--token-file", &token]),
        )
    }

    /// Returns the configuration for a worker of this fleet.
    pub fn worker(&self, stream: &str, worker: &str) -> StreamConfig {
        let agents = self.nodes.iter().map(|node| node.http.clone()).collect();
        let url = format!("rtsp://{}@{}", self.credentials[1], self.nodes[1].rtsp);
        StreamConfig {
            agents,
            ..StreamConfig::new(stream, worker, url, "fleet")
        }
    }

    pub fn camera(&self) -> Result<Camera> {
        let to = format!("{}@{}", self.credentials[0], self.nodes[0].rtsp);
        Camera::start("cam1", CameraKind::H264, &to, &self.dir)
    }

    /// Starts a publishing camera and a worker that reads it from `dist-1`.
    pub async fn start_camera_and_worker(&self) -> Result<(Camera, Worker)> {
        let camera = self.camera()?;
        wait_for(
            "the camera to be listed",
            TIMEOUT,
            async || -> Result<()> {
                let shown = self.run(&["streams", "--nodes"])?;
                ensure!(shown.contains("cam1"), "{shown}");
                Ok(())
            },
        )
        .await?;

        // On a node that has just joined, MediaMTX learns the fleet's users a moment later.
        let worker = wait_for("the worker", TIMEOUT, async || {
            Worker::open(self.worker("cam1", "worker-1")).await
        })
        .await?;
        wait_for_frames(&worker).await?;
        Ok((camera, worker))
    }
}

pub async fn wait_for_frames(worker: &Worker) -> Result<()> {
    let wanted = worker.frames() + SETTLE_FRAMES;
    let seen = async || {
        if worker.frames() >= wanted {
            Ok(())
        } else {
            Err(worker.frames())
        }
    };
    wait_for(format!("{wanted} frames"), TIMEOUT, seen).await
}

/// Stops the worker and checks that it reported no discontinuity and no error.
pub async fn ensure_no_loss(worker: Worker) -> Result<()> {
    let seen = worker.stop().await;
    ensure!(
        seen.discontinuities.is_empty() && seen.failed.is_none(),
        "{:?} {:?}",
        seen.discontinuities,
        seen.failed
    );
    Ok(())
}

fn output(command: &mut Command) -> Result<String> {
    let done = command
        .env_remove("MTXFLEET_AGENT")
        .env_remove("MTXFLEET_TOKEN")
        .output()?;
    if !done.status.success() {
        bail!(
            "{command:?}: {}\n{}{}",
            done.status,
            String::from_utf8_lossy(&done.stdout),
            String::from_utf8_lossy(&done.stderr)
        );
    }

    Ok(String::from_utf8(done.stdout)?)
}

/// Changes the retention of recordings as an operator would, while cameras publish and workers
/// read.
async fn extend_retention(node: &Path) -> Result<()> {
    std::fs::write(
        node.join("own.yml"),
        "pathDefaults:\n  recordDeleteAfter: 30d\n",
    )?;
    wait_for(
        "the agent to write MediaMTX's file",
        TIMEOUT,
        async || -> Result<()> {
            let file = std::fs::read_to_string(node.join("mediamtx.yml"))?;
            ensure!(file.contains("# retention 30d\n"), "{file}");
            Ok(())
        },
    )
    .await
}

/// Adds a setting that makes MediaMTX close its connections. The agent must defer it until
/// `mtxfleet apply` has moved the worker away from `dist-1`.
async fn add_hook(fleet: &Fleet) -> Result<()> {
    let Node { dir, http, .. } = &fleet.nodes[1];
    std::fs::write(
        dir.join("own.yml"),
        "pathDefaults:\n  runOnReady: \"true\"\n",
    )?;
    wait_for(
        "the new setting to be pending",
        TIMEOUT,
        async || -> Result<()> {
            let node: MemberView = client()
                .get(format!("{http}/v1/node"))
                .send()
                .await?
                .json()
                .await?;
            let waiting = node
                .load
                .context("the node has not reported its load yet")?
                .waiting_settings;
            ensure!(waiting > 0, "no settings are pending");
            Ok(())
        },
    )
    .await?;

    let applied = tokio::task::block_in_place(|| fleet.run(&["apply"]))?;
    ensure!(
        applied.contains("dist-1 applied its settings and is back in service"),
        "{applied}"
    );

    let file = &fleet.server_files()?[1];
    ensure!(file.contains("runOnReady"), "{file}");
    Ok(())
}

/// Checks that the given `mtxfleet` binary, however it was built, can set up a fleet and drain a
/// node without loss.
pub async fn drains_without_loss(program: &Path, server: &ServerBinary) -> Result<()> {
    let dir = tempfile::tempdir()?;
    let fleet = Fleet::set_up(program, server, dir.path()).await?;
    let (_camera, worker) = fleet.start_camera_and_worker().await?;
    extend_retention(&dir.path().join("ingest-1")).await?;
    wait_for_frames(&worker).await?;
    add_hook(&fleet).await?;
    wait_for_frames(&worker).await?;

    let drained = tokio::task::block_in_place(|| fleet.run(&["drain", "dist-2", "--wait"]))?;
    ensure!(
        drained.contains("dist-2 is out of service") && drained.contains("1 worker moved"),
        "{drained}"
    );
    wait_for_frames(&worker).await?;
    ensure_no_loss(worker).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn fleet_set_up_by_init_drains_without_loss() {
    let _turn = cluster::turn().await;
    let server = tokio::task::spawn_blocking(server_binary::find)
        .await
        .expect("no panic")
        .expect("MediaMTX or the mock server is available");
    let program = programs::of_workspace("mtxfleet").expect("built");
    drains_without_loss(&program, &server)
        .await
        .expect("it drains");
}
