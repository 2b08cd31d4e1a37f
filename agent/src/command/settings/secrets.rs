//! Hides the secrets in the fleet settings for display, and puts them back when the edited text is
//! submitted.

use anyhow::bail;
use mtxfleet_config::url_secrets;
use mtxfleet_config::url_secrets::HIDDEN;
use toml_edit::visit_mut::VisitMut;
use toml_edit::{DocumentMut, Item, KeyMut, TableLike, Value};

const SECRET_KEYS: [&str; 8] = [
    "srtPublishPassphrase",
    "srtReadPassphrase",
    "whepBearerToken",
    "whipBearerToken",
    "password",
    "token",
    "worker_token",
    "secret",
];

/// The URL of a camera or webhook, and that of a destination in `forward`.
const URL_KEYS: [&str; 2] = ["url", "dest"];

/// Returns the text with a placeholder for each secret. Comments and layout stay as they are.
pub(super) fn hide(text: &str) -> String {
    let Ok(mut document) = text.parse::<DocumentMut>() else {
        return String::new();
    };
    Hiding.visit_document_mut(&mut document);
    document.to_string()
}

struct Hiding;

impl VisitMut for Hiding {
    fn visit_table_like_kv_mut(&mut self, key: KeyMut<'_>, item: &mut Item) {
        if let Some(value) = item
            .as_value_mut()
            .filter(|value| SECRET_KEYS.contains(&key.get()) && !value.is_inline_table())
        {
            replace(value, HIDDEN.into());
        } else if let Some(value) = item.as_value_mut()
            && let Some(url) = value
                .as_str()
                .map(url_secrets::hide)
                .filter(|url| url_secrets::has_placeholder(url))
        {
            replace(value, url.into());
        }

        self.visit_item_mut(item);
    }
}

/// Replaces a value and keeps the comment next to it.
fn replace(value: &mut Value, mut new: Value) {
    *new.decor_mut() = value.decor().clone();
    *value = new;
}

/// Replaces each placeholder with the secret at the same place in the first of `sources` that has
/// one.
///
/// # Errors
/// Fails if no source has a secret for a placeholder.
pub(super) fn restore(text: &str, sources: &[&str]) -> anyhow::Result<String> {
    if !text.contains(HIDDEN) {
        return Ok(text.to_owned());
    }
    // The agent would also report each placeholder as an invalid secret.
    let mut document = text.parse::<DocumentMut>().map_err(|error| {
        let span = error.span().unwrap_or_default();
        let before = text.bytes().take(span.start);
        // The text of any other error may be a secret.
        let key = text
            .get(span)
            .filter(|_| error.message().starts_with("duplicate key"));
        let advice = key.map(|key| format!(" {key}; change its first occurrence instead"));
        anyhow::anyhow!(
            "settings:{}: {}{}",
            1 + before.filter(|byte| *byte == b'\n').count(),
            error.message(),
            advice.unwrap_or_default()
        )
    })?;

    let mut missing = Vec::new();
    for source in sources {
        missing.clear();
        let source = source.parse::<DocumentMut>().unwrap_or_default();
        fill(
            document.as_table_mut(),
            Some(source.as_table()),
            "",
            &mut missing,
        );
    }

    if !missing.is_empty() {
        bail!(
            "the placeholder {HIDDEN:?} keeps a secret's current value, but there is no current \
             value, or more than one, for {keys}; replace the placeholder with the real secret",
            keys = missing.join(", ")
        );
    }
    Ok(document.to_string())
}

