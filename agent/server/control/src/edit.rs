//! Turns one request of the control API into a change of the fleet settings.

use std::time::Duration;

use mtxfleet_config::edit::{is_named, item_at, set_path, tables};
use mtxfleet_import::mediamtx::retention::duration;
use mtxfleet_node::inventory::{MARK_KEY, path_name};
use mtxfleet_paths::{Fields, NODE_KEY, Paths, is_catch_all, is_pattern, keys, needs_node};
use mtxfleet_wire::NodeId;
use serde::{Deserialize, Serialize};
use toml_edit::{DocumentMut, Item, Table, value};

use crate::configured::Configured;
use crate::reply::Error;

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Verb {
    Add,
    Patch,
    Replace,
    Delete,
}

#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct Edit {
    pub verb: Verb,
    /// `None` stands for the defaults.
    pub name: Option<String>,
    pub fields: Fields,
    /// The node to which the path is pinned if it can run on only one.
    pub node: Option<NodeId>,
}

impl Edit {
    /// Refuses what a fleet cannot honour, or what the node that received the request does not
    /// allow.
    pub(crate) fn checked(
        mut self,
        configured: &Configured,
        built_in: &Fields,
        allowed: &[String],
    ) -> Result<Self, Error> {
        let name = self.name.as_deref().unwrap_or_default();
        if self.name.is_some()
            && !is_pattern(name)
            && matches!(self.verb, Verb::Add | Verb::Replace)
        {
            path_name(name).map_err(Error::bad)?;
        }

        // An editor sends back every key that it has read. Drop those that only repeat a default of
        // the node.
        let inherited = configured.show(built_in, if self.verb == Verb::Patch { name } else { "" });
        let is_local = |key: &str, value| {
            keys::is_restricted(key, value)
                || key.starts_with("rpiCamera")
                || is_pattern(name) && is_retention(key)
        };
        let repeated: Vec<String> = self
            .fields
            .iter()
            .filter(|(key, value)| is_local(key, value) && inherited.get(*key) == Some(value))
            .map(|(key, _)| key.clone())
            .collect();
        self.fields.retain(|key, value| {
            !value.is_null()
                && !["name", MARK_KEY].contains(&key.as_str())
                && !repeated.contains(key)
        });

        for (key, value) in &self.fields {
            let is_known = keys::all().any(|known| known == key);
            keys::check_supported(key, value).map_err(|why| {
                if is_known {
                    Error::unsupported(why)
                } else {
                    Error::bad(why)
                }
            })?;
            if key == "source" && !value.as_str().is_some_and(keys::is_valid_source) {
                return Err(Error::bad("invalid source"));
            }
            if !keys::is_allowed(key, value, allowed) {
                return Err(Error::unsupported(format!(
                    "this value of {key} would run a program or reach a file or port on the \
                     fleet's machines; add it to applications.allowed_values in each agent.toml"
                )));
            }
            if is_retention(key) && is_pattern(name) {
                return Err(Error::unsupported(format!(
                    "set {key} in the defaults or for an exact name, because a fleet has no \
                     retention for a pattern"
                )));
            }
        }
        Ok(self)
    }

    /// Applies the edit to `paths`, which show the current settings. Nothing changes if it fails.
    pub(crate) fn apply(&self, paths: &mut Paths) -> Result<(), Error> {
        let fields = match (&self.name, self.verb) {
            (None, _) => &mut paths.defaults,
            (Some(name), Verb::Add) if paths.paths.contains_key(name) => {
                return Err(Error::bad("path already exists"));
            }
            (Some(name), Verb::Patch | Verb::Delete) if !paths.paths.contains_key(name) => {
                return Err(Error::not_found("path not found"));
            }
            (Some(name), _)
                if is_catch_all(name) && paths.catch_all().is_some_and(|other| other != name) =>
            {
                return Err(Error::bad("all_others, all and '~^.*$' are aliases"));
            }
            (Some(name), Verb::Delete) => {
                paths.paths.remove(name);
                return Ok(());
            }
            (Some(name), _) => paths.paths.entry(name.clone()).or_default(),
        };

        if self.verb == Verb::Replace {
            fields.clear();
        }
        fields.extend(
            self.fields
                .clone()
                .into_iter()
                .filter(|(key, _)| !is_retention(key)),
        );
        if let Some(node) = self.node.as_ref().filter(|_| needs_node(fields)) {
            fields.entry(NODE_KEY).or_insert(node.as_str().into());
        }
        Ok(())
    }

    /// Writes the result of [`Self::apply`] into the settings. A camera becomes a path.
    pub(crate) fn store(&self, paths: &Paths, settings: &mut DocumentMut) -> anyhow::Result<()> {
        self.store_retention(settings)?;
        let Some(name) = self.name.as_deref() else {
            return set_path(settings, None, &paths.defaults);
        };

        if settings.contains_key("camera") {
            tables(settings, "camera")?.retain(|camera| !is_named(camera, name));
        }
        match paths.paths.get(name) {
            Some(fields) => set_path(settings, Some(name), fields)?,
            None => {
                _ = settings
                    .get_mut("paths")
                    .and_then(Item::as_table_like_mut)
                    .map(|all| all.remove(name))
            }
        }
        if self.verb == Verb::Delete && is_catch_all(name) {
            *item_at(settings, "applications.unlisted_paths")? = value(false);
        }
        Ok(())
    }

    /// A deleted path keeps its retention, so that its recordings do not expire early.
    fn store_retention(&self, settings: &mut DocumentMut) -> anyhow::Result<()> {
        let mut rule = Vec::new();
        for (key, stored) in keys::RETENTION {
            let Some(given) = self.fields.get(key) else {
                continue;
            };
            let time = given
                .as_str()
                .and_then(duration)
                .ok_or_else(|| anyhow::anyhow!("invalid duration in {key}"))?;
            rule.push((
                stored,
                if time == Duration::ZERO {
                    "forever".to_owned()
                } else {
                    format!("{}s", time.as_secs())
                },
            ));
        }

        let Some(name) = &self.name else {
            return rule.into_iter().try_for_each(|(key, text)| {
                item_at(settings, &format!("recording.{key}")).map(|item| *item = value(text))
            });
        };
        let resets = matches!(self.verb, Verb::Add | Verb::Replace)
            && settings
                .get("recording")
                .is_some_and(|recording| recording.get("camera").is_some());
        if rule.is_empty() && !resets {
            return Ok(());
        }

        let all = tables(settings, "recording.camera")?;
        let earlier = all
            .iter()
            .find(|table| !resets && is_named(table, name))
            .cloned();
        let mut table = earlier.unwrap_or_else(|| Table::from_iter([("name", name)]));
        table.extend(rule);
        all.retain(|table| !is_named(table, name));
        all.extend(Some(table).filter(|table| table.len() > 1));
        Ok(())
    }
}

fn is_retention(key: &str) -> bool {
    keys::RETENTION.iter().any(|(name, _)| *name == key)
}
