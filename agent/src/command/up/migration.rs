//! Builds the settings of a new fleet, from an old server's file if there is one, and takes over
//! that server's recordings.

use std::path::{Path, PathBuf};

use anyhow::{Context as _, anyhow, ensure};
use mediamtx_config::Network;
use mtxfleet_api::fleet_settings::MAX_TEXT_BYTES;
use mtxfleet_config::edit::item_at;
use mtxfleet_import::Source;
use mtxfleet_import::mediamtx::Options;
use mtxfleet_import::mediamtx::listeners::Listeners;
use toml_edit::{DocumentMut, Item, value};

use super::machine::Machine;
use super::plan::Plan;
use super::previous::Previous;
use super::{Up, open_ports, surroundings};
use crate::command::import::old_recordings::OldRecordings;
use crate::command::import::{MAX_FILE_BYTES, report};
use crate::command::init::host;
use crate::command::init::initial_settings::InitialSettings;
use crate::command::init::settings::InitKeys;
use crate::command::{client_addresses, input};
use crate::terminal::output::print_text;

pub(super) struct Migration {
    pub file: PathBuf,
    pub listeners: Listeners,
    pub source: Source,
    working_dir: PathBuf,
    recordings: Option<PathBuf>,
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
        let options = Options {
            allow_anonymous: true,
            takes_ports: true,
            pins_local_sources: !node_address.is_loopback(),
            ..Options::default()
        };
        let source = mtxfleet_import::read_with(
            &input::bytes(file, MAX_FILE_BYTES)?,
            options,
            &surroundings::of(file, Some(node_address), &flags.open_ports).await?,
        )
        .map_err(|problem| anyhow!("cannot import {shown}: {problem}"))?;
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
        let working_dir = previous
            .and_then(Previous::working_dir)
            .map_or_else(|| file.with_file_name(""), Path::to_owned);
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
        let changes = mtxfleet_import::plan::apply(source, &mut settings)
            .with_context(|| format!("cannot import {}, so nothing was changed", file.display()))?;

        let mut notes = Vec::new();
        if source.depends_on_addresses() {
            let own = machine.source_addresses()?;
            client_addresses::add_balancers(&mut settings, &own)?;
            if source
                .users
                .iter()
                .any(|user| !Network::intersect(&user.networks, &own).is_empty())
            {
                notes.push(format!(
                    "The balancer's address matches no user's networks. A program on this machine \
                     that connects to {} therefore needs a user without networks.",
                    machine.advertise
                ));
            }
        }
        print_text(report(&changes, source, &notes, false))?;
        print_text(open_ports::describe(machine, source))?;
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
    source
        .skipped
        .iter()
        .chain(&source.notes)
        .for_each(|note| eprintln!("note: {note}"));
    print_text(found.and_then(|found| found.link()).unwrap_or_else(|error| format!("The old recordings were not imported: {error:#}. To try again, run `mtxfleet import \
         {} --recordings DIRECTORY`.\n", migration.file.display())))
}
