//! The fleet's settings in `node.state_dir`: there before they are in force, and read by every command of this machine.

use std::path::Path;

use mtxfleet_fleet_settings::History;
use serde::{Deserialize, Serialize};

use crate::config::{Cluster, ClusterKey};
use crate::edge::state_dir;

pub const FILE: &str = "settings.json";

/// Beside `agent.toml`, from `mtxfleet init`: what the fleet begins with. The agent takes it up, and removes it.
pub const FIRST: &str = "settings.toml";

/// An empty file next to `agent.toml`. It records that the fleet was closed, and outlasts the loss of `node.state_dir`.
pub const CLOSED_MARKER: &str = "starts-closed";

/// For the agent's user only: it holds passwords.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct Saved {
    /// Made of the cluster key: a machine that was another fleet's has its users, too.
    fleet: String,
    /// Others have said that the fleet has none.
    #[serde(default)]
    pub none: bool,
    pub history: History,
}

impl Saved {
    pub fn of(history: History, none: bool, key: &ClusterKey) -> Self {
        Self { fleet: tag(&history, key), none, history }
    }

    /// What holds, where this node knows that.
    pub fn text(&self) -> Option<&str> {
        let newest = self.history.newest().map(|newest| newest.text.as_str());
        newest.or(self.none.then_some(""))
    }

    /// `None` for what another fleet has left.
    pub fn if_of(self, cluster: &Cluster) -> Option<Self> {
        let is_ours = cluster.good_keys().any(|key| tag(&self.history, key) == self.fleet);
        is_ours.then_some(self)
    }
}

fn tag(history: &History, key: &ClusterKey) -> String {
    key.settings_tag(history.known())
}

/// What holds by the files of this machine, and then what held before it: the newest text may not go with a node's own file, and its agent
/// has to start all the same. None where the files say nothing, or may not be read.
pub fn texts(state_dir: &Path, folder: &Path, cluster: &Cluster) -> Vec<String> {
    let saved = std::fs::read(state_dir.join(FILE)).ok();
    let saved = saved.and_then(|content| state_dir::state::<Saved>(&content).ok()?.if_of(cluster)).unwrap_or_default();
    if saved.text().is_none() {
        return std::fs::read_to_string(folder.join(FIRST)).into_iter().collect();
    }
    let texts = saved.history.versions().map(|version| version.text.clone());
    texts.chain(saved.none.then(String::new)).collect()
}

/// Whether the fleet may have been closed by settings that this node has lost or cannot read.
pub fn may_have_been_closed(state_dir: &Path, folder: &Path) -> bool {
    let by_settings = match std::fs::read(state_dir.join(FILE)) {
        Ok(content) => {
            state_dir::state::<Saved>(&content).map_or(true, |saved| saved.text().is_some_and(super::closed::is_closed))
        }
        Err(error) => error.kind() != std::io::ErrorKind::NotFound,
    };
    by_settings || folder.join(CLOSED_MARKER).exists()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::Config;

    #[test]
    fn settings_that_a_release_has_stored_open_with_their_history_for_their_fleet_alone() {
        let stored = Path::new(env!("CARGO_MANIFEST_DIR")).join("../tests/data/released/settings");
        let read = |key: &str| {
            let node = "node = { id = \"i-1\", role = \"ingestion\", advertise = \"10.0.0.7\" }";
            let text = format!("{node}\ncluster = {{ name = \"fleet\", key = \"{}\" }}", key.repeat(32));
            texts(&stored, &stored, &Config::parse(&text, "agent.toml").expect("good").cluster)
        };
        let was = |open: bool| format!("[http]\ntoken = \"operator-operator\"\n\n[access]\nopen = {open}\n");
        assert_eq!((read("0f"), read("1e")), (vec![was(true), was(false)], Vec::new()));
    }
}
