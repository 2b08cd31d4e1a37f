//! Declared settings: fleet settings that come from a file (`settings.file`), such as a mounted
//! Kubernetes Secret.
//!
//! Each agent reads its own copy of the file and lays it over the replicated settings. The file is
//! never replicated, so agents whose copies are updated at different times cannot undo each other's
//! changes.
//!
//! The unit of ownership is an *entry*: a user, a camera or any other key. A declared entry wins
//! over a replicated one with the same name, and the API refuses to change it.

use std::collections::BTreeMap;
use std::fmt;
use std::path::Path;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use mtxfleet_config_reader::file::read_toml;
use mtxfleet_config_reader::renamed;
use sha2::{Digest as _, Sha256};
use toml::{Table, Value};

/// The TOML paths of the arrays of users, cameras and their recording settings. Each element of
/// these arrays is overridden separately, whereas any other key is overridden as a whole.
const USERS: [&str; 2] = ["access", "user"];
const CAMERAS: [&str; 1] = ["camera"];
const RECORDINGS: [&str; 2] = ["recording", "camera"];
const API_USERS: [&str; 2] = ["applications", "api_user"];

/// Identifies one item of the fleet settings that can be overridden separately: a user, a camera or
/// any other key.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
struct EntryKey {
    path: Vec<String>,
    /// The name of the user or camera, if the key identifies one. Several user tables may share a
    /// name, and are then treated as one item.
    name: Option<String>,
}

impl fmt::Display for EntryKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.name.as_deref() {
            None => f.write_str(&self.path.join(".")),
            Some("") => f.write_str("the users without a name"),
            Some(name) if self.path == USERS => write!(f, "user {name}"),
            Some(name) => write!(f, "{} {name}", self.path.join(".")),
        }
    }
}

/// The fleet settings, split into users, cameras and other keys. The value for a user or camera is
/// an array of all tables with that name.
type Entries = BTreeMap<EntryKey, Value>;

/// The fleet settings that `settings.file` declares, which override the replicated ones. The
/// default value is empty and overrides nothing.
#[derive(Clone, Default, PartialEq)]
pub struct Declared(Entries);

impl fmt::Debug for Declared {
    /// Prints only the keys, because the values include passwords.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_list().entries(self.0.keys()).finish()
    }
}

