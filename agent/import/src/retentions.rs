//! Reads the retention of each camera from the fleet settings, to find out which recordings a
//! change would delete.

use std::collections::{BTreeSet, HashMap};
use std::time::Duration;

use mtxfleet_config::edit::{is_named, tables, text};
use mtxfleet_config::units;
use mtxfleet_paths::Paths;
use toml_edit::{DocumentMut, Item};

use super::abbreviate;

/// The retention of each camera that has an override, keyed by camera name. The key `None` holds
/// the retention of all other cameras.
#[derive(Debug, PartialEq, Eq)]
pub struct Retentions(HashMap<Option<String>, Duration>);

/// Removes the retention of a deleted stream, which would apply to the next stream of that name. One
/// that is longer than the default stays, so that the existing recordings do not expire early.
pub fn drop_unless_longer(settings: &mut DocumentMut, stream: &str) -> anyhow::Result<()> {
    let Retentions(all) = Retentions::from_settings(settings);
    if all
        .get(&Some(stream.to_owned()))
        .zip(all.get(&None))
        .is_some_and(|(own, default)| own <= default)
    {
        tables(settings, "recording.camera")?.retain(|table| !is_named(table, stream));
    }
    Ok(())
}

/// Raises what [`drop_unless_longer`] has kept, if the default has overtaken it since `before`. The
/// control API cannot show the retention of a name without a path.
pub fn raise_with_default(
    settings: &mut DocumentMut,
    before: &Retentions,
    paths: &Paths,
) -> anyhow::Result<()> {
    let new_default = Retentions::from_settings(settings).get(None);
    if new_default <= before.get(None) {
        return Ok(());
    }

    let raised = settings["recording"]["retention"].clone();
    for table in tables(settings, "recording.camera")?.iter_mut() {
        let own = before.get(text(table, "name").filter(|name| !paths.paths.contains_key(*name)));
        if before.get(None) < own && own < new_default {
            table["retention"] = raised.clone();
        }
    }
    Ok(())
}

/// Returns a warning if a camera has a new name in `new`, and a shorter retention under that name.
pub fn rename_warning(old: &DocumentMut, new: &DocumentMut) -> Option<String> {
    let [before, after] = [old, new].map(Retentions::from_settings);
    let [old_urls, new_urls] = [old, new].map(urls_by_name);
    let removed = old_urls
        .iter()
        .filter(|(name, _)| !new_urls.contains_key(*name));
    let former_names: HashMap<_, _> = removed.map(|(name, url)| (*url, *name)).collect();

    let mut names = Vec::new();
    for (name, url) in &new_urls {
        if let Some(former) = former_names.get(url)
            && !old_urls.contains_key(name)
            && after.get(Some(name)) < before.get(Some(former))
        {
            names.push(*name);
        }
    }
    names.sort_unstable();
    (!names.is_empty()).then(|| {
        format!(
            "the retention of a camera does not follow its new name, so new recordings of {names} will be \
             deleted sooner. To keep them, add the new name to [[recording.camera]] with \
             `mtxfleet settings edit`.",
            names = abbreviate(&names)
        )
    })
}

fn urls_by_name(settings: &DocumentMut) -> HashMap<&str, &str> {
    let cameras = (0..).map_while(|index: usize| settings.get("camera")?.get(index));
    cameras
        .filter_map(|camera| Some((camera.get("name")?.as_str()?, camera.get("url")?.as_str()?)))
        .collect()
}

impl Retentions {
    pub fn from_settings(settings: &DocumentMut) -> Self {
        let read = |table: &Item| match table.get("retention")?.as_str()? {
            "forever" => Some(Duration::MAX),
            text => units::duration(text).ok(),
        };
        let recording = settings.get("recording");
        let overrides = recording.and_then(|recording| recording.get("camera"));
        let overrides = (0..).map_while(|index: usize| overrides?.get(index));
        let overrides = overrides.filter_map(|table| {
            Some((Some(table.get("name")?.as_str()?.to_owned()), read(table)?))
        });
        Self(
            overrides
                .chain(recording.and_then(read).map(|retention| (None, retention)))
                .collect(),
        )
    }

    /// Returns the recording retention of `camera`, or the default retention if it has none of its
    /// own.
    ///
    /// Returns `None` if neither is set. Agents then keep the retention that is in effect.
    pub fn get(&self, camera: Option<&str>) -> Option<Duration> {
        self.0
            .get(&camera.map(str::to_owned))
            .or(self.0.get(&None))
            .copied()
    }

    /// Whether any retention is longer than the default.
    pub fn has_long_term(&self) -> bool {
        self.0
            .values()
            .any(|retention| *retention > mediamtx_config::DEFAULT_RETENTION)
    }

