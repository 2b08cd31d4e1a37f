//! Catches an edit that removes a user's name and password but leaves its entry. That looks like a
//! way to disable the user, and gives its permissions to everyone.

use crate::command::exit::Exit;

/// The agent reports any syntax error.
pub(super) fn check_edit(old: &str, new: &str) -> anyhow::Result<()> {
    let [old, new] = [old, new].map(|text| entries(text).unwrap_or_default());
    for mut removed in old.iter().filter(|it| !new.contains(it)).cloned() {
        removed.remove("password");
        if let Some(name) = removed.remove("name")
            && new.contains(&removed)
            && !old.contains(&removed)
        {
            return Err(Exit::Refused.with(format!(
                "the entry of user {name} has lost its name and password, so it would admit \
                 anonymous clients; remove the whole entry, or apply a file with --force"
            )));
        }
    }
    Ok(())
}

fn entries(settings: &str) -> Option<Vec<toml::Table>> {
    let settings: toml::Table = settings.parse().ok()?;
    let users = settings.get("access")?.get("user")?.as_array()?;
    users.iter().map(|it| it.as_table().cloned()).collect()
}
