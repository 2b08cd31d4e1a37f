//! Applies a [`Source`] to the fleet settings and lists the differences. An import adds and updates
//! entries. It never removes a camera or a user, and applying the same source again changes
//! nothing.

use std::collections::{HashMap, HashSet};

use anyhow::bail;
use mediamtx_config::Network;
use mtxfleet_config::edit::{API_USERS, cameras, is_named, networks, set_path};
use mtxfleet_config::edit::{PERMISSIONS, describe_permissions, item_at, same, tables, text};
use mtxfleet_config::url_secrets::HIDDEN;
use mtxfleet_config::{password, units, url_secrets};
use toml_edit::{Array, ArrayOfTables, DocumentMut, Item, Table, Value, value};

use super::camera::{CameraEntry, validate};
use super::{Source, UserEntry};
use crate::mediamtx::applications::Applications;

/// The keys of a [`CameraEntry`] that are stored in `[[recording.camera]]`.
const RECORDING_KEYS: [&str; 2] = ["retention", "segment_duration"];

/// One difference between two versions of the settings. It contains no secrets.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Change {
    pub verb: &'static str,
    /// What kind of entry changes, such as `camera`.
    pub kind: &'static str,
    pub name: String,
    pub details: String,
}

/// The entries that are invalid, one message each.
#[derive(Debug, thiserror::Error)]
#[error("{}", .0.join("\n"))]
pub struct InvalidEntries(pub Vec<String>);

/// Applies the imported entries to the fleet settings in `document`, and returns the changes.
///
/// # Errors
///
/// Fails with [`InvalidEntries`] if the source has errors. `document` must then be discarded.
pub fn apply(source: &Source, document: &mut DocumentMut) -> anyhow::Result<Vec<Change>> {
    let mut changes = Vec::new();
    let mut errors = source.errors.clone();
    for (key, new) in &source.settings {
        let item = item_at(document, key)?;
        let new = Item::Value(new.clone());
        if !same(item, &new) {
            let before = item
                .as_value()
                .map(|old| format!(" (was {})", show(old)))
                .unwrap_or_default();
            let details = format!("{}{before}", new.as_value().map(show).unwrap_or_default());
            changes.push(Change {
                verb: "set",
                kind: "setting",
                name: (*key).to_owned(),
                details,
            });
            *item = new;
        }
    }

    apply_users(&source.users, document, &mut changes)?;
    apply_applications(&source.applications, document, &mut changes)?;
    apply_cameras(&source.cameras, document, &mut changes, &mut errors)?;
    if !errors.is_empty() {
        let line = |error: &String| {
            error
                .strip_prefix("line ")?
                .split(':')
                .next()?
                .parse::<usize>()
                .ok()
        };
        errors.sort_by_key(line);
        bail!(InvalidEntries(errors));
    }

    inherit_record(source, document)?;
    Ok(changes)
}

/// If the file's path defaults are imported too, its cameras keep following their `record`.
fn inherit_record(source: &Source, document: &mut DocumentMut) -> anyhow::Result<()> {
    let paths = &source.applications.paths;
    if !paths.defaults.contains_key("record") {
        return Ok(());
    }

    let names = source.cameras.iter().map(|camera| camera.name.as_str());
    let inheriting: HashSet<&str> = names
        .filter(|name| {
            paths
                .paths
                .get(*name)
                .is_none_or(|own| !own.contains_key("record"))
        })
        .collect();
    for table in tables(document, "camera")?.iter_mut() {
        if text(table, "name").is_some_and(|name| inheriting.contains(name)) {
            table.remove("record");
        }
    }
    Ok(())
}

fn apply_applications(
    applications: &Applications,
    document: &mut DocumentMut,
    changes: &mut Vec<Change>,
) -> anyhow::Result<()> {
    for user in &applications.api_users {
        let table = user_table(
            &UserEntry {
                permissions: Default::default(),
                ..user.clone()
            },
            &[],
        )?;
        changes.push(Change {
            verb: "add",
            kind: "user",
            name: text(&table, "name").unwrap_or_default().to_owned(),
            details: format!(
                "may use the control API{}",
                describe_networks(&user.networks)
            ),
        });
        tables(document, API_USERS)?.push(table);
    }

    let paths = &applications.paths;
    let defaults = (!paths.defaults.is_empty()).then_some((None, &paths.defaults));
    for (name, fields) in defaults.into_iter().chain(
        paths
            .paths
            .iter()
            .map(|(name, fields)| (Some(name.as_str()), fields)),
    ) {
        let exists = name
            .and_then(|name| document.get("paths")?.get(name))
            .is_some();
        set_path(document, name, fields)?;
        changes.push(Change {
            verb: if exists { "change" } else { "add" },
            kind: "path",
            name: name.unwrap_or("(defaults)").to_owned(),
            details: crate::abbreviate(&Vec::from_iter(fields.iter().map(|(key, value)| {
                match value.as_bool() {
                    Some(false) => format!("{key}: no"),
                    _ => key.clone(),
                }
            }))),
        });
    }
    Ok(())
}

