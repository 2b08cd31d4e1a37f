//! `mtxfleet close`: from a fleet in which anybody gets in to one in which nobody does without a login.

use std::io::IsTerminal as _;

use mtxfleet_wire::{Liveness, SettingsView, StrangerView};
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
        if !was_open {
            return say(format!("The fleet is closed.\n{}", shown(&left)));
        }
        say(shown(&left))?;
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

/// On all nodes, each with its node.
async fn strangers(api: &Api) -> anyhow::Result<Vec<(String, StrangerView)>> {
    let fleet = api.fleet().await?;
    let mut all = Vec::new();
    for member in fleet.members.iter().filter(|member| member.liveness == Liveness::Alive) {
        let here: Vec<StrangerView> =
            api.within(&fleet, &member.node)?.with_token(Method::GET, "/v1/strangers").await?;
        all.extend(here.into_iter().map(|stranger| (member.node.to_string(), stranger)));
    }
    Ok(all)
}

fn shown(strangers: &[(String, StrangerView)]) -> String {
    if strangers.is_empty() {
        return "Everybody who is connected has a login.\n".to_owned();
    }
    let mut table = Table::new(&["STREAM", "DOES", "FROM", "BY", "AT", "LOGIN"]);
    for (node, stranger) in strangers {
        let does = if stranger.publishes { "publishes" } else { "watches" };
        let login = if stranger.user.is_empty() { "none" } else { &stranger.user };
        let cells: [&str; 6] = [&stranger.stream, does, &stranger.address, &stranger.protocol, node, login];
        table.row(cells.map(str::to_owned).to_vec());
    }
    format!("These are connected, and get in no more once the fleet is closed:\n\n{table}\n")
}

fn confirmed() -> anyhow::Result<bool> {
    let is_yes = |line: String| line.trim().eq_ignore_ascii_case("y");
    Ok(std::io::stdin().is_terminal() && input::answer("Close the fleet? [y/N] ")?.is_some_and(is_yes))
}
