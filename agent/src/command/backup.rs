//! `mtxfleet backup` writes the fleet settings and the shared part of this node's configuration to
//! one file.

use std::io::Write as _;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, bail, ensure};
use mtxfleet_config::edit::{cameras, tables};
use mtxfleet_config::{Config, Inventory, InventorySource};
use mtxfleet_daemon::account::as_owner_of;
use mtxfleet_import::backup::{Backup, Node};
use mtxfleet_sys::clock::Clock;
use mtxfleet_wire::{FleetView, SettingsView, counted, decode_text};
use toml_edit::{DocumentMut, Table, value};

use super::api::{AgentAccess, Api};
use super::init::{local, portable_config};
use super::input;
use super::output::print_text;
use super::settings_change::document;
use super::up::profile::Profile;

#[derive(Debug, clap::Args)]
pub struct BackupArgs {
    /// File to write. It contains passwords and keys, so only its owner can read it. Use `-` for
    /// standard output.
    file: PathBuf,
    /// Configuration file of this machine's agent, which has the cluster key [default:
    /// /etc/mtxfleet/agent.toml].
    #[arg(long)]
    config: Option<PathBuf>,
    #[command(flatten)]
    access: AgentAccess,
}

impl BackupArgs {
    pub async fn run(self) -> anyhow::Result<()> {
        let api = Api::new(&self.access)?;
        let fleet = api.fleet().await?;
        let current = api.settings(None).await?;
        let is_waiting = fleet
            .members
            .iter()
            .any(|member| member.settings.as_ref().is_some_and(|report| report.waits));

        // Refuse to write a backup without settings if they may have been lost. A scheduled backup
        // must not replace the last good file with an empty one.
        let earlier = earlier_backup(&self.file);
        let had_settings = earlier
            .as_ref()
            .is_some_and(|it| it.settings_version.is_some());
        ensure!(
            current.version.is_some() || !is_waiting && !had_settings,
            "node {node} has no fleet settings, so no backup was written; if the settings were \
             lost, run `mtxfleet restore FILE`",
            node = fleet.seen_by
        );

        // An agent of an older release returns newer settings in their stored form.
        let current = SettingsView {
            text: mtxfleet_fleet_settings::reveal(current.text),
            ..current
        };
        let mut settings = document(&current)?;
        let mut notes = Vec::new();
        let node = read_node(self.config.as_deref(), &fleet, &mut settings, &mut notes)?;
        if let Some(earlier) = earlier.and_then(|it| it.node) {
            ensure!(
                node.as_ref().is_some_and(|it| is_as_complete(it, &earlier)),
                "{} has the contents of an agent.toml, machine.json or balancer.conf that this \
                 command cannot find, so it was not replaced; run the command as root on a node, \
                 pass --config, or choose another name",
                self.file.display()
            );
        }
        if node.is_none() {
            let own = current
                .own
                .iter()
                .map(|key| format!(", {key}"))
                .collect::<String>();
            notes.push(format!(
                "The backup does not include the settings in agent.toml (the cluster key, \
                 Redis, the archive{own}). To include them, run this command on a node."
            ));
        }

        let backup = Backup {
            created: Clock::wall().to_rfc3339(),
            separate_balancers: Vec::from_iter(super::client_addresses::separate_balancers(&fleet)),
            fleet: fleet.cluster,
            settings_version: current.version.map(|version| version.version.to_string()),
            settings: settings.to_string(),
            node,
        };
        let notes: String = notes.iter().map(|note| format!("{note}\n")).collect();
        if self.file == Path::new("-") {
            eprint!("{notes}");
            return print_text(backup.to_json()?);
        }

        write_private(&self.file, &backup.to_json()?)
            .with_context(|| format!("cannot write {}", self.file.display()))?;
        // The backup is complete even if the cameras are in a form that commands cannot edit.
        let cameras = cameras(&mut settings)
            .map_or("the cameras".to_owned(), |all| counted(all.len(), "camera"));
        let users = settings
            .get("access")
            .and_then(|access| access.get("user")?.as_array_of_tables())
            .map_or(0, |all| all.len());
        print_text(format!(
            "Wrote {file} with {cameras} and {users}. The backup contains passwords and keys, but no recordings. \
             Keep a copy on another machine.\n{notes}",
            file = self.file.display(),
            users = counted(users, "user"),
        ))
    }
}

/// Reads the files of the local node, if this machine has a node of `fleet`. Cameras from an
/// inventory file are added to `settings`, so that they can be restored without that file.
fn read_node(
    given: Option<&Path>,
    fleet: &FleetView,
    settings: &mut DocumentMut,
    notes: &mut Vec<String>,
) -> anyhow::Result<Option<Node>> {
    // An invalid file would count as no node at all, and the backup would lack the cluster key.
    let default = local::config_path();
    if given.is_none() && std::fs::File::open(&default).is_ok() {
        as_owner_of(&default, || Ok(Config::load(&default)?)).context("no backup was written")?;
    }
    let Some((path, config)) = local::node_of(given, fleet)? else {
        return Ok(None);
    };
    let machine = Profile::read(&path.with_file_name(""))?
        .map(serde_json::to_value)
        .transpose()?;
    as_owner_of(&path, || {
        match config.cameras.as_ref().map(|cameras| &cameras.inventory) {
            Some(InventorySource::File(file)) => {
                *tables(settings, "camera")? =
                    inventory_tables(file, &config)?.into_iter().collect()
            }
            Some(InventorySource::Redis) => notes
                .push("The cameras are stored in Redis, and are not in this backup.".to_owned()),
            Some(InventorySource::Fleet) | None => {}
        }

        let own_settings = config
            .mediamtx
            .rendered
            .own_settings
            .as_deref()
            .map(read)
            .transpose()?;
        Ok(Some(Node {
            config: portable_config(&path)?,
            own_settings,
            machine,
        }))
    })
}

