//! Finds and compares items in the TOML of the fleet settings, for edits that keep the operator's
//! comments.

mod balancers;
mod paths;

use anyhow::Context as _;
pub use balancers::{add_balancers, balancers_in};
use mediamtx_config::Network;
pub use paths::{cameras, remove_path, set_path, store_path};
use toml_edit::{ArrayOfTables, DocumentMut, Item, Table};

/// Returns the item at a dotted key such as `access.user`, creating any missing parent tables. The
/// item itself may be empty.
pub fn item_at<'a>(document: &'a mut DocumentMut, key: &str) -> anyhow::Result<&'a mut Item> {
    let (sections, name) = key.rsplit_once('.').unwrap_or(("", key));
    let mut table = document.as_table_mut();
    for section in sections.split_terminator('.') {
        let mut new = Table::new();
        new.set_implicit(true);
        let item = table.entry(section).or_insert(Item::Table(new));
        table = item.as_table_mut().with_context(|| {
            format!(
                "cannot edit [{sections}] because it is not a standard TOML table; rewrite it \
                 with `mtxfleet settings edit`"
            )
        })?;
    }

    Ok(&mut table[name])
}

/// Returns the `[[key]]` array of tables, creating it if necessary.
pub fn tables<'a>(
    document: &'a mut DocumentMut,
    key: &str,
) -> anyhow::Result<&'a mut ArrayOfTables> {
    let item = item_at(document, key)?.or_insert(toml_edit::array());
    item.as_array_of_tables_mut().with_context(|| {
        format!(
            "cannot edit {key} because it is not a TOML array of tables; rewrite it with \
             `mtxfleet settings edit`"
        )
    })
}

/// Returns the string value of `key` in a user or camera table.
pub fn text<'a>(table: &'a Table, key: &str) -> Option<&'a str> {
    table.get(key)?.as_str()
}

/// Compares two items by value, including nested tables. Formatting, comments and key order are
/// ignored.
pub fn same(a: &Item, b: &Item) -> bool {
    if let Some((a, b)) = a.as_str().zip(b.as_str()) {
        return a == b;
    }
    let value_of = |item: &Item| {
        let mut document = DocumentMut::new();
        document["item"] = item.clone();
        document.to_string().parse::<toml::Table>().ok()
    };
    value_of(a).is_some_and(|a| Some(a) == value_of(b))
}

pub fn is_named(table: &Table, name: &str) -> bool {
    text(table, "name") == Some(name)
}

pub fn has(tables: &ArrayOfTables, name: &str) -> bool {
    tables.iter().any(|table| is_named(table, name))
}

/// The key of the entries that give users the control API. They are stored apart from
/// `access.user`, where older agents would reject another permission.
pub const API_USERS: &str = "applications.api_user";

/// Changes a user's password for the control API. Returns false if the user has no such permission.
pub fn set_api_password(
    document: &mut DocumentMut,
    name: &str,
    hash: &str,
) -> anyhow::Result<bool> {
    let entries = tables(document, API_USERS)?;
    for entry in entries.iter_mut().filter(|entry| is_named(entry, name)) {
        entry["password"] = toml_edit::value(hash);
    }
    Ok(has(entries, name))
}

/// The permission keys of a user. Each key lists the streams that it applies to.
pub const PERMISSIONS: [&str; 3] = ["publish", "watch", "recordings"];

pub fn describe_permissions(permissions: &[Vec<String>; 3]) -> String {
    let of = |(what, streams): (&str, &Vec<String>)| {
        (!streams.is_empty()).then(|| format!("{what} {}", streams.join(", ")))
    };
    let verbs = ["publish", "watch", "play recordings of"];
    verbs
        .into_iter()
        .zip(permissions)
        .filter_map(of)
        .collect::<Vec<_>>()
        .join(", and ")
}

/// Returns the networks from which a user's entry applies.
pub fn networks(user: &Table) -> Vec<Network> {
    let listed = user
        .get("networks")
        .and_then(|it| it.as_array())
        .into_iter()
        .flatten();
    let listed = Network::merge(listed.filter_map(|it| it.as_str()?.parse().ok()));
    if listed.is_empty() {
        Network::all().into()
    } else {
        listed
    }
}
