//! `mtxfleet forget` tells all agents to stop reporting a decommissioned camera, node or load
//! balancer as missing.

use std::time::Duration;

use anyhow::ensure;
use mtxfleet_wire::{ForgetCommand, Forgotten, Liveness, Role, StreamName};

use super::api::{AgentAccess, Api, wait_for};
use super::client_addresses;
use super::exit::{self, Exit};
use super::output::print_result;

const DETECTION_TIMEOUT: Duration = Duration::from_secs(15);

/// Each agent tracks missing cameras separately, so this command contacts all of them. An agent
/// that is down learns of the change from its peers when it starts.
#[derive(Debug, clap::Args)]
pub struct Forget {
    /// The camera, machine, node or load balancer, as named by `mtxfleet status`.
    // Stream names cannot contain colons, so a balancer that is identified by an IPv6 address uses
    // `~` in their place.
    #[arg(value_parser = |name: &str| name.replace(':', "~").parse::<StreamName>())]
    name: StreamName,
    /// Print each agent's JSON response instead of text.
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    access: AgentAccess,
}

impl Forget {
    pub async fn run(self) -> anyhow::Result<()> {
        let request = ForgetCommand { stream: self.name };
        let ask = async |agent: Api| agent.post::<Forgotten>("/v1/forget", &request).await;
        let mut answered = Vec::new();
        let mut failed = Vec::new();
        let api = Api::new(&self.access)?;
        // A machine that still runs can have lost recordings to forget.
        _ = wait_until_down(&api, request.stream.as_str()).await;
        for (node, answer) in api.call_all(ask).await? {
            match answer {
                Ok(answer) => answered.push(answer),
                // The camera is still online, so every agent would refuse.
                Err(error) if exit::code_for(&error) == Some(Exit::Refused) => return Err(error),
                Err(error) => failed.push(format!("{node}: {error:#}")),
            }
        }

        let name = &request.stream;
        let knew = answered.iter().filter(|agent| agent.was_known).count();
        if knew > 0 {
            api.wait_until_solved(|it| {
                it.concerns
                    .iter()
                    .any(|subject| subject.name == name.as_str())
            })
            .await;
        }
        let done = format!(
            "{name} was forgotten by {}\n",
            mtxfleet_wire::counted(knew, "agent")
        );
        print_result(
            self.json,
            &answered,
            if knew > 0 { done } else { String::new() },
        )?;
        if let Some(address) = answered.iter().find_map(|agent| agent.address.as_ref()) {
            let primary = answered.iter().find_map(|agent| agent.primary_address);
            for removed in client_addresses::forget(&api, address, primary).await? {
                eprintln!(
                    "Removed {removed} from access.balancers. MediaMTX trusts any host with that \
                     address until you run `mtxfleet apply`, with --force if only one machine is \
                     left. If {name} returns, it adds itself again, which needs another `mtxfleet apply`."
                );
            }
        }
        ensure!(
            failed.is_empty(),
            "the request failed on these agents, which may still report {name} as missing; run the command \
             again:\n{failures}",
            failures = failed.join("\n")
        );
        ensure!(
            knew > 0,
            "no camera, machine or load balancer named {name} is missing; run `mtxfleet status` to \
             see the names that are reported as missing"
        );

        Ok(())
    }
}

/// Waits for gossip to notice that a machine has stopped. Agents forget only nodes that are down.
pub(super) async fn wait_until_down(api: &Api, name: &str) -> anyhow::Result<()> {
    let nodes = [name, &format!("{name}-{}", Role::Distribution)];
    let fleet = api.fleet().await?;
    if let Ok(agent) = api.for_member(&fleet, &name.parse()?) {
        ensure!(agent.fleet().await.is_err(), "{name} is running");
    }
    let is_down = async || {
        let mut members = api.fleet().await.ok()?.members.into_iter();
        members
            .all(|it| it.liveness == Liveness::Dead || !nodes.contains(&it.node.as_str()))
            .then_some(())
    };
    Ok(wait_for(DETECTION_TIMEOUT, is_down).await?)
}
