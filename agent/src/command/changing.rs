//! A change of the fleet's settings from the command line: read, changed, ordered, and waited for until all nodes have it.

use std::time::Duration;

use anyhow::{Context as _, bail};
use mtxfleet_wire::{MemberView, SettingsId, SettingsOrder, SettingsView};
use tokio::time::Instant;
use toml_edit::{ArrayOfTables, DocumentMut, Item, Table};

use super::api::{Api, living};

/// Others may change them at the same moment, and no more often than this.
const TRIES: usize = 8;
/// A change is on 30 nodes within 5 s.
const HEARD_WITHIN: Duration = Duration::from_secs(10);
const LOOK_EVERY: Duration = Duration::from_millis(200);

/// Changes the text by `edit`, once more where somebody else was faster, and gives what that said, and who has it now.
///
/// # Errors
/// Those of `edit`, and all that is wrong with the text that it made.
pub async fn change<T>(
    api: &Api,
    why: &str,
    edit: impl Fn(&SettingsView, &mut DocumentMut) -> anyhow::Result<T>,
) -> anyhow::Result<(T, String)> {
    let mut settles = Vec::new();
    for _ in 0..TRIES {
        let now = api.settings(None).await?;
        let mut document = document(&now)?;
        let told = edit(&now, &mut document)?;
        let from = now.version.map(|version| version.version);
        let order =
            SettingsOrder { from, text: document.to_string(), by: me(), why: why.to_owned(), settles: settles.clone() };
        let Some(made) = api.order_settings(&order).await? else { continue };
        match heard(api, &made.version).await? {
            Some(who) => return Ok((told, who)),
            // Made at two nodes at the same moment, and the other one holds.
            None => settles.push(made.version),
        }
    }
    bail!("others change the fleet's settings all the time; try again")
}

/// Who has this version, in words; `None`: another one holds, and this one is lost.
pub async fn heard(api: &Api, version: &SettingsId) -> anyhow::Result<Option<String>> {
    let until = Instant::now() + HEARD_WITHIN;
    loop {
        let fleet = api.fleet().await?;
        // The change may have taken away the token that made it.
        let history = api.settings_history().await.unwrap_or_default();
        // It is in all that were made from it, too.
        let mut having = vec![version];
        for later in history.iter().rev() {
            if later.from.as_ref().is_some_and(|from| having.contains(&from)) {
                having.push(&later.version);
            }
        }
        if history.first().is_some_and(|newest| !having.contains(&&newest.version)) {
            return Ok(None);
        }
        let lacking: Vec<String> = living(&fleet).filter_map(|member| lacking(member, &having)).collect();
        if lacking.is_empty() {
            return Ok(Some(format!("In force on {} node(s).", living(&fleet).count())));
        }
        if Instant::now() >= until {
            return Ok(Some(format!("Not in force yet on {}.", lacking.join(", "))));
        }
        tokio::time::sleep(LOOK_EVERY).await;
    }
}

/// Its name with the reason, where none of these is in force there.
fn lacking(member: &MemberView, versions: &[&SettingsId]) -> Option<String> {
    let why = match &member.settings {
        None => "its agent is of an older release",
        Some(settings) if settings.version.as_ref().is_none_or(|has| !versions.contains(&has)) => "has not heard of it",
        Some(settings) if settings.refused => "its own agent.toml does not go with it: mtxfleet status",
        Some(settings) if settings.unwritten => "its mediamtx.yml does not have it: mtxfleet status",
        Some(_) => return None,
    };
    Some(format!("{} ({why})", member.node))
}

/// For the history.
pub fn me() -> String {
    let name = |key: &str| std::env::var(key).ok().filter(|name| !name.is_empty());
    let user = name("SUDO_USER").or_else(|| name("USER")).unwrap_or_else(|| "somebody".to_owned());
    format!("{user}@{}", sysinfo::System::host_name().unwrap_or_default())
}

/// The text, to be looked into or changed.
pub fn document(settings: &SettingsView) -> anyhow::Result<DocumentMut> {
    settings.text.parse().context("the fleet's settings are no TOML")
}

/// What stands under a key such as `access.user`, which may be nothing yet. Its sections are made where there are none.
pub fn place<'a>(document: &'a mut DocumentMut, key: &str) -> anyhow::Result<&'a mut Item> {
    let (sections, name) = key.rsplit_once('.').unwrap_or(("", key));
    let mut table = document.as_table_mut();
    for section in sections.split_terminator('.') {
        let mut new = Table::new();
        new.set_implicit(true);
        let item = table.entry(section).or_insert(Item::Table(new));
        table = item.as_table_mut().with_context(|| format!("write [{sections}] as a table of its own first"))?;
    }
    Ok(&mut table[name])
}

