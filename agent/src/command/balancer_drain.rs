//! The part of `mtxfleet drain` and `mtxfleet undrain` that handles balancers.

use std::time::Duration;

use anyhow::{Context as _, bail};
use mtxfleet_wire::{
    BalancerDrainCommand, BalancerState, BalancerStatus, BalancerUndrainCommand, BalancerView,
    NodeId, RelocationReport, counted,
};
use tokio::time::Instant;

use super::api::{AGENT_RESTART_TIMEOUT, Api, POLL_INTERVAL, wait_for};
use super::exit::Exit;
use super::output::{print_result, print_text};

/// How often the number of remaining connections is printed.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(5);

/// A balancer, with the agent through which it is controlled.
#[derive(Debug)]
pub(super) struct Balancer {
    name: String,
    agent: Api,
}

impl Balancer {
    /// Returns `None` if `name` does not refer to a balancer. If a node has the same name, it
    /// refers to the node unless `is_balancer` is set.
    pub(super) async fn find(
        api: &Api,
        name: Option<&NodeId>,
        is_balancer: bool,
    ) -> anyhow::Result<Option<Self>> {
        let Some(name) = name else { return Ok(None) };
        let fleet = api.fleet().await?;
        if !is_balancer && fleet.members.iter().any(|member| member.node == *name) {
            return Ok(None);
        }

        let mut lists = api
            .call_all(async |agent| agent.balancer_states().await)
            .await?;

        // Sort by node, so that every operator's command picks the same agent. That agent can then
        // refuse the second of two concurrent drains.
        lists.sort_by(|a, b| a.0.cmp(&b.0));
        let responding = |(node, list): &(NodeId, anyhow::Result<Vec<BalancerView>>)| {
            let view = list
                .as_ref()
                .ok()?
                .iter()
                .find(|view| view.status.balancer == name.as_str())?;
            Some((node.clone(), view.responding))
        };
        if let Some((node, _)) = lists
            .iter()
            .filter_map(responding)
            .min_by_key(|(_, responding)| !responding)
        {
            return Ok(Some(Self {
                name: name.to_string(),
                agent: api.for_member(&fleet, &node)?,
            }));
        }

        if is_balancer
            || api
                .balancers()
                .await
                .iter()
                .any(|record| record.balancer == name.as_str())
        {
            bail!(
                "cannot drain balancer {name}, because it does not report its state to the \
                 agents; a balancer uses the AI workers' token for its reports, so start it with \
                 --worker-token-file, and check that the balancer and the agents run the same \
                 mtxfleet release as this command"
            );
        }

        Ok(None)
    }

    pub(super) async fn drain(
        &self,
        command: BalancerDrainCommand,
        wait: bool,
        json: bool,
    ) -> anyhow::Result<()> {
        let name = &self.name;
        let started = Instant::now();
        let command = BalancerDrainCommand {
            balancer: name.clone(),
            ..command
        };
        let view: BalancerView = self.agent.post("/v1/balancers/drain", &command).await?;
        if command.dry_run {
            let moved = view
                .status
                .relocation
                .as_ref()
                .map_or(0, |report| report.moved);
            let connections = counted(
                view.status.connections.saturating_sub(moved),
                "RTSP connection",
            );
            let text = format!(
                "balancer {name} can be drained now: {connections} would have to reconnect\n{}",
                describe_relocation(view.status.relocation.as_ref())
            );
            return print_result(json, &view, text);
        }

        let begun = format!("balancer {name} is draining\n");
        if !wait {
            return print_result(json, &view, begun);
        }

        if !json {
            print_text(begun)?;
        }
        let view = self.watch(view, json).await?;
        let seconds = started.elapsed().as_secs_f64();
        let clients = counted(view.status.disconnected, "client");
        print_result(
            json,
            &view,
            format!(
                "balancer {name} is out of service after {seconds:.1} s: {clients} \
                 disconnected\n{}",
                describe_relocation(view.status.relocation.as_ref())
            ),
        )
    }

    /// Fails if the agent would refuse the drain.
    pub(super) async fn check_drain(
        &self,
        command: BalancerDrainCommand,
    ) -> anyhow::Result<BalancerView> {
        let command = BalancerDrainCommand {
            balancer: self.name.clone(),
            dry_run: true,
            ..command
        };
        self.agent.post("/v1/balancers/drain", &command).await
    }

