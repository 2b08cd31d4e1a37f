//! `mtxfleet import` shows what a `mediamtx.yml` or a spreadsheet would change in the fleet
//! settings, asks, and then makes all changes as one version.

pub(super) mod old_recordings;

use std::fmt::Write as _;
use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};

use anyhow::{Context as _, anyhow, ensure};
use mediamtx_config::Network;
use mtxfleet_config::Config;
use mtxfleet_config::edit::item_at;
use mtxfleet_import::mediamtx::existing_fleet::{ExistingFleet, remove_anonymous};
use mtxfleet_import::mediamtx::surroundings::Surroundings;
use mtxfleet_import::plan::{Change, InvalidEntries};
use mtxfleet_import::retentions::Retentions;
use mtxfleet_import::{Source, plan};
use mtxfleet_wire::{FleetView, Role, SettingsView, counted};
use toml_edit::{DocumentMut, value};

use self::old_recordings::OldRecordings;
use super::api::{AgentAccess, Api};
use super::exit::Exit;
use super::init::local;
use super::output::print_text;
use super::settings_change::{change, document};
use super::table::Table;
use super::up::machine::Machine;
use super::up::surroundings::{self, OpenPorts};
use super::{camera, client_addresses, input, user};

/// The size limit for an imported file. It is far more than needed for the number of cameras that
/// fit in the fleet settings.
const MAX_FILE_BYTES: u64 = 16 << 20;

/// The number of additions of one kind that are listed without `--dry-run`.
const MAX_LISTED: usize = 20;

#[derive(Debug, clap::Args)]
pub struct Import {
    /// A mediamtx.yml, or a CSV file with the columns name and url. Use `-` for standard input.
    file: PathBuf,
    /// Do not ask for confirmation.
    #[arg(long)]
    yes: bool,
    /// Show all changes without making them. This also works before the fleet is running.
    #[arg(long, conflicts_with = "yes")]
    dry_run: bool,
    /// Also import the permissions that every client has without credentials.
    #[arg(long)]
    allow_anonymous: bool,
    /// Address of a load balancer, for users that are limited to a network. Can be repeated.
    #[arg(long, value_name = "ADDRESS")]
    balancer: Vec<Network>,
    /// Directory that holds the old server's recordings [default: from recordPath].
    #[arg(long, value_name = "DIRECTORY")]
    recordings: Option<PathBuf>,
    /// Link the old recordings, and change no users, cameras or other settings.
    #[arg(long)]
    only_recordings: bool,
    /// Configuration file of the node that takes over the old recordings [default:
    /// /etc/mtxfleet/agent.toml].
    #[arg(long)]
    config: Option<PathBuf>,
    #[command(flatten)]
    open_ports: OpenPorts,
    #[command(flatten)]
    access: AgentAccess,
}

/// The effect of an import on one version of the settings.
#[derive(PartialEq)]
struct Outcome {
    changes: Vec<Change>,
    notes: Vec<String>,
}