fn fill(
    table: &mut dyn TableLike,
    source: Option<&dyn TableLike>,
    path: &str,
    missing: &mut Vec<String>,
) {
    for (key, item) in table.iter_mut() {
        let old = source.and_then(|source| source.get(key.get()));
        let path = format!("{path}{}", key.get());
        if SECRET_KEYS.contains(&key.get()) && item.as_str() == Some(HIDDEN) {
            match item.as_value_mut().zip(old.and_then(Item::as_value)) {
                Some((value, secret)) => replace(value, secret.clone()),
                None => missing.push(path),
            }
        } else if SECRET_KEYS.contains(&key.get())
            && let Some((list, old)) = item.as_array_mut().zip(old.and_then(Item::as_value))
        {
            // In a list of tokens, the placeholder stands for all current ones.
            let current = old
                .as_array()
                .map_or_else(|| vec![old], |all| all.iter().collect());
            let expand = |it| {
                if Value::as_str(it) == Some(HIDDEN) {
                    current.clone()
                } else {
                    vec![it]
                }
            };
            *list = list
                .iter()
                .flat_map(expand)
                .filter_map(Value::as_str)
                .collect();
        } else if let Some(url) = item
            .as_str()
            .filter(|text| url_secrets::has_placeholder(text))
        {
            let restored = old
                .and_then(Item::as_str)
                .and_then(|old| url_secrets::restore(url, old));
            match item.as_value_mut().zip(restored) {
                Some((value, url)) => replace(value, url.into()),
                None => missing.push(path),
            }
        } else if let Some(inner) = item.as_table_like_mut() {
            fill(
                inner,
                old.and_then(Item::as_table_like),
                &format!("{path}."),
                missing,
            );
        } else {
            let old = old.map(entries).unwrap_or_default();
            let origins = find_origins(&entries(item), &old);
            for (entry, origin) in entries_mut(item).into_iter().zip(origins) {
                let path = format!("{path}[{}].", identity(entry).unwrap_or_default());
                fill(entry, origin.map(|index| old[index]), &path, missing);
            }
        }
    }
}

/// Finds the old entry that each user, camera or webhook came from. Entries may have been
/// reordered, added, removed or renamed.
fn find_origins(new: &[&dyn TableLike], old: &[&dyn TableLike]) -> Vec<Option<usize>> {
    let [new, old] = [new, old].map(|all| Vec::from_iter(all.iter().map(|it| Entry::new(*it))));
    let mut origins = vec![None; new.len()];
    let mut used = vec![false; old.len()];

    // Pair the most similar entries first. A name alone is ambiguous, because a user has several
    // entries while an old password is still valid.
    for likeness in [
        Likeness::Unchanged,
        Likeness::SameExpiry,
        Likeness::Limited,
        Likeness::SameName,
        Likeness::Renamed,
    ] {
        for (entry, origin) in new
            .iter()
            .zip(&mut origins)
            .filter(|(_, origin)| origin.is_none())
        {
            let namesakes =
                Vec::from_iter((0..old.len()).filter(|&at| old[at].identity == entry.identity));
            let unused = namesakes.iter().copied().filter(|&at| !used[at]);
            let candidates: Vec<usize> = match likeness {
                Likeness::Unchanged => unused
                    .filter(|&at| old[at].fields == entry.fields)
                    .collect(),
                Likeness::SameExpiry => unused.filter(|&at| old[at].until == entry.until).collect(),
                Likeness::Limited => unused.filter(|_| entry.until.is_some()).collect(),
                Likeness::SameName => namesakes,
                Likeness::Renamed => (0..old.len())
                    .filter(|&at| {
                        namesakes.is_empty() && !used[at] && old[at].fields == entry.fields
                    })
                    .collect(),
            };

            // Never guess between secrets. Entries that look the same can be paired in order only
            // if none of them was removed.
            let is_certain = candidates
                .windows(2)
                .all(|pair| old[pair[0]].secrets == old[pair[1]].secrets)
                || likeness == Likeness::Unchanged && entry.count_in(&new) >= entry.count_in(&old);
            *origin = candidates.first().copied().filter(|_| is_certain);
            origin.iter().for_each(|&at| used[at] = true);
        }
    }
    origins
}

#[derive(Clone, Copy, PartialEq)]
enum Likeness {
    Unchanged,
    SameExpiry,
    /// The new entry expires, so it cannot make a kept password permanent.
    Limited,
    SameName,
    Renamed,
}

