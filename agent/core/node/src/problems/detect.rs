//! Detects the fleet's current problems from gossip and this node's own state. Each function covers
//! one area, such as roles, load balancers or clocks.

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};

use mtxfleet_leader::Member;
use mtxfleet_leader::health::partitioned;
use mtxfleet_wire::{
    CamerasReport, HealthFault, Liveness, LoadReport, NodeId, NodeState, ProblemReport, Role,
    ServerHealth, StreamList, Subject,
};

use super::kinds::{self, Kind};
use crate::View;
use crate::publishing::Parts;
use crate::server::own_file::NOT_RECORDING;

/// A clock offset of at least this many milliseconds is reported as a problem. Smaller offsets do
/// not affect the agents, and do not confuse people who read the logs.
const MAX_CLOCK_OFFSET_MS: i64 = 10_000;

/// The detected problems, keyed by problem ID and subject name. Each value holds the kind, the
/// subject and the remedy.
pub type Found = BTreeMap<(&'static str, String), (&'static Kind, Subject, Cow<'static, str>)>;

struct Detected(Found);

impl Detected {
    fn add(&mut self, kind: &'static Kind, name: impl ToString, why: impl Into<String>) {
        self.add_with(kind, name, why, kind.remedy.into());
    }

    /// Adds the problems that a node has reported, except kinds of problem that this release does
    /// not know.
    fn add_reports(&mut self, reports: &[ProblemReport]) {
        for report in reports {
            if let Some(kind) = Kind::with_id(&report.problem) {
                self.add(kind, &report.subject.name, &report.subject.why);
            }
        }
    }

    /// Adds a problem with a remedy other than the kind's default.
    fn add_with(
        &mut self,
        kind: &'static Kind,
        name: impl ToString,
        why: impl Into<String>,
        remedy: Cow<'static, str>,
    ) {
        let subject = Subject {
            name: name.to_string(),
            why: why.into(),
        };
        self.0
            .entry((kind.id, subject.name.clone()))
            .or_insert((kind, subject, remedy));
    }
}

/// Returns all current problems of the fleet. `more` lists problems that the caller has already
/// detected.
pub fn all(view: View<'_>, of: Parts<'_>, more: &[ProblemReport]) -> Found {
    let mut detected = Detected(Found::new());
    detected.add_reports(more);
    for member in view.fleet.everyone() {
        match (member.liveness, &member.peer.load) {
            (Liveness::Alive, Some(load)) => check_load(member, load, &mut detected),
            (Liveness::Alive, None) => {}
            (Liveness::Suspect, _) if view.is_cut_off() || member.has_left() => {}
            (Liveness::Suspect, _) => detected.add(&kinds::NODE_SILENT, &member.peer.node, ""),
            (Liveness::Dead, _) if member.is_missed() => {
                detected.add(&kinds::NODE_DEAD, &member.peer.node, "")
            }
            (Liveness::Dead, _) => {}
        }

        if let Some(cameras) = member.peer.cameras.as_ref().filter(|_| member.is_alive()) {
            check_cameras(view, member, cameras, &mut detected);
        }
    }

    roles(view, of, &mut detected);
    unreachable(view, &mut detected);
    balancers(view, &mut detected);
    clocks(view, &mut detected);
    inventories(view, &mut detected);
    pinned_paths(view, &mut detected);

    // Report publishing cameras that no node has. Skip cameras that already have a more specific
    // problem, and streams that stop whenever nobody watches them.
    let missing = of.health.availability.missing_streams();
    for stream in missing.filter(|it| !view.settings.paths.is_on_demand(it.as_str())) {
        let is_reported = |kind: &Kind| detected.0.contains_key(&(kind.id, stream.to_string()));
        if !is_reported(&kinds::CAMERA_SILENT) && !is_reported(&kinds::CAMERA_REFUSED) {
            detected.add(&kinds::CAMERA_GONE, stream, "");
        }
    }
    detected.0
}

/// Reports paths whose node is not in the fleet. A node that is merely down has its own problem.
fn pinned_paths(view: View<'_>, detected: &mut Detected) {
    for (path, node) in view.settings.paths.pinned() {
        let is_its_node = |member: &Member| {
            let role = member.peer.facts.as_ref().map(|facts| facts.role);
            member.peer.node.as_str() == node && role != Some(Role::Distribution)
        };
        if !view.fleet.everyone().any(is_its_node) {
            detected.add(&kinds::PATH_WITHOUT_NODE, path, format!("pinned to {node}"));
        }
    }
}

fn check_load(member: &Member, load: &LoadReport, detected: &mut Detected) {
    let node = &member.peer.node;
    detected.add_reports(&load.findings);
    if load.redis == Some(false) {
        detected.add(&kinds::REDIS_AWAY, node, "");
    }

    if load.state == NodeState::Offline {
        return;
    }
    let health = load.health.clone().unwrap_or_default();
    match &load.server {
        ServerHealth::Unreachable(why) if !health.starting => {
            detected.add(&kinds::MEDIAMTX_AWAY, node, why)
        }
        ServerHealth::UnexpectedResponse(why) => detected.add(&kinds::MEDIAMTX_ODD, node, why),
        ServerHealth::Unreachable(_) | ServerHealth::Unknown | ServerHealth::Up => {}
    }

    // If MediaMTX is not up, its failure was already reported above with its own error message, so
    // skip the health faults that would repeat it.
    let is_covered = |fault: &HealthFault| {
        load.server != ServerHealth::Up && matches!(fault, HealthFault::Server | HealthFault::Api)
    };
    for fault in health.faults.iter().filter(|fault| !is_covered(fault)) {
        let tried = match (health.needs_replacement, health.restarts) {
            (true, _) => "the node has asked for its machine to be replaced".to_owned(),
            (false, 0) => String::new(),
            (false, restarts) => format!(
                "MediaMTX was restarted {}",
                mtxfleet_wire::counted(restarts, "time")
            ),
        };
        let kind = Kind::for_fault(*fault);

        // MediaMTX may just be running with its old settings, and a restart would disconnect all
        // clients.
        let remedy = if load.waiting_settings > 0 && fault.is_server_failure() {
            "mtxfleet apply NAME"
        } else {
            kind.remedy
        };
        detected.add_with(kind, node, tried, remedy.into());
    }

    // On a full disk, the agent itself has turned recording off.
    let is_paused = load
        .findings
        .iter()
        .any(|it| it.problem == kinds::RECORDING_PAUSED.id);
    let notes = load
        .notes
        .iter()
        .filter(|note| !(is_paused && note.starts_with(NOT_RECORDING)));
    detected.add_reports(
        kinds::MEDIAMTX_SETTINGS
            .found_for(node, notes.cloned())
            .as_slice(),
    );

    // If anonymous access contradicts the configuration, the node already reports that MediaMTX
    // uses the wrong file (`OTHER_FILE`), so do not report it twice.
    let is_reported = load
        .findings
        .iter()
        .any(|report| report.problem == kinds::OTHER_FILE.id);
    if load.anybody_publishes == Some(true) && !is_reported {
        detected.add(&kinds::OPEN_TO_ALL, node, "");
    }
}

fn check_cameras(
    view: View<'_>,
    member: &Member,
    cameras: &CamerasReport,
    detected: &mut Detected,
) {
    let node = &member.peer.node;
    let delivered_elsewhere: BTreeSet<_> = view
        .fleet
        .everyone_alive()
        .filter(|other| !cameras.unreachable.is_empty() && other.peer.node != *node)
        .flat_map(|other| other.streams())
        .filter(|report| report.is_delivered())
        .map(|report| &report.name)
        .collect();
    for stream in &cameras.unreachable.first {
        let why = cameras
            .why
            .get(stream)
            .map_or_else(|| format!("on {node}"), |why| format!("{node}: {why}"));
        let kind = if delivered_elsewhere.contains(stream) {
            &kinds::CAMERA_CANNOT_MOVE
        } else {
            &kinds::CAMERA_SILENT
        };
        detected.add(kind, stream, why);
    }
    for stream in &cameras.old_logins.first {
        detected.add(&kinds::CAMERA_PASSWORD_PENDING, stream, "");
    }

    let mut refused = |names: &StreamList, why: &str| {
        names.first.iter().for_each(|stream| {
            detected.add(&kinds::CAMERA_REFUSED, stream, format!("{node}: {why}"))
        });
    };
    refused(
        &cameras.conflicting,
        "mediamtx.yml already has a path with this camera's name",
    );
    refused(
        &cameras.refused,
        "MediaMTX rejected the path configuration for this camera; see the agent's log",
    );
    refused(
        &cameras.wrong,
        "the camera's inventory entry is invalid or duplicated",
    );

    if let Some(problem) = &cameras.problem {
        detected.add(&kinds::INVENTORY_REFUSED, node, problem);
    }
}

fn roles(view: View<'_>, of: Parts<'_>, detected: &mut Detected) {
    for role in [Role::Ingestion, Role::Distribution] {
        let members = || view.fleet.everyone_of(role);
        // A fleet without any node of this role is not a problem.
        if members().next().is_some() && !members().any(|member| member.serves(role)) {
            let is_drained = |member: &&Member| {
                let is_in = |state| member.is_alive() && member.is_in(state);
                is_in(NodeState::Draining) || is_in(NodeState::Offline)
            };
            let drained: Vec<&str> = members()
                .filter(is_drained)
                .map(|member| member.peer.node.as_str())
                .collect();
            match drained[..] {
                [] => detected.add(&kinds::NOBODY_SERVES, role, ""),
                [first, ..] => {
                    let why = format!("drained: {}", drained.join(", "));
                    detected.add_with(
                        &kinds::NOBODY_SERVES,
                        role,
                        why,
                        format!("mtxfleet undrain {first}").into(),
                    );
                }
            }
        }

        if members().any(|member| member.serves(role) && view.may_be_elected(member))
            && !of.sizing.has_orchestrator(view, role)
        {
            detected.add(&kinds::NOBODY_LEADS, role, "");
        }
        if let Some(control) = of.sizing.controls.paused(role) {
            let why = if control.why.is_empty() {
                String::new()
            } else {
                format!(": {}", control.why)
            };
            detected.add(
                &kinds::ROLE_PAUSED,
                role,
                format!("paused through {}{why}", control.by),
            );
        }
    }
}

fn unreachable(view: View<'_>, detected: &mut Detected) {
    for (node, from) in partitioned(view.fleet.everyone()) {
        let from: Vec<&str> = from.into_iter().map(NodeId::as_str).collect();
        detected.add(
            &kinds::NODE_UNREACHABLE,
            node,
            format!("from {}", from.join(", ")),
        );
    }
}

/// Reports nodes that no load balancer polls although other nodes of the same role are polled.
fn balancers(view: View<'_>, detected: &mut Detected) {
    let polled = |member: &Member| {
        let load = member
            .peer
            .load
            .as_ref()
            .filter(|load| load.state == NodeState::Active)?;
        load.balancers.filter(|_| member.is_alive())
    };
    for role in [Role::Ingestion, Role::Distribution] {
        let members = || view.fleet.everyone_of(role);
        if members().any(|member| polled(member).is_some_and(|count| count > 0)) {
            for member in members().filter(|member| polled(member) == Some(0)) {
                detected.add(
                    &kinds::BALANCER_SILENT,
                    &member.peer.node,
                    format!(
                        "load balancers check the health of other {role} nodes, but not of this one"
                    ),
                );
            }
        }
    }
}

/// Reports clocks that differ from the fleet's median. With an even number of nodes, the earlier of
/// the two middle clocks is the reference.
fn clocks(view: View<'_>, detected: &mut Detected) {
    let now = view.now;
    let me = &view.settings.id;
    let alive = view.fleet.others_alive();
    let mut ahead: Vec<(i64, &str)> = alive
        .filter_map(|member| {
            Some((
                member.clock_ahead(now.mono, now.wall)?,
                member.peer.node.as_str(),
            ))
        })
        .collect();
    ahead.push((0, me.as_str()));
    ahead.sort_unstable();

    let (median, _) = ahead[(ahead.len() - 1) / 2];
    for (of_node, node) in ahead {
        let off = of_node - median;
        if off.abs() >= MAX_CLOCK_OFFSET_MS {
            let seconds = off.abs() / 1_000;
            let by = if seconds < 120 {
                format!("{seconds} s")
            } else {
                format!("{} min", seconds / 60)
            };
            let way = if off > 0 { "ahead of" } else { "behind" };
            detected.add(&kinds::CLOCK_OFF, node, format!("{by} {way} the others"));
        }
    }
}

fn inventories(view: View<'_>, detected: &mut Detected) {
    let alive = || view.fleet.everyone_alive();
    let inventory = |member: &Member| member.peer.cameras.as_ref()?.inventory.clone();
    // While the cluster key is being rotated, two hashes are normal, because the same inventory has
    // a different hash under each key.
    let keys = if view.settings.expected.two_keys {
        2
    } else {
        1
    };
    if alive().filter_map(inventory).collect::<BTreeSet<_>>().len() > keys {
        alive().for_each(|member| {
            if let Some(hash) = inventory(member) {
                detected.add(&kinds::INVENTORIES_DIFFER, &member.peer.node, hash);
            }
        });
    }
}