/// The tables `[[key]]`, made where there are none.
pub fn tables<'a>(document: &'a mut DocumentMut, key: &str) -> anyhow::Result<&'a mut ArrayOfTables> {
    let item = place(document, key)?.or_insert(toml_edit::array());
    item.as_array_of_tables_mut().with_context(|| format!("write {key} as tables of its own first"))
}

/// What one of these, a user or a camera, has under a key.
pub fn text<'a>(table: &'a Table, key: &str) -> Option<&'a str> {
    table.get(key)?.as_str()
}

pub fn is_named(table: &Table, name: &str) -> bool {
    text(table, "name") == Some(name)
}

pub fn has(tables: &ArrayOfTables, name: &str) -> bool {
    tables.iter().any(|table| is_named(table, name))
}

#[cfg(test)]
pub(super) mod tests {
    use std::sync::{Arc, Mutex};

    use axum::http::StatusCode;
    use axum::routing::get;
    use axum::{Json, Router};
    use mtxfleet_wire::{SettingsReport, SettingsVersion, UnixMillis};

    use super::*;
    use crate::command::api::AgentAccess;
    use crate::edge::http::example;

    /// The only agent of a fleet with these settings, whose MediaMTX is away; and the settings as they are changed.
    pub async fn agent(text: &str) -> (AgentAccess, Arc<Mutex<String>>) {
        agent_reporting(text, false).await
    }

    /// Like [`agent`]. `waits` says whether the node reports that it is waiting for the fleet settings.
    pub async fn agent_reporting(text: &str, waits: bool) -> (AgentAccess, Arc<Mutex<String>>) {
        let text = Arc::new(Mutex::new(text.to_owned()));
        let (read, written, version) = (Arc::clone(&text), Arc::clone(&text), SettingsId::new("2-a").expect("valid"));
        let mut fleet = example::full_snapshot().fleet;
        fleet.members[0].settings =
            Some(SettingsReport { version: Some(version.clone()), waits, ..Default::default() });
        let show = async move || {
            Json(SettingsView { version: None, text: read.lock().expect("whole").clone(), own: Vec::new() })
        };
        let change = async move |Json(SettingsOrder { text, by, why, from, .. })| {
            *written.lock().expect("whole") = text;
            Json(SettingsVersion { version, from, at: UnixMillis(1), by, why, lost: false })
        };
        let routes = Router::new()
            .route("/v1/fleet", get(async move || Json(fleet)))
            .route("/v1/settings", get(show).post(change))
            .route("/v1/strangers", get(async || StatusCode::SERVICE_UNAVAILABLE));
        (serve(routes).await, text)
    }

    async fn serve(routes: Router) -> AgentAccess {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.expect("a port");
        let agent = Some(listener.local_addr().expect("bound").to_string());
        tokio::spawn(async move { axum::serve(listener, routes).await });
        AgentAccess { agent, token_file: None }
    }

    /// What is said of version `2-a` by an agent that has these, the newest first, each with the one that it was made from.
    async fn said(versions: &[(&str, &str)], of_history: StatusCode) -> Option<String> {
        let id = |name: &str| SettingsId::new(name).expect("valid");
        let version = |(version, from): &(&str, &str)| SettingsVersion {
            version: id(version),
            from: Some(id(from)),
            at: UnixMillis(1),
            by: String::new(),
            why: String::new(),
            lost: false,
        };
        let history: Vec<_> = versions.iter().map(version).collect();
        let mut fleet = example::full_snapshot().fleet;
        fleet.members[0].settings = Some(SettingsReport { version: Some(id(versions[0].0)), ..Default::default() });
        let routes = Router::new()
            .route("/v1/fleet", get(async move || Json(fleet)))
            .route("/v1/settings/history", get(async move || (of_history, Json(history))));
        heard(&Api::new(&serve(routes).await).expect("made"), &id("2-a")).await.expect("told")
    }

    #[tokio::test]
    async fn a_change_that_takes_away_the_token_that_made_it_is_done() {
        let said = said(&[("2-a", "1-a")], StatusCode::UNAUTHORIZED).await;
        assert_eq!(said.as_deref(), Some("In force on 1 node(s)."));
    }

    #[tokio::test]
    async fn a_change_is_in_force_where_a_later_one_that_was_made_from_it_is() {
        let said = said(&[("4-b", "3-b"), ("3-b", "2-a"), ("2-a", "1-a")], StatusCode::OK).await;
        assert_eq!(said.as_deref(), Some("In force on 1 node(s)."));
    }

    #[tokio::test]
    async fn a_change_is_lost_with_those_that_were_made_from_it() {
        let versions = [("3-b", "2-b"), ("3-a", "2-a"), ("2-b", "1-a"), ("2-a", "1-a")];
        assert_eq!(said(&versions, StatusCode::OK).await, None);
    }
}
