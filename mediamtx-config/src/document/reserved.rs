//! Refuses publishers under the names of the cameras that other nodes pull. Without this, such a name
//! falls to the catch-all path, and a publisher's video passes for the camera's.

use super::{Document, recording};
use crate::yaml::{Map, Yaml};

/// MediaMTX tries regular expressions in alphabetical order. `!{0}` consumes nothing and sorts first.
const PREFIX: &str = "~!{0}^(?:";
/// A YAML key may have 1,024 characters.
const MAX_NAMES_BYTES: usize = 900;

/// The settings of a path that refuses publishers. Readers are redirected to a port on which nothing
/// can listen, because anyone might publish to another path.
pub const WITHOUT_STREAM: [(&str, &str); 4] = [
    ("source", "redirect"),
    ("sourceRedirect", "rtsp://127.0.0.1:0/not-on-this-node"),
    // MediaMTX allows these only for publishers, and they may be in the defaults.
    ("runOnDemand", ""),
    ("srtPublishPassphrase", ""),
];

/// Whether [`Document::reserve`] has added this path.
pub fn is_reservation(path: &str) -> bool {
    path.starts_with(PREFIX)
}

impl Document {
    /// Reserves the names. A path with the exact name, as on the camera's owner, takes precedence.
    /// Call this after the last change to the retentions.
    pub fn reserve<'a>(&mut self, streams: impl IntoIterator<Item = &'a str>) {
        // MediaMTX slows down with each path, so streams with the same settings share one.
        let mut groups: Vec<(String, Map)> = Vec::new();
        for stream in streams {
            let name = stream.replace('.', "[.]");
            let mut path = Map::default();
            // This node may still have recordings of the camera.
            recording::apply_override(self.settings.map("paths"), stream, &mut path);
            match groups.iter_mut().rfind(|(_, settings)| *settings == path) {
                Some((names, _)) if names.len() + name.len() < MAX_NAMES_BYTES => {
                    names.extend(["|", &name])
                }
                _ => groups.push((name, path)),
            }
        }

        self.set_fleet_paths(groups.into_iter().map(|(names, mut path)| {
            for (key, value) in WITHOUT_STREAM {
                path.set(key, Yaml::Text(value.to_owned()));
            }
            (format!("{PREFIX}{names})$"), path.to_json())
        }));
    }

    pub fn keep_reservations_of(&mut self, old: &Self) {
        let names = old.paths().filter(|name| is_reservation(name));
        *self = self.with_paths_of(old, &Vec::from_iter(names.map(str::to_owned)));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn many_names_fit_into_a_file_and_keep_their_own_retention() {
        let before =
            Document::parse("paths:\n  '~^(?:cam[.]7)$':\n    recordDeleteAfter: 720h\n").unwrap();
        let names = Vec::from_iter((0..500).map(|number| format!("cam.{number}")));
        let mut document = before.clone();
        document.reserve(names.iter().map(String::as_str));

        let written = Document::parse(&document.to_string()).unwrap();
        assert!(written.has_settings_of(&document));
        assert_eq!(document.to_string().matches("cam[.]").count(), 501);
        let own = written.settings.map("paths").map("~!{0}^(?:cam[.]7)$");
        assert_eq!(own.to_json()["recordDeleteAfter"], "720h");
        assert!(
            document
                .without_disruptive_changes(&before, |_| true)
                .1
                .is_empty()
        );

        let mut restarted = before;
        restarted.keep_reservations_of(&written);
        assert!(restarted.has_settings_of(&written));
    }
}
