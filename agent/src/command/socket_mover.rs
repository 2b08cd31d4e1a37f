//! `mtxfleet socket-mover` runs the privileged helper with which connections follow the floating
//! address.

use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::Context;
use mtxfleet_config::Config;
use mtxfleet_daemon::process::init_default_logging;
use mtxfleet_socket_mover::Key;
use tokio::sync::watch;

pub(super) const SOCKET: &str = "/run/mtxfleet-socket-mover/socket";
const REFRESH_INTERVAL: Duration = Duration::from_secs(30);

#[derive(Debug, clap::Args)]
pub struct SocketMover {
    /// The directory in which `mtxfleet up` wrote agent.toml.
    #[arg(long, default_value = "/etc/mtxfleet")]
    directory: PathBuf,
    /// The Unix socket on which to serve the balancer.
    #[arg(long, value_name = "PATH", default_value = SOCKET)]
    socket: PathBuf,
}

impl SocketMover {
    pub async fn run(self) -> anyhow::Result<()> {
        init_default_logging();
        let address = super::up::floating_address(&self.directory)?
            .context("this machine has no floating address; run `mtxfleet up --address IP`")?;

        let file = self.directory.join("agent.toml");
        let known = watch::Sender::new(None);
        let keys = move || current_keys(&file, &known);
        // Without keys, this machine must not look like one that can take connections.
        keys()?;
        // The cluster key can be rotated, and the file can become invalid before the next move.
        let refresh = keys.clone();
        tokio::spawn(async move {
            loop {
                tokio::time::sleep(REFRESH_INTERVAL).await;
                _ = tokio::task::spawn_blocking(refresh.clone()).await;
            }
        });
        mtxfleet_socket_mover::serve(&self.socket, address, keys)
            .await
            .with_context(|| format!("cannot listen on {}", self.socket.display()))
    }
}

/// Like the agent, this process keeps its previous keys while the file is invalid.
fn current_keys(file: &Path, known: &watch::Sender<Option<Vec<Key>>>) -> io::Result<Vec<Key>> {
    if let Ok(config) = Config::load(file) {
        let keys = config
            .cluster
            .accepted_keys()
            .map(|key| key.relocation_key());
        known.send_replace(Some(keys.collect()));
    }
    known.borrow().clone().ok_or_else(|| {
        io::Error::other(format!(
            "{} is invalid; run `mtxfleet check-config`",
            file.display()
        ))
    })
}
