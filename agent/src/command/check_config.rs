//! `mtxfleet check-config` validates a configuration file and the files that it names, and reports all errors together.

use std::path::PathBuf;

use anyhow::Context as _;
use mtxfleet_wire::text_of;

use super::output::say;
use crate::config::{Config, Inventory, InventorySource};
use crate::edge::server_file::compose;

#[derive(Debug, clap::Args)]
pub struct CheckConfig {
    /// The configuration file to check.
    file: PathBuf,
}

impl CheckConfig {
    pub fn run(self) -> anyhow::Result<()> {
        super::account::become_owner_of(&self.file)?;
        let config = Config::load(&self.file)?;
        if let Some((_, files)) = config.http.tls.clone() {
            files.acceptor().map_err(anyhow::Error::msg).context("http.tls_listen")?;
        }
        if let Some(InventorySource::File(file)) = config.cameras.as_ref().map(|cameras| &cameras.inventory) {
            let shown = file.display().to_string();
            let text = std::fs::read(file)
                .and_then(text_of)
                .with_context(|| format!("cannot read {shown} (cameras.file)"))?;
            let inventory = Inventory::parse(&text, &shown, &config.cluster.key)?;
            if !inventory.problems.is_empty() {
                return Err(inventory.problems.into());
            }
            for note in inventory.notes() {
                say(format!("note: {note}\n"))?;
            }
            let cameras = super::output::counted(inventory.cameras.len(), "camera");
            say(format!("{shown} is valid: {cameras}, inventory {}\n", inventory.hash))?;
        }
        if config.mediamtx.rendered.own_settings.is_some() {
            for line in compose(&config)?.told {
                say(format!("note: {line}\n"))?;
            }
        }
        for warning in config.warnings() {
            say(format!("note: {warning}\n"))?;
        }
        say(format!("{} {}\n", self.file.display(), judged(&config)))
    }
}

/// Returns the overall result, which is printed as the last line.
fn judged(config: &Config) -> String {
    let node = format!("{} node {} of fleet {}", config.node.role, config.node.id, config.cluster.name);
    if !config.mixed_families(None).is_empty() {
        return format!("parses, but {node} and its peers cannot reach each other; correct the addresses noted above");
    }
    let orchestrates = match (config.orchestrator.enabled, config.orchestrator.dry_run) {
        (false, _) => "does not take part in autoscaling",
        (true, true) => "is an orchestrator candidate in dry-run mode",
        (true, false) => "is an orchestrator candidate",
    };
    format!("is valid: {node}, which {orchestrates}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_node_that_others_do_not_reach_has_no_good_configuration() {
        let judged = |advertise: &str| {
            let text = format!(
                "node.id = \"a\"\nnode.role = \"ingestion\"\nnode.advertise = \"{advertise}\"\ncluster.name = \"a\"\n\
                 cluster.key = \"{}\"\ngossip.listen = \"0.0.0.0:7946\"\n",
                "0f".repeat(32)
            );
            super::judged(&Config::parse(&text, "agent.toml").expect("the file parses"))
        };
        assert_eq!(judged("10.0.0.7"), "is valid: ingestion node a of fleet a, which does not take part in autoscaling");
        assert!(judged("2001:db8::7").starts_with("parses, but ingestion node a"));
    }
}