    /// Whether a drain would move connections to another machine.
    pub(super) async fn would_relocate(&self) -> bool {
        let preview = self.check_drain(BalancerDrainCommand::default()).await;
        preview.is_ok_and(|view| {
            view.status
                .relocation
                .is_some_and(|report| report.moved > 0)
        })
    }

    pub(super) async fn undrain(&self, json: bool) -> anyhow::Result<()> {
        let command = BalancerUndrainCommand {
            balancer: self.name.clone(),
        };
        let view: BalancerView = self.agent.post("/v1/balancers/undrain", &command).await?;
        print_result(
            json,
            &view,
            format!("balancer {} is back in service\n", self.name),
        )
    }

    /// Prints the drain's progress until the balancer is drained.
    async fn watch(&self, mut view: BalancerView, json: bool) -> anyhow::Result<BalancerView> {
        let name = &self.name;
        let mut printed = None::<(bool, Instant)>;
        loop {
            let BalancerStatus {
                state,
                accepts_connections,
                connections,
                ..
            } = view.status;
            match state {
                BalancerState::Drained => return Ok(view),
                BalancerState::Serving | BalancerState::Stopped => {
                    return Err(Exit::Refused.with("the drain was cancelled"));
                }
                BalancerState::Draining => {}
            }

            let is_due = |(was_accepting, at): (bool, Instant)| {
                !accepts_connections && (was_accepting || at.elapsed() >= PROGRESS_INTERVAL)
            };
            if !json && printed.is_none_or(is_due) {
                printed = Some((accepts_connections, Instant::now()));
                print_text(if accepts_connections && view.status.relocation.is_some() {
                    "  another balancer is preparing to take the connections\n".to_owned()
                } else if accepts_connections {
                    "  the balancer now fails its readiness check; it keeps its ports open for a short time, so that \
                     an external load balancer can stop sending it new clients\n"
                        .to_owned()
                } else {
                    format!(
                        "  the balancer's ports are closed; {remaining} left\n",
                        remaining = counted(connections, "connection")
                    )
                })?;
            }

            tokio::time::sleep(POLL_INTERVAL).await;
            let poll = async || {
                let mut views = self.agent.balancer_states().await.ok()?.into_iter();
                views.find(|view| {
                    view.status.balancer == *name
                        && (view.responding || view.status.state == BalancerState::Drained)
                })
            };
            view = wait_for(AGENT_RESTART_TIMEOUT, poll)
                .await
                .ok()
                .with_context(|| {
                    format!(
                        "{name} has not reported the progress of its drain for \
                     {AGENT_RESTART_TIMEOUT:?}; check the balancer with `mtxfleet status`"
                    )
                })?;
        }
    }
}

fn describe_relocation(report: Option<&RelocationReport>) -> String {
    let Some(report) = report else {
        return String::new();
    };
    let clients = counted(report.moved, "client");
    let (summary, fate) = match (&report.failure, &report.to) {
        (Some(why), _) => {
            return format!("  connections cannot follow the floating address: {why}\n");
        }
        (None, Some(to)) => (
            format!("  {clients} followed the floating address to {to} and stayed connected\n"),
            "was disconnected",
        ),
        (None, None) => (
            format!("  {clients} would follow the floating address and stay connected\n"),
            "would have to reconnect",
        ),
    };
    report.reconnecting.iter().fold(summary, |text, client| {
        // Its viewers are among the clients that follow the address, but their stream ends.
        let effect = match client.starts_with("camera ") {
            true => ", which interrupts its viewers",
            false => "",
        };
        text + &format!("  {client} {fate}{effect}\n")
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn camera_that_cannot_follow_the_address_interrupts_its_viewers() {
        let report = RelocationReport {
            moved: 1,
            reconnecting: vec!["camera door".to_owned(), "viewer of yard".to_owned()],
            ..RelocationReport::default()
        };
        assert_eq!(
            describe_relocation(Some(&report)),
            "  1 client would follow the floating address and stay connected\n  camera door would \
             have to reconnect, which interrupts its viewers\n  viewer of yard would have to \
             reconnect\n"
        );
    }
}
