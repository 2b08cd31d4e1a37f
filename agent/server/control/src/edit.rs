//! Turns one request of the control API into a change of the fleet settings.

use std::time::Duration;

use mtxfleet_config::edit::{is_named, item_at, set_path, store_path, tables};
use mtxfleet_import::mediamtx::retention::duration;
use mtxfleet_import::retentions::{Retentions, drop_unless_longer, raise_with_default};
use mtxfleet_node::inventory::{MARK_KEY, path_name};
use mtxfleet_paths::{
    Fields, NODE_KEY, Paths, is_catch_all, is_pattern, is_set, keys, needs_node, pattern, source,
};
use mtxfleet_wire::NodeId;
use serde::{Deserialize, Serialize};
use toml_edit::{DocumentMut, Table, value};

use crate::configured::{Configured, DELETE_AFTER};
use crate::reply::Error;

const TRANSPORT: &str = "rtspTransport";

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
        if self.name.is_some() && matches!(self.verb, Verb::Add | Verb::Replace) {
            let checked = if is_pattern(name) {
                pattern::check(name)
            } else {
                path_name(name).map(drop)
            };
            checked.map_err(Error::bad)?;
        }

        // An editor sends back every key that it has read. Drop those that only repeat a default of
        // the node.
        let inherited = configured.show(built_in, if self.verb == Verb::Patch { name } else { "" });
        let is_local = |key: &str, value: &_| {
            keys::is_restricted(key, value)
                || key.starts_with("rpiCamera")
                || is_pattern(name) && is_retention(key)
        };
        self.fields.retain(|key, value| {
            let is_repeated = inherited.get(keys::current_name(key)) == Some(value)
                || key == "recordPath" && value.as_str().is_some_and(is_stock_record_path);
            !(value.is_null()
                || ["name", MARK_KEY].contains(&key.as_str())
                || is_local(key, value) && is_repeated)
        });

        // An unset transport is shown as MediaMTX's default, but cameras use TCP. Storing that
        // default would make them reconnect.
        let exists = self.name.is_none() || configured.paths.paths.contains_key(name);
        if exists
            && self.fields.get(TRANSPORT) == built_in.get(TRANSPORT)
            && !configured.paths.effective(name).contains_key(TRANSPORT)
        {
            self.fields.remove(TRANSPORT);
        }

        // The default retention is only a buffer. Storing it would shorten an earlier retention that
        // still protects recordings, and overrule one that the fleet gets later.
        if self.fields.get(DELETE_AFTER) == built_in.get(DELETE_AFTER)
            && !configured
                .retentions
                .effective(name)
                .contains_key(DELETE_AFTER)
        {
            self.fields.remove(DELETE_AFTER);
        }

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
            if keys::crashes_mediamtx(key, value) {
                return Err(Error::bad(format!("{key} needs a first and a last port")));
            }
            if !keys::is_allowed(key, value, allowed) {
                if key == "recordPath" {
                    return Err(Error::unsupported(
                        "the fleet chooses where it records, so leave out recordPath. You can add \
                         the value to applications.allowed_values in each agent.toml, but the \
                         fleet then never plays, archives or deletes those recordings",
                    ));
                }
                if key == "recordFormat" {
                    return Err(Error::unsupported("a fleet needs the recordFormat fmp4"));
                }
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

        // The placeholder for an empty value would be replaced with a reader's query.
        let given = if self.fields.contains_key("source") {
            &self.fields
        } else {
            &inherited
        };
        if is_set(&self.fields, "sourceOnDemand")
            && let Some((_, Some((user, password)))) = source::split(source(given))
            && (user.is_empty() || password.is_empty())
        {
            return Err(Error::bad(
                "an on-demand source needs both a user and a password, or neither",
            ));
        }
        Ok(self)
    }

    /// Applies the edit to `paths`, which show the current settings. Nothing changes if it fails.
    pub(crate) fn apply(&self, paths: &mut Paths, is_on_network: bool) -> Result<(), Error> {
        let inherited = match self.name {
            Some(_) => paths.defaults.clone(),
            None => Fields::new(),
        };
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

        let is_tied = |own: &Fields| {
            let mut all = inherited.clone();
            all.extend(own.clone());
            needs_node(&all, is_on_network)
        };
        let was_tied = self.verb != Verb::Add && is_tied(fields);
        // The API does not show the pin, so an application cannot send it back.
        let pin = fields.get(NODE_KEY).cloned();
        if self.verb == Verb::Replace {
            fields.clear();
        }
        fields.extend(
            self.fields
                .clone()
                .into_iter()
                .filter(|(key, _)| !is_retention(key)),
        );

        if self.fields.contains_key(NODE_KEY) {
            return Ok(());
        }
        if is_tied(fields) {
            let is_new =
                (!was_tied || self.verb == Verb::Replace) && !inherited.contains_key(NODE_KEY);
            let here = self.node.as_ref().filter(|_| is_new);
            let node = pin.or_else(|| Some(here?.as_str().into()));
            fields.extend(node.map(|node| (NODE_KEY.to_owned(), node)));
        } else if was_tied {
            fields.remove(NODE_KEY);
        }
        Ok(())
    }

    /// Writes the result of [`Self::apply`] into the settings.
    pub(crate) fn store(&self, paths: &Paths, settings: &mut DocumentMut) -> anyhow::Result<()> {
        self.store_retention(paths, settings)?;
        let Some(name) = self.name.as_deref() else {
            return set_path(settings, None, &paths.defaults);
        };

        store_path(settings, paths, name)?;
        if self.verb == Verb::Delete && is_catch_all(name) {
            *item_at(settings, "applications.unlisted_paths")? = value(false);
        }
        Ok(())
    }

    fn store_retention(&self, paths: &Paths, settings: &mut DocumentMut) -> anyhow::Result<()> {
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
                if time == Duration::ZERO && stored == "retention" {
                    "forever".to_owned()
                } else {
                    format!("{}s", time.as_secs())
                },
            ));
        }

        let Some(name) = &self.name else {
            let before = Retentions::from_settings(settings);
            for (key, text) in rule {
                *item_at(settings, &format!("recording.{key}"))? = value(text);
            }
            return raise_with_default(settings, &before, paths);
        };
        if self.verb == Verb::Delete {
            return drop_unless_longer(settings, name);
        }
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

/// An application that sends MediaMTX's default has not chosen a directory.
fn is_stock_record_path(path: &str) -> bool {
    path.trim_start_matches("./").trim_end_matches("_%z") == "recordings/%path/%Y-%m-%d_%H-%M-%S-%f"
}

fn is_retention(key: &str) -> bool {
    keys::RETENTION.iter().any(|(name, _)| *name == key)
}