/// Adds or updates cameras and their recording overrides.
///
/// # Errors
/// Fails if the settings are not written as arrays of tables. Invalid entries are added to `errors`
/// instead.
pub fn apply_cameras(
    entries: &[CameraEntry],
    document: &mut DocumentMut,
    changes: &mut Vec<Change>,
    errors: &mut Vec<String>,
) -> anyhow::Result<()> {
    for (key, kind) in [("camera", "camera"), ("recording.camera", "recording of")] {
        let is_stored_here = |field: &str| RECORDING_KEYS.contains(&field) == (kind != "camera");
        let entries = entries.iter().filter_map(|entry| {
            let fields: Vec<_> = entry
                .fields
                .iter()
                .filter(|(field, _)| is_stored_here(field))
                .cloned()
                .collect();
            (!fields.is_empty()).then(|| CameraEntry {
                fields,
                ..entry.clone()
            })
        });

        let mut entries: Vec<CameraEntry> = entries.collect();
        if entries.is_empty() {
            continue;
        }
        let known = changes.len();
        let current = if key == "camera" {
            let current = cameras(document)?;
            record_by_default(&mut entries, &current, document);
            current
        } else {
            tables(document, key)?.clone()
        };
        upsert(
            &entries,
            &current,
            tables(document, key)?,
            kind,
            changes,
            errors,
        );

        for change in &mut changes[known..] {
            if (kind, change.verb) == ("camera", "add") && has_other_source(document, &change.name)
            {
                change.details += ", replaces the source of the existing path";
            }
        }

        // The `[[camera]]` now has these keys, and must be able to unset them.
        for change in changes[known..]
            .iter()
            .filter(|it| it.kind == "camera" && it.verb == "change")
        {
            let paths = document.get_mut("paths").and_then(Item::as_table_mut);
            if let Some(path) = paths.and_then(|all| all.get_mut(&change.name)?.as_table_mut()) {
                path.retain(|key, _| !mtxfleet_paths::camera::stores(key));
            }
        }
    }

    Ok(())
}

/// Whether the path `name` has a source of its own, such as an on-demand one.
pub fn has_other_source(document: &DocumentMut, name: &str) -> bool {
    let path = document.get("paths").and_then(|paths| paths.get(name));
    path.and_then(|it| it.get("source")?.as_str())
        .is_some_and(|source| source != "publisher")
}

/// A camera records by default, although the path defaults of a migrated server usually do not.
fn record_by_default(entries: &mut [CameraEntry], current: &ArrayOfTables, settings: &DocumentMut) {
    let records = |path: Option<&Item>| path?.get("record")?.as_bool();
    if records(settings.get("path_defaults")) != Some(false) {
        return;
    }

    for entry in entries {
        let given = entry.fields.iter().find(|(key, _)| *key == "record");
        let is_reset = given.is_some_and(|(_, value)| value.is_none());
        let path = settings.get("paths").and_then(|all| all.get(&entry.name));
        let old = current
            .iter()
            .find(|it| text(it, "name") == Some(&entry.name));
        let gets_default = match old {
            Some(old) => is_reset && old.contains_key("record"),
            None => (is_reset || given.is_none()) && records(path).is_none(),
        };
        if gets_default {
            entry.fields.retain(|(key, _)| *key != "record");
            entry.set("record", Some(true));
        }
    }
}

fn upsert(
    entries: &[CameraEntry],
    current: &ArrayOfTables,
    all: &mut ArrayOfTables,
    kind: &'static str,
    changes: &mut Vec<Change>,
    errors: &mut Vec<String>,
) {
    let position = |(index, table): (usize, &Table)| Some((text(table, "name")?.to_owned(), index));
    let positions: HashMap<String, usize> =
        current.iter().enumerate().filter_map(position).collect();
    // `current` starts with the tables of `all`.
    let stored = all.len();
    let mut seen: HashMap<&str, &str> = HashMap::new();
    for entry in entries {
        if let Some(first) = seen.insert(&entry.name, &entry.place) {
            let error = format!(
                "{place}: the name {name} is already used on {first}; give each camera its own \
                 name",
                place = entry.place,
                name = entry.name
            );
            errors.extend((kind == "camera").then_some(error));
            continue;
        }

        let existing = positions.get(&entry.name).copied();
        let old = existing
            .and_then(|index| current.get(index))
            .cloned()
            .unwrap_or_else(|| Table::from_iter([("name", &entry.name)]));
        let checked = |new: Table| {
            if kind == "camera" {
                validate(&new).map(|_| new)
            } else {
                check_durations(new)
            }
        };

        let new = match updated(&old, entry).and_then(checked) {
            Ok(new) => new,
            Err(problems) => {
                errors.extend(
                    problems
                        .iter()
                        .map(|problem| format!("{}: {problem}", entry.place)),
                );
                continue;
            }
        };
        let details = differences(&old, &new);

        if details.is_empty() {
            continue;
        }
        let verb = if existing.is_some() { "change" } else { "add" };
        changes.push(Change {
            verb,
            kind,
            name: entry.name.clone(),
            details,
        });

        match existing
            .filter(|index| *index < stored)
            .and_then(|index| all.get_mut(index))
        {
            Some(existing) => *existing = new,
            None => all.push(new),
        }
    }

    // An override whose keys were all removed has only its name left.
    all.retain(|table| table.len() > 1);
}

