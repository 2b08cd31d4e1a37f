//! `[cameras]`: where the inventory of pulled cameras is, and how they move.

use std::path::PathBuf;

use mtxfleet_config_reader::addresses::path;
use mtxfleet_wire::Role;

use super::section::Section;
use crate::node::cameras::CameraSettings;

/// `[cameras]`, where an inventory is named.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Cameras {
    pub inventory: InventorySource,
    pub password_dir: PathBuf,
    pub settings: CameraSettings,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum InventorySource {
    File(PathBuf),
    /// The hash `cameras` in the registry.
    Redis,
    /// `[[camera]]` of the fleet's settings.
    Fleet,
}

/// `None`: no inventory is named, or an error was noted. `of_fleet`: there are cameras in the fleet's settings.
pub(super) fn cameras(
    section: &Section<'_>,
    role: Option<Role>,
    has_registry: bool,
    of_fleet: bool,
) -> Option<Cameras> {
    section.about(
        "Ingestion nodes only: where the cameras stand that the fleet [pulls](../guide/cameras.md), and how \
         they move.",
    );
    let file = section
        .key(
            "file",
            "The [inventory](cameras.md), in the place of the fleet's settings. It is read again when it changes.",
        )
        .optional("/etc/mtxfleet/cameras.toml", |text| path(text).map(|path| section.folder().join(path)));
    let redis = section.key("redis", "The inventory is [in Redis](cameras.md#in-redis) instead.").flag(false);
    let password_dir = section
        .key("password_dir", "The only folder from which a `password_file` is read that stands in Redis.")
        .text("passwords", |text| path(text).map(|path| section.folder().join(path)));
    let settle = section
        .key("settle", "A node that comes takes cameras once it has been in service for so long.")
        .duration("5s", "0s"..="10m");
    let let_go_after = section
        .key(
            "let_go_after",
            "The next owner has delivered for so long when the old one lets go. It records from its first \
             keyframe on: choose more than the time between two.",
        )
        .duration("3s", "0s"..="10m");
    if !section.are_good(&["file", "redis"]) {
        return None;
    }
    if file.is_some() && redis {
        section.refuse("redis", "stands beside cameras.file; keep one of the two");
        return None;
    }
    if redis && !has_registry {
        section.refuse("redis", "needs a registry; set registry.url, or name a file in cameras.file");
        return None;
    }
    let inventory = match file {
        Some(file) => InventorySource::File(file),
        None if redis => InventorySource::Redis,
        None if of_fleet && role == Some(Role::Ingestion) => InventorySource::Fleet,
        None => return None,
    };
    if role == Some(Role::Distribution) {
        let key = if redis { "redis" } else { "file" };
        section.refuse(key, "only ingestion nodes pull cameras; take [cameras] away here");
    }
    Some(Cameras { inventory, password_dir, settings: CameraSettings { settle, let_go_after } })
}
