//! Reads the keys that let an agent start in a container from mounted files and the environment,
//! without `mtxfleet init`.

use std::path::PathBuf;

use mtxfleet_cloud::kubernetes::KubernetesSettings;
use mtxfleet_config_reader::addresses::path;
use mtxfleet_node::problems::{Release, Supervisor};

use super::section::Section;
use crate::saved::disk::INITIAL_FILE;

/// The keys of `[node]` that describe how the node is run.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Container {
    pub supervisor: Supervisor,
    pub mediamtx_usage_file: PathBuf,
    pub recording_volume: Option<String>,
}

/// Reads the keys of `[node]` that describe how the node is run.
pub(super) fn container(node: &Section<'_>, kubernetes: Option<&KubernetesSettings>) -> Container {
    let parse = |text: &str| match text {
        "systemd" => Ok(Supervisor::Systemd),
        "compose" => Ok(Supervisor::Compose),
        "kubernetes" => Ok(Supervisor::Kubernetes(release(kubernetes))),
        _ => Err(format!(
            "{text:?} is not a supported supervisor; use systemd, compose or kubernetes"
        )),
    };
    let supervisor = node
        .key(
            "supervisor",
            "The system that runs the agent and MediaMTX: `systemd`, `compose` or `kubernetes`. \
             `mtxfleet status` suggests commands for that system. With `compose` and \
             `kubernetes`, CPU and memory usage are relative to the containers' limits.",
        )
        .otherwise("the environment variable `MTXFLEET_SUPERVISOR`, or else `systemd`")
        .optional("compose", parse)
        .or_else(|| from_env(node, "supervisor", "MTXFLEET_SUPERVISOR", parse));

    let mediamtx_usage_file = node
        .key(
            "mediamtx_usage_file",
            "File in which `mtxfleet run-mediamtx` reports the CPU and memory usage of \
             MediaMTX's container. The node reports the usage of MediaMTX's container or of the \
             agent's container, whichever is higher. The file is not used if `supervisor` is \
             `systemd`.",
        )
        .text("/var/lib/mediamtx/usage.json", path);
    let recording_volume = node
        .key(
            "recording_volume",
            "A name for the volume that holds `mediamtx.recording_dir`, if that volume outlives \
             the node. Its recordings are then not reported as lost with the node, and do not \
             prevent a scale-in. Nodes with the same name must mount the same directory.",
        )
        .otherwise("the environment variable `MTXFLEET_RECORDING_VOLUME`")
        .optional("recordings", volume_name)
        .or_else(|| {
            from_env(
                node,
                "recording_volume",
                "MTXFLEET_RECORDING_VOLUME",
                volume_name,
            )
        });
    Container {
        supervisor: supervisor.unwrap_or_default(),
        mediamtx_usage_file,
        recording_volume,
    }
}

/// The length is limited because the name is gossiped.
fn volume_name(text: &str) -> Result<String, String> {
    match text.len() {
        1..=300 => Ok(text.to_owned()),
        _ => Err("the name must have 1 to 300 bytes".to_owned()),
    }
}

/// Returns the names for suggested `kubectl` commands. The defaults are those of the Helm chart.
fn release(settings: Option<&KubernetesSettings>) -> Release {
    let ingestion = settings.and_then(|it| it.ingestion_deployment.as_deref());
    let distribution = settings.and_then(|it| it.distribution_deployment.as_deref());
    Release {
        namespace: settings.map_or("default", |it| &it.namespace).to_owned(),
        ingestion: ingestion.unwrap_or("mtxfleet-ingestion").to_owned(),
        distribution: distribution.unwrap_or("mtxfleet-distribution").to_owned(),
    }
}

/// Returns the value of an environment variable that stands in for `key`. An empty variable counts
/// as unset.
pub(super) fn from_env<T>(
    section: &Section<'_>,
    key: &str,
    variable: &str,
    parse: impl Fn(&str) -> Result<T, String>,
) -> Option<T> {
    let text = std::env::var(variable)
        .ok()
        .filter(|text| !text.is_empty() && !section.has(key))?;
    parse(&text)
        .map_err(|error| {
            section.refuse(
                key,
                format!("the environment variable {variable} is invalid: {error}"),
            )
        })
        .ok()
}

/// Reads `[settings]` and returns `settings.file`, the path of a file whose settings override the
/// replicated fleet settings.
pub(super) fn declared_file(section: &Section<'_>) -> Option<PathBuf> {
    section.about(
        "Fleet settings that are [declared in a file](../deploy/kubernetes.md#users-and-cameras).",
    );
    let parse = |text: &str| match section.dir().join(path(text)?) {
        file if file == section.dir().join(INITIAL_FILE) => Err(format!(
            "{INITIAL_FILE} is reserved for the initial fleet settings, and the agent deletes \
             that file after importing it; choose another file name"
        )),
        file => Ok(file),
    };
    section
        .key(
            "file",
            "TOML file with fleet settings, which the agent reloads when it changes. Give every \
             node the same file. The users, cameras and other settings in the file override \
             those set with `mtxfleet` commands. Clients must authenticate unless the file sets \
             `access.open`. In the file, users may have a plain `password`, and users and \
             cameras may have a `password_file`.",
        )
        .optional("/etc/mtxfleet/declared.toml", parse)
}