fn updated(old: &Table, entry: &CameraEntry) -> Result<Table, Vec<String>> {
    let mut new = old.clone();
    for (key, field) in &entry.fields {
        match field {
            Some(field) if *key == "password" && field.as_str() == Some(HIDDEN) => {
                if !old.contains_key(key) || text(old, "user") != text(&new, "user") {
                    let user = text(&new, "user").unwrap_or_default();
                    return Err(vec![format!(
                        "user {user:?} has no password; put it in a column named \"password\" \
                         or in the URL"
                    )]);
                }
            }
            Some(Value::String(url))
                if *key == "url" && url_secrets::has_placeholder(url.value()) =>
            {
                let Some(url) =
                    text(old, key).and_then(|old| url_secrets::restore(url.value(), old))
                else {
                    return Err(vec![format!(
                        "the fleet does not know the secret for {HIDDEN} in the URL; fill it in"
                    )]);
                };
                if text(old, key) != Some(&url) {
                    new[*key] = value(url);
                }
            }
            Some(field)
                if old
                    .get(key)
                    .is_some_and(|old| same(old, &Item::Value(field.clone()))) => {}
            Some(field) if *key == "transport" && field.as_str() == Some("tcp") => {
                _ = new.remove(key)
            }
            Some(field) => new[*key] = value(field.clone()),
            None => _ = new.remove(key),
        }
    }

    Ok(new)
}

/// Checks that the recording keys are valid durations. The agent checks their ranges later. This
/// check exists so that the most common mistake is reported with its line in the imported file.
fn check_durations(table: Table) -> Result<Table, Vec<String>> {
    let problem = |key: &&str| {
        let duration = text(&table, key).filter(|duration| *duration != "forever")?;
        units::duration(duration)
            .err()
            .map(|_| format!("{key}: {duration:?} is not a duration; use for example 12h or 7d"))
    };
    let problems: Vec<String> = RECORDING_KEYS.iter().filter_map(problem).collect();
    if problems.is_empty() {
        Ok(table)
    } else {
        Err(problems)
    }
}

/// Describes the keys that differ between two tables, without revealing a password.
fn differences(old: &Table, new: &Table) -> String {
    let changed = new
        .iter()
        .filter(|(key, item)| !old.get(key).is_some_and(|old| same(old, item)));
    let changed = changed.filter_map(|(key, item)| match key {
        "password" => old.contains_key(key).then(|| "new password".to_owned()),
        "url" => item.as_value().map(show),
        _ => item.as_value().map(|new| format!("{key} {}", show(new))),
    });
    let removed = old
        .iter()
        .filter(|(key, _)| !new.contains_key(key))
        .map(|(key, _)| format!("{key} unset"));

    changed.chain(removed).collect::<Vec<_>>().join(", ")
}

fn show(value: &Value) -> String {
    match value {
        Value::Boolean(flag) => if *flag.value() { "yes" } else { "no" }.to_owned(),
        value => value
            .as_str()
            .map_or_else(|| value.to_string().trim().to_owned(), url_secrets::hide),
    }
}

