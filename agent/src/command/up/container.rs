//! Lets a container keep its mounted file and its variables as its configuration (`--container`).
//!
//! The directory `imported` holds what they produced at the last start. Each start applies the
//! difference, so changes that were made by commands or through the API remain.

mod users;

use std::fs;
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};

use anyhow::Context as _;
use mtxfleet_config_reader::renamed::to_former;
use mtxfleet_import::mediamtx::retention::DEFAULT_RECORD_PATH;
use mtxfleet_import::{merge, recordings};
use toml_edit::{DocumentMut, Table};

use super::ROLES;
use super::balancer_file::{self, Options};
use super::layout::Layout;
use super::migration::Migration;
use super::node_config::NodeConfig;
use super::nodes::{self, OVERRIDES_FILE, edit_toml, read_file, write_file};
use super::plan::Plan;
use crate::command::api::Api;
use crate::command::client_addresses;
use crate::command::init::old_server::SUBDIRECTORY;
use crate::command::settings_change::change;
use crate::terminal::output::print_text;

const SETTINGS_FILE: &str = "settings.toml";

/// Returns the file that MediaMTX would load if its command line named none.
pub(super) fn find_file() -> anyhow::Result<PathBuf> {
    let places = [
        "rtsp-simple-server.yml",
        "mediamtx.yml",
        "/usr/local/etc/mediamtx.yml",
        "/usr/etc/mediamtx.yml",
        "/etc/mediamtx/mediamtx.yml",
    ];
    let found = places
        .into_iter()
        .map(PathBuf::from)
        .find(|file| file.exists());
    found.context("the working directory has no mediamtx.yml; name the file in the command")
}

pub(super) fn warn_without_volume(layout: &Layout) {
    if layout.is_container && !is_in_volume(&layout.config) {
        eprintln!(
            "warning: {} is not in a volume, so the fleet's keys and settings are lost when the \
             container is recreated",
            layout.config.display()
        );
    }
}

fn is_in_volume(directory: &Path) -> bool {
    let mounts = fs::read_to_string("/proc/self/mountinfo").unwrap_or_default();
    let mut points = mounts.lines().filter_map(|line| line.split(' ').nth(4));
    points.any(|point| point != "/" && directory.starts_with(point))
}

pub(super) fn last_import(layout: &Layout, name: &str) -> PathBuf {
    layout.config.join("imported").join(name)
}

/// Returns a directory in the volume to which the old server recorded, if there is one.
pub(super) fn recording_dir(migration: &Migration) -> Option<PathBuf> {
    let patterns = migration
        .source
        .record_paths
        .patterns
        .iter()
        .map(String::as_str)
        .chain([DEFAULT_RECORD_PATH]);
    let mut directories =
        patterns.map(|pattern| migration.working_dir.join(recordings::split(pattern).0));
    let old = migration
        .recordings
        .clone()
        .or_else(|| directories.find(|it| is_in_volume(it)))?;
    Some(migration.working_dir.join(old).join(SUBDIRECTORY))
}

/// Updates the machine's own files. No process may be running.
pub(super) fn update_files(plan: &mut Plan) -> anyhow::Result<()> {
    let layout = &plan.layout;
    let Some(migration) = plan.migration.as_mut().filter(|_| layout.is_container) else {
        return Ok(());
    };
    fs::DirBuilder::new()
        .recursive(true)
        .mode(0o700)
        .create(last_import(layout, ""))?;
    check_mount(&migration.file, &last_import(layout, "was-mounted"))?;
    let settings = last_import(layout, SETTINGS_FILE);
    if !settings.exists() {
        let first = merge::settings_of(&mut migration.source, &DocumentMut::new())?;
        write_file(&settings, &first.to_string())?;
    }

    let overrides = nodes::overrides(plan).unwrap_or_default();
    if_changed(&last_import(layout, OVERRIDES_FILE), &overrides, |_| {
        write_file(&layout.config.join(OVERRIDES_FILE), &overrides)
    })?;

    for role in ROLES {
        let text = to_former(&toml::to_string(&NodeConfig::from_plan(plan, role))?);
        if_changed(
            &last_import(layout, &format!("{role}.toml")),
            &text,
            |old| {
                let [old, new]: [DocumentMut; 2] = [old.parse()?, text.parse()?];
                edit_toml(&layout.agent_toml(role), |config| {
                    _ = merge::apply(&old, &new, config)
                })
            },
        )?;
    }

    let options = Options::from_plan(plan);
    let file = balancer_file::path(layout);
    if_changed(
        &last_import(layout, balancer_file::FILE),
        &options.to_string(),
        |old| {
            let old = Options::parse(old)?;
            match file.exists() {
                true => balancer_file::edit(&file, |current| current.merge(&old, &options)),
                false => Ok(()),
            }
        },
    )
}

/// If the mount is missing, the image's own file appears, which would open the whole fleet.
fn check_mount(file: &Path, marker: &Path) -> anyhow::Result<()> {
    if is_in_volume(file) {
        return write_file(marker, "");
    }
    anyhow::ensure!(
        !marker.exists(),
        "{} is no longer mounted; mount it again, or delete {} to use the file in the image",
        file.display(),
        marker.display()
    );
    Ok(())
}

/// Calls `update` with the text of `record` if that differs from `new`, and then saves `new`.
fn if_changed(
    record: &Path,
    new: &str,
    update: impl FnOnce(&str) -> anyhow::Result<()>,
) -> anyhow::Result<()> {
    match record.exists().then(|| read_file(record)).transpose()? {
        Some(old) if old == new => return Ok(()),
        Some(old) => update(&old)?,
        None => {}
    }
    write_file(record, new)
}

/// Updates the fleet settings. The agents must be running.
pub(super) async fn update_settings(plan: &mut Plan, api: &Api) -> anyhow::Result<()> {
    let layout = &plan.layout;
    let Some(Migration { file, source, .. }) = plan
        .migration
        .as_mut()
        .filter(|_| layout.is_container && !plan.is_new)
    else {
        return Ok(());
    };
    let record = last_import(layout, SETTINGS_FILE);
    let old: DocumentMut = read_file(&record)?.parse()?;
    let new = merge::settings_of(source, &old)?;
    source
        .skipped
        .iter()
        .for_each(|line| eprintln!("not imported: {line}"));
    let changed = merge::apply(&old, &new, &mut Table::new());
    if changed.is_empty() {
        return Ok(());
    }

    let why = format!("{} has changed", file.display());
    let (removed, rollout) = change(api, &why, |_, settings| {
        let removed = users::apply_import(&old, &new, settings)?;
        // `joining::trust_balancer` adds this machine afterwards.
        client_addresses::import(source, settings, &[], &mut Vec::new())?;
        Ok(removed)
    })
    .await?;
    for name in removed {
        eprintln!(
            "warning: user {name} is in the file, but a command has removed its access, which \
             stays removed"
        );
    }
    write_file(&record, &new.to_string())?;
    print_text(format!("{why}: {}. {rollout}\n", changed.join(", ")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn file_of_the_image_cannot_replace_a_mounted_one() {
        let directory = tempfile::tempdir().unwrap();
        let is_accepted =
            |file| check_mount(Path::new(file), &directory.path().join("marker")).is_ok();
        assert_eq!(
            ["/own.yml", "/proc/mounted.yml", "/own.yml"].map(is_accepted),
            [true, true, false]
        );
    }
}