impl Import {
    pub async fn run(mut self) -> anyhow::Result<()> {
        let file = self.file.display().to_string();
        let api = Api::new(&self.access)?;
        let (fleet, current) = match api.fleet().await {
            Ok(fleet) => (Some(fleet), api.settings(None).await?),
            Err(_) if self.dry_run => {
                eprintln!(
                    "note: no agent is reachable, so the file is compared with an empty fleet"
                );
                (
                    None,
                    SettingsView {
                        version: None,
                        text: "[access]\nopen = false\n".to_owned(),
                        own: Vec::new(),
                    },
                )
            }
            Err(error) => return Err(error),
        };

        let node = fleet
            .as_ref()
            .map(|fleet| local::node_of(self.config.as_deref(), fleet))
            .transpose()?
            .flatten();
        let machine = node
            .as_ref()
            .map(|(file, _)| Machine::load(&file.with_file_name("")))
            .transpose()?
            .flatten();
        let node = node.map(|(_, config)| config);
        let mut source = self
            .source(fleet.as_ref(), &current, node.as_ref(), machine)
            .await?;
        if fleet.is_some() {
            self.balancer
                .extend(client_addresses::balancers_beside_nodes(&api).await?);
        }

        let apply = |source: &Source, current: &SettingsView, document: &mut DocumentMut| {
            self.apply(source, fleet.as_ref(), current, document)
                .map_err(|error| match error.downcast::<InvalidEntries>() {
                    Ok(InvalidEntries(errors)) => {
                        let list: String =
                            errors.iter().map(|error| format!("\n  {error}")).collect();
                        Exit::Refused.with(format!(
                            "nothing was imported, because {file} has {error_count}:{list}",
                            error_count = counted(errors.len(), "error")
                        ))
                    }
                    Err(error) => error,
                })
        };

        let mut planned = document(&current)?;
        let outcome = apply(&source, &current, &mut planned)?;
        let recordings = OldRecordings::find(
            &self.file.with_file_name(""),
            self.recordings.as_deref(),
            &mut source,
            node.as_ref(),
            &planned,
        )?;
        let changes: Vec<Change> = outcome
            .changes
            .iter()
            .cloned()
            .chain(recordings.change())
            .collect();
        print_text(report(&changes, &source, &outcome.notes, self.dry_run))?;

        if self.dry_run || changes.is_empty() {
            return Ok(());
        }
        input::confirm("Apply these changes?", self.yes)?;

        if !outcome.changes.is_empty() {
            let edit = |now: &SettingsView, document: &mut DocumentMut| {
                let is_as_shown = apply(&source, now, document)? == outcome;
                ensure!(
                    is_as_shown,
                    "the fleet settings have just changed, so nothing was imported; run the \
                     command again"
                );
                Ok(())
            };
            let name = self.file.file_name().unwrap_or_default().display();
            let ((), rollout) = change(&api, &format!("imported {name}"), edit).await?;
            print_text(format!("Imported {file}. {rollout}\n"))?;
        }

        // Link the old recordings only after the new retention is in effect. Otherwise MediaMTX
        // would delete the links after five minutes.
        print_text(recordings.link().context(
            "the settings are imported, but the old recordings are not; run the command again",
        )?)
    }

    /// Reads the file, and limits the result to what this fleet can take over.
    async fn source(
        &self,
        fleet: Option<&FleetView>,
        current: &SettingsView,
        node: Option<&Config>,
        machine: Option<Machine>,
    ) -> anyhow::Result<Source> {
        let is_this_file = |other: Option<&PathBuf>| {
            let other = other.and_then(|other| other.canonicalize().ok());
            other.is_some() && other == self.file.canonicalize().ok()
        };
        let mut surroundings = surroundings::inspect(
            &self.file,
            fleet.and_then(loopback_address),
            &self.open_ports,
        )
        .await?;
        let overrides = node.and_then(|node| node.mediamtx.rendered.own_settings.as_ref());
        if is_this_file(overrides) && !self.only_recordings {
            return read(
                &self.file,
                &surroundings,
                mtxfleet_import::mediamtx::overrides::read,
            );
        }

        let migrated = machine
            .as_ref()
            .filter(|machine| is_this_file(machine.imported.as_ref()));
        surroundings.taken_over = migrated.map(|machine| machine.listeners.clone());
        let mut source = read(&self.file, &surroundings, mtxfleet_import::read)?;
        let is_repeated = migrated.is_some() && self.recordings.is_some();
        if is_repeated || self.only_recordings {
            let note = "This file is already migrated, so only recordings are imported.";
            return Ok(Source {
                record_paths: source.record_paths,
                notes: Vec::from_iter(is_repeated.then(|| note.to_owned())),
                ..Source::default()
            });
        }

        if !self.allow_anonymous {
            remove_anonymous(&mut source);
        }
        let node = node.filter(|node| node.node.role == Role::Ingestion);
        let existing = ExistingFleet {
            settings: document(current)?,
            node: node.map(|node| node.node.id.to_string()),
            allowed_values: node
                .map(|node| node.applications.allowed_values.clone())
                .unwrap_or_default(),
            listeners: machine.map(|machine| machine.listeners),
        };
        existing.limit(&mut source);
        Ok(source)
    }