struct Entry<'a> {
    identity: Option<String>,
    fields: Vec<String>,
    until: Option<&'a str>,
    secrets: Vec<Option<&'a str>>,
}

impl<'a> Entry<'a> {
    fn new(table: &'a dyn TableLike) -> Self {
        let text = |key| table.get(key)?.as_str();
        Self {
            identity: identity(table),
            fields: other_fields(table),
            until: text("until"),
            secrets: SECRET_KEYS.into_iter().chain(URL_KEYS).map(text).collect(),
        }
    }

    /// Counts the entries that look like this one while the secrets are hidden.
    fn count_in(&self, all: &[Self]) -> usize {
        all.iter()
            .filter(|it| it.identity == self.identity && it.fields == self.fields)
            .count()
    }
}

fn identity_key(entry: &dyn TableLike) -> &'static str {
    let mut keys = std::iter::once("name").chain(URL_KEYS);
    keys.find(|key| entry.contains_key(key)).unwrap_or("name")
}

fn identity(entry: &dyn TableLike) -> Option<String> {
    entry
        .get(identity_key(entry))?
        .as_str()
        .map(url_secrets::hide)
}

/// The fields other than the identity and the secrets, without whitespace and in a fixed order.
fn other_fields(entry: &dyn TableLike) -> Vec<String> {
    let others = entry
        .iter()
        .filter(|(key, _)| *key != identity_key(entry) && !SECRET_KEYS.contains(key));
    let field = |(key, item): (&str, &Item)| {
        let value = item.as_value()?.clone().decorated("", "");
        Some(
            format!(
                "{key}={}",
                value
                    .as_str()
                    .map_or_else(|| value.to_string(), url_secrets::hide)
            )
            .replace(' ', ""),
        )
    };

    let mut fields: Vec<String> = others.filter_map(field).collect();
    fields.sort();
    fields
}

/// The tables of an array, whether it is written as `[[key]]` or inline.
fn entries(item: &Item) -> Vec<&dyn TableLike> {
    match item {
        Item::ArrayOfTables(tables) => tables.iter().map(|table| table as _).collect(),
        Item::Value(Value::Array(values)) => values
            .iter()
            .filter_map(Value::as_inline_table)
            .map(|table| table as _)
            .collect(),
        _ => Vec::new(),
    }
}

