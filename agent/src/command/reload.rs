//! `mtxfleet reload`: an agent reads its configuration again, and what came of it.

use std::time::Duration;

use anyhow::Context as _;
use mtxfleet_wire::{NodeId, ReloadView};

use super::api::{Access, Api};
use super::output::tell;

const BACK_WITHIN: Duration = Duration::from_secs(30);
const LOOK_EVERY: Duration = Duration::from_millis(100);

/// What has changed is in force at once, but for who the node is and where it listens. A file with an error changes nothing.
#[derive(Debug, clap::Args)]
pub struct Reload {
    /// The node; without it, the one whose agent is asked.
    node: Option<NodeId>,
    /// The API's JSON instead of words.
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    access: Access,
}

impl Reload {
    pub async fn run(self) -> anyhow::Result<()> {
        let agent = Api::new(&self.access)?.of_node(self.node.as_ref()).await?;
        let before = agent.started().await?;
        let view = agent.order_reload().await?;
        let back = async {
            while !view.starts_anew.is_empty() && !agent.started().await.is_ok_and(|now| now.is_some() && now != before)
            {
                tokio::time::sleep(LOOK_EVERY).await;
            }
        };
        let is_away = || format!("the agent of {} started anew, and is not back; its log says why", view.node);
        tokio::time::timeout(BACK_WITHIN, back).await.with_context(is_away)?;
        tell(self.json, &view, words(&view))
    }
}

fn words(view: &ReloadView) -> String {
    let ReloadView { node, taken, needs_restart, starts_anew } = view;
    if taken.is_empty() && starts_anew.is_empty() && needs_restart.is_empty() {
        return format!("{node}: nothing has changed\n");
    }
    let taken = taken.iter().chain(starts_anew).map(|key| format!("{node}: {key} is in force\n"));
    taken.chain(needs_restart.iter().map(|key| format!("{node}: {key} needs a restart of the agent\n"))).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_key_that_changed_is_told_with_what_it_needs() {
        let view = |taken: &[&str], needs_restart: &[&str]| ReloadView {
            node: NodeId::new("i1").expect("valid"),
            taken: taken.iter().map(ToString::to_string).collect(),
            starts_anew: Vec::new(),
            needs_restart: needs_restart.iter().map(ToString::to_string).collect(),
        };
        assert_eq!(words(&view(&[], &[])), "i1: nothing has changed\n");
        let said = words(&view(&["drain.notice"], &["http.listen"]));
        assert_eq!(said, "i1: drain.notice is in force\ni1: http.listen needs a restart of the agent\n");
    }
}
