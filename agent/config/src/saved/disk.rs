//! Stores the fleet settings in `node.state_dir`. The agent saves them before they take effect, and
//! every command on this machine reads them from there.

use std::path::Path;

use mtxfleet_fleet_settings::History;
use mtxfleet_state_dir::state_dir;
use serde::{Deserialize, Serialize};

use crate::{Cluster, ClusterKey};

pub const FILE: &str = "settings.json";

/// The file next to `agent.toml` in which `mtxfleet init` puts a new fleet's initial settings. The
/// agent imports and then deletes it.
pub const INITIAL_FILE: &str = "settings.toml";

/// The name of an empty file next to `agent.toml`. It records that the fleet required
/// authentication, and it survives the loss of `node.state_dir`.
pub const CLOSED_MARKER: &str = "starts-closed";
/// The contents of the settings file. Only the agent's account may read it, because it contains
/// passwords.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct Saved {
    /// A tag derived from the cluster key. It prevents a machine that joins another fleet from
    /// keeping the old fleet's users.
    fleet: String,
    /// True if peers have confirmed that the fleet has no settings.
    #[serde(default)]
    pub none: bool,
    pub history: History,
}

impl Saved {
    pub fn new(history: History, none: bool, key: &ClusterKey) -> Self {
        Self {
            fleet: tag(&history, key),
            none,
            history,
        }
    }

    /// Returns the text of the current settings, or `None` if this node does not know them yet.
    pub fn text(&self) -> Option<&str> {
        let newest = self.history.newest().map(|newest| newest.text.as_str());
        newest.or(self.none.then_some(""))
    }

    /// Returns these saved settings if they belong to `cluster`, or `None` if another fleet saved
    /// them.
    pub fn for_cluster(self, cluster: &Cluster) -> Option<Self> {
        let is_ours = cluster
            .accepted_keys()
            .any(|key| tag(&self.history, key) == self.fleet);
        is_ours.then_some(self)
    }
}

fn tag(history: &History, key: &ClusterKey) -> String {
    key.settings_tag(history.digest())
}

/// Returns the saved versions of the settings, newest first. The agent falls back to an older
/// version if the newest conflicts with its own file. The list is empty if nothing is saved or the
/// files are unreadable.
pub fn texts(state_dir: &Path, config_dir: &Path, cluster: &Cluster) -> Vec<String> {
    let saved = std::fs::read(state_dir.join(FILE)).ok();
    let saved = saved
        .and_then(|content| {
            state_dir::state::<Saved>(&content)
                .ok()?
                .for_cluster(cluster)
        })
        .unwrap_or_default();
    if saved.text().is_none() {
        return std::fs::read_to_string(config_dir.join(INITIAL_FILE))
            .into_iter()
            .collect();
    }

    let texts = saved.history.versions().map(|version| version.text.clone());
    texts.chain(saved.none.then(String::new)).collect()
}

/// Whether this node may have had settings that required authentication, and has lost them or
/// cannot read them.
pub fn may_have_been_closed(state_dir: &Path, folder: &Path) -> bool {
    let by_settings = match std::fs::read(state_dir.join(FILE)) {
        Ok(content) => state_dir::state::<Saved>(&content).map_or(true, |saved| {
            saved.text().is_some_and(super::closed::is_closed)
        }),
        Err(error) => error.kind() != std::io::ErrorKind::NotFound,
    };
    by_settings || folder.join(CLOSED_MARKER).exists()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Config;

    #[test]
    fn released_settings_file_loads_only_for_its_own_fleet() {
        let stored =
            Path::new(env!("CARGO_MANIFEST_DIR")).join("../../tests/data/released/settings");
        let read = |key: &str| {
            let node = "node = { id = \"i-1\", role = \"ingestion\", advertise = \"10.0.0.7\" }";
            let text = format!(
                "{node}\ncluster = {{ name = \"fleet\", key = \"{}\" }}",
                key.repeat(32)
            );
            texts(
                &stored,
                &stored,
                &Config::parse(&text, "agent.toml").expect("good").cluster,
            )
        };

        let was = |open: bool| {
            format!("[http]\ntoken = \"operator-operator\"\n\n[access]\nopen = {open}\n")
        };
        assert_eq!(
            (read("0f"), read("1e")),
            (vec![was(true), was(false)], Vec::new())
        );
    }

    #[test]
    fn released_settings_keep_their_retention_and_regular_expressions() {
        let machine = Path::new(env!("CARGO_MANIFEST_DIR"))
            .join("../../tests/data/released/machine-version-2");
        let node = "node = { id = \"m1\", role = \"ingestion\", advertise = \"10.0.0.7\" }";
        let own = format!(
            "{node}\ncluster = {{ name = \"fleet\", key = \"{}\" }}",
            "0f".repeat(32)
        );
        let cluster = Config::parse(&own, "agent.toml").expect("valid").cluster;
        let newest = texts(&machine.join("state"), &machine, &cluster).swap_remove(0);
        assert!(newest.contains("\"~^site/dock[0-9]$\""), "{newest}");

        let config = Config::parse_with_settings(&own, "agent.toml", &newest).expect("valid");
        assert!(config.recording.has_retention());
        assert!(
            may_have_been_closed(&machine.join("lost"), &machine),
            "the marker outlasts the state directory"
        );
        assert!(!may_have_been_closed(
            &machine.join("lost"),
            &machine.join("lost")
        ));
    }
}