/// Replaces all entries of each imported user. Entries without a name are only ever added.
fn apply_users(
    users: &[UserEntry],
    document: &mut DocumentMut,
    changes: &mut Vec<Change>,
) -> anyhow::Result<()> {
    let name_of = |user: &UserEntry| user.credentials.as_ref().map(|(name, _)| name.clone());
    for (index, user) in users.iter().enumerate() {
        let name = name_of(user);
        if name.is_some()
            && users[..index]
                .iter()
                .any(|earlier| name_of(earlier) == name)
        {
            continue;
        }

        let entries: Vec<&UserEntry> = if name.is_some() {
            users.iter().filter(|user| name_of(user) == name).collect()
        } else {
            vec![user]
        };
        let all = tables(document, "access.user")?;
        let old: Vec<Table> = all
            .iter()
            .filter(|table| text(table, "name") == name.as_deref())
            .cloned()
            .collect();
        // Entries with the same password share its hash, because a ticket stands for one hash.
        let mut new: Vec<Table> = Vec::new();
        for entry in &entries {
            let same = entries
                .iter()
                .zip(&new)
                .find(|(earlier, _)| earlier.credentials == entry.credentials);
            let known = same.map_or(&old[..], |(_, table)| std::slice::from_ref(table));
            let mut table = user_table(entry, known)?;
            keep_expiry(&mut table, &old);
            new.push(table);
        }
        let exists = |new: &Table| old.iter().any(|old| differences(old, new).is_empty());

        if new.iter().all(exists) && (name.is_none() || old.len() == new.len()) {
            continue;
        }
        let is_replaced = name.is_some() && !old.is_empty();
        let keeps_password = new.iter().all(|new| {
            old.iter()
                .any(|old| text(old, "password") == text(new, "password"))
        });
        let mut details: Vec<String> = entries.into_iter().map(describe_user).collect();
        details.extend(
            (is_replaced && !keeps_password).then(|| "replaces the current password".to_owned()),
        );
        details
            .extend(text(&new[0], "until").map(|time| format!("keeps its time limit of {time}")));
        let [was_limited, is_limited] =
            [&old, &new].map(|all| all.iter().all(|it| it.contains_key("networks")));
        if is_replaced && was_limited && !is_limited {
            details.push("is no longer limited to networks".to_owned());
        }
        let [before, after] = [&old, &new].map(|all| Network::merge(all.iter().flat_map(networks)));
        let is_narrowed = !Network::subtract(&before, &after).is_empty();
        all.retain(|table| !is_replaced || text(table, "name") != name.as_deref());
        all.extend(new);

        // A new password may be that of another server's user with the same name. The API must also
        // not stay open to the networks that the user loses.
        if let Some(name) = name.as_deref().filter(|_| is_replaced) {
            let is_wider = |api: &Table| !Network::subtract(&networks(api), &after).is_empty();
            let is_lost = |api: &Table| {
                is_named(api, name) && (!keeps_password || is_narrowed && is_wider(api))
            };
            let api_users = tables(document, API_USERS)?;
            let loses = api_users.iter().any(is_lost);
            details.extend(loses.then(|| "loses the control API".to_owned()));
            api_users.retain(|api| !is_lost(api));
        }

        let verb = if is_replaced { "change" } else { "add" };
        let name = name.unwrap_or_else(|| "(no credentials)".to_owned());
        changes.push(Change {
            verb,
            kind: "user",
            name,
            details: details.join("; "),
        });
    }

    Ok(())
}

/// Keeps the time limit of a password, or else of the whole user. MediaMTX's file cannot express one.
fn keep_expiry(new: &mut Table, old: &[Table]) {
    let mut previous = Vec::from_iter(
        old.iter()
            .filter(|it| text(it, "password") == text(new, "password")),
    );
    if previous.is_empty() {
        previous.extend(old);
    }
    let limits: Option<Vec<&Item>> = previous.iter().map(|it| it.get("until")).collect();
    if new.contains_key("name")
        && let Some(until) = limits.and_then(|mut all| all.pop())
    {
        new["until"] = until.clone();
    }
}

fn describe_user(user: &UserEntry) -> String {
    format!(
        "may {}{}",
        describe_permissions(&user.permissions),
        describe_networks(&user.networks)
    )
}

/// Returns the end of a sentence about a permission. It is empty if there is no limit.
pub fn describe_networks(networks: &[impl ToString]) -> String {
    match &Vec::from_iter(networks.iter().map(ToString::to_string))[..] {
        [] => String::new(),
        networks => format!(", only from {}", networks.join(", ")),
    }
}

/// Builds a user's table. If a hash in `old` matches the password, it is reused. A new hash would
/// have a new salt, so the user would appear to have changed.
fn user_table(user: &UserEntry, old: &[Table]) -> anyhow::Result<Table> {
    let mut table = Table::new();
    if let Some((name, secret)) = &user.credentials {
        let mut known = old.iter().filter_map(|old| text(old, "password"));
        table["name"] = value(name);
        table["password"] = value(
            match known.find(|hash| !password::is_hash(secret) && password::verify(hash, secret)) {
                Some(hash) => hash.to_owned(),
                None if password::is_hash(secret) => secret.clone(),
                None => password::hash(secret)?,
            },
        );
    }

    let networks = Vec::from_iter(user.networks.iter().map(ToString::to_string));
    for (key, list) in [("networks", &networks)]
        .into_iter()
        .chain(PERMISSIONS.into_iter().zip(&user.permissions))
    {
        if !list.is_empty() {
            table[key] = value(list.iter().collect::<Array>());
        }
    }
    Ok(table)
}
