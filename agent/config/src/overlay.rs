//! Merges the fleet settings with a node's own configuration file. A key in the node's file
//! overrides the same key in the fleet settings.

use mtxfleet_config_reader::renamed;
use toml::Spanned;
use toml::de::{DeTable, DeValue};

use super::section::{Reader, distance, plain};

/// The keys of `agent.toml` that the fleet settings may contain. A section name covers all of its
/// keys.
///
/// Architecture invariant: none of these keys names a program or a file. Otherwise anyone who can
/// change the settings could run commands on every machine, or exfiltrate any file that the agent
/// can read. Paths can name them, but only those that `applications.allowed_values` lists take
/// effect.
pub const FLEET_KEYS: [&str; 39] = [
    "access.balancers",
    "access.http",
    "access.jwks",
    "access.jwt_audience",
    "access.jwt_claim",
    "access.jwt_issuer",
    "access.open",
    "access.origins",
    "access.user",
    "applications.api_user",
    "applications.external_api_auth",
    "applications.plain_http_auth",
    "applications.unlisted_paths",
    "balancer.addresses",
    "balancer.haproxy.expected_pollers",
    "balancer.haproxy.quiet_period",
    "balancer.names",
    "camera",
    "cameras.release_delay",
    "cameras.rebalance_delay",
    "cluster.min_distribution",
    "cluster.min_ingestion",
    "cluster.strict",
    "cluster.tls",
    "distribution",
    "drain",
    "external_networks",
    "http.token",
    "http.worker_token",
    "ingestion",
    "log.level",
    "mediamtx.capacity",
    "mediamtx.rtsp_readers",
    "orchestrator",
    "path_defaults",
    "paths",
    "recording",
    "storage",
    "webhook",
];

/// The section that is never merged. It comes entirely from the node's file or entirely from the
/// fleet settings, because merging the two could grant access that neither intended.
const UNMERGED_SECTION: &str = "access";

/// This list is merged by name, so that one camera's own entry does not shorten the others.
const RETENTIONS: &str = "recording.camera";

/// Prepends padding to the fleet settings, so that all byte offsets in them exceed the length of
/// `own`, the node's own file. The configuration reader can then tell from an error's offset which
/// of the two texts contains the error.
pub(super) fn pad_after(own: &str, fleet_settings: &str) -> String {
    format!("{}\n{fleet_settings}", " ".repeat(own.len()))
}

/// The fleet-wide keys that a node's own file sets.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct LocalOverrides {
    /// All fleet-wide keys that the node's own file sets. Changes to the fleet settings do not
    /// affect them on this node.
    pub keys: Vec<String>,
    /// The keys whose value differs from the fleet settings.
    pub differing: Vec<String>,
}

/// Adds the fleet settings to `own` wherever it has no value. Reports an error for any key that the
/// fleet settings may not contain.
pub(super) fn merge<'a>(
    own: &mut DeTable<'a>,
    fleet_settings: DeTable<'a>,
    reader: &Reader<'a>,
) -> LocalOverrides {
    let mut all = LocalOverrides::default();
    collect_fleet_keys(own, "", &mut all.keys);
    merge_table(own, fleet_settings, "", reader, &mut all.differing);
    all
}

/// Returns the full, current name of a key. `section` is empty or ends with a dot.
fn dotted_key(section: &str, written: &str) -> String {
    format!(
        "{section}{}",
        renamed::current_name(section.trim_end_matches('.'), written)
    )
}

fn collect_fleet_keys(own: &DeTable<'_>, section: &str, keys: &mut Vec<String>) {
    for (name, value) in own {
        let key = dotted_key(section, name.get_ref());
        match value.get_ref() {
            // These keys override the `[[camera]]` tables in the fleet settings.
            _ if key == "cameras.file" || key == "cameras.redis" => keys.push(key),
            DeValue::Table(table) if key != UNMERGED_SECTION => {
                collect_fleet_keys(table, &format!("{key}."), keys)
            }
            _ if key == UNMERGED_SECTION
                || is_fleet_key(key.strip_suffix("_file").unwrap_or(&key)) =>
            {
                keys.push(key)
            }
            _ => {}
        }
    }
}

/// Explains why the fleet settings cannot contain `key`.
fn why_refused(key: &str) -> String {
    let mut known = FLEET_KEYS
        .iter()
        .flat_map(|known| known.split('.').take(1).chain([*known]));
    match known.find(|known| distance(key, known) == 1) {
        Some(near) => format!("cannot be set in the fleet settings; did you mean {near:?}?"),
        None => {
            "cannot be set in the fleet settings; set this key in each node's agent.toml".to_owned()
        }
    }
}