fn entries_mut(item: &mut Item) -> Vec<&mut dyn TableLike> {
    match item {
        Item::ArrayOfTables(tables) => tables.iter_mut().map(|table| table as _).collect(),
        Item::Value(Value::Array(values)) => values
            .iter_mut()
            .filter_map(Value::as_inline_table_mut)
            .map(|table| table as _)
            .collect(),
        _ => Vec::new(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SETTINGS: &str = "# ours\n[http]\ntoken = [\"s3cret-1\", \"s3cret-2\"] # two\n[access]\nuser = [{ name = \"a\", password = \"s3cret-3\" }]\n\
        [[camera]]\nname = \"gate\" # north\nuser = \"u\"\npassword = \"s3cret-4\"\n[[webhook]]\nurl = \"https://h/\"\nsecret = \"s3cret-5\"\n";

    fn user(name: &str, password: &str, more: &str) -> String {
        format!("[[access.user]]\nname = {name:?}\npassword = {password:?}\n{more}\n")
    }

    #[test]
    fn new_token_can_be_listed_before_the_hidden_one() {
        let restored = restore("token = ['new', '(hidden)']\n", &["token = 'old'"]).unwrap();
        assert_eq!(restored, "token = [\"new\", \"old\"]\n");
        let error = restore("token = '(hidden)'\nretention = 60d", &[]).unwrap_err();
        assert!(error.to_string().starts_with("settings:2: "), "{error}");
        let error = restore("token = '(hidden)'\n[recording]\n[recording]", &[]).unwrap_err();
        assert!(error.to_string().contains("key recording;"), "{error}");
    }

    #[test]
    fn hidden_text_has_no_secrets_and_restores_to_the_original() {
        let shown = hide(SETTINGS);
        assert!(
            !shown.contains("s3cret") && shown.matches(HIDDEN).count() == 4,
            "{shown}"
        );
        assert!(
            shown.starts_with("# ours\n") && shown.contains("name = \"gate\" # north"),
            "{shown}"
        );
        assert_eq!(restore(&shown, &[SETTINGS]).unwrap(), SETTINGS);
    }

    #[test]
    fn each_entry_keeps_its_own_secret_when_entries_are_reordered_removed_edited_or_renamed() {
        let until = "until = \"2999-01-01T00:00:00Z\"";
        let gate = "watch = [\"gate\"]";
        let yard = "watch = [\"yard\"]";
        let before = [
            user("anna", "old", until),
            user("anna", "new", ""),
            user("bob", "b", gate),
            user("eve", "e", yard),
        ]
        .concat();
        for after in [
            [user("eve", "e", yard), user("anna", "new", "")].concat(),
            [
                user("anna", "new", gate),
                user("anna", "old", until),
                user("bob", "b", yard),
            ]
            .concat(),
            [
                user("robert", "b", gate),
                user("eve", "e", yard),
                user("eve", "e", ""),
            ]
            .concat(),
        ] {
            assert_eq!(restore(&hide(&after), &[&before]).unwrap(), after);
        }
    }

    #[test]
    fn edit_never_confuses_two_passwords_of_one_user() {
        let current = user("anna", "new", "");
        let before = user("anna", "old", "until = \"2999-01-01T00:00:00Z\"") + &current;
        let edited = user("anna", "new", "watch = [\"gate\"]");
        assert_eq!(restore(&hide(&edited), &[&before]).unwrap(), edited);
        restore(&hide(&(edited + &current)), &[&before]).unwrap_err();
        restore(&hide(&current), &[&(user("anna", "old", "") + &current)]).unwrap_err();
    }

    #[test]
    fn placeholder_of_a_new_entry_is_an_error() {
        let before = user("anna", "a", "");
        let error =
            restore(&hide(&(before.clone() + &user("bob", "b", ""))), &[&before]).unwrap_err();
        assert!(
            error.to_string().contains("access.user[bob].password"),
            "{error}"
        );
    }

    #[test]
    fn secrets_of_forwarding_are_hidden_and_stay_with_their_destination() {
        let path = |all: &[&str]| format!("[paths.show]\nforward = [{}]\n", all.join(","));
        let first = r#"{ dest = "rtmp://a/live#s3cret-1" }"#;
        let second = r#"{ dest = "rtmp://a/live#s3cret-2" }"#;
        let whip = r#"{ dest = "whip://b/show", whipBearerToken = "s3cret-3" }"#;
        let before = path(&[first, second, whip]);
        assert!(!hide(&before).contains("s3cret"));

        let after = path(&[whip, first, second]);
        assert_eq!(restore(&hide(&after), &[&before]).unwrap(), after);
        restore(&hide(&path(&[second, whip])), &[&before]).unwrap_err();
    }

    #[test]
    fn secret_in_a_url_is_hidden_survives_a_rename_and_is_never_guessed() {
        let webhook = |token| format!("[[webhook]]\nurl = \"https://h/?token=s3cret-{token}\"\n");
        let camera = "[[camera]]\nname = \"gate\"\nurl = \"rtsp://c/?pwd=s3cret\"\n";
        let before = [camera, &webhook(1), &webhook(2)].concat();
        assert!(!hide(&before).contains("s3cret"));

        let renamed = before.replace("gate", "yard");
        assert_eq!(restore(&hide(&renamed), &[&before]).unwrap(), renamed);
        restore(&hide(&webhook(2)), &[&before]).unwrap_err();
    }
}
