//! `mtxfleet restore` replaces the settings of a running fleet with those from a backup.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;

use anyhow::{Context as _, ensure};
use mtxfleet_api::fleet_settings::MAX_TEXT_BYTES;
use mtxfleet_config::edit::item_at;
use mtxfleet_config::saved::closed::keep_closed;
use mtxfleet_config::saved::missing;
use mtxfleet_import::backup;
use mtxfleet_import::backup::Backup;
use mtxfleet_import::plan::Change;
use mtxfleet_import::retentions::Retentions;
use mtxfleet_wire::SettingsView;
use toml::Value;
use toml_edit::DocumentMut;

use super::api::{AgentAccess, Api};
use super::import::changes_table;
use super::output::print_text;
use super::settings_change::change;
use super::{client_addresses, input};

#[derive(Debug, clap::Args)]
pub struct Restore {
    /// A file from `mtxfleet backup`. Use `-` for standard input.
    file: PathBuf,
    /// Do not ask for confirmation.
    #[arg(long)]
    yes: bool,
    /// Show all changes without making them.
    #[arg(long, conflicts_with = "yes")]
    dry_run: bool,
    #[command(flatten)]
    access: AgentAccess,
}

impl Restore {
    pub async fn run(self) -> anyhow::Result<()> {
        let file = self.file.display().to_string();
        let backup = Backup::parse(&input::text(&self.file, backup::MAX_BYTES)?)
            .with_context(|| format!("cannot restore {file}"))?;
        ensure!(
            backup.settings.len() <= MAX_TEXT_BYTES,
            "cannot restore {file}: its settings take {size} KiB, and the fleet accepts {max} KiB",
            size = backup.settings.len().div_ceil(1024),
            max = MAX_TEXT_BYTES >> 10
        );

        let api = Api::new(&self.access)?;
        let current = api.settings(None).await.inspect_err(|_| {
            if backup.node.as_ref().is_some_and(|it| it.machine.is_some()) {
                eprintln!("note: if the whole fleet is lost, run `mtxfleet up --restore {file}`.");
            }
        })?;
        let mut restored = with_current_tokens(
            &keep_closed(&current.text, backup.settings.clone()),
            &current.text,
        )?;
        keep_retention(&mut restored, &current.text.parse()?)?;
        client_addresses::update_restored(&api, &mut restored, &current.text.parse()?).await?;
        client_addresses::check_change(&api, &current.text, &restored.to_string()).await?;
        let changes = differences(&current.text.parse()?, &restored.to_string().parse()?);
        print_text(format!(
            "Backup of fleet {}, made at {}.\n",
            backup.fleet, backup.created
        ))?;

        if changes.is_empty() && current.version.is_some() {
            return print_text("The fleet already has these settings.\n");
        }
        print_text(format!(
            "\n{}\n{}",
            changes_table(&changes, self.dry_run),
            notes(&backup, &current)
        ))?;
        for warning in deletion_warnings(&current.text.parse()?, &restored) {
            print_text(format!("{warning}\n"))?;
        }

        if self.dry_run {
            return Ok(());
        }
        input::confirm("Restore this backup?", self.yes)?;

        let replace = |now: &SettingsView, document: &mut DocumentMut| {
            ensure!(
                now.text == current.text,
                "the fleet settings have just changed, so nothing was restored; run the command \
                 again"
            );
            document.clone_from(&restored);
            Ok(())
        };
        let ((), rollout) = change(
            &api,
            &format!("restored the backup from {}", backup.created),
            replace,
        )
        .await?;
        let undo = current.version.map(|before| {
            format!(
                "To undo it, run `mtxfleet settings restore {version}`.\n",
                version = before.version
            )
        });

        let tokens = match changes
            .iter()
            .any(|it| ["http.token", "http.worker_token"].contains(&it.name.as_str()))
        {
            true => {
                "The backup's tokens are valid now. Remove them from [http] with `mtxfleet settings edit` \
                 unless you need them.\n"
            }
            false => "",
        };

        print_text(format!(
            "Restored the backup. {rollout}\n{}{tokens}",
            undo.unwrap_or_default()
        ))
    }
}

