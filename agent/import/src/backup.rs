//! The backup file. It is JSON, so a truncated copy cannot be mistaken for a complete one, and
//! changed line endings do not affect the settings in it.
//!
//! Every release must read the backups of all earlier releases. `tests/data/released/backup` has a
//! sample of each version. A new optional field does not need a new version, because unknown fields
//! are ignored.

use anyhow::{Context as _, ensure};
use mtxfleet_config_reader::file::check_toml_size;
use serde::{Deserialize, Serialize};

const FORMAT: &str = "mtxfleet-backup";
const VERSION: u32 = 1;

/// The size limit for a backup file. It is more than the largest settings and the largest inventory
/// together.
pub const MAX_BYTES: u64 = 64 << 20;

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Backup {
    /// When the backup was made, in RFC 3339 format.
    pub created: String,
    /// The name of the fleet.
    pub fleet: String,
    /// The version of the fleet settings. Absent if the fleet had none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub settings_version: Option<String>,
    /// The fleet settings as TOML.
    pub settings: String,
    /// The configuration of the node on which the backup was made. It is absent if the backup was
    /// made on another machine.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub node: Option<Node>,
    /// The addresses of the balancers that shared no machine with a node, and may outlive the fleet.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub separate_balancers: Vec<std::net::IpAddr>,
}

/// What `mtxfleet init` needs to set up the first node again.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Node {
    /// The parts of `agent.toml` that do not depend on the machine, including the cluster key.
    pub config: String,
    /// The contents of the file that `mediamtx.own_settings` names.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub own_settings: Option<String>,
    /// The ports, floating address and certificate of a machine that `mtxfleet up` has set up.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub machine: Option<serde_json::Value>,
}

/// Only for writing. To read a flattened field, serde would keep all unknown fields in memory.
#[derive(Serialize)]
struct Versioned<'a> {
    format: &'a str,
    version: u32,
    #[serde(flatten)]
    contents: &'a Backup,
}

#[derive(Deserialize)]
struct Header {
    version: u32,
}

/// Whether the text is a backup, even a damaged one.
pub fn is_backup(text: &str) -> bool {
    json_in(text).contains(&format!("\"{FORMAT}\""))
}

/// Returns the JSON object without the text around it, such as the login banner in
/// `ssh HOST mtxfleet backup - > FILE`.
fn json_in(text: &str) -> &str {
    let is_before = |line: &&str| {
        !line
            .trim_start_matches(['\u{feff}', ' ', '\t'])
            .starts_with('{')
    };
    let before: usize = text
        .split_inclusive('\n')
        .take_while(is_before)
        .map(str::len)
        .sum();
    let json = text[before..].trim_start_matches('\u{feff}');
    json.rfind('}').map_or(json, |end| &json[..=end])
}

impl Backup {
    pub fn to_json(&self) -> serde_json::Result<String> {
        let file = Versioned {
            format: FORMAT,
            version: VERSION,
            contents: self,
        };
        Ok(serde_json::to_string_pretty(&file)? + "\n")
    }

    /// Parses the text of a backup file.
    ///
    /// # Errors
    ///
    /// Fails if the text is not a backup, is damaged, or has a newer format.
    pub fn parse(text: &str) -> anyhow::Result<Self> {
        const DAMAGED: &str = "the backup is incomplete or damaged; use another copy";
        ensure!(!text.trim().is_empty(), "the file is empty");
        ensure!(
            is_backup(text),
            "this is not a file from `mtxfleet backup`; use `mtxfleet import` for a \
             mediamtx.yml or a CSV file, and `mtxfleet settings edit --from` for fleet settings"
        );

        let text = json_in(text);
        let Header { version } = serde_json::from_str(text).context(DAMAGED)?;
        ensure!(
            version <= VERSION,
            "the backup has format version {version}, but this release only reads versions up \
             to {VERSION}; upgrade mtxfleet"
        );

        let backup: Self = serde_json::from_str(text).context(DAMAGED)?;
        check_toml_size(&backup.settings)?;
        backup
            .node
            .iter()
            .try_for_each(|node| check_toml_size(&node.config))?;

        // The parser's message is dropped, because it quotes the line, which may hold a password.
        ensure!(backup.settings.parse::<toml::Table>().is_ok(), DAMAGED);
        Ok(backup)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn released() -> String {
        std::fs::read_to_string(concat!(
            env!("CARGO_MANIFEST_DIR"),
            "/../../tests/data/released/backup/version-1.json"
        ))
        .expect("a sample")
    }

    #[test]
    fn released_backup_is_read_also_after_a_transfer_changed_its_line_endings() {
        let backup = Backup::parse(&released().replace('\n', "\r\n")).expect("readable");
        assert!(
            backup.settings.contains("name = \"site/gate\"\n") && backup.node.is_some(),
            "{backup:?}"
        );
        assert_eq!(
            Backup::parse(&backup.to_json().expect("written")).expect("readable"),
            backup
        );
    }

    #[test]
    fn text_around_a_backup_is_ignored() {
        let backup = Backup::parse(&released()).expect("readable");
        for (before, after) in [
            ("Welcome to m1\r\n\r\n", "Connection closed.\r\n"),
            ("\u{feff}", "\u{1a}\0\0"),
        ] {
            assert_eq!(
                Backup::parse(&format!("{before}{}{after}", released())).expect(before),
                backup
            );
        }
    }

    #[test]
    fn truncated_backup_is_never_accepted() {
        let text = released();
        for length in 0..text.trim_end().len() {
            assert!(Backup::parse(&text[..length]).is_err(), "{length}");
        }
    }

    #[test]
    fn newer_format_asks_for_an_upgrade_and_unknown_fields_are_ignored() {
        let error = Backup::parse(r#"{"format": "mtxfleet-backup", "version": 2, "settings": []}"#)
            .expect_err("newer");
        assert!(error.to_string().contains("upgrade mtxfleet"), "{error}");
        Backup::parse(&released().replacen('{', "{\"later\": 1,", 1)).expect("readable");
    }
}
