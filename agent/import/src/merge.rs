//! Carries the difference between two imports of one file over to settings that may have changed in
//! other ways. An entry that is the same in both imports keeps its present value.

use std::collections::BTreeSet;

use mtxfleet_config::edit::{API_USERS, same, tables, text};
use mtxfleet_config::password;
use toml_edit::{ArrayOfTables, DocumentMut, Item, Table};

use crate::{Source, plan};

/// Returns the settings that `source` produces in an empty fleet. A password that is the same as in
/// `before` gets its earlier hash, also in `source`.
///
/// # Errors
/// Fails if the source has invalid entries.
pub fn settings_of(source: &mut Source, before: &DocumentMut) -> anyhow::Result<DocumentMut> {
    let mut before = before.clone();
    for (key, users) in [
        ("access.user", &mut source.users),
        (API_USERS, &mut source.applications.api_users),
    ] {
        let known = tables(&mut before, key)?;
        for (name, secret) in users
            .iter_mut()
            .filter_map(|user| user.credentials.as_mut())
        {
            let entries = known
                .iter()
                .filter(|entry| text(entry, "name") == Some(name));
            let mut hashes = entries.filter_map(|entry| text(entry, "password"));
            if let Some(hash) = hashes.find(|hash| password::verify(hash, secret)) {
                *secret = hash.to_owned();
            }
        }
    }

    let mut settings = DocumentMut::new();
    plan::apply(source, &mut settings)?;
    Ok(settings.to_string().parse()?)
}

/// Changes `current` as `old` has changed to `new`, and returns the names of those entries.
pub fn apply(old: &Table, new: &Table, current: &mut Table) -> Vec<String> {
    let mut changed = Vec::new();
    for key in keys(old, new) {
        match [old, new].map(|table| table.get(key).and_then(Item::as_table)) {
            [None, None] => changed.extend(merge_entry(key, old, new, current)),
            sections => {
                let [old, new] = sections.map(|section| section.cloned().unwrap_or_default());
                let mut section = take(current, key).into_table().unwrap_or_default();
                section.set_implicit(true);
                for inner in keys(&old, &new) {
                    let names = merge_entry(inner, &old, &new, &mut section);
                    changed.extend(names.iter().map(|name| format!("{key}.{name}")));
                }
                current[key] = section.into();
            }
        }
    }
    for entry in &changed {
        if let Some(stream) = entry
            .strip_prefix("camera ")
            .or(entry.strip_prefix("paths."))
        {
            remove_other_form(stream, new, current);
        }
    }
    changed
}

/// A change through the control API can turn a camera into a path, and a path into a camera.
fn remove_other_form(stream: &str, new: &Table, current: &mut Table) {
    if new
        .get("paths")
        .and_then(|paths| paths.get(stream))
        .is_none()
        && let Some(paths) = current.get_mut("paths").and_then(Item::as_table_like_mut)
    {
        paths.remove(stream);
    }
    let is_other = |camera: &Table| text(camera, "name") != Some(stream);
    if new
        .get("camera")
        .and_then(Item::as_array_of_tables)
        .is_none_or(|it| it.iter().all(is_other))
        && let Some(cameras) = current
            .get_mut("camera")
            .and_then(Item::as_array_of_tables_mut)
    {
        cameras.retain(is_other);
    }
}

fn merge_entry(key: &str, old: &Table, new: &Table, current: &mut Table) -> Vec<String> {
    let items = [old.get(key), new.get(key)];
    if items.iter().flatten().any(|item| item.is_array_of_tables()) {
        let list = |item: Item| item.into_array_of_tables().unwrap_or_default();
        let [old, new] = items.map(|item| list(item.cloned().unwrap_or_default()));
        let mut entries = list(take(current, key));
        let names = merge_list(&old, &new, &mut entries);
        current[key] = entries.into();
        return names
            .iter()
            .map(|name| format!("{key} {}", name.unwrap_or("(no credentials)")))
            .collect();
    }

    current[key] = match items {
        [Some(old), Some(new)] if same(old, new) => return Vec::new(),
        [_, Some(Item::Table(new))] => unplaced(new).into(),
        [_, new] => new.cloned().unwrap_or_default(),
    };
    vec![key.to_owned()]
}

