//! `mtxfleet agent` runs the agent of one MediaMTX server.

use std::path::PathBuf;

#[derive(Debug, clap::Args)]
pub struct Agent {
    /// Path to the TOML configuration file.
    #[arg(long, default_value = "/etc/mtxfleet/agent.toml")]
    config: PathBuf,
    /// On SIGTERM, drain the node within this time (such as 50s), leave the fleet and exit. The
    /// node returns to service when the agent restarts. Use this in containers, with a time shorter
    /// than their grace period [default: exit immediately without a drain].
    #[arg(long, value_name = "DURATION", value_parser = mtxfleet_config::units::duration)]
    drain_on_sigterm: Option<std::time::Duration>,
}

impl Agent {
    pub async fn run(self) -> anyhow::Result<()> {
        // The unit of a machine's first node passes a path with two slashes in a row.
        let config = self.config.components().collect();
        mtxfleet_daemon::run(config, self.drain_on_sigterm).await
    }
}
