//! Writes a path in its stored forms, `[[camera]]` and `[paths.NAME]`.

use anyhow::Context as _;
use mtxfleet_paths::{Fields, NODE_KEY, Paths, camera, keys};
use toml_edit::{ArrayOfTables, DocumentMut, Item, Table};

use super::{is_named, same, tables, text};

/// Stores a changed path. A `[[camera]]` keeps that form as long as the form can express the path.
pub fn store_path(document: &mut DocumentMut, paths: &Paths, name: &str) -> anyhow::Result<()> {
    let Some(fields) = paths.paths.get(name) else {
        return remove_path(document, name);
    };
    if !paths.cameras.contains(name) {
        return set_path(document, Some(name), fields);
    }

    let mut rest = keys::with_current_names(fields.clone());
    let effective = paths.effective(name);
    let entry = camera::of_path(&rest)
        .into_iter()
        .filter_map(|(key, value)| Some((key.to_owned(), value?)));
    let covered = camera::to_path(&entry.collect()).filter(|covered| {
        let agrees =
            |(key, value)| key == "source" || effective.get(key).is_none_or(|it| it == value);
        !rest.contains_key(NODE_KEY) && covered.iter().all(agrees)
    });
    let all = tables(document, "camera")?;
    let Some((table, covered)) = all.iter_mut().find(|it| is_named(it, name)).zip(covered) else {
        all.retain(|it| !is_named(it, name));
        return set_path(document, Some(name), fields);
    };

    describe(table, &rest);
    rest.retain(|key, _| !covered.contains_key(key));
    set_path(document, Some(name), &rest)?;
    if rest.is_empty() {
        document["paths"][name] = Item::None;
    }
    Ok(())
}

/// Removes both forms. The retention stays, so that the recordings do not expire early.
pub fn remove_path(document: &mut DocumentMut, name: &str) -> anyhow::Result<()> {
    if let Some(paths) = document.get_mut("paths").and_then(Item::as_table_like_mut) {
        paths.remove(name);
    }
    tables(document, "camera").map(|all| all.retain(|it| !is_named(it, name)))
}

/// Returns every pulled path as a `[[camera]]`, whichever form it is stored in.
pub fn cameras(document: &mut DocumentMut) -> anyhow::Result<ArrayOfTables> {
    let paths = Paths::parse(&document.to_string()).map_err(anyhow::Error::msg)?;
    let mut all = tables(document, "camera")?.clone();
    let others = paths.pulled().filter(|name| !paths.cameras.contains(*name));
    all.extend(others.map(|name| Table::from_iter([("name", name)])));
    for table in all.iter_mut() {
        if let Some(path) = text(table, "name").and_then(|name| paths.paths.get(name)) {
            describe(table, &keys::with_current_names(path.clone()));
        }
    }
    Ok(all)
}

fn describe(table: &mut Table, path: &Fields) {
    for (key, value) in camera::of_path(path) {
        match value.as_ref().and_then(from_json).map(Item::Value) {
            Some(new) if table.get(key).is_some_and(|old| same(old, &new)) => {}
            Some(new) => table[key] = new,
            None => _ = table.remove(key),
        }
    }
}

/// Stores a path's settings as `[paths.NAME]`, or as `[path_defaults]` if there is no name.
pub fn set_path(
    document: &mut DocumentMut,
    name: Option<&str>,
    fields: &Fields,
) -> anyhow::Result<()> {
    let mut new = Table::new();
    for (key, value) in fields {
        new[key] = from_json(value)
            .with_context(|| format!("invalid value of {key}"))?
            .into();
    }
    let item = match name {
        None => &mut document["path_defaults"],
        Some(name) => {
            let paths = document["paths"]
                .or_insert(toml_edit::table())
                .as_table_mut()
                .ok_or_else(|| anyhow::anyhow!("write paths as [paths.NAME] tables"))?;
            paths.set_implicit(true);
            paths.entry(name).or_insert(Item::None)
        }
    };
    *item = new.into();
    Ok(())
}

/// Returns `None` for what TOML lacks: null, and integers of more than 63 bits.
fn from_json(value: &serde_json::Value) -> Option<toml_edit::Value> {
    use serde_json::Value as Json;
    Some(match value {
        Json::Null => return None,
        Json::Bool(flag) => (*flag).into(),
        Json::Number(number) if number.is_f64() => number.as_f64()?.into(),
        Json::Number(number) => number.as_i64()?.into(),
        Json::String(text) => text.into(),
        Json::Array(items) => items.iter().map(from_json).collect::<Option<_>>()?,
        Json::Object(object) => object
            .iter()
            .filter(|(_, value)| !value.is_null())
            .map(|(key, value)| Some((key, from_json(value)?)))
            .collect::<Option<_>>()?,
    })
}
