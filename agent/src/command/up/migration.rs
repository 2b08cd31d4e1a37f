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
use crate::command::client_addresses;
use crate::command::import::old_recordings::OldRecordings;
use crate::command::import::{self, report};
use crate::command::init::host;
use crate::command::init::initial_settings::InitialSettings;
use crate::command::init::settings::InitKeys;
use crate::terminal::output::print_text;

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
        let surroundings = surroundings::of(file, Some(node_address), &flags.open_ports).await?;
        let source = import::read(file, &surroundings, mtxfleet_import::read)?;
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
pub(super) fn link_recordings(plan: &Plan) -> anyhow::Result<()> {
    let (Some(migration), Some(initial)) = (&plan.migration, &plan.initial) else {
        return Ok(());
    };
    let mut source = Source {
        record_paths: migration.source.record_paths.clone(),
        ..Source::default()
    };
    let node = super::nodes::load(&plan.layout)?;

    let found = OldRecordings::find(
        &migration.working_dir,
        migration.recordings.as_deref(),
        &mut source,
        Some(&node),
        &initial.text.parse()?,
    );
    // A container starts without a recording directory unless one is mounted.
    source.skipped.retain(|_| !plan.layout.is_container);
    source
        .skipped
        .iter()
        .chain(&source.notes)
        .for_each(|note| eprintln!("note: {note}"));
    print_text(found.and_then(|found| found.link()).unwrap_or_else(|error| format!("The old recordings were not imported: {error:#}. To try again, run `mtxfleet import \
         {} --recordings DIRECTORY`.\n", migration.file.display())))
}
