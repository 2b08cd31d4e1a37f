//! `mtxfleet local-cloud` emulates autoscaling groups by running nodes as processes on this
//! machine.

use std::path::PathBuf;

use mtxfleet_daemon::process::{init_default_logging, stop_signal};
use mtxfleet_local_cloud::{self as local_cloud, LocalCloudSettings};

#[derive(Debug, clap::Args)]
pub struct LocalCloud {
    /// Path to the TOML file that defines the groups and the processes of each instance.
    #[arg(long)]
    config: PathBuf,
}

impl LocalCloud {
    pub async fn run(self) -> anyhow::Result<()> {
        let settings = LocalCloudSettings::load(&self.config)?;
        init_default_logging();
        local_cloud::run(settings, stop_signal()?).await
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use mtxfleet_config::Config;
    use mtxfleet_local_cloud::fill;
    use mtxfleet_wire::{InstanceId, NodeId};

    use super::*;

    #[test]
    fn documented_example_produces_a_valid_agent_config() {
        let file = Path::new(concat!(
            env!("CARGO_MANIFEST_DIR"),
            "/../docs/ref/local-cloud.toml"
        ));
        let group = LocalCloudSettings::load(file)
            .unwrap_or_else(|errors| panic!("{errors}"))
            .groups
            .swap_remove(0);
        let instance = InstanceId::new("i-7").expect("valid");
        let node = NodeId::new("dist-7").expect("valid");
        let agent = fill(
            &group.files[0].text,
            &group.placeholders(&instance, &node, 0, Path::new("/tmp/fleet/dist-7")),
        );
        let key = format!("key = \"{}\"", "0f".repeat(32));
        let agent = agent.replace("key_file = \"/etc/mtxfleet/cluster.key\"", &key);

        Config::parse(&agent, "agent.toml").unwrap_or_else(|errors| panic!("{errors}"));
    }
}