/// Adds the fleet's current API tokens to those in the backup. Otherwise a restore would lock out
/// the operator who runs it, and every balancer and worker that was set up since.
fn with_current_tokens(backup: &str, current: &str) -> anyhow::Result<DocumentMut> {
    let mut restored: DocumentMut = backup.parse()?;
    let current: DocumentMut = current.parse()?;
    for key in ["token", "worker_token"] {
        missing::add_tokens(&mut restored, key, missing::tokens(&current, key));
    }
    Ok(restored)
}

/// Keeps the current API tokens in a rollback, which would otherwise revive a revoked token and lock
/// out the balancers that have the new one.
pub(super) fn keep_tokens(restored: &mut DocumentMut, current: &DocumentMut) -> anyhow::Result<()> {
    for key in ["token", "worker_token"] {
        let Some(tokens) = current.get("http").and_then(|http| http.get(key)) else {
            continue;
        };
        // A restore appends the backup's tokens, and undoing it must revoke them again. That keeps
        // the first token, which is the one that the fleet's own programs use.
        let earlier = missing::tokens(restored, key);
        if earlier.is_empty() || !missing::tokens(current, key).starts_with(&earlier) {
            item_at(restored, &format!("http.{key}"))?.clone_from(tokens);
            eprintln!(
                "note: http.{key} is not rolled back. To change it, run `mtxfleet settings edit`."
            );
        }
    }
    Ok(())
}

/// Keeps the retentions if the restored settings have none. The running nodes would keep them
/// anyway, but a machine that joins later would use the default.
pub(super) fn keep_retention(
    restored: &mut DocumentMut,
    current: &DocumentMut,
) -> anyhow::Result<()> {
    let [old, new] = [current, &*restored].map(|it| Retentions::from_settings(it).get(None));
    let restores_section = restored
        .get("recording")
        .and_then(|section| section.as_table_like())
        .is_some_and(|section| !section.is_empty());
    if !restores_section && Retentions::from_settings(current).has_long_term() {
        restored["recording"] = current["recording"].clone();
        eprintln!("note: [recording] stays, because the restored settings lack that section.");
    } else if new.is_none() && old > Some(mediamtx_config::DEFAULT_RETENTION) {
        item_at(restored, "recording.retention")?.clone_from(&current["recording"]["retention"]);
        eprintln!("note: recording.retention stays, because the restored settings have none.");
    }
    Ok(())
}

/// Keeps the current `[storage]` section if a rollback could delete recordings immediately.
pub(super) fn keep_storage(restored: &mut DocumentMut, current: &DocumentMut) {
    if changes_early_deletion(current, restored) {
        restored["storage"] = current.get("storage").cloned().unwrap_or_default();
        eprintln!(
            "note: [storage] is not rolled back, because delete_oldest has no grace period. To change \
             it, run `mtxfleet settings edit`."
        );
    }
}

/// Whether `new` turns `storage.delete_oldest` on, or has it on with another `min_age`.
fn changes_early_deletion(old: &DocumentMut, new: &DocumentMut) -> bool {
    let [old, new] = [old, new].map(|settings| {
        let storage = settings.get("storage")?;
        let min_age = storage.get("min_age").and_then(|age| age.as_str());
        storage.get("delete_oldest")?.as_bool()?.then_some(min_age)
    });
    new.is_some() && new != old
}

fn deletion_warnings(current: &DocumentMut, restored: &DocumentMut) -> Vec<String> {
    let [old, new] = [current, restored].map(Retentions::from_settings);
    let mut warnings = Vec::from_iter(old.warning(&new));
    warnings.extend(
        old.removal_warning(&new)
            .map(|text| format!("WARNING: {text}")),
    );
    warnings.extend(storage_warning(current, restored).map(str::to_owned));
    warnings
}

pub(super) fn storage_warning(
    current: &DocumentMut,
    restored: &DocumentMut,
) -> Option<&'static str> {
    changes_early_deletion(current, restored).then_some(
        "WARNING: the backup sets storage.delete_oldest. A node whose disk is nearly full deletes \
         its oldest recordings immediately.",
    )
}

/// Stands for the name of a user that has none.
const ANONYMOUS: &str = "(no credentials)";

