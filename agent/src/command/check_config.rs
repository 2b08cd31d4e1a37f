//! `mtxfleet check-config` validates a configuration file and the files that it names, and reports
//! all errors together.

use std::path::PathBuf;

use anyhow::Context as _;
use mtxfleet_config::{Config, Inventory, InventorySource};
use mtxfleet_config_reader::file::read_toml;
use mtxfleet_daemon::account;
use mtxfleet_daemon::adapter::server_file::{compose, paths};
use mtxfleet_wire::Role;

use super::init::host::{has_units, is_writable_in_units};
use super::output::print_text;

const CLIENT_HOOKS: &str = "ingestion nodes run the hooks of a balancer's RTSP viewers; if runOnRead or \
     runOnConnect is only in this node's overrides, add it to those of the ingestion nodes too";

#[derive(Debug, clap::Args)]
pub struct CheckConfig {
    /// The configuration file to check.
    file: PathBuf,
}

impl CheckConfig {
    pub fn run(self) -> anyhow::Result<()> {
        account::become_owner_of(&self.file)?;
        let config = Config::load(&self.file)?;
        if let Some((_, files)) = config.http.tls.clone() {
            files.acceptor().context("http.tls_listen")?;
        }
        if let Some(InventorySource::File(file)) =
            config.cameras.as_ref().map(|cameras| &cameras.inventory)
        {
            let shown = file.display().to_string();
            let text =
                read_toml(file).with_context(|| format!("cannot read {shown} (cameras.file)"))?;
            let inventory = Inventory::parse(&text, &shown, &config.cluster.key)?;
            if !inventory.problems.is_empty() {
                return Err(inventory.problems.into());
            }

            for note in inventory.notes() {
                print_text(format!("note: {note}\n"))?;
            }
            let cameras = mtxfleet_wire::counted(inventory.cameras.len(), "camera");
            print_text(format!(
                "{shown} is valid: {cameras}, inventory {}\n",
                inventory.hash
            ))?;
        }

        if config.mediamtx.rendered.own_settings.is_some() {
            let composed = compose(&config)?;
            let has_hooks = config.node.role == Role::Distribution
                && paths::has_client_hooks(&config, &composed.own);
            for line in composed
                .warnings
                .into_iter()
                .chain(has_hooks.then(|| CLIENT_HOOKS.to_owned()))
            {
                print_text(format!("note: {line}\n"))?;
            }
        }

        let is_packaged =
            has_units() && std::path::absolute(&self.file)?.starts_with(account::CONFIG_DIR);
        let recording_dir = config.mediamtx.recording_dir.as_deref();
        let unusable = recording_dir.filter(|dir| is_packaged && !is_writable_in_units(dir));
        let unusable = unusable.map(|dir| {
            format!(
                "the package's services cannot keep recordings in {}; set mediamtx.recording_dir \
                 to a directory outside /home, /root, /tmp, /var/tmp, /etc and /usr",
                dir.display()
            )
        });
        for warning in config.warnings().chain(unusable) {
            print_text(format!("note: {warning}\n"))?;
        }
        print_text(format!("{} {}\n", self.file.display(), conclusion(&config)))
    }
}

/// Returns the overall result, which is printed as the last line.
fn conclusion(config: &Config) -> String {
    let node = format!(
        "{role} node {id} in the fleet \"{fleet}\"",
        role = config.node.role,
        id = config.node.id,
        fleet = config.cluster.name
    );
    if !config.mixed_families(None).is_empty() {
        return format!(
            "has valid syntax, but {node} cannot reach its peers, because their addresses mix \
             IPv4 and IPv6; correct the addresses noted above"
        );
    }

    let orchestrates = match (config.orchestrator.enabled, config.orchestrator.dry_run) {
        (false, _) => "does not take part in autoscaling",
        (true, true) => {
            "can be elected to make autoscaling decisions, but only records them (dry run)"
        }
        (true, false) => "can be elected to make autoscaling decisions",
    };
    format!("is valid: {node}, which {orchestrates}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unreachable_node_is_not_reported_as_valid() {
        let conclusion = |advertise: &str| {
            let text = format!(
                "node.id = \"a\"\nnode.role = \"ingestion\"\nnode.advertise = \"{advertise}\"\ncluster.name = \"a\"\n\
                 cluster.key = \"{}\"\ngossip.listen = \"0.0.0.0:7946\"\n",
                "0f".repeat(32)
            );
            super::conclusion(&Config::parse(&text, "agent.toml").expect("the file parses"))
        };
        assert_eq!(
            conclusion("10.0.0.7"),
            "is valid: ingestion node a in the fleet \"a\", which does not take part in autoscaling"
        );
        assert!(conclusion("2001:db8::7").starts_with("has valid syntax, but ingestion node a"));
    }
}
