//! Catches an edit that removes a user's name and password but leaves its entry. That looks like a
//! way to disable the user, and gives its permissions to everyone.

use crate::command::exit::Exit;

/// The agent reports any syntax error.
pub(super) fn check_edit(old: &str, new: &str) -> anyhow::Result<()> {
    match (count_entries(old), count_entries(new)) {
        (Some(old), Some(new)) if new.named < old.named && new.anonymous > old.anonymous => {
            Err(Exit::Refused.with(
                "an entry of [[access.user]] has lost its name and password, so it would admit \
                 anonymous clients; remove the whole entry. If you want an anonymous entry, add it \
                 in a separate edit",
            ))
        }
        _ => Ok(()),
    }
}

struct Entries {
    named: usize,
    anonymous: usize,
}

fn count_entries(settings: &str) -> Option<Entries> {
    let settings: toml::Table = settings.parse().ok()?;
    let users = settings.get("access")?.get("user")?.as_array()?;
    let named = users.iter().filter(|it| it.get("name").is_some()).count();
    Some(Entries {
        named,
        anonymous: users.len() - named,
    })
}
