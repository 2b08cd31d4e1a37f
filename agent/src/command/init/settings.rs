//! A partial `agent.toml` that `init` and `invite` build up key by key.

use std::fmt::Write as _;

use anyhow::{Context as _, bail, ensure};
use mtxfleet_config_reader::renamed;
use toml::{Table, Value};

/// The order in which sections are written. Other sections follow alphabetically.
const ORDER: [&str; 6] = ["node", "cluster", "gossip", "registry", "http", "mediamtx"];

/// Short names that a `--from` file shares with the flags, and the keys that they set.
const SHORT: [(&str, &str); 3] = [
    ("role", "node.role"),
    ("advertise", "node.advertise"),
    ("join", "gossip.seeds"),
];

/// The default gossip port, used for seeds that have no port.
const GOSSIP_PORT: u16 = 7946;

/// A TOML table that is accessed by dotted keys such as `section.key`.
#[derive(Debug, Clone, Default)]
pub(crate) struct InitKeys(Table);

impl InitKeys {
    /// Parses a complete or partial `agent.toml`.
    ///
    /// # Errors
    ///
    /// Fails if the text is not valid TOML. The keys are validated later, by the agent's parser.
    pub(crate) fn parse(text: &str) -> anyhow::Result<Self> {
        let mut settings = Self(renamed::to_former(text).parse::<Table>()?);
        for (short, key) in SHORT {
            if let Some(value) = settings.0.remove(short) {
                settings.set(key, value)?;
            }
        }
        settings.complete_seeds();
        Ok(settings)
    }

    /// Keeps only the named sections.
    pub(crate) fn only(mut self, sections: &[&str]) -> Self {
        self.0.retain(|section, _| sections.contains(&section));
        self
    }

    /// Sets a key from `KEY=VALUE`. A value that is not valid TOML is treated as a string, so that
    /// users need no nested quotes.
    pub(crate) fn set_text(&mut self, text: &str) -> anyhow::Result<()> {
        let form = "use SECTION.KEY=VALUE, for example --set cluster.min_distribution=1";
        let (key, value) = text
            .split_once('=')
            .with_context(|| format!("{text:?} has no value; {form}"))?;
        ensure!(key.contains('.'), "{key:?} has no section; {form}");

        let parsed = format!("value = {value}")
            .parse::<Table>()
            .ok()
            .filter(|table| table.len() == 1);
        let parsed = parsed.and_then(|mut table| table.remove("value"));
        self.set(key.trim(), parsed.unwrap_or_else(|| value.into()))
    }

    pub(crate) fn set(&mut self, key: &str, value: impl Into<Value>) -> anyhow::Result<()> {
        let (sections, key) = key.rsplit_once('.').unwrap_or(("", key));
        let mut table = &mut self.0;
        for section in sections.split('.').filter(|section| !section.is_empty()) {
            table = match table.entry(section).or_insert_with(|| Table::new().into()) {
                Value::Table(inner) => inner,
                _ => bail!("{section} must be a table; write it as [{section}]"),
            };
        }
        table.insert(stored_name(sections, key).to_owned(), value.into());
        Ok(())
    }

    /// Sets every key of these sections.
    pub(crate) fn extend(&mut self, sections: Table) -> anyhow::Result<()> {
        for (section, keys) in sections {
            for (key, value) in keys.try_into::<Table>()? {
                self.set(&format!("{section}.{key}"), value)?;
            }
        }
        Ok(())
    }

    /// Sets the key unless it already has a value.
    pub(crate) fn set_default(&mut self, key: &str, value: impl Into<Value>) -> anyhow::Result<()> {
        if self.get(key).is_none() {
            self.set(key, value)
        } else {
            Ok(())
        }
    }

    pub(crate) fn get(&self, key: &str) -> Option<&Value> {
        let (sections, key) = key.rsplit_once('.').unwrap_or(("", key));
        let key = stored_name(sections, key);
        let sections = sections.split('.').filter(|section| !section.is_empty());
        let table = sections
            .into_iter()
            .try_fold(&self.0, |table, section| table.get(section)?.as_table())?;
        table.get(key)
    }

    pub(crate) fn text(&self, key: &str) -> Option<&str> {
        self.get(key)?.as_str()
    }

    /// Returns a string value, or the elements of an array joined by newlines.
    pub(crate) fn lines(&self, key: &str) -> Option<String> {
        let line = |value: &Value| {
            value
                .as_str()
                .map_or_else(|| value.to_string(), str::to_owned)
        };
        Some(match self.get(key)? {
            Value::Array(several) => several.iter().map(line).collect::<Vec<_>>().join("\n"),
            one => line(one),
        })
    }

    pub(crate) fn remove(&mut self, key: &str) -> Option<Value> {
        let (section, key) = key.split_once('.')?;
        self.0.get_mut(section)?.as_table_mut()?.remove(key)
    }

    pub(crate) fn remove_section(&mut self, section: &str) {
        self.0.remove(section);
    }

    /// Returns the addresses of the nodes to join, including ports.
    pub(crate) fn seeds(&self) -> Vec<&str> {
        let seeds = self.get("gossip.seeds").and_then(Value::as_array);
        seeds
            .into_iter()
            .flatten()
            .filter_map(Value::as_str)
            .collect()
    }

    /// Normalizes `gossip.seeds`. A single string becomes a list, and an address without a port
    /// gets the default port.
    pub(crate) fn complete_seeds(&mut self) {
        let Some(seeds) = self
            .0
            .get_mut("gossip")
            .and_then(|gossip| gossip.get_mut("seeds"))
        else {
            return;
        };

        if seeds.is_str() {
            *seeds = Value::Array(vec![seeds.clone()]);
        }
        for seed in seeds.as_array_mut().into_iter().flatten() {
            if let Value::String(text) = seed {
                *text = with_port(text);
            }
        }
    }

    /// Serializes the table. A section that contains only subsections gets no header of its own.
    pub(crate) fn write(&self) -> anyhow::Result<String> {
        let others = self
            .0
            .keys()
            .map(String::as_str)
            .filter(|section| !ORDER.contains(section));
        let mut text = String::new();
        for section in ORDER.into_iter().chain(others) {
            let Some(value) = self.0.get(section) else {
                continue;
            };
            let one = Table::from_iter([(section.to_owned(), value.clone())]);
            write!(text, "\n{}", toml::to_string(&one)?)?;
        }

        Ok(text)
    }
}

/// Returns the name under which a key is stored. A renamed key is stored under its former name,
/// because a machine with an earlier release may read the result.
fn stored_name<'a>(section: &str, key: &'a str) -> &'a str {
    renamed::former_name(section, key).unwrap_or(key)
}

fn with_port(node: &str) -> String {
    match node.parse::<std::net::Ipv6Addr>() {
        Ok(ip) => format!("[{ip}]:{GOSSIP_PORT}"),
        // An SRV record supplies its own port.
        Err(_) if node.starts_with('_') || node.rsplit_once(':').is_some() => node.to_owned(),
        Err(_) => format!("{node}:{GOSSIP_PORT}"),
    }
}
