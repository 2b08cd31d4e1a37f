//! One machine with an ingestion node that `mtxfleet init` has set up. Its files and ports are its
//! own.

use std::net::{Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};

use anyhow::{Result, ensure};
use mtxfleet_tests::cluster::address::Loopback;
use mtxfleet_tests::cluster::agent::client;
use mtxfleet_tests::cluster::process::{Process, ProcessSpec};
use mtxfleet_tests::cluster::programs;
use mtxfleet_tests::cluster::wait::{TIMEOUT, wait_for};
use mtxfleet_tests::server_binary::ServerBinary;
use tokio::process::Command;

pub struct Machine {
    name: String,
    server: PathBuf,
    pub dir: PathBuf,
    pub ip: Ipv4Addr,
    pub rtsp: SocketAddr,
    http: SocketAddr,
    /// The `agent.toml` settings, as `key=value`, that give this node its own ports and directories
    /// on the shared test host.
    keys: Vec<String>,
    processes: Vec<Process>,
}

impl Machine {
    pub fn new(name: &str, parent: &Path, server: &ServerBinary) -> Result<Self> {
        let mut loopback = Loopback::next();
        let dir = parent.join(name);
        let rtsp = loopback.port()?;
        let http = loopback.port()?;
        let mut keys = vec![
            format!("node.id={name}"),
            format!("node.state_dir={}/state", dir.display()),
            format!("mediamtx.recording_dir={}/recordings", dir.display()),
            format!("mediamtx.program={}", server.path.display()),
            "mediamtx.min_disk_free=1MiB".to_owned(),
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
        let name = name.to_owned();
        let server = server.path.clone();
        Ok(Self {
            name,
            server,
            dir,
            ip: loopback.ip(),
            rtsp,
            http,
            keys,
            processes: Vec::new(),
        })
    }

    pub fn file(&self, name: &str) -> String {
        self.dir.join(name).display().to_string()
    }

    pub async fn init(&self, more: &[&str]) -> Result<String> {
        let ip = self.ip.to_string();
        let dir = self.dir.display().to_string();
        let mut args = vec![
            "init",
            "--role",
            "ingestion",
            "--advertise",
            &ip,
            "--directory",
            &dir,
        ];
        args.extend(self.keys.iter().flat_map(|key| ["--set", key]));
        mtxfleet(&[&args, more].concat()).await
    }

    /// Starts MediaMTX and the agent, and waits until the agent accepts commands.
    pub async fn start(&mut self) -> Result<()> {
        let server = ProcessSpec::new("mediamtx", &self.server)
            .args([self.file("mediamtx.yml")])
            .env("TZ", "UTC");
        let agent = ProcessSpec::new("agent", programs::of_workspace("mtxfleet")?);
        let agent = agent.args(["agent", "--config", &self.file("agent.toml")]);
        self.processes = vec![server.start(&self.dir)?, agent.start(&self.dir)?];
        wait_for(
            format!("the agent of {}", self.name),
            TIMEOUT,
            async || -> Result<()> {
                client()
                    .get(format!("http://{}/v1/fleet", self.http))
                    .send()
                    .await?
                    .error_for_status()?;
                self.run(&["settings", "history"]).await.map(drop)
            },
        )
        .await
    }

    /// Ends both processes as a power cut would.
    pub fn kill(&mut self) {
        self.processes.iter_mut().for_each(Process::kill);
    }

    /// Runs a command against this machine's agent, with the token that the machine has.
    pub async fn run(&self, args: &[&str]) -> Result<String> {
        let agent = self.http.to_string();
        let token = self.file("http.token");
        mtxfleet(&[args, &["--agent", &agent, "--token-file", &token]].concat()).await
    }

    /// Connects as a viewer. `credentials` is empty or has the form `USER:PASSWORD@`.
    pub async fn play(&self, credentials: &str, stream: &str) -> Result<()> {
        let mut command = Command::new(programs::find("ffprobe")?);
        command.args([
            "-v",
            "error",
            "-analyzeduration",
            "100000",
            "-rtsp_transport",
            "tcp",
        ]);
        output(command.arg(format!("rtsp://{credentials}{}/{stream}", self.rtsp)))
            .await
            .map(drop)
    }
}

/// Returns the command's standard output. The error of a failed command contains its exit status
/// and all its output.
pub async fn mtxfleet(args: &[&str]) -> Result<String> {
    let mut command = Command::new(programs::of_workspace("mtxfleet")?);
    output(
        command
            .args(args)
            .env_remove("MTXFLEET_AGENT")
            .env_remove("MTXFLEET_TOKEN"),
    )
    .await
}

async fn output(command: &mut Command) -> Result<String> {
    let done = tokio::time::timeout(TIMEOUT, command.kill_on_drop(true).output()).await??;
    let stdout = String::from_utf8(done.stdout)?;
    let stderr = String::from_utf8(done.stderr)?;
    ensure!(done.status.success(), "{}\n{stdout}{stderr}", done.status);
    Ok(stdout)
}
