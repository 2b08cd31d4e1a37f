//! Checks MediaMTX's version and configuration for anything that does not work fully in a fleet.
//! The resulting warnings appear in `mtxfleet status`.

use std::collections::BTreeSet;
use std::path::Path;

use mtxfleet_wire::Role;

use super::sample::OwnFile;
use super::version::{Support, Version};
use crate::NodeSettings;

/// The maximum number of paths listed in one warning.
const MAX_LISTED_PATHS: usize = 5;

pub(super) fn notes(settings: &NodeSettings, file: &OwnFile) -> Vec<String> {
    // `rtsp` is the address that this node advertises.
    let role = settings.facts.role;
    let rtsp = &settings.facts.rtsp;
    let mut notes = Vec::new();

    // An untested version is not a fault, so it is reported separately.
    let too_old =
        Version::parse(&file.version).filter(|version| version.support() != Support::Untested);
    notes.extend(too_old.and_then(Version::problem));
    if file.has_passwords_in_paths {
        notes.push(
            "a path in mediamtx.yml sets publishUser, readUser or a similar key, so MediaMTX \
             rejects path changes and cameras cannot be pulled or released; move the credentials \
             to authInternalUsers"
                .to_owned(),
        );
    }

    // The agent starts on-demand paths only if it writes the file.
    if role == Role::Ingestion && !file.on_demand.is_empty() && file.status.own_settings.is_none() {
        let named: Vec<&str> = file
            .on_demand
            .iter()
            .take(MAX_LISTED_PATHS)
            .map(String::as_str)
            .collect();
        let more = if file.on_demand.len() > MAX_LISTED_PATHS {
            " and others"
        } else {
            ""
        };
        notes.push(format!(
            "on-demand paths in mediamtx.yml ({}{more}) are available to the fleet only while \
             they have a reader on this node; add the cameras to the inventory, set \
             `sourceOnDemand: no`, or replace `runOnDemand` with `runOnInit`",
            named.join(", ")
        ));
    }

    if let Some(port) = file
        .tls_only_at
        .filter(|port| !rtsp.ends_with(&format!(":{port}")))
    {
        notes.push(format!(
            "MediaMTX accepts RTSP only over TLS, on port {port}, but this node advertises \
             {rtsp}; set mediamtx.rtsp to that port, or set `rtspEncryption: optional`"
        ));
    }

    // Warn if `cluster.tls` is set but MediaMTX serves no RTSPS. Skip the warning if the agent has
    // a status message about MediaMTX's configuration file, which is added below instead.
    if settings.facts.tls.agent.is_some()
        && file.open.is_some()
        && file.rtsps.is_none()
        && file.status.text.is_empty()
    {
        notes.push(
            "streams and credentials are sent unencrypted despite cluster.tls, because MediaMTX \
             does not serve RTSPS or the agent cannot read its certificate; run `mtxfleet render \
             mediamtx` for a configuration that does"
                .to_owned(),
        );
    }

    if role == Role::Ingestion && settings.records {
        notes.extend(
            file.recorded
                .as_ref()
                .and_then(|at| recording_warning(at, settings.recording_dir.as_deref())),
        );
    }
    if role == Role::Ingestion && file.has_local_time {
        notes.push(
            "MediaMTX names recordings by local time, so it mistakes new recordings for old \
             ones when daylight saving time ends; start it with TZ=UTC"
                .to_owned(),
        );
    }

    notes.extend((!file.status.text.is_empty()).then(|| file.status.text.clone()));
    notes
}

pub(crate) const NOT_RECORDING: &str =
    "MediaMTX is not recording, so workers cannot recover frames after a crash";

