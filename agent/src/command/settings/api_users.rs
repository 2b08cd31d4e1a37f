//! Applies a manual edit of a user to its permission for the control API. That permission is stored in
//! another section, which older agents ignore and an operator can overlook.

use mediamtx_config::Network;
use mtxfleet_config::edit::{API_USERS, is_named, networks, tables, text};
use mtxfleet_sys::rfc3339;
use toml_edit::{Array, DocumentMut, Table, value};

/// Returns the edited settings with the API's users updated. The agent reports any syntax error.
pub(super) fn follow_edit(old: &str, new: String) -> String {
    updated(old, &new).unwrap_or(new)
}

fn updated(old: &str, new: &str) -> Option<String> {
    let mut old: DocumentMut = old.parse().ok()?;
    let mut new: DocumentMut = new.parse().ok()?;
    let [before, after] =
        [&old, &new].map(|it| tables(&mut it.clone(), "access.user").ok().cloned());
    let (before, after) = (before?, after?);
    let earlier = tables(&mut old, API_USERS).ok()?;
    let entries = tables(&mut new, API_USERS).ok()?;

    let mut has_changed = false;
    for entry in std::mem::take(entries) {
        // An entry that the operator has edited too is left as it is.
        if !earlier.iter().any(|it| rights(it) == rights(&entry)) {
            entries.push(entry);
            continue;
        }
        let name = text(&entry, "name")?;
        let [before, after] =
            [&before, &after].map(|all| Vec::from_iter(all.iter().filter(|it| is_named(it, name))));
        let kept = follow(entry.clone(), &before, &after);
        if kept.as_ref().map(rights) != Some(rights(&entry)) {
            has_changed = true;
            let verb = if kept.is_some() { "changes" } else { "removes" };
            eprintln!("note: the edit of user {name} also {verb} its entry in {API_USERS}.");
        }
        entries.extend(kept);
    }
    has_changed.then(|| new.to_string())
}

/// Follows the change of one user's `[[access.user]]` tables. It never adds a network.
pub fn follow(mut entry: Table, before: &[&Table], after: &[&Table]) -> Option<Table> {
    // A migration hashes a password separately for the API, so the hashes may differ. The API's
    // password is then taken to be the user's longest-lived one.
    let own = before
        .iter()
        .max_by_key(|it| (has_password_of(&[it], &entry), expiry(&[it])));
    let Some(&own) = own else {
        return Some(entry);
    };

    // A user has several passwords during a rotation. Only the tables with the API's password
    // count, or those that replace it with a password that is new.
    let (mut before, mut after) = (before.to_vec(), after.to_vec());
    let mut successor = own;
    if !has_password_of(&after, own) {
        successor = after.iter().rfind(|it| !has_password_of(&before, it))?;
        entry["password"] = value(text(successor, "password")?);
    }
    before.retain(|it| has_password_of(&[it], own));
    after.retain(|it| has_password_of(&[it], successor));

    // An entry for the API cannot expire, so it must not outlast a new time limit.
    if expiry(&after) < expiry(&before) {
        return None;
    }
    let [old, new] =
        [before, after].map(|all| Network::merge(all.iter().flat_map(|it| networks(it))));
    if !Network::subtract(&old, &new).is_empty() {
        let allowed =
            Some(Network::intersect(&networks(&entry), &new)).filter(|it| !it.is_empty())?;
        entry["networks"] = value(Array::from_iter(allowed.iter().map(Network::to_string)));
    }
    Some(entry)
}

fn has_password_of(all: &[&Table], other: &Table) -> bool {
    all.iter()
        .any(|it| text(it, "password") == text(other, "password"))
}

fn expiry(all: &[&Table]) -> Option<u64> {
    let limits = all
        .iter()
        .map(|it| text(it, "until").and_then(rfc3339::parse));
    limits.map(|it| it.map_or(u64::MAX, |time| time.0)).max()
}

fn rights(user: &Table) -> (Option<&str>, Option<&str>, Vec<Network>) {
    (text(user, "name"), text(user, "password"), networks(user))
}

#[cfg(test)]
mod tests {
    use super::*;

    const USER: &str = "[[access.user]]\nname = 'eve'\npassword = 'old'\n";
    const API: &str = "[[applications.api_user]]\nname = 'eve'\npassword = 'old'\n";

    fn edit(new: &str) -> String {
        follow_edit(&format!("{API}{USER}"), new.to_owned())
    }

    #[test]
    fn api_permission_follows_a_removal_a_network_and_a_password() {
        assert!(!edit(API).contains("eve"));
        let limited = edit(&format!("{API}{USER}networks = ['10.9.0.0/24']"));
        assert_eq!(limited.matches("10.9.0.0/24").count(), 2);
        let renewed = edit(&format!("{API}{}", USER.replace("old", "new")));
        assert_eq!(renewed.matches("new").count(), 2);
    }

    #[test]
    fn separately_hashed_password_of_a_migration_is_replaced_too() {
        let api = API.replace("old", "salted");
        let edit = |user: &str| follow_edit(&format!("{api}{USER}"), format!("{api}{user}"));
        assert_eq!(edit(&USER.replace("old", "new")).matches("new").count(), 2);
        assert_eq!(edit(USER), format!("{api}{USER}"));
    }

    #[test]
    fn other_edits_are_submitted_as_written() {
        for new in [
            format!("{API}{USER}watch = ['a']"),
            format!("{API}networks = ['::1']"),
            "[".to_owned(),
        ] {
            assert_eq!(edit(&new), new);
        }
        assert_eq!(follow_edit(API, API.to_owned()), API);
    }

    #[test]
    fn kept_password_neither_preserves_nor_gains_the_api() {
        let until = "until = '2999-01-01T00:00:00Z'\n";
        let others = format!("{API}{}{until}", USER.replace("old", "kept"));
        let edit = |user: &str| follow_edit(&format!("{others}{USER}"), format!("{others}{user}"));
        assert_eq!(
            edit(&format!("{USER}networks = ['10.9.0.0/24']"))
                .matches("10.9.")
                .count(),
            2
        );
        assert_eq!(edit(&USER.replace("old", "new")).matches("new").count(), 2);
        assert!(!edit("").contains("api_user"));
        assert!(!edit(&format!("{USER}{until}")).contains("api_user"));
        assert!(edit(USER).contains("api_user"));
    }
}