/// Whether `node` was read from all the files that `earlier` was read from.
fn is_as_complete(node: &Node, earlier: &Node) -> bool {
    match (&node.machine, &earlier.machine) {
        (_, None) => true,
        (None, Some(_)) => false,
        (Some(new), Some(old)) => {
            Profile::includes_balancer(new) || !Profile::includes_balancer(old)
        }
    }
}

fn earlier_backup(file: &Path) -> Option<Backup> {
    let text = file.is_file().then(|| read(file).ok())??;
    Backup::parse(&text).ok()
}

fn read(file: &Path) -> anyhow::Result<String> {
    std::fs::read(file)
        .and_then(decode_text)
        .with_context(|| format!("cannot read {}", file.display()))
}

/// Returns the cameras of an inventory file, with the contents of each `password_file` as the
/// password.
fn inventory_tables(file: &Path, config: &Config) -> anyhow::Result<Vec<Table>> {
    let text = read(file)?;
    let inventory = Inventory::parse(&text, &file.display().to_string(), &config.cluster.key)?;
    ensure!(
        inventory.problems.is_empty(),
        "correct the inventory first:\n{}",
        inventory.problems
    );

    let mut document: DocumentMut = text.parse()?;
    let copy = |old: &Table| {
        let mut new: Table = old
            .iter()
            .filter(|(key, _)| *key != "password_file")
            .map(|(key, item)| (key, item.clone()))
            .collect();
        let camera = old
            .get("name")
            .and_then(|name| inventory.cameras.get(&name.as_str()?.parse().ok()?));
        if let Some(credentials) = camera.and_then(|camera| camera.credentials()) {
            new["password"] = value(&credentials.password);
        }
        new
    };

    Ok(tables(&mut document, "camera")?.iter().map(copy).collect())
}

/// Replaces `file` atomically with one that only its owner can read.
fn write_private(file: &Path, text: &str) -> anyhow::Result<()> {
    if let Ok(existing) = std::fs::metadata(file) {
        ensure!(
            existing.is_file(),
            "the destination is not a regular file; give a file name, or `-` for standard output"
        );
        if existing.len() > 0
            && !input::text(file, mtxfleet_import::backup::MAX_BYTES)
                .is_ok_and(|old| mtxfleet_import::backup::is_backup(&old))
        {
            bail!("the file already exists and is not a backup; choose another name");
        }
    }

    let directory = std::path::absolute(file)?.with_file_name("");
    // Temporary files are created with mode 0600.
    let mut temporary = tempfile::NamedTempFile::new_in(&directory)?;
    temporary.write_all(text.as_bytes())?;
    temporary.as_file().sync_all()?;
    temporary.persist(file).map_err(|error| error.error)?;
    Ok(std::fs::File::open(directory)?.sync_all()?)
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt as _;

    use super::*;

    #[test]
    fn backup_is_private_and_replaces_only_other_backups() {
        let directory = tempfile::tempdir().expect("a directory");
        let file = directory.path().join("backup");
        std::fs::write(&file, "paths:\n").expect("written");
        assert!(write_private(&file, "new").is_err());

        std::fs::write(&file, r#"{"format": "mtxfleet-backup"}"#).expect("written");
        std::fs::set_permissions(&file, std::fs::Permissions::from_mode(0o644)).expect("set");
        write_private(&file, "new").expect("written");
        let mode = std::fs::metadata(&file)
            .expect("there")
            .permissions()
            .mode()
            & 0o777;
        assert_eq!(
            (read(&file).expect("readable").as_str(), mode),
            ("new", 0o600)
        );
    }

    #[test]
    fn password_files_of_an_inventory_are_included() {
        let directory = tempfile::tempdir().expect("a directory");
        let file = directory.path().join("cameras.toml");
        std::fs::write(directory.path().join("gate"), "s3cret\n").expect("written");
        let camera = "[[camera]]\nname = \"gate\"\nurl = \"rtsp://10.0.0.9/a\"\nuser = \"u\"\n\
             password_file = \"gate\"\n";
        std::fs::write(&file, camera).expect("written");

        let config = Config::parse(include_str!("../../../docs/ref/agent.toml"), "agent.toml")
            .expect("valid");
        let table = inventory_tables(&file, &config).expect("valid")[0].to_string();
        assert!(
            table.contains("password = \"s3cret\"") && !table.contains("password_file"),
            "{table}"
        );
    }
}
