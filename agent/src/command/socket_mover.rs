//! `mtxfleet socket-mover` runs the privileged helper with which connections follow the floating
//! address.

use std::io;
use std::path::PathBuf;

use anyhow::Context;
use mtxfleet_config::Config;
use mtxfleet_daemon::process::init_default_logging;

pub(super) const SOCKET: &str = "/run/mtxfleet-socket-mover/socket";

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

        // The file is read each time, because the cluster key can be rotated.
        let file = self.directory.join("agent.toml");
        let keys = move || {
            let config = Config::load(&file).map_err(|_| {
                io::Error::other(format!(
                    "{} is invalid; run `mtxfleet check-config`",
                    file.display()
                ))
            })?;
            Ok(config
                .cluster
                .accepted_keys()
                .map(|key| key.relocation_key())
                .collect())
        };
        mtxfleet_socket_mover::serve(&self.socket, address, keys)
            .await
            .with_context(|| format!("cannot listen on {}", self.socket.display()))
    }
}
