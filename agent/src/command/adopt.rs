//! `mtxfleet settings adopt` moves fleet-wide keys from a node's `agent.toml` into the replicated
//! fleet settings.

use std::path::PathBuf;

use anyhow::{Context as _, ensure};
use mtxfleet_config::edit::{item_at, same};
use mtxfleet_config::{Config, FLEET_KEYS, Secret};
use mtxfleet_config_reader::file::read_toml;
use mtxfleet_config_reader::renamed;
use mtxfleet_daemon::adapter::server_file::{SECRET_MODE, replace};
use mtxfleet_wire::SettingsView;
use toml_edit::{DocumentMut, Item, Table};

use super::api::{AgentAccess, Api};
use super::output::print_text;
use super::settings_change::change;

#[derive(Debug, clap::Args)]
pub struct Adopt {
    /// Path to the configuration file of this machine's agent.
    #[arg(long, default_value = "/etc/mtxfleet/agent.toml")]
    config: PathBuf,
    #[command(flatten)]
    access: AgentAccess,
}

impl Adopt {
    pub async fn run(self) -> anyhow::Result<()> {
        let file_name = self.config.display().to_string();
        // Read the token before dropping privileges, because only root may be able to read its
        // file.
        let api = Api::new(&self.access)?;
        mtxfleet_daemon::account::become_owner_of(&self.config)?;

        let config = Config::load(&self.config)?;
        let text = read_toml(&self.config).with_context(|| file_name.clone())?;
        let mut own = renamed::to_current(&text)
            .parse::<DocumentMut>()
            .with_context(|| file_name.clone())?;
        let taken = take(&mut own, &config);
        ensure!(
            own.get("access").is_none(),
            "{file_name}: cannot move [access] to the fleet settings, because the section can \
             only be moved as a whole and access.auth_listen can only be set per node. Remove \
             access.auth_listen from the file and try again"
        );

        if taken.is_empty() {
            return print_text(format!("{file_name} contains no fleet-wide settings.\n"));
        }
        let keys = taken
            .iter()
            .map(|(key, _)| key.clone())
            .collect::<Vec<_>>()
            .join(", ");
        let put = |_: &SettingsView, document: &mut DocumentMut| {
            let mut differing = Vec::new();
            let is_open = document
                .get("access")
                .and_then(|access| access.get("open")?.as_bool())
                == Some(true);

            // The fleet settings allow anonymous access. If this node's own `[access]` section were
            // moved there, the node would stop requiring authentication, so report a conflict.
            if is_open
                && !taken.iter().any(|(key, _)| key == "access.open")
                && taken.iter().any(|(key, _)| key.starts_with("access."))
            {
                differing.push("access.open".to_owned());
            }

            for (key, item) in &taken {
                let existing = item_at(document, key)?;
                match existing.is_none() {
                    true => *existing = item.clone(),
                    false if same(existing, item) => {}
                    false => differing.push(key.clone()),
                }
            }

            ensure!(
                differing.is_empty(),
                "the fleet settings already have different values for {conflicts}. Remove these \
                 keys from {file_name}, or change the fleet settings with `mtxfleet settings \
                 edit`",
                conflicts = differing.join(", ")
            );
            Ok(())
        };

        let ((), rollout) = change(&api, &format!("{keys} of {}", config.node.id), put).await?;
        replace(
            &self.config,
            &renamed::to_former(&own.to_string()),
            SECRET_MODE,
        )
        .with_context(|| format!("cannot write {file_name}"))?;
        api.for_node(Some(&config.node.id))
            .await?
            .request_reload()
            .await?;
        print_text(format!(
            "Moved to the fleet settings: {keys}\nRemoved these keys from {file_name}. {rollout}\nRun this command \
             on the other nodes too.\n"
        ))
    }
}

/// Removes the fleet-wide keys from the document and returns them. A token that is configured as a
/// file is returned by value.
fn take(own: &mut DocumentMut, config: &Config) -> Vec<(String, Item)> {
    let mut taken = Vec::new();
    for key in FLEET_KEYS {
        let (sections, name) = key.rsplit_once('.').unwrap_or(("", key));
        let mut table: Option<&mut Table> = Some(own.as_table_mut());
        for section in sections.split('.').filter(|section| !section.is_empty()) {
            table = table.and_then(|table| table.get_mut(section)?.as_table_mut());
        }

        let Some(table) = table else { continue };
        let tokens = match key {
            "http.token" => Some(&config.http.tokens),
            "http.worker_token" => Some(&config.http.worker_tokens),
            _ => None,
        };
        let from_file = table
            .remove(&format!("{name}_file"))
            .and(tokens)
            .map(|tokens| {
                let tokens: toml_edit::Array = tokens.iter().map(Secret::expose).collect();
                toml_edit::value(tokens)
            });

        taken.extend(
            table
                .remove(name)
                .or(from_file)
                .map(|item| (key.to_owned(), item)),
        );
    }

    // Remove sections that are now empty.
    let empty: Vec<String> = own
        .iter()
        .filter(|(_, item)| is_empty(item))
        .map(|(key, _)| key.to_owned())
        .collect();
    empty.iter().for_each(|key| _ = own.remove(key));
    taken
}

fn is_empty(item: &Item) -> bool {
    item.as_table()
        .is_some_and(|table| table.iter().all(|(_, item)| is_empty(item)))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn are_equal(a: &str, b: &str) -> bool {
        let [a, b] = [a, b].map(|text| text.parse::<DocumentMut>().expect("TOML"));
        same(&a["distribution"], &b["distribution"])
    }

    #[test]
    fn different_schedules_are_not_equal() {
        let with =
            |min: u32| format!("[distribution]\nmax = 9\n[[distribution.schedule]]\nmin = {min}\n");
        assert!(are_equal(&with(3), &with(3)));
        assert!(!are_equal(&with(3), &with(4)));
        assert!(!are_equal(&with(3), "[distribution]\nmax = 9\n"));
    }

    #[test]
    fn comparison_ignores_comments_and_key_order() {
        assert!(are_equal(
            "[distribution]\nmin = 2\nmax = 9\n",
            "[distribution]\nmax = 9 # the budget\nmin = 2\n"
        ));
    }
}
