//! `mtxfleet user list` shows every permission of every user.

use mtxfleet_config::edit::{API_USERS, tables, text};
use toml_edit::DocumentMut;

use super::{permissions_of, strings, warn_of_own_api_users};
use crate::command::api::{AgentAccess, Api};
use crate::command::settings_change::document;
use crate::terminal::output::print_text;
use crate::terminal::table::Table;

pub(super) async fn run(access: &AgentAccess) -> anyhow::Result<()> {
    let current = Api::new(access)?.settings(None).await?;
    if current.own.iter().any(|key| key == "access") {
        eprintln!(
            "note: this node defines its own users in agent.toml, so the users listed here do \
             not apply to it"
        );
    }
    warn_of_own_api_users(&current);
    print_text(table(&mut document(&current)?)?)
}

fn table(settings: &mut DocumentMut) -> anyhow::Result<Table> {
    let mut entries = Vec::from_iter(
        tables(settings, "access.user")?
            .iter()
            .map(|entry| (entry.clone(), false)),
    );
    for api in tables(settings, API_USERS)?.iter() {
        let same = entries.iter_mut().rfind(|(entry, _)| {
            text(entry, "name") == text(api, "name")
                && strings(entry, "networks") == strings(api, "networks")
        });
        match same {
            Some((_, has_api)) => *has_api = true,
            None => entries.push((api.clone(), true)),
        }
    }

    let mut table = Table::new(&[
        "USER",
        "PUBLISHES",
        "WATCHES",
        "RECORDINGS",
        "PASSWORD",
        "API",
        "NETWORKS",
    ]);
    for (entry, has_api) in &entries {
        let [publishes, watches, recordings] =
            permissions_of(entry).map(|streams| streams.join(", "));
        let until = text(entry, "until").map(|until| format!("until {until}"));
        table.row(vec![
            text(entry, "name").unwrap_or("(anonymous)").to_owned(),
            publishes,
            watches,
            recordings,
            until.unwrap_or_default(),
            if *has_api { "yes" } else { "" }.to_owned(),
            strings(entry, "networks").join(", "),
        ]);
    }
    Ok(table)
}