/// Lists the cameras, users and other keys that differ. Values are left out, because many are
/// secret.
pub(super) fn differences(old: &toml::Table, new: &toml::Table) -> Vec<Change> {
    let old = entries(old);
    let new = entries(new);
    let change = |entry: &(&'static str, String)| {
        let risk = match entry.1.as_str() {
            ANONYMOUS => "clients will have access without authentication",
            _ => "",
        };
        let (verb, details) = match (old.get(entry), new.get(entry)) {
            (old, new) if old == new => return None,
            (Some(old), Some(new)) if entry.1.ends_with("token") => {
                ("change", effect_on_tokens(old, new))
            }
            (Some(_), Some(_)) => ("change", risk),
            (None, _) => ("add", risk),
            (_, None) => ("remove", ""),
        };
        Some(Change {
            verb,
            kind: entry.0,
            name: entry.1.clone(),
            details: details.to_owned(),
        })
    };

    old.keys()
        .chain(new.keys())
        .collect::<BTreeSet<_>>()
        .into_iter()
        .filter_map(change)
        .collect()
}

/// Describes the change of a key that has one token or a list of tokens.
fn effect_on_tokens(old: &[&Value], new: &[&Value]) -> &'static str {
    let [old, new] = [old, new].map(|values| {
        let tokens = values.iter().flat_map(|value| match value {
            Value::Array(list) => list.as_slice(),
            one => std::slice::from_ref(*one),
        });
        BTreeSet::from_iter(tokens.filter_map(Value::as_str))
    });
    if new.is_superset(&old) {
        "the fleet will accept both the restored token and the current one"
    } else {
        "the fleet will no longer accept the tokens that the restored version lacks"
    }
}

/// Indexes settings by kind and name. A user can have several entries.
fn entries(settings: &toml::Table) -> BTreeMap<(&'static str, String), Vec<&Value>> {
    let mut all: BTreeMap<_, Vec<_>> = BTreeMap::new();
    let mut pending: Vec<(String, &Value)> = settings
        .iter()
        .map(|(key, value)| (key.clone(), value))
        .collect();
    while let Some((key, value)) = pending.pop() {
        match (key.as_str(), value) {
            // A path without settings still admits clients.
            (_, Value::Table(table)) if table.is_empty() && key.starts_with("paths.") => {
                _ = all.insert(("setting", key), vec![value])
            }
            (_, Value::Table(table)) => pending.extend(
                table
                    .iter()
                    .map(|(inner, value)| (format!("{key}.{inner}"), value)),
            ),
            ("camera" | "access.user" | "applications.api_user", Value::Array(tables)) => {
                let kind = match key.as_str() {
                    "camera" => "camera",
                    "access.user" => "user",
                    _ => "API user",
                };
                for table in tables {
                    let name = table
                        .get("name")
                        .and_then(Value::as_str)
                        .unwrap_or(ANONYMOUS);
                    all.entry((kind, name.to_owned())).or_default().push(table);
                }
            }
            (_, Value::Array(values)) => _ = all.insert(("setting", key), values.iter().collect()),
            _ => _ = all.insert(("setting", key), vec![value]),
        }
    }

    all
}

