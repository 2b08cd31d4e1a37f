//! Keeps a fleet closed, which means that it continues to require authentication.
//!
//! Settings without an `[access]` section admit every client, so this module carries the section
//! over wherever it would otherwise get lost. Only `open = true` turns authentication off in a
//! closed fleet.

use toml_edit::{DocumentMut, Item};

/// Fleet settings that require authentication and have no users, so that they admit no client.
pub const NO_USERS: &str = "[access]\nopen = false\n";

fn access(text: &str) -> Option<Item> {
    text.parse::<DocumentMut>().ok()?.remove("access")
}

pub fn has_access(text: &str) -> bool {
    access(text).is_some()
}

/// Whether these settings require authentication.
pub fn is_closed(text: &str) -> bool {
    access(text).is_some_and(|access| access.get("open").and_then(Item::as_bool) != Some(true))
}

/// Returns `new`, with the `[access]` section of `current` added if `new` has none and would
/// therefore turn authentication off.
pub fn keep_closed(current: &str, new: String) -> String {
    if !has_access(&new) && is_closed(current) {
        with_access_of(current, &new).unwrap_or(new)
    } else {
        new
    }
}

/// Returns `text` with the `[access]` section of `source`. Returns `None` if `source` has none or
/// `text` is not TOML.
pub fn with_access_of(source: &str, text: &str) -> Option<String> {
    let mut section = access(source)?.into_table().ok()?;
    // The section is appended, so it needs a header even if `source` wrote it with dotted keys.
    section.set_dotted(false);
    let mut rest = text.parse::<DocumentMut>().ok()?;
    let mut appended = DocumentMut::new();
    rest.remove("access");
    appended["access"] = Item::Table(section);
    Some(format!("{rest}\n{appended}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn settings_without_an_access_section_keep_that_of_a_closed_fleet() {
        let new = "[drain]\nnotice = \"9s\"";
        let table = |text: &str| text.parse::<toml::Table>().unwrap();
        for current in [
            NO_USERS,
            "access.open = false",
            "access = { http = \"h\" }",
            "[[access.user]]\nname = \"a\"\n[log]",
        ] {
            let kept = table(&keep_closed(current, new.to_owned()));
            assert_eq!(
                (&kept["access"], &kept["drain"]),
                (&table(current)["access"], &table(new)["drain"]),
                "{current}"
            );
        }
    }

    #[test]
    fn open_fleet_and_explicit_access_section_are_left_unchanged() {
        let open = "[access]\nopen = true\n";
        for (current, new) in [
            ("", ""),
            (open, ""),
            (NO_USERS, open),
            (NO_USERS, "not TOML"),
        ] {
            assert_eq!(keep_closed(current, new.to_owned()), new);
        }
    }
}
