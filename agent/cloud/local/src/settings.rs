//! Reads the local cloud's TOML file, and expands the `{name}` placeholders in its files and
//! commands.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use mtxfleet_config_reader::file::read_toml;
use mtxfleet_config_reader::units;
use mtxfleet_wire::{InstanceId, NodeId, Role};
use serde::{Deserialize, Deserializer};

/// All errors in the file, one per line.
#[derive(Debug, thiserror::Error)]
#[error("{}", .0.join("\n"))]
pub struct SettingsError(Vec<String>);

#[derive(Debug, Clone, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct LocalCloudSettings {
    /// The API address. It must be on loopback, because anyone who reaches it can start and stop
    /// processes.
    pub listen: SocketAddr,
    /// The directory that holds `logs` and one subdirectory per instance.
    pub dir: PathBuf,
    #[serde(rename = "group")]
    pub groups: Vec<GroupSettings>,
}

#[derive(Debug, Clone, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct GroupSettings {
    pub role: Role,
    pub min: u32,
    pub max: u32,
    /// The initial desired size. The default is `min`.
    #[serde(default = "unset")]
    pub desired: u32,
    /// The delay between a launch and the start of the programs. The default is 0 s.
    #[serde(default, deserialize_with = "duration")]
    pub launch_delay: Duration,
    /// How long programs have to exit after SIGTERM. The default is 5 s.
    #[serde(default = "five_seconds", deserialize_with = "duration")]
    pub stop_within: Duration,
    /// The node name of each instance, where `{n}` is a counter. The default is `ROLE-{n}`.
    #[serde(default)]
    pub node: String,
    #[serde(rename = "file", default)]
    pub files: Vec<File>,
    #[serde(default)]
    pub prepare: Vec<Step>,
    #[serde(rename = "program")]
    pub programs: Vec<Program>,
    /// One set of placeholder values, such as addresses, for each instance that can run at the same
    /// time. Each instance occupies one of these slots.
    #[serde(rename = "slot")]
    pub slots: Vec<BTreeMap<String, String>>,
}

/// A file that is written to the instance's directory before any command runs.
#[derive(Debug, Clone, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct File {
    pub name: String,
    /// A template file to use instead of `text`, relative to the settings file.
    pub template: Option<PathBuf>,
    #[serde(default)]
    pub text: String,
}

/// A command that runs to completion before the programs start.
#[derive(Debug, Clone, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Step {
    pub command: Vec<String>,
    /// A file in the instance's directory that receives the command's standard output.
    pub output: Option<String>,
}

#[derive(Debug, Clone, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Program {
    /// The program's name. Its output is appended to `logs/NODE-NAME.log`.
    pub name: String,
    pub command: Vec<String>,
    /// Whether to restart the program when it exits, as a service manager would. The default is
    /// true.
    #[serde(default = "yes")]
    pub restart: bool,
}

impl LocalCloudSettings {
    /// # Errors
    /// Fails with every error in the file.
    pub fn load(path: &Path) -> Result<Self, SettingsError> {
        let text = read_toml(path).map_err(|error| {
            SettingsError(vec![format!("{}: cannot be read: {error}", path.display())])
        })?;
        Self::parse(&text, path)
    }

    /// Parses the settings. `file` appears in errors, and templates are resolved against its
    /// directory.
    ///
    /// # Errors
    /// Fails with every error in the text.
    pub fn parse(text: &str, file: &Path) -> Result<Self, SettingsError> {
        let shown = file.display();
        let mut settings: Self = toml::from_str(text).map_err(|error| {
            SettingsError(vec![format!("{shown}: {}", error.to_string().trim())])
        })?;
        let base_dir = file.parent().unwrap_or(Path::new(""));
        let mut errors = Vec::new();
        if !settings.listen.ip().is_loopback() {
            let listen = settings.listen;
            errors.push(format!(
                "listen: {listen} is not on loopback, but anyone who reaches it can start \
                 processes; use 127.0.0.1 or [::1]"
            ));
        }

        if settings.groups.is_empty() {
            errors.push(
                "group: none is defined; add a [[group]] with role, min, max, program and slot"
                    .to_owned(),
            );
        }

        for at in 0..settings.groups.len() {
            let role = settings.groups[at].role;
            if settings.groups[..at].iter().any(|other| other.role == role) {
                errors.push(format!("group: {role} is defined twice; remove one"));
            }
            settings.groups[at].complete(base_dir, &mut errors);
        }

        // Use an absolute path, because each program runs in its instance's directory.
        if let Ok(absolute) = std::path::absolute(&settings.dir) {
            settings.dir = absolute;
        }
        if errors.is_empty() {
            Ok(settings)
        } else {
            Err(SettingsError(
                errors
                    .into_iter()
                    .map(|error| format!("{shown}: {error}"))
                    .collect(),
            ))
        }
    }

