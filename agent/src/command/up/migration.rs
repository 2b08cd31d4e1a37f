//! Builds the settings of a new fleet, from an old server's file if there is one, and takes over
//! that server's recordings.

use std::path::{Path, PathBuf};

use anyhow::{Context as _, ensure};
use mtxfleet_api::fleet_settings::MAX_TEXT_BYTES;
use mtxfleet_config::edit::item_at;
use mtxfleet_import::Source;
use mtxfleet_import::mediamtx::listeners::Listeners;
use toml_edit::{DocumentMut, Item, value};

use super::layout::Layout;
use super::machine::Machine;
use super::plan::Plan;
use super::previous::Previous;
use super::{Up, open_ports, surroundings};
use crate::command::api::Api;
use crate::command::client_addresses;
use crate::command::import::old_recordings::OldRecordings;
use crate::command::import::{self, report};
use crate::command::init::host;
use crate::command::init::initial_settings::InitialSettings;
use crate::command::init::settings::InitKeys;
use crate::command::settings_change::document;
use crate::terminal::output::print_text;
use mtxfleet_wire::Role;

/// The modification time of this file says when the old recordings were last linked.
const LINKED_AT: &str = "recordings-linked";

pub(super) struct Migration {
    pub file: PathBuf,
    pub listeners: Listeners,
    pub source: Source,
    pub working_dir: PathBuf,
    pub recordings: Option<PathBuf>,
}

impl Migration {
    pub(super) async fn read(
        file: &Path,
        flags: &Up,
        advertise: &str,
        previous: Option<&Previous>,
    ) -> anyhow::Result<Self> {
        let shown = file.display();
        let recordings = flags.recordings.clone();
        let node_address = host::listen_at(advertise);
        let surroundings =
            surroundings::inspect(file, Some(node_address), &flags.open_ports).await?;
        let mut source = import::read(file, &surroundings, mtxfleet_import::read)?;
        // A container starts without an operator who reads the preview.
        if flags.container {
            source.errors.append(&mut source.typos);
        }
        ensure!(
            source.errors.is_empty(),
            "cannot import {shown}, so nothing was changed:\n  {}",
            source.errors.join("\n  ")
        );
        ensure!(
            recordings.iter().all(|directory| directory.is_dir()),
            "--recordings must name a directory"
        );
        let listeners = source.listeners.clone().with_context(|| {
            format!(
                "{shown} is not a mediamtx.yml; run `mtxfleet up` without it, and then `mtxfleet \
             import {shown}`"
            )
        })?;

        let file = file.canonicalize()?;
        let working_dir = match previous.and_then(Previous::working_dir) {
            Some(directory) => directory.to_owned(),
            None if flags.container => std::env::current_dir()?,
            None => file.with_file_name(""),
        };
        Ok(Self {
            file,
            listeners,
            source,
            working_dir,
            recordings,
        })
    }
}

/// Returns the first version of the fleet settings, and prints what the old server contributes to
/// it.
pub(super) fn initial_settings(
    machine: &Machine,
    migration: Option<&Migration>,
    layout: &Layout,
) -> anyhow::Result<InitialSettings> {
    let mut keys = InitKeys::default();
    keys.set("cluster.starts_strict", true)?;
    let mut initial = InitialSettings::generate(&keys, false)?;
    let mut settings: DocumentMut = initial.text.parse()?;
    // Two machines must be able to drain in turn.
    settings["cluster"]["min_distribution"] = value(1);

    if let Some(Migration { file, source, .. }) = migration {
        // The old server's users replace the two example users.
        initial.credentials.clear();
        *item_at(&mut settings, "access.user")? = Item::None;
        let mut changes = mtxfleet_import::plan::apply(source, &mut settings)
            .with_context(|| format!("cannot import {}, so nothing was changed", file.display()))?;

        let mut notes = Vec::new();
        if source.depends_on_addresses() {
            changes.extend(client_addresses::import(
                source,
                &mut settings,
                &machine.source_addresses()?,
                &mut notes,
            )?);
        }
        print_text(report(&changes, source, &notes, false))?;
        print_text(open_ports::describe(machine, source, layout))?;
    }

    initial.text = mtxfleet_config_reader::renamed::to_former(&settings.to_string());
    ensure!(
        initial.text.len() <= MAX_TEXT_BYTES,
        "the cameras and users need more than the {} KiB that the fleet settings can hold",
        MAX_TEXT_BYTES >> 10
    );
    Ok(initial)
}

/// Links the old recordings into the node. The fleet is already serving, so a failure is only
/// reported.
pub(super) async fn link_recordings(plan: &Plan) -> anyhow::Result<()> {
    let Some(migration) = &plan.migration else {
        return Ok(());
    };
    print_text(try_to_link(plan, migration).await.unwrap_or_else(|error| {
        format!(
            "The old recordings were not imported: {error:#}. To try again, run `mtxfleet import \
             {} --recordings DIRECTORY`.\n",
            migration.file.display()
        )
    }))
}

/// An earlier run may have been interrupted, or the old server may have run again since.
async fn try_to_link(plan: &Plan, migration: &Migration) -> anyhow::Result<String> {
    let mut source = Source {
        record_paths: migration.source.record_paths.clone(),
        ..Source::default()
    };
    let api = Api::of_config(&plan.layout.agent_toml(Role::Ingestion))?;
    let mut found = OldRecordings::find(
        &migration.working_dir,
        migration.recordings.as_deref(),
        &mut source,
        Some(&super::nodes::load(&plan.layout)?),
        &document(&api.settings(None).await?)?,
    )?;
    let linked_at = plan.layout.config.join(LINKED_AT);
    // A file that the fleet has deleted in the meantime must not return.
    found.retain(|file| modified(file) > modified(&linked_at));

    // A container starts without a recording directory unless one is mounted.
    source
        .skipped
        .retain(|_| !plan.layout.is_container && plan.is_new);
    for note in source.skipped.iter().chain(&source.notes) {
        eprintln!("note: {note}");
    }
    let result = found.link()?;
    if !result.is_empty() {
        super::nodes::write_file(&linked_at, &result)?;
    }
    Ok(result)
}

pub(super) fn modified(file: &Path) -> Option<std::time::SystemTime> {
    file.metadata().ok()?.modified().ok()
}