/// All tables with the same name are one entry, and so are all tables without a name.
fn merge_list<'a>(
    old: &'a ArrayOfTables,
    new: &'a ArrayOfTables,
    current: &mut ArrayOfTables,
) -> BTreeSet<Option<&'a str>> {
    let mut names = BTreeSet::from_iter(old.iter().chain(new).map(|table| text(table, "name")));
    names.retain(|name| {
        let [old, new] = [old, new].map(|list| {
            let named = list.iter().filter(|table| text(table, "name") == *name);
            Item::ArrayOfTables(named.map(unplaced).collect())
        });
        !same(&old, &new)
    });

    let has_changed = |table: &Table| names.contains(&text(table, "name"));
    current.retain(|table| !has_changed(table));
    current.extend(new.iter().filter(|table| has_changed(table)).map(unplaced));
    names
}

fn keys<'a>(old: &'a Table, new: &'a Table) -> BTreeSet<&'a str> {
    old.iter().chain(new).map(|(key, _)| key).collect()
}

fn take(table: &mut Table, key: &str) -> Item {
    std::mem::take(&mut table[key])
}

/// Copies a table without its position in its own document.
pub fn unplaced(table: &Table) -> Table {
    table
        .iter()
        .map(|(key, item)| (key, item.clone()))
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    const FILE: &str = "
api: yes
authInternalUsers:
- {user: desk, pass: one, permissions: [{action: read}, {action: api}]}
- {user: guard, pass: two, permissions: [{action: read}, {action: api}]}
- {user: any, permissions: [{action: read}]}
paths:
  gate: {source: 'rtsp://10.0.0.9/1', record: yes, recordDeleteAfter: 9d}
  lobby:
";

    fn import(file: &str, before: &DocumentMut) -> DocumentMut {
        let mut source = crate::read(file.as_bytes(), &Default::default()).unwrap();
        settings_of(&mut source, before).unwrap()
    }

    fn values(text: &str) -> toml::Table {
        text.parse().unwrap()
    }

    #[test]
    fn any_line_can_be_removed_and_added_again() {
        let whole = import(FILE, &DocumentMut::new());
        let own = "[paths.own]\n[http]\ntoken = 'own'\n";
        for line in FILE.lines().filter(|line| line.starts_with(['-', ' '])) {
            let part = import(&FILE.replace(line, ""), &whole);
            let mut current: DocumentMut = format!("{whole}{own}").parse().unwrap();
            let removed = apply(&whole, &part, &mut current);
            assert_eq!(
                values(&current.to_string()),
                values(&format!("{part}{own}")),
                "{line}"
            );

            assert_eq!(apply(&part, &whole, &mut current), removed);
            let left = apply(
                &whole,
                &current.to_string().parse::<DocumentMut>().unwrap(),
                &mut Table::new(),
            );
            assert_eq!(left, ["http.token", "paths.own"], "{line}");
        }
    }

    #[test]
    fn stream_that_the_api_has_changed_is_removed_with_its_line() {
        let old = import(FILE, &DocumentMut::new());
        let new = import(FILE.split("  gate").next().unwrap(), &old);
        let mut current: DocumentMut = "[paths.gate]\n[[camera]]\nname = 'lobby'".parse().unwrap();
        apply(&old, &new, &mut current);
        assert_eq!(
            ["gate", "lobby"].map(|name| current.to_string().contains(name)),
            [false; 2]
        );
    }

    #[test]
    fn user_that_a_command_removed_does_not_return() {
        let old = import(FILE, &DocumentMut::new());
        let mut current = DocumentMut::new();
        let changed = apply(
            &old,
            &import(&FILE.replace("one", "new"), &old),
            &mut current,
        );
        assert_eq!(changed, ["access.user desk", "applications.api_user desk"]);
        assert!(!current.to_string().contains("guard"));
    }
}