impl Declared {
    /// Reads the file. Replaces each `password_file` with the password, and hashes users' plain
    /// passwords.
    ///
    /// # Errors
    /// Fails if a file is unreadable or the text is not TOML. The error does not quote the text.
    pub fn load(file: &Path) -> Result<Self, String> {
        // Convert renamed keys to their former names. The replicated settings use the former names,
        // and entries are matched by name.
        let text = renamed::to_former(&read(file)?);
        let table = text.parse::<Table>().map_err(|error| {
            let line = text
                .bytes()
                .take(error.span().map_or(0, |span| span.start))
                .filter(|byte| *byte == b'\n')
                .count();
            format!("{}:{}: invalid TOML", file.display(), line + 1)
        })?;
        let mut entries = entries(table);

        // Default `access.open` to false. Otherwise a file without users would turn authentication
        // off.
        entries
            .entry(EntryKey {
                path: vec!["access".to_owned(), "open".to_owned()],
                name: None,
            })
            .or_insert(false.into());

        for (key, value) in entries.iter_mut().filter(|(key, _)| key.name.is_some()) {
            for table in value
                .as_array_mut()
                .into_iter()
                .flatten()
                .filter_map(Value::as_table_mut)
            {
                resolve_password(
                    table,
                    file.parent().unwrap_or(Path::new("")),
                    key.path == USERS,
                )
                .map_err(|error| format!("{key}: {error}"))?;
            }
        }

        Ok(Self(entries))
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns the settings in effect, which are the `replicated` settings overridden by those from
    /// `settings.file`.
    pub fn apply(&self, replicated: &str) -> String {
        match (!self.is_empty()).then(|| parse(replicated)).flatten() {
            Some(mut entries) => {
                entries.extend(self.0.clone());
                to_text(entries)
            }
            None => replicated.to_owned(),
        }
    }

    /// The inverse of [`Declared::apply`]. Given the settings in effect as an operator has edited
    /// them, returns the settings to replicate.
    ///
    /// If the edit removes a declared entry that hides a replicated entry, the replicated entry is
    /// removed.
    ///
    /// # Errors
    ///
    /// Fails with the names of the declared entries that `edited` changes. Also fails if `edited`
    /// only removes declared entries, because that would have no effect.
    pub fn subtract(&self, edited: &str, replicated: &str) -> Result<String, Vec<String>> {
        // Validation reports syntax errors later.
        let Some(mut entries) = (!self.is_empty())
            .then(|| parse(&renamed::to_former(edited)))
            .flatten()
        else {
            return Ok(edited.to_owned());
        };

        let before = parse(replicated).unwrap_or_default();
        let mut changed = Vec::new();
        let mut removed = Vec::new();
        for (key, declared) in &self.0 {
            match (entries.remove(key), before.get(key)) {
                (Some(value), hidden) if value == *declared => {
                    entries.extend(hidden.map(|value| (key.clone(), value.clone())))
                }
                (Some(_), _) => changed.push(key.to_string()),
                (None, Some(_)) => {}
                (None, None) => removed.push(key.to_string()),
            }
        }

        self.revoke_hidden_api_users(&before, &mut entries);

        // Missing declared entries are normally accepted, because a text such as a backup need not
        // contain them. If their removal is the only change, report an error, so that the request
        // does not appear to succeed.
        if entries == before {
            changed.extend(removed);
        }
        if changed.is_empty() {
            Ok(to_text(entries))
        } else {
            Err(changed)
        }
    }

    /// Removes the hidden permission for the control API from each user that an edit has changed.
    /// The operator cannot see it, and it would return with the old password and networks once the
    /// file no longer declares any users of the API.
    fn revoke_hidden_api_users(&self, before: &Entries, after: &mut Entries) {
        let list = EntryKey {
            path: API_USERS.map(str::to_owned).into(),
            name: None,
        };
        let is_hidden = self.0.contains_key(&list);
        let Some(Value::Array(mut users)) = after.get(&list).filter(|_| is_hidden).cloned() else {
            return;
        };

        users.retain(|user| {
            let key = EntryKey {
                path: USERS.map(str::to_owned).into(),
                name: user.get("name").and_then(Value::as_str).map(str::to_owned),
            };
            before.get(&key) == after.get(&key)
        });
        if users.is_empty() {
            after.remove(&list);
        } else {
            after.insert(list, users.into());
        }
    }

    /// Returns the names of the replicated users, cameras and keys that `settings.file` overrides
    /// with a different value.
    ///
    /// A user counts even if the values are equal, as they are after a restore. Removing that user
    /// from the file would not revoke any access.
    pub fn conflicts(&self, replicated: &str) -> Vec<String> {
        let entries = if self.is_empty() {
            Entries::new()
        } else {
            parse(replicated).unwrap_or_default()
        };
        let differs = |(key, value): &(&EntryKey, &Value)| {
            self.0
                .get(key)
                .is_some_and(|declared| declared != *value || key.path == USERS)
        };
        entries
            .iter()
            .filter(differs)
            .map(|(key, _)| key.to_string())
            .collect()
    }
}

fn read(file: &Path) -> Result<String, String> {
    read_toml(file).map_err(|error| format!("cannot read {}: {error}", file.display()))
}

fn resolve_password(table: &mut Table, directory: &Path, needs_hash: bool) -> Result<(), String> {
    if let Some(file) = table.remove("password_file") {
        let text = read(&directory.join(file.as_str().ok_or("password_file must be a string")?))?;
        if table
            .insert(
                "password".to_owned(),
                text.lines().next().unwrap_or_default().into(),
            )
            .is_some()
        {
            return Err("set either password or password_file".to_owned());
        }
    }

    match table.get_mut("password") {
        Some(Value::String(password)) if needs_hash && password.is_empty() => {
            Err("the password is empty".to_owned())
        }
        Some(Value::String(password))
            if needs_hash
                && !["argon2:", "sha256:"]
                    .iter()
                    .any(|p| password.starts_with(p)) =>
        {
            // Use unsalted SHA-256. The hash must be the same at every load, or the user would
            // appear to have changed. It must also be fast, because every command loads this file.
            *password = format!(
                "sha256:{}",
                STANDARD.encode(Sha256::digest(password.as_bytes()))
            );
            Ok(())
        }
        _ => Ok(()),
    }
}

fn parse(text: &str) -> Option<Entries> {
    text.parse().ok().map(entries)
}

fn entries(table: Table) -> Entries {
    fn collect(path: Vec<String>, value: Value, entries: &mut Entries) {
        match value {
            // A MediaMTX path is one entry, and exists even if it has no keys.
            value if path.len() == 2 && path[0] == "paths" => {
                _ = entries.insert(EntryKey { path, name: None }, value)
            }
            Value::Table(table) if !table.is_empty() => {
                table
                    .into_iter()
                    .for_each(|(key, value)| collect([&path[..], &[key]].concat(), value, entries));
            }
            Value::Table(_) => {}
            Value::Array(tables) if path == USERS || path == CAMERAS || path == RECORDINGS => {
                for table in tables {
                    let name = table
                        .get("name")
                        .and_then(Value::as_str)
                        .unwrap_or_default()
                        .to_owned();
                    let entry = entries.entry(EntryKey {
                        path: path.clone(),
                        name: Some(name),
                    });
                    if let Value::Array(group) = entry.or_insert_with(|| Value::Array(Vec::new())) {
                        group.push(table);
                    }
                }
            }
            value => _ = entries.insert(EntryKey { path, name: None }, value),
        }
    }

    let mut entries = Entries::new();
    collect(Vec::new(), Value::Table(table), &mut entries);
    entries
}

fn to_text(entries: Entries) -> String {
    fn insert(table: &mut Table, path: &[String], value: Value, appends: bool) {
        let Some((key, rest)) = path.split_first() else {
            return;
        };
        match (table.get_mut(key), value) {
            (Some(Value::Array(all)), Value::Array(more)) if rest.is_empty() && appends => {
                all.extend(more)
            }
            (_, value) if rest.is_empty() => _ = table.insert(key.clone(), value),
            (Some(Value::Table(inner)), value) => insert(inner, rest, value, appends),
            (_, value) => {
                let mut inner = Table::new();
                insert(&mut inner, rest, value, appends);
                table.insert(key.clone(), inner.into());
            }
        }
    }

    let mut table = Table::new();
    entries
        .into_iter()
        .for_each(|(key, value)| insert(&mut table, &key.path, value, key.name.is_some()));
    table.to_string()
}

#[cfg(test)]
mod tests;