    /// Returns a warning if `new` lacks a retention, and has none in its place that is as long.
    pub fn removal_warning(&self, new: &Self) -> Option<String> {
        let mut names = Vec::new();
        for (camera, old) in &self.0 {
            if !new.0.contains_key(camera) && new.get(None) < Some(*old) {
                names.push(camera.as_deref().unwrap_or("the fleet"));
            }
        }
        names.sort_unstable();
        (!names.is_empty()).then(|| {
            format!(
                "this change removes the retention of {names}. Existing recordings keep it, but new \
                 ones may be deleted sooner. To set it again, run `mtxfleet settings edit`.",
                names = abbreviate(&names)
            )
        })
    }

    /// Returns a warning if `new` raises the default, and unchanged overrides stay below it. The
    /// operator may not know them, because a migration or a removed camera can leave one.
    pub fn override_warning(&self, new: &Self) -> Option<String> {
        let raised = new.get(None).filter(|it| Some(*it) > self.get(None))?;
        let mut names = Vec::new();
        for (camera, own) in &new.0 {
            if *own < raised && self.0.get(camera) == Some(own) {
                names.extend(camera.as_deref());
            }
        }
        names.sort_unstable();
        (!names.is_empty()).then(|| {
            format!(
                "the longer retention does not apply to {names}. To change that, remove the shorter \
                 retention from [[recording.camera]] with `mtxfleet settings edit`.",
                names = abbreviate(&names)
            )
        })
    }

    /// Returns a warning if a change from `self` to `new` deletes recordings that would have
    /// been kept.
    pub fn warning(&self, new: &Self) -> Option<String> {
        let is_shorter = |camera: &Option<&str>| {
            self.get(*camera)
                .zip(new.get(*camera))
                .is_some_and(|(old, new)| new < old)
        };
        // If an override is removed, the nodes still apply it to the existing recordings.
        let shorter: BTreeSet<_> = new
            .0
            .keys()
            .map(Option::as_deref)
            .filter(is_shorter)
            .collect();

        let names: Vec<&str> = shorter
            .iter()
            .map(|camera| camera.unwrap_or("all cameras without an override"))
            .collect();
        (!names.is_empty()).then(|| {
            format!(
                "WARNING: this shortens the retention. After 24 hours, the nodes delete older recordings of \
                 {cameras}.",
                cameras = abbreviate(&names)
            )
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn removed_retention_is_named_unless_one_as_long_remains() {
        let parse = |text: &str| Retentions::from_settings(&text.parse().expect("TOML"));
        let old = parse(
            "recording = { retention = '1d', camera = [{ name = 'gate', retention = '7d' }] }",
        );
        for (new, names) in [
            ("recording.retention = '1d'", "of gate."),
            ("", "the fleet"),
        ] {
            let warning = old.removal_warning(&parse(new)).expect("a warning");
            assert!(warning.contains(names), "{warning}");
        }
        assert_eq!(
            old.removal_warning(&parse("recording.retention = '7d'")),
            None
        );
        assert_eq!(old.removal_warning(&old), None);
    }

    #[test]
    fn raised_default_names_the_overrides_that_stay_shorter() {
        let [day, week, month] = ["1d", "7d", "30d"].map(|default| {
            let text = format!(
                "[recording]\nretention = '{default}'\ncamera = [{{ name = 'door', retention = '7d' }}]"
            );
            Retentions::from_settings(&text.parse().expect("TOML"))
        });
        let warning = day.override_warning(&month).expect("a warning");
        assert!(warning.contains("to door."), "{warning}");
        assert_eq!(day.override_warning(&week), None);
        assert_eq!(month.override_warning(&month), None);
    }

    #[test]
    fn renamed_camera_that_loses_its_retention_is_named() {
        let settings = |camera: &str, long_term: &str| {
            let text = format!(
                "camera = [{{ name = '{camera}', url = 'rtsp://camera/1' }}]\n[recording]\n\
                 retention = '7d'\ncamera = [{{ name = '{long_term}', retention = '90d' }}]"
            );
            text.parse().expect("TOML")
        };
        let old = settings("gate", "gate");
        let warning = rename_warning(&old, &settings("site/gate", "gate"));
        assert!(warning.expect("a warning").contains("of site/gate "));
        assert_eq!(rename_warning(&old, &settings("yard", "yard")), None);
        assert_eq!(rename_warning(&old, &old), None);
    }

    #[test]
    fn only_a_shorter_retention_is_a_reason_to_warn() {
        let of = |text: &str| Retentions::from_settings(&text.parse().expect("TOML"));
        let old = of(
            "[recording]\nretention = '7d'\n[[recording.camera]]\nname = 'vault'\n\
             retention = 'forever'\n",
        );
        assert_eq!(old.warning(&of("recording.retention = '30d'")), None);
        assert!(
            old.warning(&of(
                "[[recording.camera]]\nname = 'vault'\nretention = '30d'"
            ))
            .is_some_and(|warning| warning.ends_with("of vault."))
        );
        assert!(
            old.warning(&of("recording.retention = '1d'"))
                .is_some_and(|warning| warning.contains("all cameras"))
        );
        assert_eq!(
            (
                old.warning(&old),
                old.warning(&of("")),
                of("").warning(&old)
            ),
            (None, None, None)
        );
    }
}
