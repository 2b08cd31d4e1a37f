//! Resolves an entry that both sides have changed, for the narrower access and the longer retention.
//! In any other conflict the current version wins.

use std::time::Duration;

use mtxfleet_config::edit::PERMISSIONS;
use mtxfleet_config::units;
use mtxfleet_sys::rfc3339;
use toml::Value;

use super::entries::{Entries, Entry, Name};

/// The common ancestor, the current version and the lost version.
type Sides<T> = [T; 3];

pub(super) fn resolve(name: &Name, sides: Sides<&Entries>) -> Entry {
    let [base, current, lost] = sides.map(|side| side.get(name));
    match name {
        Name::User(_) => {
            let narrowed = |key: &String| {
                Some((
                    key.clone(),
                    user([&base, &current, &lost].map(|it| list(it.get(key))))?,
                ))
            };
            current.keys().filter_map(narrowed).collect()
        }
        Name::Stream(_) if lost.is_empty() => lost,
        Name::Stream(_) => current,
        Name::Recording(_) => {
            // Without an override, the camera has the retention of all others.
            let [_, ours, theirs] = sides.map(|side| {
                let entry = side.get(name);
                let own = entry
                    .values()
                    .find_map(|tables| tables.get(0)?.get("retention"));
                duration(own.or(side.value("recording.retention")))
            });
            if theirs > ours { lost } else { current }
        }
        Name::Key(key) => Entry::from_iter(
            value(key, sides.map(|side| side.value(key))).map(|it| (key.clone(), it)),
        ),
    }
}

fn value(key: &str, [base, current, lost]: Sides<Option<&Value>>) -> Option<Value> {
    match key {
        "recording.retention" | "storage.min_age" if duration(lost) > duration(current) => {
            lost.cloned()
        }
        "access.open"
        | "applications.external_api_auth"
        | "applications.plain_http_auth"
        | "applications.unlisted_paths"
        | "storage.delete_oldest" => Some(false.into()),
        "cluster.strict" => Some(true.into()),
        "access" | "access.jwt_audience" | "access.jwt_issuer" => current.or(lost).cloned(),
        "access.http" | "access.jwks" => lost.and(current).cloned(),
        // What either side has removed stays removed, but the operator must not be locked out.
        "access.balancers" | "http.token" | "http.worker_token" => {
            let [base, ours, theirs] = [base, current, lost].map(list);
            let kept = union_where(ours, theirs, |it| {
                !base.contains(it) || ours.contains(it) && theirs.contains(it)
            });
            if kept.is_empty() {
                current.cloned()
            } else {
                Some(kept.into())
            }
        }
        _ if key == "access.origins" || key.starts_with("external_networks.") => {
            match current.and(lost) {
                Some(_) => Some(intersection(list(current), list(lost)).into()),
                None => current.or(lost).cloned(),
            }
        }
        _ => current.cloned(),
    }
}

/// A client gets the permissions of every table that it matches, so each pair is intersected.
fn user([base, current, lost]: Sides<&[Value]>) -> Option<Value> {
    let has_same_passwords = base
        .iter()
        .map(|it| it.get("password"))
        .eq(current.iter().map(|it| it.get("password")));
    let (with_passwords, others) = if has_same_passwords {
        (lost, current)
    } else {
        (current, lost)
    };
    let tables = with_passwords
        .iter()
        .flat_map(|table| match others.contains(table) {
            true => vec![table.clone()],
            false => others
                .iter()
                .filter_map(|other| narrow(table, other))
                .collect(),
        });
    Some(Vec::from_iter(tables))
        .filter(|it| !it.is_empty())
        .map(Value::from)
}

/// Returns `None` if the two tables have no network or no permission in common.
fn narrow(table: &Value, other: &Value) -> Option<Value> {
    let mut narrowed = table.as_table()?.clone();
    let both = |key| [table, other].map(|it| list(it.get(key)));
    for key in PERMISSIONS {
        let [ours, theirs] = both(key);
        narrowed.insert(key.to_owned(), intersection(ours, theirs).into());
    }
    let networks = match both("networks") {
        [[], only] | [only, []] => only.to_vec(),
        [ours, theirs] => {
            Some(intersection(ours, theirs)).filter(|it| !it.iter().all(is_exception))?
        }
    };
    narrowed.insert("networks".to_owned(), networks.into());
    narrowed.retain(|_, value| !list(Some(value)).is_empty());

    let limits = [table, other].into_iter().filter_map(|it| it.get("until"));
    let earliest = limits.min_by_key(|it| it.as_str().and_then(rfc3339::parse));
    narrowed.extend(earliest.map(|it| ("until".to_owned(), it.clone())));

    let has_permission = |table: &Value| PERMISSIONS.iter().any(|key| table.get(key).is_some());
    Some(narrowed.into()).filter(|it| has_permission(it) || !has_permission(table))
}

/// Patterns and networks are compared as text, so the result may be narrower than necessary.
fn intersection(ours: &[Value], theirs: &[Value]) -> Vec<Value> {
    let allows = |list: &[Value], item: &Value| list.contains(item) || list.contains(&"*".into());
    union_where(ours, theirs, |it| {
        is_exception(it) || allows(ours, it) && allows(theirs, it)
    })
}

fn union_where(ours: &[Value], theirs: &[Value], is_kept: impl Fn(&Value) -> bool) -> Vec<Value> {
    let all = ours
        .iter()
        .chain(theirs.iter().filter(|it| !ours.contains(it)));
    all.filter(|it| is_kept(it)).cloned().collect()
}

fn is_exception(network: &Value) -> bool {
    network.as_str().is_some_and(|it| it.starts_with('!'))
}

fn list(value: Option<&Value>) -> &[Value] {
    match value {
        Some(Value::Array(items)) => items,
        Some(one) => std::slice::from_ref(one),
        None => &[],
    }
}

fn duration(value: Option<&Value>) -> Option<Duration> {
    match value?.as_str()? {
        "forever" => Some(Duration::MAX),
        text => units::duration(text).ok(),
    }
}
