//! Reads the keys that let an agent start in a container from mounted files and the environment,
//! without `mtxfleet init`.

use std::path::PathBuf;

use mtxfleet_config_reader::addresses::path;
use mtxfleet_node::problems::Supervisor;

use super::section::Section;
use crate::saved::disk::INITIAL_FILE;

/// The keys of `[node]` that describe how the node is run.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Container {
    pub supervisor: Supervisor,
    pub mediamtx_usage_file: PathBuf,
}

/// Reads the keys of `[node]` that describe how the node is run. `namespace` is the value of
/// `kubernetes.namespace`.
pub(super) fn container(node: &Section<'_>, namespace: Option<&str>) -> Container {
    let parse = |text: &str| match text {
        "systemd" => Ok(Supervisor::Systemd),
        "compose" => Ok(Supervisor::Compose),
        "kubernetes" => Ok(Supervisor::Kubernetes {
            namespace: namespace.unwrap_or("default").to_owned(),
        }),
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
    Container {
        supervisor: supervisor.unwrap_or_default(),
        mediamtx_usage_file,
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
