//! The fleet's settings below a node's own file: a key that stands in the own file wins.

use toml::Spanned;
use toml::de::{DeTable, DeValue};

use super::section::{Reader, plain};

/// Keys of `agent.toml` that may stand in the fleet's settings; a section stands for all of its keys.
///
/// Architecture invariant: none of them names a program or a file. Who may change the settings could else run commands on every machine,
/// or have any file of the agent's sent somewhere.
pub const FLEETS: [&str; 30] = [
    "access.balancers",
    "access.http",
    "access.jwks",
    "access.jwt_audience",
    "access.jwt_claim",
    "access.jwt_issuer",
    "access.open",
    "access.origins",
    "access.user",
    "balancer.addresses",
    "balancer.haproxy.expected_pollers",
    "balancer.haproxy.quiet",
    "balancer.names",
    "camera",
    "cameras.let_go_after",
    "cameras.settle",
    "cluster.min_distribution",
    "cluster.min_ingestion",
    "cluster.strict",
    "cluster.tls",
    "distribution",
    "drain",
    "http.token",
    "http.worker_token",
    "ingestion",
    "log.level",
    "mediamtx.capacity",
    "mediamtx.rtsp_readers",
    "orchestrator",
    "webhook",
];

/// Stands in the own file or in the fleet's, and never in parts: half of one and half of the other would let in whom nobody meant.
const WHOLE: &str = "access";

/// `fleets` with so much space before it that each place in it lies behind `own`, by which the reader tells the two apart.
pub(super) fn behind(own: &str, fleets: &str) -> String {
    format!("{:1$}\n{fleets}", "", own.len())
}

/// What a node's own file says of what is the fleet's.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Own {
    /// All such keys that stand there: a change of the fleet's settings changes none of them.
    pub keys: Vec<String>,
    /// Those that the fleet has otherwise.
    pub differing: Vec<String>,
}

/// Puts the fleet's keys in where the own file has none. What is no key of the fleet's is an error.
pub(super) fn lay<'a>(own: &mut DeTable<'a>, fleets: DeTable<'a>, reader: &Reader<'a>) -> Own {
    let mut all = Own::default();
    of_fleet(own, "", &mut all.keys);
    below(own, fleets, "", reader, &mut all.differing);
    all
}

fn of_fleet(own: &DeTable<'_>, section: &str, keys: &mut Vec<String>) {
    for (name, value) in own {
        let key = format!("{section}{}", name.get_ref());
        match value.get_ref() {
            // In whose place the fleet's `camera` does not hold.
            _ if key == "cameras.file" || key == "cameras.redis" => keys.push(key),
            DeValue::Table(table) if key != WHOLE => of_fleet(table, &format!("{key}."), keys),
            _ if key == WHOLE || is_fleets(key.strip_suffix("_file").unwrap_or(&key)) => keys.push(key),
            _ => {}
        }
    }
}

fn below<'a>(own: &mut DeTable<'a>, fleets: DeTable<'a>, section: &str, reader: &Reader<'a>, others: &mut Vec<String>) {
    for (name, value) in fleets {
        let key = format!("{section}{}", name.get_ref());
        let file = format!("{}_file", name.get_ref());
        let is_table = matches!(value.get_ref(), DeValue::Table(_));
        if !is_fleets(&key) {
            let leads_on = is_table && FLEETS.iter().any(|fleets| fleets.starts_with(&format!("{key}.")));
            if !leads_on {
                reader.refuse(
                    name.span(),
                    key,
                    "is no key of the fleet's settings: it stands in each node's own agent.toml",
                );
                continue;
            }
        }
        // Cameras are read by whoever pulls them.
        if key == "camera" {
            without_files(&value, reader);
            let has_own = own.get("cameras").and_then(|cameras| cameras.get_ref().as_table());
            if has_own.is_some_and(|cameras| cameras.contains_key("file") || cameras.contains_key("redis")) {
                others.push(key);
            }
            continue;
        }
        if own.contains_key(file.as_str()) {
            others.push(format!("{section}{file}"));
            continue;
        }
        if key == WHOLE && own.contains_key(WHOLE) {
            others.push(key);
            continue;
        }
        let Some(there) = own.get_mut(&**name.get_ref()) else {
            let span = value.span();
            let value = match value.into_inner() {
                // Of a section of which parts are the fleet's, each key is looked at.
                DeValue::Table(fleets) if !is_fleets(&key) => {
                    let mut there = DeTable::new();
                    below(&mut there, fleets, &format!("{key}."), reader, others);
                    DeValue::Table(there)
                }
                whole => whole,
            };
            own.insert(name, Spanned::new(span, value));
            continue;
        };
        match (there.get_mut(), value.into_inner()) {
            (DeValue::Table(there), DeValue::Table(fleets)) => below(there, fleets, &format!("{key}."), reader, others),
            (there, fleets) if plain(there) != plain(&fleets) => others.push(key),
            _ => {}
        }
    }
}

fn without_files(cameras: &Spanned<DeValue<'_>>, reader: &Reader<'_>) {
    let cameras = cameras.get_ref().as_array().into_iter().flat_map(|cameras| cameras.iter());
    for (key, value) in cameras.filter_map(|camera| camera.get_ref().as_table()).flatten() {
        if key.get_ref() == "password_file" {
            let problem = "names a file, as nothing in the fleet's settings may; write the password itself";
            reader.refuse(value.span(), "camera.password_file".to_owned(), problem);
        }
    }
}

pub(crate) fn is_fleets(key: &str) -> bool {
    is_within(key, &FLEETS)
}

/// Whether it is one of these keys, or stands in one of these sections.
pub(crate) fn is_within(key: &str, names: &[&str]) -> bool {
    names.iter().any(|name| key.strip_prefix(name).is_some_and(|rest| rest.is_empty() || rest.starts_with('.')))
}

#[cfg(test)]
mod tests;