fn merge_table<'a>(
    own: &mut DeTable<'a>,
    fleet_settings: DeTable<'a>,
    section: &str,
    reader: &Reader<'a>,
    differing: &mut Vec<String>,
) {
    let own_keys: Vec<(String, String)> = own
        .keys()
        .map(|name| {
            (
                dotted_key(section, name.get_ref()),
                name.get_ref().to_string(),
            )
        })
        .collect();
    for (name, value) in fleet_settings {
        let key = dotted_key(section, name.get_ref());
        let file = format!("{}_file", name.get_ref());
        let is_table = matches!(value.get_ref(), DeValue::Table(_));
        if !is_fleet_key(&key) {
            let contains_fleet_keys = is_table
                && FLEET_KEYS
                    .iter()
                    .any(|fleet_settings| fleet_settings.starts_with(&format!("{key}.")));
            if !contains_fleet_keys {
                let problem = why_refused(&key);
                reader.refuse(name.span(), key, &problem);
                continue;
            }
        }

        // Paths have MediaMTX's keys, so they are parsed separately.
        if key == "paths" || key == "path_defaults" {
            continue;
        }

        // The inventory reader parses the cameras, so they are not merged here.
        if key == "camera" {
            reject_password_files(&value, reader);
            let has_own = own
                .get("cameras")
                .and_then(|cameras| cameras.get_ref().as_table());
            if has_own.is_some_and(|cameras| {
                cameras.contains_key("file") || cameras.contains_key("redis")
            }) {
                differing.push(key);
            }
            continue;
        }

        if own.contains_key(file.as_str()) {
            differing.push(format!("{section}{file}"));
            continue;
        }
        if key == UNMERGED_SECTION && own.contains_key(UNMERGED_SECTION) {
            differing.push(key);
            continue;
        }

        // The node's file may set the same key under its other name.
        let same_key = own_keys.iter().find(|(own_key, _)| *own_key == key);
        let Some(existing) = same_key.and_then(|(_, written)| own.get_mut(written.as_str())) else {
            let span = value.span();
            let value = match value.into_inner() {
                // Only some keys of this section are allowed, so check each one.
                DeValue::Table(fleet_settings) if !is_fleet_key(&key) => {
                    let mut existing = DeTable::new();
                    merge_table(
                        &mut existing,
                        fleet_settings,
                        &format!("{key}."),
                        reader,
                        differing,
                    );
                    DeValue::Table(existing)
                }
                whole => whole,
            };

            own.insert(name, Spanned::new(span, value));
            continue;
        };

        match (existing.get_mut(), value.into_inner()) {
            (DeValue::Table(existing), DeValue::Table(fleet_settings)) => merge_table(
                existing,
                fleet_settings,
                &format!("{key}."),
                reader,
                differing,
            ),
            (DeValue::Array(existing), DeValue::Array(fleet_settings)) if key == RETENTIONS => {
                let is_shared = |own: &Spanned<DeValue<'_>>| {
                    let own = plain(own.get_ref());
                    fleet_settings.iter().any(|it| plain(it.get_ref()) == own)
                };
                if !existing.iter().all(is_shared) {
                    differing.push(key);
                }

                let own_names = Vec::from_iter(existing.iter().map(name_of));
                for entry in fleet_settings {
                    if !own_names.contains(&name_of(&entry)) {
                        existing.push(entry);
                    }
                }
            }
            (existing, fleet_settings) if plain(existing) != plain(&fleet_settings) => {
                differing.push(key)
            }
            _ => {}
        }
    }
}

fn name_of(entry: &Spanned<DeValue<'_>>) -> Option<String> {
    Some(plain(entry.get_ref().get("name")?.get_ref()))
}

fn reject_password_files(cameras: &Spanned<DeValue<'_>>, reader: &Reader<'_>) {
    let cameras = cameras
        .get_ref()
        .as_array()
        .into_iter()
        .flat_map(|cameras| cameras.iter());
    for (key, value) in cameras
        .filter_map(|camera| camera.get_ref().as_table())
        .flatten()
    {
        if key.get_ref() == "password_file" {
            let problem =
                "the fleet settings cannot refer to files; use the `password` key instead";
            reader.refuse(value.span(), "camera.password_file".to_owned(), problem);
        }
    }
}

pub fn is_fleet_key(key: &str) -> bool {
    is_within(key, &FLEET_KEYS)
}

/// Returns true if `key` is one of `names`, or is inside a section that `names` lists.
pub fn is_within(key: &str, names: &[&str]) -> bool {
    names.iter().any(|name| {
        key.strip_prefix(name)
            .is_some_and(|rest| rest.is_empty() || rest.starts_with('.'))
    })
}

#[cfg(test)]
mod tests;
