//! `mtxfleet forget`: a camera, or a load balancer, was removed for good, and no agent is to miss it any more.

use anyhow::ensure;
use futures::future::join_all;
use mtxfleet_wire::{ForgetOrder, Forgotten, Liveness, NodeId, StreamName};

use super::api::{AgentAccess, Api};
use super::exit::{self, Exit};
use super::output::tell;

/// Each agent judges by itself what is missing, so all are told. One that is down hears it from the others at its start.
#[derive(Debug, clap::Args)]
pub struct Forget {
    /// The camera or load balancer, as `mtxfleet status` names it.
    // One that is known by an IPv6 address goes by it with ~ for each colon, which no stream's name may have.
    #[arg(value_parser = |name: &str| name.replace(':', "~").parse::<StreamName>())]
    name: StreamName,
    /// The API's JSON instead of words: what each agent answered.
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    access: AgentAccess,
}

impl Forget {
    pub async fn run(self) -> anyhow::Result<()> {
        let api = Api::new(&self.access)?;
        let fleet = api.fleet().await?;
        let order = ForgetOrder { stream: self.name };
        let ask = async |node: &NodeId| api.within(&fleet, node)?.order::<Forgotten>("/v1/forget", &order).await;
        let alive = fleet.members.iter().filter(|member| member.liveness == Liveness::Alive);
        let nodes: Vec<&NodeId> = alive.map(|member| &member.node).collect();
        let answers = join_all(nodes.iter().map(|node| ask(node))).await;
        let (mut answered, mut failed) = (Vec::new(), Vec::new());
        for (node, answer) in nodes.into_iter().zip(answers) {
            match answer {
                Ok(answer) => answered.push(answer),
                // The camera is there, as all of them see.
                Err(error) if exit::of(&error) == Some(Exit::Refused) => return Err(error),
                Err(error) => failed.push(format!("{node}: {error:#}")),
            }
        }
        let (name, knew) = (&order.stream, answered.iter().filter(|agent| agent.was_known).count());
        let done = format!("{name} is forgotten by {knew} agent(s)\n");
        tell(self.json, &answered, if knew > 0 { done } else { String::new() })?;
        ensure!(failed.is_empty(), "these agents may still miss {name}; order it again:\n{}", failed.join("\n"));
        ensure!(
            knew > 0,
            "no agent knew {name}; `mtxfleet status` names what is missed, `mtxfleet availability` all cameras"
        );
        Ok(())
    }
}
