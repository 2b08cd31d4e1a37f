//! The text that `settings show` prints and `settings edit --from` reads. Its first line records
//! the version that it was made from, so that an old file cannot silently undo newer changes.

use mtxfleet_wire::SettingsView;
use similar::TextDiff;

use super::secrets;
use crate::command::exit::Exit;
use crate::command::import::changes_table;
use crate::command::restore::differences;

const VERSION_PREFIX: &str = "# mtxfleet settings version: ";

/// The version name that an exported settings file records if the fleet has no settings yet.
const NO_VERSION: &str = "none";

fn version_of(settings: &SettingsView) -> &str {
    settings
        .version
        .as_ref()
        .map_or(NO_VERSION, |version| version.version.as_str())
}

pub(super) fn render(settings: &SettingsView, with_secrets: bool) -> String {
    // An earlier release may have stored a version line as part of the settings.
    let text = SettingsFile::parse(&settings.text).text;
    format!(
        "{VERSION_PREFIX}{}\n{}",
        version_of(settings),
        if with_secrets {
            text
        } else {
            secrets::hide(&text)
        }
    )
}

/// Lists what `new` removes, because a truncated file can still be valid.
pub(super) fn describe_removals(current: &SettingsView, new: &str) -> Option<String> {
    let mut removals = differences(&current.text.parse().ok()?, &new.parse().ok()?);
    removals.retain(|change| change.verb == "remove");
    (!removals.is_empty()).then(|| {
        format!(
            "{}To undo this, run `mtxfleet settings restore {}`.\n",
            changes_table(&removals, true),
            version_of(current)
        )
    })
}

pub(super) struct SettingsFile {
    base: Option<String>,
    /// The text without the version line.
    text: String,
}

impl SettingsFile {
    pub(super) fn parse(file: &str) -> Self {
        let base = file
            .lines()
            .find_map(|line| line.strip_prefix(VERSION_PREFIX))
            .map(|version| version.trim().to_owned());
        Self {
            base,
            text: file
                .split_inclusive('\n')
                .filter(|line| !line.starts_with(VERSION_PREFIX))
                .collect(),
        }
    }

    /// The version that the file was made from, if that is not the current one.
    pub(super) fn stale_base(&self, current: &SettingsView) -> Option<&str> {
        self.base
            .as_deref()
            .filter(|base| *base != version_of(current))
    }

    /// Returns the text to submit, with each hidden secret replaced by its current value.
    ///
    /// If a secret's entry no longer exists, the value comes from `base_text`. That is the text of
    /// the older version from which the file was made, if the history still has it.
    ///
    /// # Errors
    ///
    /// Fails if no value is found for a hidden secret. Also fails if the file is based on an older
    /// version and would change the settings, if it looks incomplete, or if it makes a user
    /// anonymous, unless `force` is set.
    pub(super) fn resolve(
        &self,
        current: &SettingsView,
        base_text: Option<&str>,
        force: bool,
    ) -> anyhow::Result<String> {
        if !force && (self.looks_incomplete(current) || removes_token(current, &self.text)) {
            return Err(Exit::Refused.with(
                "the file would replace all settings, but it is empty or lacks http.token; start \
                 from `mtxfleet settings show`, or apply the file as it is with --force",
            ));
        }

        let text = secrets::restore(
            &self.text,
            &Vec::from_iter([current.text.as_str()].into_iter().chain(base_text)),
        );
        let is_current = |text: &str| {
            text.parse::<toml::Table>()
                .is_ok_and(|table| current.text.parse() == Ok(table))
        };
        match self.stale_base(current) {
            Some(base)
                if !force
                    && base_text != Some(&current.text)
                    && !text.as_deref().is_ok_and(is_current) =>
            {
                Err(Exit::Refused.with(self.stale_message(base, current)))
            }
            _ => {
                let text = text?;
                if !force {
                    super::anonymous::check_edit(&current.text, &text)?;
                }
                Ok(super::api_users::follow_edit(&current.text, text))
            }
        }
    }

    /// Recognises the input of a pipe whose `settings show` has failed.
    fn looks_incomplete(&self, current: &SettingsView) -> bool {
        let [old, new] = [&current.text, &self.text].map(|text| text.parse::<toml::Table>());
        let is_emptied =
            new.is_ok_and(|new| new.is_empty()) && old.is_ok_and(|old| !old.is_empty());
        self.base.is_none() && is_emptied
    }

    fn stale_message(&self, base: &str, current: &SettingsView) -> String {
        let version = version_of(current);
        let old = secrets::hide(&current.text);
        let new = secrets::hide(&self.text);
        let diff = TextDiff::from_lines(&old, &new)
            .unified_diff()
            .header(&format!("version {version}"), "your file")
            .to_string();
        let diff = if diff.is_empty() {
            "Only passwords or tokens differ.\n"
        } else {
            &diff
        };

        format!(
            "the file was made from settings version {base}, but the fleet now has version {version}. Applying the \
             file would undo the newer changes:\n\n{diff}\nNothing was changed. Run `mtxfleet settings show` again \
             and repeat your edit, or apply the file as it is with --force."
        )
    }
}

