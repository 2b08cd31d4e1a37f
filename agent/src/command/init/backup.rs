//! The part of a node's configuration that a backup holds, and how `mtxfleet init --from BACKUP`
//! uses it.

use std::net::SocketAddr;
use std::path::Path;

use mtxfleet_config_reader::file::read_toml;
use mtxfleet_import::backup::Backup;

use super::invite::invitation;
use super::settings::InitKeys;

/// The name under which the operator's MediaMTX settings are restored.
pub(super) const OWN_SETTINGS: &str = "own.yml";

/// Listeners that clients depend on. They are saved if they do not name an address of the old
/// machine.
const LISTENERS: [&str; 5] = [
    "mediamtx.hls",
    "mediamtx.webrtc",
    "mediamtx.rtmp",
    "mediamtx.srt",
    "mediamtx.moq",
];

/// Returns the keys of `agent.toml` that are valid on any machine, with their secrets.
///
/// # Errors
/// Fails if the configuration is unreadable or invalid.
pub fn portable_config(agent_toml: &Path) -> anyhow::Result<String> {
    let (mut keys, config) = invitation(agent_toml)?;
    keys.remove_section("gossip");
    // Drop the inventory file's key, because the backup already has that file's cameras in its
    // fleet settings.
    keys.remove("cameras.file");
    keys.set("node.role", config.node.role.as_str())?;

    let own = InitKeys::parse(&read_toml(agent_toml)?)?;
    let is_portable = |address: &&str| {
        address
            .parse::<SocketAddr>()
            .is_ok_and(|address| address.ip().is_unspecified())
    };
    for key in LISTENERS {
        if let Some(address) = own.text(key).filter(is_portable) {
            keys.set(key, address)?;
        }
    }
    keys.write()
}

/// Returns the `agent.toml` keys for the first node of the rebuilt fleet.
///
/// MediaMTX settings are specific to a role. They are therefore removed from `backup` if the new
/// node's role differs from that of the node that made the backup.
pub(crate) fn keys(backup: &mut Backup, role: Option<&str>) -> anyhow::Result<InitKeys> {
    let Some(node) = &mut backup.node else {
        let mut keys = InitKeys::default();
        keys.set("cluster.name", backup.fleet.as_str())?;
        return Ok(keys);
    };

    // The parser's message is dropped, because it quotes the line, which may hold the cluster key.
    let mut keys = InitKeys::parse(&node.config)
        .map_err(|_| anyhow::anyhow!("the backup is damaged; use another copy"))?;
    if role.is_some_and(|role| keys.text("node.role") != Some(role)) {
        keys.remove_section("mediamtx");
        node.own_settings = None;
    }
    if node.own_settings.is_some() {
        keys.set("mediamtx.own_settings", OWN_SETTINGS)?;
    }
    Ok(keys)
}
