//! `mtxfleet close`: from a fleet in which anybody gets in to one in which nobody does without a login.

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

/// First names those who are connected now and have no login. They stay connected, and do not get in again.
#[derive(Debug, clap::Args)]
pub struct Close {
    /// Close it whoever is named.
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
        let shown = if left.is_empty() { "Everybody who is connected has a login.\n" } else { &left };
        if !was_open {
            return say(format!("The fleet is closed.\n{shown}"));
        }
        say(shown)?;
        if !self.yes && !left.is_empty() && !confirmed()? {
            return Err(Exit::Refused.with(
                "nothing is changed; `mtxfleet user add` makes logins, and --yes closes the fleet without them",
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
        let ((), who) = change(&api, "the fleet is closed", close).await?;
        let until =
            if left.is_empty() { "" } else { " `mtxfleet status` names those without a login until none is left." };
        say(format!("Nobody gets in any more without a login. {who}{until}\n"))
    }
}

/// Those of all nodes in words, and each node that does not say who is connected; empty where there is neither.
async fn strangers(api: &Api) -> anyhow::Result<String> {
    let mut table = Table::new(&["STREAM", "DOES", "FROM", "BY", "AT", "LOGIN"]);
    let (mut heading, mut silent) = (None, String::new());
    let ask = async |agent: Api| agent.with_token::<Vec<StrangerView>>(Method::GET, "/v1/strangers").await;
    for (node, answer) in api.ask_all(ask).await? {
        let here = answer.inspect_err(|error| silent += &format!("{node} does not say who is connected: {error:#}\n"));
        for StrangerView { stream, publishes, address, protocol, user } in here.unwrap_or_default() {
            let does = if publishes { "publishes" } else { "watches" };
            let login = if user.is_empty() { "none".to_owned() } else { user };
            table.row(vec![stream, does.to_owned(), address, protocol, node.to_string(), login]);
            heading = Some("These are connected, and get in no more once the fleet is closed:");
        }
    }
    Ok(heading.map(|heading| format!("{heading}\n\n{table}\n")).unwrap_or_default() + &silent)
}

fn confirmed() -> anyhow::Result<bool> {
    let is_yes = |line: String| line.trim().eq_ignore_ascii_case("y");
    Ok(std::io::stdin().is_terminal() && input::answer("Close the fleet? [y/N] ")?.is_some_and(is_yes))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::command::changing::tests::agent;

    #[tokio::test]
    async fn a_node_that_does_not_say_who_is_connected_keeps_no_fleet_open() {
        let (access, text) = agent("").await;
        let said = strangers(&Api::new(&access).expect("made")).await.expect("told");
        assert!(said.starts_with("d1 does not say who is connected: "), "{said}");
        Close { yes: true, access }.run().await.expect("closed");
        assert_eq!(*text.lock().expect("whole"), "[access]\nopen = false\n");
    }
}