/// Whether `new` lacks the operator token, without which the operator could not undo the change.
pub(super) fn removes_token(current: &SettingsView, new: &str) -> bool {
    let [had_token, has_token] = [current.text.as_str(), new].map(|text| {
        let settings = text.parse::<toml::Table>().ok()?;
        Some(
            settings
                .get("http")
                .is_some_and(|http| http.get("token").is_some()),
        )
    });
    let has_own_token = current.own.iter().any(|key| key.starts_with("http.token"));
    had_token == Some(true) && has_token == Some(false) && !has_own_token
}

/// Returns the tokens in `[http]` that `new` changes, although the node's own file overrides them.
pub(super) fn overridden_tokens(current: &SettingsView, new: &str) -> Vec<&'static str> {
    let [old, new] = [current.text.as_str(), new].map(|text| {
        let mut settings = text.parse::<toml::Table>().ok()?;
        settings.remove("http")
    });
    let mut keys = vec!["token", "worker_token"];
    keys.retain(|key| {
        let [old, new] = [&old, &new].map(|http| http.as_ref()?.get(key));
        let name = format!("http.{key}");
        old != new && current.own.iter().any(|own| own.starts_with(&name))
    });
    keys
}

#[cfg(test)]
mod tests {
    use mtxfleet_wire::{SettingsId, SettingsVersion, UnixMillis};

    use super::*;

    const ANNA: &str = "[[access.user]]\nname = \"anna\"\npassword = \"s3cret-a\"\n";
    const BOB: &str = "[[access.user]]\nname = \"bob\"\npassword = \"s3cret-b\"\n";

    fn settings(version: &str, text: &str) -> SettingsView {
        let version = SettingsId::new(version).unwrap();
        let by = String::new();
        let why = String::new();
        let version = SettingsVersion {
            version,
            from: None,
            at: UnixMillis(1),
            by,
            why,
            lost: false,
        };
        SettingsView {
            version: Some(version),
            text: text.to_owned(),
            own: Vec::new(),
        }
    }

    #[test]
    fn output_of_a_failed_pipe_is_refused_unless_forced() {
        for (current, input) in [(ANNA, ""), ("[http]\ntoken = 'a'\n", BOB)] {
            let file = SettingsFile::parse(input);
            let resolve = |force| file.resolve(&settings("1-a", current), None, force);
            assert!(resolve(false).is_err(), "{input}");
            assert_eq!(resolve(true).unwrap(), input);
        }
    }

    #[test]
    fn new_token_that_the_node_overrides_is_named() {
        let current = SettingsView {
            own: vec!["http.token_file".to_owned()],
            ..settings("1-a", ANNA)
        };
        let new = "[http]\ntoken = 'b'\nworker_token = 'c'\n";
        assert_eq!(overridden_tokens(&current, new), ["token"]);
        assert!(overridden_tokens(&current, BOB).is_empty());
    }

    #[test]
    fn export_does_not_lose_its_token_unless_forced() {
        let current = settings("1-a", "[http]\ntoken = 'a'\n");
        let file = SettingsFile::parse(&render(&current, true).replace("token = 'a'", ""));
        assert!(file.resolve(&current, None, false).is_err());
        assert!(file.resolve(&current, None, true).is_ok());
    }

    #[test]
    fn removals_of_a_truncated_file_are_listed() {
        let both = [ANNA, BOB].concat();
        let text = describe_removals(&settings("1-a", &both), ANNA).unwrap();
        assert!(
            text.contains("bob") && !text.contains("anna") && text.contains("restore 1-a"),
            "{text}"
        );
        assert_eq!(describe_removals(&settings("1-a", ANNA), &both), None);
    }

    #[test]
    fn user_does_not_become_anonymous_unless_forced() {
        let nameless = "[[access.user]]\n# name = 'anna'\n";
        let resolve = |text: &str, force| {
            SettingsFile::parse(text).resolve(&settings("1-a", ANNA), None, force)
        };
        assert!(resolve(&[nameless, BOB].concat(), false).is_err());
        assert!(resolve(nameless, true).is_ok());
        assert!(resolve(&[ANNA, nameless].concat(), false).is_ok());
    }

    #[test]
    fn file_saved_before_a_user_was_removed_is_refused_with_a_diff_unless_forced() {
        let base = settings("1-a", &[ANNA, BOB].concat());
        let current = settings("2-a", ANNA);
        for with_secrets in [false, true] {
            let file = SettingsFile::parse(&render(&base, with_secrets));
            let error = file.resolve(&current, Some(&base.text), false).unwrap_err();
            assert_eq!(crate::command::exit::code_for(&error), Some(Exit::Refused));
            assert!(
                error.to_string().contains("\n+name = \"bob\"\n")
                    && !error.to_string().contains("s3cret"),
                "{error}"
            );
            assert_eq!(
                file.resolve(&current, Some(&base.text), true).unwrap(),
                base.text
            );
        }
    }

    #[test]
    fn file_is_accepted_if_it_is_current_has_no_version_or_changes_nothing() {
        let current = settings("2-a", ANNA);
        let resolve = |file: &str| {
            SettingsFile::parse(file)
                .resolve(&current, None, false)
                .unwrap()
        };
        assert_eq!(
            resolve(&(render(&current, false) + BOB)),
            [ANNA, BOB].concat()
        );
        assert_eq!(resolve(BOB), BOB);
        assert_eq!(
            resolve(&render(
                &settings("1-a", &ANNA.replace("s3cret", "older")),
                false
            )),
            ANNA
        );
    }
}