/// Returns a warning if MediaMTX records nothing, or records where workers cannot find it.
/// `directory` is where this agent reads recordings.
fn recording_warning(recorded: &BTreeSet<String>, directory: Option<&Path>) -> Option<String> {
    if recorded.is_empty() {
        return Some(format!(
            "{NOT_RECORDING}; set `record: yes` and `recordFormat: fmp4`, or set \
             mediamtx.record to false"
        ));
    }

    // If the agent has no recording directory, it fetches recordings from MediaMTX by time, so
    // their location does not matter.
    let directory = directory?;
    let is_read = |path: &str| {
        let Some((there, file)) = path.split_once("/%path/") else {
            return false;
        };
        // A relative path cannot be checked, because only MediaMTX knows its working directory.
        (Path::new(there) == directory || !path.starts_with('/')) && !file.contains('/')
    };
    let other = recorded.iter().find(|path| !is_read(path))?;
    Some(format!(
        "MediaMTX records to {other}, but the agent reads DIR/%path/FILE, where DIR is \
         mediamtx.recording_dir; if the agent writes mediamtx.yml, these recordings are never \
         played, archived or deleted, and otherwise workers can locate them only by time"
    ))
}

#[cfg(test)]
mod tests {
    use super::super::sample::FileStatus;
    use super::*;
    use crate::tests::settings;

    fn warnings(role: Role, file: OwnFile) -> String {
        let mut settings = settings(role);
        settings.facts.rtsp = "10.0.0.7:8554".to_owned();
        notes(&settings, &file).concat()
    }

    #[test]
    fn incompatible_settings_are_reported() {
        let of = |version: &str| OwnFile {
            version: version.to_owned(),
            ..OwnFile::default()
        };
        for fine in ["v1.20.1", "v1.21.0-rc1", "v2.0.0", "v0.0.0", "", "main"] {
            assert_eq!(warnings(Role::Ingestion, of(fine)), "", "{fine}");
        }

        for old in ["v1.9.3", "v1.15.1 or older", "v1.20.0"] {
            assert!(
                warnings(Role::Distribution, of(old)).contains("supported versions are 1.20.1"),
                "{old}"
            );
        }

        let on_demand = OwnFile {
            on_demand: vec!["gate".to_owned()],
            ..OwnFile::default()
        };
        assert!(warnings(Role::Ingestion, on_demand.clone()).contains("gate"));
        assert_eq!(
            warnings(Role::Distribution, on_demand),
            "",
            "on-demand paths are normal on a distribution node"
        );

        let strict = |port| {
            warnings(
                Role::Ingestion,
                OwnFile {
                    tls_only_at: Some(port),
                    ..OwnFile::default()
                },
            )
        };
        assert!(strict(8322).contains("mediamtx.rtsp") && strict(8554).is_empty());

        let berlin = OwnFile {
            has_local_time: true,
            ..OwnFile::default()
        };
        assert!(
            warnings(Role::Ingestion, berlin.clone()).contains("TZ=UTC")
                && warnings(Role::Distribution, berlin).is_empty()
        );

        let state = FileStatus {
            text: "it waits".to_owned(),
            waiting: vec!["hls".to_owned()],
            own_settings: None,
            access: None,
        };
        let waits = OwnFile {
            status: state,
            ..OwnFile::default()
        };
        assert_eq!(warnings(Role::Distribution, waits), "it waits");

        let passwords = OwnFile {
            has_passwords_in_paths: true,
            ..OwnFile::default()
        };
        assert!(warnings(Role::Ingestion, passwords).contains("authInternalUsers"));
    }

    #[test]
    fn unusable_recording_paths_are_reported() {
        let records = |at: &[&str]| {
            let recorded = Some(at.iter().map(|at| (*at).to_owned()).collect());
            warnings(
                Role::Ingestion,
                OwnFile {
                    recorded,
                    ..OwnFile::default()
                },
            )
        };
        assert!(records(&[]).contains("record: yes"));

        for fine in [
            "/recordings/%path/%s-%f",
            "/recordings//%path/%s-%f",
            "./recordings/%path/%s-%f",
        ] {
            assert_eq!(records(&[fine]), "");
        }

        for other in [
            "/elsewhere/%path/%s-%f",
            "/recordings/%path/%Y/%s-%f",
            "/recordings/%path_%s-%f",
        ] {
            assert!(records(&["/recordings/%path/%s-%f", other]).contains(other));
        }
    }
}
