//! `mtxfleet close` makes an open fleet require authentication. It first lists the clients that would be unable to
//! reconnect.

use std::io::IsTerminal as _;

use mtxfleet_wire::{SettingsView, StrangerView};
use reqwest::Method;
use toml_edit::{DocumentMut, value};

use super::api::{AgentAccess, Api};
use super::changing::{change, document};
use super::exit::Exit;
use super::input;
use super::output::say;
use super::table::Table;
use super::user::is_open;

/// First lists the connected clients that have no valid credentials. They stay connected, but cannot reconnect.
#[derive(Debug, clap::Args)]
pub struct Close {
    /// Do not ask for confirmation, even if unauthenticated clients are connected.
    #[arg(long)]
    yes: bool,
    #[command(flatten)]
    access: AgentAccess,
}

impl Close {
    pub async fn run(self) -> anyhow::Result<()> {
        let api = Api::new(&self.access)?;
        let now = api.settings(None).await?;
        let was_open = is_open(&now, &document(&now)?)?;
        let left = strangers(&api).await?;
        let shown = if left.is_empty() { "All connected clients are authenticated.\n" } else { &left };
        if !was_open {
            return say(format!("The fleet already requires authentication.\n{shown}"));
        }
        say(shown)?;
        if !self.yes && !left.is_empty() && !confirmed()? {
            return Err(Exit::Refused.with(
                "nothing was changed; create credentials with `mtxfleet user add`, or pass --yes to require \
                 authentication anyway",
            ));
        }
        let close = |now: &SettingsView, document: &mut DocumentMut| {
            is_open(now, document)?;
            if !document.contains_key("access") {
                document["access"] = toml_edit::table();
            }
            document["access"]["open"] = value(false);
            Ok(())
        };
        let ((), who) = change(&api, "authentication required", close).await?;
        let until =
            if left.is_empty() { "" } else { " `mtxfleet status` lists the unauthenticated clients until they have all disconnected." };
        say(format!("New connections now require authentication. {who}{until}\n"))
    }
}

/// Returns a table of the unauthenticated clients on all nodes, followed by the nodes that could not be queried. The
/// text is empty if there are neither.
async fn strangers(api: &Api) -> anyhow::Result<String> {
    let mut table = Table::new(&["STREAM", "ACTION", "ADDRESS", "PROTOCOL", "NODE", "USER"]);
    let (mut heading, mut silent) = (None, String::new());
    let ask = async |agent: Api| agent.with_token::<Vec<StrangerView>>(Method::GET, "/v1/strangers").await;
    for (node, answer) in api.ask_all(ask).await? {
        let here = answer.inspect_err(|error| silent += &format!("cannot list the clients of {node}: {error:#}\n"));
        for StrangerView { stream, publishes, address, protocol, user } in here.unwrap_or_default() {
            let does = if publishes { "publishes" } else { "watches" };
            let login = if user.is_empty() { "none".to_owned() } else { user };
            table.row(vec![stream, does.to_owned(), address, protocol, node.to_string(), login]);
            heading = Some("These clients are connected now, but cannot reconnect once authentication is required:");
        }
    }
    Ok(heading.map(|heading| format!("{heading}\n\n{table}\n")).unwrap_or_default() + &silent)
}

fn confirmed() -> anyhow::Result<bool> {
    let is_yes = |line: String| line.trim().eq_ignore_ascii_case("y");
    Ok(std::io::stdin().is_terminal() && input::answer("Require authentication? [y/N] ")?.is_some_and(is_yes))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::command::changing::tests::agent;

    #[tokio::test]
    async fn a_node_that_does_not_say_who_is_connected_keeps_no_fleet_open() {
        let (access, text) = agent("").await;
        let said = strangers(&Api::new(&access).expect("made")).await.expect("the fleet is listed");
        assert!(said.starts_with("cannot list the clients of d1: "), "{said}");
        Close { yes: true, access }.run().await.expect("closed");
        assert_eq!(*text.lock().expect("not poisoned"), "[access]\nopen = false\n");
    }
}