    pub(super) fn logs(&self) -> PathBuf {
        self.dir.join("logs")
    }
}

impl GroupSettings {
    /// Applies defaults, reads the templates, and checks that every slot defines every placeholder.
    fn complete(&mut self, base_dir: &Path, errors: &mut Vec<String>) {
        let role = self.role;
        let mut refuse = |problem: String| errors.push(format!("group {role}: {problem}"));
        if self.desired == unset() {
            self.desired = self.min;
        }
        if self.node.is_empty() {
            self.node = format!("{role}-{{n}}");
        }

        let min = self.min;
        let max = self.max;
        let desired = self.desired;
        let slots = self.slots.len();
        if !(min..=max).contains(&desired) {
            refuse(format!(
                "desired ({desired}) must be between min ({min}) and max ({max})"
            ));
        }
        if slots < max as usize {
            refuse(format!(
                "max is {max}, but the number of slots is {slots}; add a [[group.slot]] for \
                 each instance"
            ));
        }
        if self.programs.is_empty() {
            refuse("program: none is defined; add a [[group.program]]".to_owned());
        }
        if !self.node.contains("{n}") || NodeId::new(self.node.replace("{n}", "1")).is_err() {
            refuse(format!(
                "node: {:?} is not a valid name pattern; use for example \"dist-{{n}}\"",
                self.node
            ));
        }

        for file in &mut self.files {
            if let Some(template) = &file.template {
                let path = base_dir.join(template);
                match std::fs::read_to_string(&path) {
                    Ok(text) => file.text = text,
                    Err(error) => refuse(format!(
                        "file {}: cannot read {}: {error}",
                        file.name,
                        path.display()
                    )),
                }
            }
        }

        let names = self
            .files
            .iter()
            .map(|file| &file.name)
            .chain(self.prepare.iter().filter_map(|step| step.output.as_ref()));
        for name in names.chain(self.programs.iter().map(|program| &program.name)) {
            if name.is_empty() || name.contains('/') || name.starts_with('.') {
                refuse(format!(
                    "{name:?} is not a valid name; use one without slashes or a leading dot, \
                     such as \"agent.toml\""
                ));
            }
        }

        let commands = self
            .prepare
            .iter()
            .map(|step| &step.command)
            .chain(self.programs.iter().map(|p| &p.command));
        let commands: Vec<&Vec<String>> = commands.collect();
        if commands.iter().any(|command| command.is_empty()) {
            refuse("command: is empty; list a program and its arguments".to_owned());
        }

        let texts = commands
            .into_iter()
            .flatten()
            .chain(self.files.iter().map(|file| &file.text));
        let names: BTreeSet<&str> = texts.flat_map(|text| placeholders_in(text)).collect();
        let instance = InstanceId::new("i").expect("valid");
        let node = NodeId::new("n").expect("valid");
        for slot in 0..slots {
            let known = self.placeholders(&instance, &node, slot, Path::new("d"));
            for name in names.iter().filter(|name| !known.contains_key(**name)) {
                refuse(format!(
                    "slot {slot} does not define {name:?}, which the placeholder {{{name}}} needs"
                ));
            }
        }
    }

    /// Returns the value of each `{name}` placeholder for this instance.
    pub fn placeholders(
        &self,
        instance: &InstanceId,
        node: &NodeId,
        slot: usize,
        dir: &Path,
    ) -> BTreeMap<String, String> {
        let mut known = self.slots[slot].clone();
        let own = std::env::current_exe()
            .map_or_else(|_| "mtxfleet".to_owned(), |path| path.display().to_string());
        for (name, value) in [
            ("id", node.to_string()),
            ("instance", instance.to_string()),
            ("role", self.role.to_string()),
            ("dir", dir.display().to_string()),
            ("mtxfleet", own),
        ] {
            known.insert(name.to_owned(), value);
        }

        known
            .entry("slot".to_owned())
            .or_insert_with(|| (slot + 1).to_string());
        known
    }
}