fn notes(backup: &Backup, current: &SettingsView) -> String {
    let mut notes = String::new();
    if backup
        .node
        .as_ref()
        .is_some_and(|node| node.machine.is_some())
    {
        notes += "The backup also has the cluster key, the ports and any certificate, which this command does not \
             restore. To start a new fleet with those, run `mtxfleet up --restore FILE`.\n";
    } else if backup.node.is_some() {
        notes += "The backup also has the cluster key and other settings from agent.toml, which this command does not \
             restore. To set up the first node of a new fleet with those settings, run `mtxfleet init --from FILE`.\n";
    }
    if !current.own.is_empty() {
        notes += &format!(
            "This node's agent.toml overrides these settings: {keys}.\n",
            keys = current.own.join(", ")
        );
    }
    notes
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn restore_keeps_current_tokens_and_changes_nothing_the_second_time() {
        let backup = "[http]\ntoken = \"old\"\nworker_token = \"same\"\n[[camera]]\nname = \"gate\"\n\
             [[access.user]]\nname = \"a\"\nwatch = [\"*\"]\n";
        let current = "http.token = \"new\"\nhttp.worker_token = \"same\"\n[[camera]]\nname = \"yard\"\n\
             [[access.user]]\nname = \"a\"\n";
        let restore = |current: &str| {
            with_current_tokens(backup, current)
                .expect("valid")
                .to_string()
        };
        let changes = |old: &str, new: &str| {
            let changes = differences(&old.parse().expect("TOML"), &new.parse().expect("TOML"));
            changes
                .iter()
                .map(|change| format!("{} {}", change.verb, change.name))
                .collect::<Vec<_>>()
        };

        let once = restore(current);
        assert!(once.contains("token = [\"new\", \"old\"]"), "{once}");
        assert_eq!(
            changes(current, &once),
            ["add gate", "remove yard", "change http.token", "change a"]
        );
        assert_eq!(restore(&once), once);
        assert_eq!(changes("", "[paths.door]"), ["add paths.door"]);
        assert_eq!(
            changes("", "[[applications.api_user]]\nname = 'app'"),
            ["add app"]
        );
    }

    #[test]
    fn early_deletion_is_not_rolled_back_and_a_restore_warns_of_it() {
        let on = "[storage]\ndelete_oldest = true\n[[camera]]\nname = 'gate'";
        let off = "storage.delete_oldest = false";
        let limited = "[storage]\ndelete_oldest = true\nmin_age = '7d'";
        for (current, earlier, expected) in [
            ("", on, ""),
            (off, on, off),
            (limited, on, limited),
            (on, off, off),
            (on, on, on),
        ] {
            let [current, mut restored] = [current, earlier].map(|text| text.parse().unwrap());
            assert_eq!(
                deletion_warnings(&current, &restored).is_empty(),
                expected == earlier
            );

            keep_storage(&mut restored, &current);
            let [restored, expected] = [restored.to_string().as_str(), expected]
                .map(|text| text.parse::<toml::Table>().unwrap());
            assert_eq!(restored.get("storage"), expected.get("storage"));
        }
    }

    #[test]
    fn return_of_anonymous_access_is_spelled_out() {
        let open = "[[access.user]]\nwatch = ['*']".parse().expect("TOML");
        let details = |old, new| differences(old, new).remove(0).details;
        let closed = toml::Table::new();
        assert!(details(&closed, &open).contains("without authentication"));
        assert_eq!(details(&open, &closed), "");
    }

    #[test]
    fn preview_says_whether_a_token_is_revoked() {
        let one = "http.token = 'new'".parse().expect("TOML");
        let both = "http.token = ['new', 'old']".parse().expect("TOML");
        let details = |old, new| differences(old, new).remove(0).details;
        assert!(details(&one, &both).contains("accept both"));
        assert!(details(&both, &one).contains("no longer accept"));
    }

    #[test]
    fn undoing_a_restore_revokes_the_tokens_of_the_backup() {
        let before = "[http]\ntoken = 'new'\nworker_token = ['new', 'spare']";
        let backup = "[http]\ntoken = 'retired'\nworker_token = 'retired'";
        let current = with_current_tokens(backup, before).unwrap();

        let mut undone = before.parse().unwrap();
        keep_tokens(&mut undone, &current).unwrap();
        assert_eq!(missing::tokens(&undone, "token"), ["new"]);
        assert_eq!(missing::tokens(&undone, "worker_token"), ["new", "spare"]);
    }

    #[test]
    fn rollback_keeps_the_first_token() {
        let current = "http.token = ['new', 'old']".parse().unwrap();
        for earlier in ["", "http.token = 'old'"] {
            let mut restored = earlier.parse().unwrap();
            keep_tokens(&mut restored, &current).unwrap();
            assert_eq!(missing::tokens(&restored, "token"), ["new", "old"]);
        }
    }

    #[test]
    fn rollback_does_not_revive_a_replaced_token() {
        let mut earlier = "[http]\ntoken = 'old'\nworker_token = ['new', 'old']"
            .parse()
            .unwrap();
        let current = "http = { token = 'new', worker_token = 'new' }"
            .parse()
            .unwrap();
        keep_tokens(&mut earlier, &current).unwrap();

        let restored = earlier.to_string().parse().unwrap();
        for key in ["token", "worker_token"] {
            assert_eq!(missing::tokens(&restored, key), ["new"]);
        }
    }
}
