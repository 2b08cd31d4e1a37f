//! Writes the configuration of a machine's two nodes. Files that exist keep the operator's changes.

use std::path::{Path, PathBuf};

use anyhow::Context as _;
use mediamtx_config::Document;
use mtxfleet_config::Config;
use mtxfleet_daemon::account::as_owner_of;
use mtxfleet_daemon::adapter::server_file::compose;
use mtxfleet_wire::Role;

use super::layout::Layout;
use super::node_config::NodeConfig;
use super::plan::Plan;
use super::{ROLES, container, new_address};
use crate::command::init::Init;

pub(super) const OVERRIDES_FILE: &str = "overrides.yml";

pub(super) fn load(layout: &Layout) -> anyhow::Result<Config> {
    as_owner_of(&layout.config, || {
        Ok(Config::load(&layout.agent_toml(Role::Ingestion))?)
    })
}

/// Whether a node's MediaMTX would admit the fleet's users. A client that is refused once may never
/// try again. New ports must be there too, because an agent postpones them once MediaMTX runs.
pub(super) fn is_file_current(plan: &Plan, role: Role) -> anyhow::Result<bool> {
    let layout = &plan.layout;
    let has_new_ports = layout.is_container || plan.former_address.is_some();
    if !plan.is_new && !has_new_ports {
        return Ok(true);
    }

    let written = Document::parse(&read_file(&layout.node(role).join("mediamtx.yml"))?)
        .map_err(anyhow::Error::msg)?;
    let wanted = as_owner_of(&layout.config, || {
        compose(&Config::load(&layout.agent_toml(role))?)
    })?
    .document;
    let [written, wanted] = [written, wanted].map(|document| {
        let mut settings = document.settings().to_json();
        settings.retain(|key, _| {
            key == "authInternalUsers" || has_new_ports && !key.starts_with("path")
        });
        settings
    });
    Ok(written == wanted)
}

pub(super) fn write(plan: &Plan) -> anyhow::Result<()> {
    let layout = &plan.layout;
    if let Some(former) = &plan.former_address {
        new_address::apply(plan, former)?;
    }
    plan.machine.save(&layout.config)?;
    if let Some(text) = overrides(plan).filter(|_| plan.is_new) {
        write_file(&layout.config.join(OVERRIDES_FILE), &text)?;
    }

    for role in ROLES
        .into_iter()
        .filter(|role| !layout.agent_toml(*role).exists())
    {
        let is_first = role == Role::Ingestion;
        let mut config = NodeConfig::from_plan(plan, role);
        config.mediamtx.recording_dir = is_first.then(|| recording_dir(plan));
        Init::create(
            &layout.config,
            role,
            plan.invitation
                .as_ref()
                .filter(|_| is_first)
                .map(|invitation| invitation.keys.clone()),
            toml::Table::try_from(config)?,
            plan.initial.clone().filter(|_| is_first),
            layout.has_services,
        )?;
    }
    if plan.changes_page() {
        let address = plan.new_page.map(|it| toml_edit::value(it.to_string()));
        edit_toml(&layout.agent_toml(Role::Ingestion), |config| {
            config["http"]["floating_listen"] = address.unwrap_or_default()
        })?;
    }
    Ok(())
}

/// Returns the text of the MediaMTX overrides, from the old server or from the inviting machine.
pub(super) fn overrides(plan: &Plan) -> Option<String> {
    let Some(migration) = &plan.migration else {
        return plan.invitation.as_ref()?.profile.overrides.clone();
    };
    let imported = &migration.source.applications.overrides;
    (!imported.is_empty()).then(|| Document::from_json(imported).to_string())
}

/// New recordings go to the disk or the volume that has the old ones.
fn recording_dir(plan: &Plan) -> PathBuf {
    let layout = &plan.layout;
    let beside_old = match (&plan.previous, &plan.migration) {
        (Some(previous), _) if layout.has_services => {
            previous.server.recording_dir(&layout.recordings)
        }
        (_, Some(migration)) if layout.is_container => container::recording_dir(migration),
        _ => None,
    };
    beside_old.unwrap_or_else(|| layout.recordings.clone())
}

pub(super) fn read_file(file: &Path) -> anyhow::Result<String> {
    as_owner_of(file, || Ok(std::fs::read_to_string(file)?))
        .with_context(|| format!("cannot read {}", file.display()))
}

pub(super) fn write_file(file: &Path, text: &str) -> anyhow::Result<()> {
    as_owner_of(file, || {
        Ok(mtxfleet_mediamtx::file::replace(file, text, 0o640).map(drop)?)
    })
    .with_context(|| format!("cannot write {}", file.display()))
}

/// Changes a TOML file, and keeps its comments and permissions.
pub(super) fn edit_toml(
    file: &Path,
    edit: impl FnOnce(&mut toml_edit::DocumentMut),
) -> anyhow::Result<()> {
    let text = mtxfleet_config_reader::renamed::to_former(&read_file(file)?);
    let mut document = text
        .parse()
        .with_context(|| format!("cannot parse {}", file.display()))?;
    edit(&mut document);
    write_file(file, &document.to_string())
}
