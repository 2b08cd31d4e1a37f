//! `mtxfleet reload` makes an agent reload its configuration, and prints which changes took effect.

use anyhow::Context as _;
use mtxfleet_wire::ReloadView;

use super::api::{AGENT_AWAY, OfNode, wait_for};
use super::output::tell;

/// Requests the reload, and waits for the agent if a change makes it restart. An invalid file changes nothing.
pub async fn run(flags: OfNode) -> anyhow::Result<()> {
    let agent = flags.agent().await?;
    let before = agent.started().await?;
    let view = agent.order_reload().await?;
    if !view.starts_anew.is_empty() {
        // Look the agent up again on each poll, because a new cluster key changes its certificate.
        let back = async || flags.agent().await.ok()?.started().await.ok()?.filter(|now| Some(*now) != before);
        let is_away = || format!("the agent of {} restarted and has not come back; check its log", view.node);
        wait_for(AGENT_AWAY, back).await.with_context(is_away)?;
    }
    tell(flags.json, &view, words(&view))
}

fn words(view: &ReloadView) -> String {
    let ReloadView { node, taken, needs_restart, starts_anew } = view;
    if taken.is_empty() && starts_anew.is_empty() && needs_restart.is_empty() {
        return format!("{node}: no changes\n");
    }
    let taken = taken.iter().chain(starts_anew).map(|key| format!("{node}: {key} is now in effect\n"));
    taken.chain(needs_restart.iter().map(|key| format!("{node}: {key} requires an agent restart\n"))).collect()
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
        assert_eq!(words(&view(&[], &[])), "i1: no changes\n");
        let said = words(&view(&["drain.notice"], &["http.listen"]));
        assert_eq!(said, "i1: drain.notice is now in effect\ni1: http.listen requires an agent restart\n");
    }
}
