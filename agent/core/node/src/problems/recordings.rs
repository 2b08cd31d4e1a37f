//! Detects the problems that put recordings at risk: late uploads, temporary storage, different
//! retentions, different `own.yml` files, and nodes that cannot be scaled in.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use mediamtx_config::Retention;
use mtxfleet_drain::Archived;
use mtxfleet_leader::Member;
use mtxfleet_wire::{NodeId, NodeState, ProblemReport, RecordingReport, Role, counted};

use super::{Supervisor, kinds};
use crate::View;

/// Uploads are behind if a finished file has waited for this long.
const MAX_UPLOAD_WAIT: Duration = Duration::from_secs(600);

/// Returns all current problems that concern recordings or differing MediaMTX overrides.
pub(super) fn problems(view: View<'_>) -> Vec<ProblemReport> {
    let mut found = different_retentions(view);
    found.extend(
        [Role::Ingestion, Role::Distribution]
            .into_iter()
            .flat_map(|role| different_files(view, role)),
    );
    if view
        .fleet
        .everyone_of(Role::Ingestion)
        .any(|member| view.may_be_elected(member))
    {
        let active = view
            .fleet
            .everyone_alive()
            .filter(|member| member.is_in(NodeState::Active));
        let holders =
            active.filter_map(|member| Some((&member.peer.node, report(member)?.kept.as_ref()?)));
        found.extend(
            holders.map(|(node, kept)| kinds::RECORDINGS_PIN_NODE.found(node, kept.to_string())),
        );
    }

    found
}

/// Reports this node if it is a pod whose storage does not last as long as its retention.
pub(super) fn temporary(view: View<'_>) -> Option<ProblemReport> {
    let settings = view.settings;
    let is_temporary = matches!(settings.supervisor, Supervisor::Kubernetes(_))
        && view.role() == Role::Ingestion
        && settings.records
        && !settings.archives
        && settings.recording_volume.is_none();
    let retention = view.server.own_file.retentions.longest()?;
    (is_temporary && retention.is_long_term()).then(|| {
        kinds::RECORDINGS_TEMPORARY.found(&settings.id, format!("the retention is {retention}"))
    })
}

/// Reports this node if its uploads to the archive fail or do not keep up.
pub(super) fn uploads(me: &NodeId, archived: &Archived) -> Option<ProblemReport> {
    if let Some(why) = &archived.why {
        return Some(kinds::ARCHIVE_FAILS.found(me, why));
    }
    (archived.longest_wait >= MAX_UPLOAD_WAIT).then(|| {
        let files = counted(archived.left as usize, "file");
        let minutes = archived.longest_wait.as_secs() / 60;
        let why = format!("{files} to upload, the oldest from {minutes} minutes ago");
        kinds::ARCHIVE_BEHIND.found(me, why)
    })
}

fn report(member: &Member) -> Option<&RecordingReport> {
    member.peer.load.as_ref()?.recording.as_deref()
}

/// Reports the nodes that keep recordings for less time than another node, or that ignore the
/// fleet's retention.
fn different_retentions(view: View<'_>) -> Vec<ProblemReport> {
    let members = || {
        view.fleet
            .everyone_of(Role::Ingestion)
            .filter(|member| member.is_alive() && !member.has_left())
    };
    let retention = |member: &Member| {
        Some(Retention::of_delete_after(Duration::from_secs(
            report(member)?.retention_seconds?,
        )))
    };
    let longest = members()
        .filter_map(|member| Some((retention(member)?, &member.peer.node)))
        .max();
    let longest = longest.filter(|(retention, _)| retention.is_long_term());
    let is_set = view.settings.has_retention
        || members()
            .filter_map(report)
            .any(|report| report.fleet_retention);
    let problem = |member: &Member| {
        let why = match (retention(member), longest) {
            (Some(own), Some((longest, node))) if own < longest => {
                format!("keeps recordings for {own}, but {node} keeps them for {longest}")
            }
            _ if is_set && member.peer.load.is_some() && report(member).is_none() => {
                "the node runs an older mtxfleet release, which ignores the [recording] settings"
                    .to_owned()
            }
            _ => return None,
        };
        Some(kinds::RETENTION_DIFFERS.found(&member.peer.node, why))
    };

    members().filter_map(problem).collect()
}

/// Reports the nodes whose MediaMTX overrides (`own.yml`) differ from those that most nodes of
/// their role have.
fn different_files(view: View<'_>, role: Role) -> Vec<ProblemReport> {
    // Skip the comparison while the cluster key is being rotated, because the same file has a
    // different hash under each key.
    if view.settings.expected.two_keys {
        return Vec::new();
    }

    let mut groups: BTreeMap<&str, BTreeSet<&NodeId>> = BTreeMap::new();
    for member in view
        .fleet
        .everyone_of(role)
        .filter(|member| member.is_alive() && !member.has_left())
    {
        if let Some(hash) = member
            .peer
            .load
            .as_ref()
            .and_then(|load| load.own_settings.as_deref())
        {
            groups.entry(hash).or_default().insert(&member.peer.node);
        }
    }

    // Nodes are grouped by the hash of their MediaMTX overrides, and the largest group counts as
    // correct. In a tie, the nodes without overrides are the ones reported, because their empty
    // hash sorts first.
    let Some((common, nodes)) = groups.iter().max_by_key(|(_, nodes)| nodes.len()) else {
        return Vec::new();
    };
    let Some(example) = nodes.first() else {
        return Vec::new();
    };

    let others = groups
        .iter()
        .filter(|(hash, _)| *hash != common)
        .flat_map(|(hash, nodes)| {
            let why = match (hash.is_empty(), common.is_empty()) {
                (true, _) => format!("has none, unlike {example}"),
                (_, true) => format!("{example} has none"),
                _ => format!("differs from {example}"),
            };
            nodes
                .iter()
                .map(move |node| kinds::OWN_SETTINGS_DIFFER.found(node, why.as_str()))
        });

    others.collect()
}
