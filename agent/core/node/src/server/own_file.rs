//! What an operator's own `mediamtx.yml` has that does not go with a fleet, or only in part, in words for `mtxfleet status`.

use std::collections::BTreeSet;
use std::path::Path;

use mtxfleet_wire::Role;

use super::sample::OwnFile;
use crate::NodeSettings;

/// What is rendered, and read of its API.
const NEEDED: (u32, u32, u32) = (1, 20, 1);

/// Paths that one note names.
const NAMED: usize = 5;

pub(super) fn notes(settings: &NodeSettings, file: &OwnFile) -> Vec<String> {
    // Where this node is said to serve it.
    let (role, rtsp) = (settings.facts.role, &settings.facts.rtsp);
    let mut notes = Vec::new();
    if version(&file.version).is_some_and(|version| version < NEEDED) {
        let (major, minor, patch) = NEEDED;
        notes.push(format!(
            "it is MediaMTX {}, and {major}.{minor}.{patch} is needed: iPhones may get nothing, or viewers be cut in a drain",
            file.version
        ));
    }
    if file.has_passwords_in_paths {
        notes.push(
            "mediamtx.yml has publishUser, readUser or the like in a path: MediaMTX then takes no change of its paths, so no camera \
             is pulled or let go of; move them to authInternalUsers"
                .to_owned(),
        );
    }
    if role == Role::Ingestion && !file.on_demand.is_empty() {
        let named: Vec<&str> = file.on_demand.iter().take(NAMED).map(String::as_str).collect();
        let more = if file.on_demand.len() > NAMED { " and others" } else { "" };
        notes.push(format!(
            "on demand in mediamtx.yml: {}{more} can be read through the fleet only while somebody reads here; list the cameras in \
             the inventory, or write `sourceOnDemand: no`, or `runOnInit` for `runOnDemand`",
            named.join(", ")
        ));
    }
    if let Some(port) = file.tls_only_at.filter(|port| !rtsp.ends_with(&format!(":{port}"))) {
        notes.push(format!(
            "MediaMTX serves RTSP through TLS only, at port {port}, and others are sent to {rtsp}: set mediamtx.rtsp to that port, or \
             `rtspEncryption: optional`"
        ));
    }
    // What waits is told below.
    if settings.facts.tls.agent.is_some() && file.open.is_some() && file.rtsps.is_none() && file.word.text.is_empty() {
        notes.push(
            "streams and logins go to and from it in clear, in spite of cluster.tls: its file serves no RTSPS, or the agent cannot \
             read that certificate; `mtxfleet render mediamtx` makes one that does"
                .to_owned(),
        );
    }
    if role == Role::Ingestion && settings.records {
        notes.extend(file.recorded.as_ref().and_then(|at| unread(at, settings.recording_dir.as_deref())));
    }
    if role == Role::Ingestion && file.has_local_time {
        notes.push(
            "MediaMTX names recordings by local time, and takes new ones for old where clocks are set back in autumn: start it with \
             TZ=UTC"
                .to_owned(),
        );
    }
    notes.extend((!file.word.text.is_empty()).then(|| file.word.text.clone()));
    notes
}

/// Why workers may not find what MediaMTX records, or there is nothing. `folder` is where this agent reads.
fn unread(recorded: &BTreeSet<String>, folder: Option<&Path>) -> Option<String> {
    if recorded.is_empty() {
        let told = "MediaMTX records nothing from which workers could read what a crash costs them";
        return Some(format!("{told}: write `record: yes` and `recordFormat: fmp4`, or set mediamtx.record to false"));
    }
    // Whoever set no folder has them read by time.
    let folder = folder?;
    let is_read = |path: &str| {
        let Some((there, file)) = path.split_once("/%path/") else { return false };
        // Only MediaMTX knows where a relative one begins.
        (Path::new(there) == folder || !path.starts_with('/')) && !file.contains('/')
    };
    let other = recorded.iter().find(|path| !is_read(path))?;
    Some(format!(
        "MediaMTX records at {other}, and agents read FOLDER/%path/FILE, where FOLDER is mediamtx.recording_dir: workers find those \
         recordings by the clock only"
    ))
}

/// `v1.20.1`; `None` for what somebody has built without one.
fn version(text: &str) -> Option<(u32, u32, u32)> {
    let mut parts = text.trim_start_matches('v').split(['.', '-', ' ']).map(|part| part.parse().ok());
    Some((parts.next()??, parts.next()??, parts.next()??)).filter(|version| *version != (0, 0, 0))
}

#[cfg(test)]
mod tests {
    use super::super::sample::FileWord;
    use super::*;
    use crate::tests::settings;

    fn said(role: Role, file: OwnFile) -> String {
        let mut settings = settings(role);
        settings.facts.rtsp = "10.0.0.7:8554".to_owned();
        notes(&settings, &file).concat()
    }

    #[test]
    fn what_a_fleet_cannot_work_with_is_named() {
        let of = |version: &str| OwnFile { version: version.to_owned(), ..OwnFile::default() };
        for fine in ["v1.20.1", "v1.21.0-rc1", "v2.0.0", "v0.0.0", "", "main"] {
            assert_eq!(said(Role::Ingestion, of(fine)), "", "{fine}");
        }
        for old in ["v1.9.3", "v1.15.1 or older", "v1.20.0"] {
            assert!(said(Role::Distribution, of(old)).contains("1.20.1 is needed"), "{old}");
        }
        let on_demand = OwnFile { on_demand: vec!["gate".to_owned()], ..OwnFile::default() };
        assert!(said(Role::Ingestion, on_demand.clone()).contains("gate"));
        assert_eq!(said(Role::Distribution, on_demand), "", "that is how a distribution node works");
        let strict = |port| said(Role::Ingestion, OwnFile { tls_only_at: Some(port), ..OwnFile::default() });
        assert!(strict(8322).contains("mediamtx.rtsp") && strict(8554).is_empty());
        let berlin = OwnFile { has_local_time: true, ..OwnFile::default() };
        assert!(
            said(Role::Ingestion, berlin.clone()).contains("TZ=UTC") && said(Role::Distribution, berlin).is_empty()
        );
        let word = FileWord { text: "it waits".to_owned(), waiting: vec!["hls".to_owned()] };
        let waits = OwnFile { word, ..OwnFile::default() };
        assert_eq!(said(Role::Distribution, waits), "it waits");
        let passwords = OwnFile { has_passwords_in_paths: true, ..OwnFile::default() };
        assert!(said(Role::Ingestion, passwords).contains("authInternalUsers"));
    }

    #[test]
    fn recordings_that_workers_would_not_find_are_named() {
        let records = |at: &[&str]| {
            let recorded = Some(at.iter().map(|at| (*at).to_owned()).collect());
            said(Role::Ingestion, OwnFile { recorded, ..OwnFile::default() })
        };
        assert!(records(&[]).contains("record: yes"));
        for fine in ["/recordings/%path/%s-%f", "/recordings//%path/%s-%f", "./recordings/%path/%s-%f"] {
            assert_eq!(records(&[fine]), "");
        }
        for other in ["/elsewhere/%path/%s-%f", "/recordings/%path/%Y/%s-%f", "/recordings/%path_%s-%f"] {
            assert!(records(&["/recordings/%path/%s-%f", other]).contains(other));
        }
    }
}
