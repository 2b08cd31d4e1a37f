//! Detects the fleet's current problems from gossip and this node's own state. Each function covers one area, such as
//! roles, load balancers or clocks.

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};

use mtxfleet_leader::Member;
use mtxfleet_leader::health::cut_off;
use mtxfleet_wire::{
    CamerasReport, Concerned, Ill, Liveness, LoadReport, Named, NodeId, NodeState, Role, ServerHealth,
};

use super::kinds::{self, Kind};
use super::stands;
use crate::View;
use crate::publishing::Parts;

/// A clock offset of at least this many milliseconds is reported. Smaller offsets trouble neither agents nor people
/// reading logs.
const CLOCKS_APART_MS: i64 = 10_000;

/// The detected problems, keyed by problem ID and subject name. Each value holds the kind, the subject and the remedy.
pub type Found = BTreeMap<(&'static str, String), (&'static Kind, Concerned, Cow<'static, str>)>;

struct Finds(Found);

impl Finds {
    fn add(&mut self, kind: &'static Kind, name: impl ToString, why: impl Into<String>) {
        self.add_with(kind, name, why, kind.helps.into());
    }

    /// Adds a problem with a remedy other than the kind's default.
    fn add_with(&mut self, kind: &'static Kind, name: impl ToString, why: impl Into<String>, helps: Cow<'static, str>) {
        let concerned = Concerned { name: name.to_string(), why: why.into() };
        self.0.entry((kind.id, concerned.name.clone())).or_insert((kind, concerned, helps));
    }
}

pub fn all(view: View<'_>, of: Parts<'_>) -> Found {
    let mut finds = Finds(Found::new());
    for member in view.fleet.everyone() {
        match (member.liveness, &member.peer.load) {
            (Liveness::Alive, Some(load)) => of_load(member, load, &mut finds),
            (Liveness::Alive, None) => {}
            (Liveness::Suspect, _) if view.is_cut_off() || member.has_left() => {}
            (Liveness::Suspect, _) => finds.add(&kinds::NODE_SILENT, &member.peer.node, ""),
            (Liveness::Dead, _) if member.is_missed() => finds.add(&kinds::NODE_DEAD, &member.peer.node, ""),
            (Liveness::Dead, _) => {}
        }
        if let Some(cameras) = member.peer.cameras.as_ref().filter(|_| member.is_alive()) {
            of_cameras(member, cameras, &mut finds);
        }
    }
    roles(view, of, &mut finds);
    unreachable(view, &mut finds);
    balancers(view, &mut finds);
    clocks(view, &mut finds);
    inventories(view, &mut finds);
    // Report publishing cameras that no node has. Skip cameras that already have a more specific problem.
    for stream in of.health.availability.missed() {
        let is_told = |kind: &Kind| finds.0.contains_key(&(kind.id, stream.to_string()));
        if !is_told(&kinds::CAMERA_SILENT) && !is_told(&kinds::CAMERA_REFUSED) {
            finds.add(&kinds::CAMERA_GONE, stream, "");
        }
    }
    finds.0
}

fn of_load(member: &Member, load: &LoadReport, finds: &mut Finds) {
    let node = &member.peer.node;
    for finding in &load.findings {
        if let Some(kind) = Kind::of(&finding.problem) {
            finds.add(kind, &finding.concerned.name, &finding.concerned.why);
        }
    }
    if load.redis == Some(false) {
        finds.add(&kinds::REDIS_AWAY, node, "");
    }
    if load.state == NodeState::Offline {
        return;
    }
    let health = load.health.clone().unwrap_or_default();
    match &load.server {
        ServerHealth::Away(why) if !health.starting => finds.add(&kinds::MEDIAMTX_AWAY, node, why),
        ServerHealth::Odd(why) => finds.add(&kinds::MEDIAMTX_ODD, node, why),
        ServerHealth::Away(_) | ServerHealth::Unknown | ServerHealth::Up => {}
    }
    // Skip faults that were reported above with MediaMTX's own error message.
    let is_said = |ill: &Ill| load.server != ServerHealth::Up && matches!(ill, Ill::Server | Ill::Api);
    for ill in health.ills.iter().filter(|ill| !is_said(ill)) {
        let tried = match (health.hopeless, health.restarts) {
            (true, _) => "the node has asked to be replaced".to_owned(),
            (false, 0) => String::new(),
            (false, restarts) => format!("MediaMTX was restarted {restarts} time(s)"),
        };
        let kind = Kind::of_ill(*ill);
        // MediaMTX may just be running with its old settings, and a restart would disconnect all clients.
        let helps = if load.waiting_settings > 0 && ill.is_of_server() { "mtxfleet apply NAME" } else { kind.helps };
        finds.add_with(kind, node, tried, helps.into());
    }
    if !load.notes.is_empty() {
        finds.add(&kinds::MEDIAMTX_SETTINGS, node, load.notes.join("; "));
    }
    // Anonymous access that contradicts the configuration is reported as `other_file` instead.
    let is_told = load.findings.iter().any(|finding| finding.problem == kinds::OTHER_FILE.id);
    if load.anybody_publishes == Some(true) && !is_told {
        finds.add(&kinds::OPEN_TO_ALL, node, "");
    }
}

fn of_cameras(member: &Member, cameras: &CamerasReport, finds: &mut Finds) {
    let node = &member.peer.node;
    for stream in &cameras.unreachable.first {
        let why = cameras.why.get(stream).map(ToString::to_string).unwrap_or_default();
        finds.add(&kinds::CAMERA_SILENT, stream, why);
    }
    let mut refused = |names: &Named, why: &str| {
        names.first.iter().for_each(|stream| finds.add(&kinds::CAMERA_REFUSED, stream, format!("{node}: {why}")));
    };
    refused(&cameras.in_the_way, "mediamtx.yml already has a path with this name");
    refused(&cameras.refused, "MediaMTX rejected the path; see the agent's log");
    refused(&cameras.wrong, "the inventory entry is invalid or duplicated");
    if let Some(problem) = &cameras.problem {
        finds.add(&kinds::INVENTORY_REFUSED, node, problem);
    }
}

fn roles(view: View<'_>, of: Parts<'_>, finds: &mut Finds) {
    for role in [Role::Ingestion, Role::Distribution] {
        let members = || view.fleet.everyone_of(role);
        // A fleet without any node of this role is not a problem.
        if members().next().is_some() && !members().any(|member| member.serves(role)) {
            let is_drained = |member: &&Member| {
                let is_in = |state| member.is_alive() && member.is_in(state);
                is_in(NodeState::Draining) || is_in(NodeState::Offline)
            };
            let drained: Vec<&str> = members().filter(is_drained).map(|member| member.peer.node.as_str()).collect();
            match drained[..] {
                [] => finds.add(&kinds::NOBODY_SERVES, role, ""),
                [first, ..] => {
                    let why = format!("drained: {}", drained.join(", "));
                    finds.add_with(&kinds::NOBODY_SERVES, role, why, format!("mtxfleet undrain {first}").into());
                }
            }
        }
        if members().any(|member| member.serves(role) && stands(view, member)) && !of.sizing.is_led(view, role) {
            finds.add(&kinds::NOBODY_LEADS, role, "");
        }
        if let Some(control) = of.sizing.controls.paused(role) {
            let why = if control.why.is_empty() { String::new() } else { format!(": {}", control.why) };
            finds.add(&kinds::ROLE_PAUSED, role, format!("paused through {}{why}", control.by));
        }
    }
}

fn unreachable(view: View<'_>, finds: &mut Finds) {
    for (node, from) in cut_off(view.fleet.everyone()) {
        let from: Vec<&str> = from.into_iter().map(NodeId::as_str).collect();
        finds.add(&kinds::NODE_UNREACHABLE, node, format!("from {}", from.join(", ")));
    }
}

/// Reports nodes that no load balancer polls although other nodes of the same role are polled.
fn balancers(view: View<'_>, finds: &mut Finds) {
    let polled = |member: &Member| {
        let load = member.peer.load.as_ref().filter(|load| load.state == NodeState::Active)?;
        load.balancers.filter(|_| member.is_alive())
    };
    for role in [Role::Ingestion, Role::Distribution] {
        let members = || view.fleet.everyone_of(role);
        if members().any(|member| polled(member).is_some_and(|count| count > 0)) {
            for member in members().filter(|member| polled(member) == Some(0)) {
                finds.add(&kinds::BALANCER_SILENT, &member.peer.node, format!("other {role} nodes are being polled"));
            }
        }
    }
}

/// Reports clocks that differ from the fleet's median. With an even number of nodes, the earlier of the two middle
/// clocks is the reference.
fn clocks(view: View<'_>, finds: &mut Finds) {
    let (now, me) = (view.now, &view.settings.id);
    let alive = view.fleet.others_alive();
    let mut ahead: Vec<(i64, &str)> =
        alive.filter_map(|member| Some((member.clock_ahead(now.mono, now.wall)?, member.peer.node.as_str()))).collect();
    ahead.push((0, me.as_str()));
    ahead.sort_unstable();
    let (right, _) = ahead[(ahead.len() - 1) / 2];
    for (of_node, node) in ahead {
        let off = of_node - right;
        if off.abs() >= CLOCKS_APART_MS {
            let seconds = off.abs() / 1_000;
            let by = if seconds < 120 { format!("{seconds} s") } else { format!("{} min", seconds / 60) };
            let way = if off > 0 { "ahead of" } else { "behind" };
            finds.add(&kinds::CLOCK_OFF, node, format!("{by} {way} the others"));
        }
    }
}

fn inventories(view: View<'_>, finds: &mut Finds) {
    let alive = || view.fleet.everyone_alive();
    let inventory = |member: &Member| member.peer.cameras.as_ref()?.inventory.clone();
    // The same inventory has a different hash under each cluster key.
    let keys = if view.settings.expected.two_keys { 2 } else { 1 };
    if alive().filter_map(inventory).collect::<BTreeSet<_>>().len() > keys {
        alive().for_each(|member| {
            if let Some(hash) = inventory(member) {
                finds.add(&kinds::INVENTORIES_DIFFER, &member.peer.node, hash);
            }
        });
    }
}
