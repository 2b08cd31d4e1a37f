//! Adds the `[paths]` of the fleet settings to the inventory.

use mtxfleet_config_reader::ClusterKey;
use mtxfleet_paths::{Fields, Paths};

use super::{Camera, Entries, FLEET_SETTINGS_LABEL, Inventory, path_name};

/// The settings of a camera's path. They may contain passwords.
#[derive(Clone, Default, PartialEq, Eq)]
pub(super) struct PathSettings(pub Fields);

impl std::fmt::Debug for PathSettings {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_list().entries(self.0.keys()).finish()
    }
}

impl Inventory {
    /// Makes a camera of each pulled path. `for_node` adapts a path's settings to this node, which
    /// must not change the inventory's hash.
    #[must_use]
    pub fn with_paths(
        mut self,
        paths: &Paths,
        for_node: impl Fn(Fields) -> Fields,
        key: &ClusterKey,
    ) -> Self {
        for name in paths.pulled().filter_map(|name| path_name(name).ok()) {
            let single = self
                .cameras
                .get(&name)
                .is_some_and(|it| it.single_connection);
            let camera = Camera::new(name.clone(), paths.effective(name.as_str()), single, key);
            match camera.filter(|_| !self.invalid.contains(&name)) {
                Some(camera) => _ = self.cameras.insert(name, camera),
                None => _ = self.invalid.insert(name),
            }
        }

        let entries = Entries {
            cameras: self.cameras,
            invalid: self.invalid,
            has_nameless: self.has_nameless,
            has_files: self.has_password_files,
            errors: self.problems.into_errors(),
        };
        let mut inventory = Self::from_entries(entries, FLEET_SETTINGS_LABEL, key);
        for camera in inventory.cameras.values_mut() {
            let local = for_node(camera.path.0.clone());
            if local != camera.path.0
                && let Some(adapted) =
                    Camera::new(camera.name.clone(), local, camera.single_connection, key)
            {
                *camera = adapted;
            }
        }
        inventory
    }
}
