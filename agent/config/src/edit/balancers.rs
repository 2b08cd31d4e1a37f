//! Reads and extends `access.balancers`.

use anyhow::Context as _;
use mediamtx_config::Network;
use toml_edit::{Array, DocumentMut, value};

use super::item_at;

/// Returns `access.balancers`, if the settings have that key.
pub fn balancers_in(settings: &DocumentMut) -> Option<Vec<Network>> {
    let list = settings.get("access")?.get("balancers")?.as_array()?;
    Some(
        list.iter()
            .filter_map(|entry| entry.as_str()?.parse().ok())
            .collect(),
    )
}

/// Adds addresses to `access.balancers`, and creates that key even if there are none. Returns the
/// new list, if it has changed.
pub fn add_balancers(
    settings: &mut DocumentMut,
    balancers: &[Network],
) -> anyhow::Result<Option<String>> {
    let known = balancers_in(settings);
    let missing = Network::subtract(
        &Network::merge(balancers.to_vec()),
        known.as_deref().unwrap_or_default(),
    );
    if known.is_some() && missing.is_empty() {
        return Ok(None);
    }

    let list = item_at(settings, "access.balancers")?
        .or_insert(value(Array::new()))
        .as_array_mut()
        .context("access.balancers is not a list")?;
    list.extend(missing.iter().map(Network::to_string));
    Ok(Some(list.to_string().trim().to_owned()))
}
