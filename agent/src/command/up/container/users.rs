//! Keeps an edit of a container's file from undoing what commands did to its users.
//!
//! A key such as `playback` changes the import of every user. Replacing those users as a whole would
//! bring back removed users, replaced passwords and anonymous access.

use std::collections::BTreeSet;

use mtxfleet_config::edit::{API_USERS, same, tables, text};
use mtxfleet_import::merge;
use toml_edit::{DocumentMut, Table};

use crate::command::settings::api_users;

const USERS: &str = "access.user";

/// Changes `settings` as the import `old` has changed to `new`. Returns the users that the file has
/// changed but that stay removed.
pub(super) fn apply_import(
    old: &DocumentMut,
    new: &DocumentMut,
    settings: &mut DocumentMut,
) -> anyhow::Result<BTreeSet<String>> {
    let before = settings.clone();
    merge::apply(old, new, settings);

    let mut removed = BTreeSet::new();
    for key in [USERS, API_USERS] {
        let imported = entries(new, key)?;
        for name in BTreeSet::from_iter(imported.iter().map(|entry| text(entry, "name"))) {
            let [old_entries, new_entries, current] =
                [old, new, &before].map(|document| named(document, key, name));
            let (old_entries, new_entries, current) = (old_entries?, new_entries?, current?);
            if are_same(&old_entries, &new_entries) {
                continue;
            }

            let kept = if old_entries.is_empty() && key == API_USERS {
                // The user gains the API, perhaps through `api: yes`. Commands could not apply
                // their changes to an entry that did not exist yet.
                let (then, now) = (named(old, USERS, name)?, named(&before, USERS, name)?);
                let [then, now] = [&then, &now].map(Vec::from_iter);
                let followed = new_entries
                    .into_iter()
                    .filter_map(|entry| api_users::follow(entry, &then, &now));
                followed.collect()
            } else if old_entries.is_empty() || are_same(&old_entries, &current) {
                continue;
            } else {
                merge_keys(&old_entries, &new_entries, &current)
            };

            if kept.is_empty() {
                removed.insert(name.unwrap_or("(no credentials)").to_owned());
            }
            let all = tables(settings, key)?;
            all.retain(|entry| text(entry, "name") != name);
            all.extend(kept);
        }
    }
    Ok(removed)
}

/// Applies the keys that differ between `old` and `new` to `current`, all entries of one user.
///
/// A user can have several entries, such as one per network. They have no identity, so each new and
/// each current entry is taken to descend from the old entry that it resembles most.
fn merge_keys(old: &[Table], new: &[Table], current: &[Table]) -> Vec<Table> {
    let origin =
        |entry: &Table| (0..old.len()).min_by_key(|at| changed_keys(&old[*at], entry).len());

    let mut merged: Vec<Table> = Vec::new();
    for new in new {
        let Some(at) = origin(new) else { continue };
        for current in current.iter().filter(|entry| origin(entry) == Some(at)) {
            let mut entry = current.clone();
            for key in changed_keys(&old[at], new) {
                entry[key] = new.get(key).cloned().unwrap_or_default();
            }
            merged.push(entry);
        }
    }
    merged
}

fn changed_keys<'a>(old: &'a Table, new: &'a Table) -> BTreeSet<&'a str> {
    let keys = old.iter().chain(new).map(|(key, _)| key);
    keys.filter(|key| {
        !old.get(key)
            .zip(new.get(key))
            .is_some_and(|(old, new)| same(old, new))
    })
    .collect()
}

fn are_same(old: &[Table], new: &[Table]) -> bool {
    let mut pairs = old.iter().zip(new);
    old.len() == new.len() && pairs.all(|(old, new)| changed_keys(old, new).is_empty())
}

/// Returns copies of the tables at `key`, without their positions in the document.
fn entries(document: &DocumentMut, key: &str) -> anyhow::Result<Vec<Table>> {
    let mut document = document.clone();
    let all = tables(&mut document, key)?.iter();
    Ok(all.map(merge::unplaced).collect())
}

fn named(document: &DocumentMut, key: &str, name: Option<&str>) -> anyhow::Result<Vec<Table>> {
    let mut all = entries(document, key)?;
    all.retain(|entry| text(entry, "name") == name);
    Ok(all)
}

#[cfg(test)]
mod tests {
    use super::*;

    const OLD: &str = "
[[access.user]]
name = 'left'
password = 'first'
watch = ['*']
recordings = ['*']

[[access.user]]
name = 'leaked'
password = 'first'
watch = ['*']
recordings = ['*']

[[access.user]]
publish = ['lobby']
watch = ['lobby']
recordings = ['lobby']
";

    /// The result of `user remove left`, `user password leaked`, `require-auth` and a narrower `watch`.
    const CURRENT: &str = "
[[access.user]]
name = 'leaked'
password = 'second'
watch = ['yard']
recordings = ['*']
";

    fn assert_applied(new: &str, expected: &str, removed: &[&str]) {
        let [old, new, mut settings] =
            [OLD, new, CURRENT].map(|it| it.parse::<DocumentMut>().unwrap());
        let reported = apply_import(&old, &new, &mut settings).unwrap();
        assert_eq!(
            settings.to_string().parse::<toml::Table>().unwrap(),
            expected.parse::<toml::Table>().unwrap()
        );
        assert_eq!(Vec::from_iter(&reported), removed);
    }

    fn without_recordings(settings: &str) -> String {
        let lines = settings.lines().filter(|it| !it.starts_with("recordings"));
        Vec::from_iter(lines).join("\n")
    }

    #[test]
    fn change_to_every_user_keeps_what_commands_did() {
        assert_applied(
            &without_recordings(OLD),
            &without_recordings(CURRENT),
            &["(no credentials)", "left"],
        );
    }

    #[test]
    fn second_entry_of_a_user_gets_its_current_password() {
        let second = "[[access.user]]\nname = 'leaked'\npassword = 'first'\nnetworks = ['10.0.0.0/8']\npublish = ['*']\n";
        assert_applied(
            &format!("{OLD}{second}"),
            &format!("{CURRENT}{}", second.replace("first", "second")),
            &[],
        );
    }

    #[test]
    fn new_api_permission_follows_what_commands_did() {
        let api = |name: &str, password: &str| {
            format!("[[applications.api_user]]\nname = '{name}'\npassword = '{password}'\n")
        };
        assert_applied(
            &format!(
                "{OLD}{}{}{}",
                api("left", "first"),
                api("leaked", "salted"),
                api("new", "own")
            ),
            &format!("{CURRENT}{}{}", api("leaked", "second"), api("new", "own")),
            &["left"],
        );
    }

    #[test]
    fn file_can_still_change_a_password_and_remove_a_user() {
        assert_applied(
            &OLD.replace("first", "third"),
            &CURRENT.replace("second", "third"),
            &["left"],
        );
        let mut settings: DocumentMut = CURRENT.parse().unwrap();
        apply_import(&OLD.parse().unwrap(), &DocumentMut::new(), &mut settings).unwrap();
        assert!(!settings.to_string().contains("leaked"), "{settings}");
    }
}
