//! `mtxfleet forget`: a camera, or a load balancer, was removed for good, and no agent is to miss it any more.

use anyhow::ensure;
use mtxfleet_wire::{ForgetOrder, Forgotten, StreamName};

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
        let order = ForgetOrder { stream: self.name };
        let ask = async |agent: Api| agent.order::<Forgotten>("/v1/forget", &order).await;
        let (mut answered, mut failed) = (Vec::new(), Vec::new());
        for (node, answer) in Api::new(&self.access)?.ask_all(ask).await? {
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
