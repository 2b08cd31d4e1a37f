//! Reads the `[cameras]` section, which says where the inventory of pulled cameras is stored and
//! how cameras move between nodes.

use std::path::PathBuf;
use std::time::Duration;

use mtxfleet_config_reader::addresses::path;
use mtxfleet_node::settings::CameraSettings;
use mtxfleet_wire::Role;

use super::section::Section;

/// The `[cameras]` section of a node that has an inventory.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Cameras {
    pub inventory: InventorySource,
    pub password_dir: PathBuf,
    pub settings: CameraSettings,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum InventorySource {
    File(PathBuf),
    /// The `cameras` hash in Redis.
    Redis,
    /// The `[[camera]]` tables in the fleet settings.
    Fleet,
}

/// Reads the `[cameras]` section. Returns `None` if no camera inventory is configured or the
/// section has an error.
///
/// `in_fleet_settings` is true if the fleet settings contain cameras.
pub(super) fn cameras(
    section: &Section<'_>,
    role: Option<Role>,
    has_registry: bool,
    in_fleet_settings: bool,
) -> Option<Cameras> {
    section.about(
        "Where the inventory of [pulled cameras](../connect/cameras.md) is stored, and how \
         cameras move between nodes. Ingestion nodes only.",
    );

    let file = section
        .key(
            "file",
            "Read the [inventory](cameras.md) from this file instead of from the fleet \
             settings. The file is reloaded when it changes.",
        )
        .optional("/etc/mtxfleet/cameras.toml", |text| {
            path(text).map(|path| section.dir().join(path))
        });
    let redis = section
        .key(
            "redis",
            "Read the inventory [from Redis](cameras.md#inventory-in-redis) instead of from the \
             fleet settings.",
        )
        .flag(false);

    let password_dir = section
        .key(
            "password_dir",
            "Directory that holds the cameras' password files when the camera inventory is \
             stored in Redis. A camera's `password_file` is rejected if it is outside this \
             directory.",
        )
        .text("passwords", |text| {
            path(text).map(|path| section.dir().join(path))
        });
    let settle = section
        .key(
            "rebalance_delay",
            "How long a new node must be in service before it takes over cameras.",
        )
        .duration("5s", "0s"..="10m");

    if !section.are_valid(&["file", "redis"]) {
        return None;
    }
    if file.is_some() && redis {
        section.refuse(
            "redis",
            "cannot be used together with cameras.file; remove one of the two keys",
        );
        return None;
    }
    if redis && !has_registry {
        section.refuse(
            "redis",
            "requires Redis; set registry.url to the URL of a Redis server, or use cameras.file \
             instead",
        );
        return None;
    }

    let inventory = match file {
        Some(file) => InventorySource::File(file),
        None if redis => InventorySource::Redis,
        None if in_fleet_settings && role == Some(Role::Ingestion) => InventorySource::Fleet,
        None => return None,
    };
    if role == Some(Role::Distribution) {
        let key = if redis { "redis" } else { "file" };
        section.refuse(
            key,
            "only ingestion nodes pull cameras; remove [cameras] from this node",
        );
    }

    Some(Cameras {
        inventory,
        password_dir,
        settings: CameraSettings { settle },
    })
}

/// Reads `cameras.release_delay`, which also applies to a node without an inventory.
pub(super) fn release_delay(section: &Section<'_>) -> Option<Duration> {
    section
        .key(
            "release_delay",
            "When a camera moves to another node, how long the new node must receive the video \
             before the old node disconnects from the camera. Set it longer than the keyframe \
             interval, because the new node starts recording at a keyframe. The default is 10 \
             seconds for a pulled camera, and 3 seconds for one that publishes through a balancer.",
        )
        .optional_duration("10s", "0s"..="10m")
}
