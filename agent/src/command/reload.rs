//! `mtxfleet reload` makes an agent reload its configuration, and prints which changes took effect.

use std::time::Duration;

use anyhow::Context as _;
use mtxfleet_wire::ReloadView;

use super::api::{AGENT_RESTART_TIMEOUT, NodeArgs, live_members, wait_for};
use super::output::print_result;

const DISCOVERY_TIMEOUT: Duration = Duration::from_secs(5);

/// Requests the reload, and waits for the agent if a change makes it restart. An invalid file
/// changes nothing.
pub async fn run(flags: NodeArgs) -> anyhow::Result<()> {
    let agent = flags.agent().await?;
    let before = agent.started().await?;
    let peers = live_members(&agent.fleet().await?).count();
    let view = agent.request_reload().await?;
    if !view.triggers_restart.is_empty() {
        // Look the agent up again on each poll, because a new cluster key changes its certificate.
        let back = async || {
            flags
                .agent()
                .await
                .ok()?
                .started()
                .await
                .ok()?
                .filter(|now| Some(*now) != before)
        };
        let timeout_error = || {
            format!(
                "the agent of {node} is not responding after its restart; check the agent's log",
                node = view.node
            )
        };

        wait_for(AGENT_RESTART_TIMEOUT, back)
            .await
            .with_context(timeout_error)?;

        // The next command may ask this agent about another node.
        _ = wait_for(DISCOVERY_TIMEOUT, async || {
            let fleet = flags.agent().await.ok()?.fleet().await.ok()?;
            (live_members(&fleet).count() >= peers).then_some(())
        })
        .await;
    }

    print_result(flags.json, &view, describe(&view))?;
    super::expire::warn_about_node(&agent, &view.node).await;
    Ok(())
}

fn describe(view: &ReloadView) -> String {
    let ReloadView {
        node,
        applied: taken,
        needs_restart,
        triggers_restart: starts_anew,
    } = view;
    if taken.is_empty() && starts_anew.is_empty() && needs_restart.is_empty() {
        return format!("{node}: no changes in agent.toml\n");
    }

    let taken = taken
        .iter()
        .chain(starts_anew)
        .map(|key| format!("{node}: the change of {key} is now in effect\n"));
    taken
        .chain(
            needs_restart
                .iter()
                .map(|key| format!("{node}: {key} requires an agent restart\n")),
        )
        .collect()
}

#[cfg(test)]
mod agent_tests;

#[cfg(test)]
mod tests {
    use mtxfleet_wire::NodeId;

    use super::*;

    #[test]
    fn output_lists_each_changed_key_with_its_status() {
        let view = |taken: &[&str], needs_restart: &[&str]| ReloadView {
            node: NodeId::new("i1").expect("valid"),
            applied: taken.iter().map(ToString::to_string).collect(),
            triggers_restart: Vec::new(),
            needs_restart: needs_restart.iter().map(ToString::to_string).collect(),
        };
        assert_eq!(describe(&view(&[], &[])), "i1: no changes in agent.toml\n");

        let output = describe(&view(&["drain.notice"], &["http.listen"]));
        assert_eq!(
            output,
            "i1: the change of drain.notice is now in effect\ni1: http.listen requires an agent restart\n"
        );
    }
}
