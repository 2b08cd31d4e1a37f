//! A part of `agent.toml` as a table, before it is whole.

use std::fmt::Write as _;

use anyhow::{Context as _, bail, ensure};
use toml::{Table, Value};

/// Sections in the order in which one reads them; others follow by name.
const ORDER: [&str; 6] = ["node", "cluster", "gossip", "registry", "http", "mediamtx"];

/// Names that `--from` and the flags share, and the keys that they stand for.
const SHORT: [(&str, &str); 3] = [("role", "node.role"), ("advertise", "node.advertise"), ("join", "gossip.seeds")];

/// Gossip's, which whoever names a node to join may leave out.
const GOSSIP_PORT: u16 = 7946;

/// Keys are written as `section.key`.
#[derive(Debug, Clone, Default)]
pub(super) struct InitKeys(Table);

impl InitKeys {
    /// # Errors
    /// When it is no TOML; what its keys are is for the agent's own check.
    pub(super) fn parse(text: &str) -> anyhow::Result<Self> {
        let mut settings = Self(text.parse::<Table>()?);
        for (short, key) in SHORT {
            if let Some(value) = settings.0.remove(short) {
                settings.set(key, value)?;
            }
        }
        settings.complete_seeds();
        Ok(settings)
    }

    /// The sections named, of those that there are.
    pub(super) fn only(mut self, sections: &[&str]) -> Self {
        self.0.retain(|section, _| sections.contains(&section));
        self
    }

    /// `KEY=VALUE`; a value that TOML does not know is a text, so that nobody has to quote twice.
    pub(super) fn set_text(&mut self, text: &str) -> anyhow::Result<()> {
        let form = "write SECTION.KEY=VALUE, for example --set cluster.min_distribution=1";
        let (key, value) = text.split_once('=').with_context(|| format!("{text:?} has no value; {form}"))?;
        ensure!(key.contains('.'), "{key:?} names no section; {form}");
        let parsed = format!("value = {value}").parse::<Table>().ok().filter(|table| table.len() == 1);
        let parsed = parsed.and_then(|mut table| table.remove("value"));
        self.set(key.trim(), parsed.unwrap_or_else(|| value.into()))
    }

    pub(super) fn set(&mut self, key: &str, value: impl Into<Value>) -> anyhow::Result<()> {
        let (sections, key) = key.rsplit_once('.').unwrap_or(("", key));
        let mut table = &mut self.0;
        for section in sections.split('.').filter(|section| !section.is_empty()) {
            table = match table.entry(section).or_insert_with(|| Table::new().into()) {
                Value::Table(inner) => inner,
                _ => bail!("{section} is no table; write [{section}]"),
            };
        }
        table.insert(key.to_owned(), value.into());
        Ok(())
    }

    /// Unless it is set.
    pub(super) fn fill(&mut self, key: &str, value: impl Into<Value>) -> anyhow::Result<()> {
        if self.get(key).is_none() { self.set(key, value) } else { Ok(()) }
    }

    pub(super) fn get(&self, key: &str) -> Option<&Value> {
        let (sections, key) = key.rsplit_once('.').unwrap_or(("", key));
        let sections = sections.split('.').filter(|section| !section.is_empty());
        let table = sections.into_iter().try_fold(&self.0, |table, section| table.get(section)?.as_table())?;
        table.get(key)
    }

    pub(super) fn text(&self, key: &str) -> Option<&str> {
        self.get(key)?.as_str()
    }

    /// A text, or those of a list, one a line.
    pub(super) fn lines(&self, key: &str) -> Option<String> {
        let line = |value: &Value| value.as_str().map_or_else(|| value.to_string(), str::to_owned);
        Some(match self.get(key)? {
            Value::Array(several) => several.iter().map(line).collect::<Vec<_>>().join("\n"),
            one => line(one),
        })
    }

    pub(super) fn remove(&mut self, key: &str) -> Option<Value> {
        let (section, key) = key.split_once('.')?;
        self.0.get_mut(section)?.as_table_mut()?.remove(key)
    }

    pub(super) fn take_away(&mut self, section: &str) {
        self.0.remove(section);
    }

    /// Names of nodes to join, each with its port.
    pub(super) fn seeds(&self) -> Vec<&str> {
        let seeds = self.get("gossip.seeds").and_then(Value::as_array);
        seeds.into_iter().flatten().filter_map(Value::as_str).collect()
    }

    /// One text will do where a list is meant, and an address without its port.
    pub(super) fn complete_seeds(&mut self) {
        let Some(seeds) = self.0.get_mut("gossip").and_then(|gossip| gossip.get_mut("seeds")) else { return };
        if seeds.is_str() {
            *seeds = Value::Array(vec![seeds.clone()]);
        }
        for seed in seeds.as_array_mut().into_iter().flatten() {
            if let Value::String(text) = seed {
                *text = with_port(text);
            }
        }
    }

    /// The text of a file. A section with no more than sections in it has no line of its own.
    pub(super) fn write(&self) -> anyhow::Result<String> {
        let others = self.0.keys().map(String::as_str).filter(|section| !ORDER.contains(section));
        let mut text = String::new();
        for section in ORDER.into_iter().chain(others) {
            let Some(value) = self.0.get(section) else { continue };
            let one = Table::from_iter([(section.to_owned(), value.clone())]);
            write!(text, "\n{}", toml::to_string(&one)?)?;
        }
        Ok(text)
    }
}

fn with_port(node: &str) -> String {
    match node.parse::<std::net::Ipv6Addr>() {
        Ok(ip) => format!("[{ip}]:{GOSSIP_PORT}"),
        // An SRV name brings its port.
        Err(_) if node.starts_with('_') || node.rsplit_once(':').is_some() => node.to_owned(),
        Err(_) => format!("{node}:{GOSSIP_PORT}"),
    }
}