/// Returns the placeholder names in the text. Braces that contain anything but a plain name are
/// ignored.
fn placeholders_in(text: &str) -> impl Iterator<Item = &str> {
    text.split('{').skip(1).filter_map(|rest| {
        let name = &rest[..rest.find('}')?];
        let fits = !name.is_empty()
            && name
                .chars()
                .all(|c| c.is_ascii_lowercase() || c.is_ascii_digit() || c == '_');
        fits.then_some(name)
    })
}

/// Replaces the placeholders in one pass, so that substituted values are not expanded again.
pub fn fill(text: &str, known: &BTreeMap<String, String>) -> String {
    let mut parts = text.split('{');
    let mut filled = parts.next().unwrap_or_default().to_owned();
    for part in parts {
        match part
            .split_once('}')
            .and_then(|(name, rest)| Some((known.get(name)?, rest)))
        {
            Some((value, rest)) => filled.extend([value.as_str(), rest]),
            None => filled.extend(["{", part]),
        }
    }
    filled
}

const fn unset() -> u32 {
    u32::MAX
}

const fn five_seconds() -> Duration {
    Duration::from_secs(5)
}

const fn yes() -> bool {
    true
}

fn duration<'de, D: Deserializer<'de>>(input: D) -> Result<Duration, D::Error> {
    let text = String::deserialize(input)?;
    units::duration(&text).map_err(serde::de::Error::custom)
}

#[cfg(test)]
mod tests {
    use super::*;

    const GOOD: &str = r#"
listen = "127.0.0.1:8770"
dir = "fleet"
[[group]]
role = "distribution"
min = 1
max = 2
[[group.file]]
name = "agent.toml"
text = "advertise = \"{ip}\"\nx = { y = 1 }\n"
[[group.program]]
name = "agent"
command = ["{mtxfleet}", "agent", "{dir}/agent.toml", "{id}-{slot}"]
[[group.slot]]
ip = "127.77.0.1"
[[group.slot]]
ip = "127.77.0.2"
"#;

    fn error_after_replacing(from: &str, to: &str) -> String {
        assert!(GOOD.contains(from), "{from}");
        LocalCloudSettings::parse(&GOOD.replace(from, to), Path::new("c.toml"))
            .expect_err("wrong")
            .to_string()
    }

    #[test]
    fn placeholders_are_filled_from_the_slot_and_the_instance() {
        let settings = LocalCloudSettings::parse(GOOD, Path::new("c.toml")).expect("valid");
        let group = &settings.groups[0];
        assert_eq!(
            (group.desired, group.node.as_str()),
            (1, "distribution-{n}")
        );

        let instance = InstanceId::new("i-7").expect("valid");
        let node = NodeId::new("dist-7").expect("valid");
        let known = group.placeholders(&instance, &node, 1, Path::new("/run/dist-7"));
        assert_eq!(
            fill(&group.files[0].text, &known),
            "advertise = \"127.77.0.2\"\nx = { y = 1 }\n"
        );
        assert_eq!(
            fill("{dir}/{id}-{slot}-{instance} {} {", &known),
            "/run/dist-7/dist-7-2-i-7 {} {"
        );
    }

    #[test]
    fn errors_say_how_to_fix_them() {
        assert!(
            error_after_replacing("127.0.0.1:8770", "0.0.0.0:8770").contains("is not on loopback")
        );
        assert!(
            error_after_replacing("max = 2", "max = 3")
                .contains("max is 3, but the number of slots is 2")
        );
        assert!(error_after_replacing("min = 1", "min = 3").contains("must be between min"));
        assert!(
            error_after_replacing("{ip}", "{rtsp}")
                .contains("slot 0 does not define \"rtsp\", which the placeholder {rtsp} needs")
        );
        assert!(
            error_after_replacing("\"agent.toml\"", "\"../agent.toml\"")
                .contains("without slashes")
        );
        assert!(
            error_after_replacing("role = \"distribution\"", "role = \"other\"").contains("c.toml")
        );
        assert!(error_after_replacing("min = 1", "mni = 1").contains("mni"));
        assert!(
            error_after_replacing("max = 2", "max = 2\nlaunch_delay = \"5\"")
                .contains("has no unit")
        );

        let both = error_after_replacing("max = 2", "max = 3\nnode = \"dist\"");
        assert_eq!(
            both.lines().count(),
            2,
            "all errors are reported together: {both}"
        );
    }
}