    fn apply(
        &self,
        source: &Source,
        fleet: Option<&FleetView>,
        current: &SettingsView,
        document: &mut DocumentMut,
    ) -> anyhow::Result<Outcome> {
        if source
            .cameras
            .iter()
            .any(|camera| camera.fields.iter().any(|(key, _)| *key == "url"))
        {
            camera::require_fleet_inventory(current)?;
        }

        let changes_access = !source.users.is_empty()
            || source
                .settings
                .iter()
                .any(|(key, _)| key.starts_with("access."));
        let was_open = changes_access
            && user::is_open(current, document)?
            && !fleet.is_some_and(|fleet| user::is_waiting(fleet, current));
        let before = Retentions::from_settings(document);
        let mut changes = plan::apply(source, document)?;
        let mut notes = Vec::from_iter(before.warning(&Retentions::from_settings(document)));
        if was_open {
            // Keep the fleet open to anonymous clients, as `user add` does. Adding the first users
            // must not lock out clients that have no credentials yet.
            *item_at(document, "access.open")? = value(true);
            notes.push(
                "The fleet still accepts clients without credentials. Run `mtxfleet \
                 require-auth` to require authentication."
                    .to_owned(),
            );
        }

        if source.depends_on_addresses() {
            notes.push(client_addresses::ADVICE.to_owned());
        }
        changes.extend(client_addresses::import(
            source,
            document,
            &self.balancer,
            &mut notes,
        )?);
        Ok(Outcome { changes, notes })
    }
}

pub(super) fn read(
    file: &Path,
    surroundings: &Surroundings,
    convert: fn(&[u8], &Surroundings) -> Result<Source, String>,
) -> anyhow::Result<Source> {
    convert(&input::bytes(file, MAX_FILE_BYTES)?, surroundings)
        .map_err(|problem| anyhow!("cannot import {}: {problem}", file.display()))
}

/// Returns a node's address if the whole fleet is on loopback.
fn loopback_address(fleet: &FleetView) -> Option<IpAddr> {
    let addresses = fleet
        .members
        .iter()
        .filter_map(|member| member.facts.as_ref())
        .map(|facts| Some(facts.rtsp.parse::<SocketAddr>().ok()?.ip()).filter(IpAddr::is_loopback));
    addresses.collect::<Option<Vec<_>>>()?.pop()
}

pub(super) fn report(
    changes: &[Change],
    source: &Source,
    notes: &[String],
    lists_all: bool,
) -> String {
    let mut text = match changes {
        [] => "There is nothing to change.\n".to_owned(),
        changes => changes_table(changes, lists_all),
    };
    let notes = [&source.notes, notes].concat();
    for (heading, lines) in [("Not imported", &source.skipped), ("Notes", &notes)] {
        if !lines.is_empty() {
            _ = writeln!(text, "\n{heading}:");
            lines
                .iter()
                .for_each(|line| _ = writeln!(text, "  - {line}"));
        }
    }

    text + "\n"
}

/// Formats changes as a table. A long run of additions is shortened unless `lists_all` is set.
pub(super) fn changes_table(changes: &[Change], lists_all: bool) -> String {
    let has_details = changes.len() > MAX_LISTED || changes.iter().any(|it| !it.details.is_empty());
    let mut table = Table::new(&["CHANGE", "NAME", if has_details { "DETAILS" } else { "" }]);
    for run in changes.chunk_by(|a, b| (a.verb, a.kind) == (b.verb, b.kind)) {
        let listed = if lists_all || run[0].verb != "add" {
            run.len()
        } else {
            run.len().min(MAX_LISTED)
        };
        let what = if run[0].verb == "set" {
            "set".to_owned()
        } else {
            format!("{} {}", run[0].verb, run[0].kind)
        };
        for change in &run[..listed] {
            table.row(vec![
                what.clone(),
                change.name.clone(),
                change.details.clone(),
            ]);
        }

        if listed < run.len() {
            table.row(vec![
                what,
                format!("and {} more", run.len() - listed),
                "--dry-run lists them all".to_owned(),
            ]);
        }
    }

    table.to_string()
}
