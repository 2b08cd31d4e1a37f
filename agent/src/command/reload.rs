//! `mtxfleet reload`: an agent reads its configuration again, and what came of it.

use anyhow::Context as _;
use mtxfleet_wire::ReloadView;

use super::api::{AGENT_AWAY, OfNode, wait_for};
use super::output::tell;

/// What has changed is in force at once, but for who the node is and where it listens. A file with an error changes nothing.
pub async fn run(flags: OfNode) -> anyhow::Result<()> {
    let agent = flags.agent().await?;
    let before = agent.started().await?;
    let view = agent.order_reload().await?;
    if !view.starts_anew.is_empty() {
        // Sought again: with another cluster key it shows another certificate.
        let back = async || flags.agent().await.ok()?.started().await.ok()?.filter(|now| Some(*now) != before);
        let is_away = || format!("the agent of {} started anew, and is not back; its log says why", view.node);
        wait_for(AGENT_AWAY, back).await.with_context(is_away)?;
    }
    tell(flags.json, &view, words(&view))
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
    use mtxfleet_wire::NodeId;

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
