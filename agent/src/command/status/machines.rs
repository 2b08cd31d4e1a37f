//! The default table of `mtxfleet status`, with one row for each machine.

use std::collections::{BTreeMap, BTreeSet};

use mtxfleet_wire::{
    BalancerClients, BalancerView, Bitrate, FleetView, Liveness, LoadReport, MemberView,
    ServerHealth, counted,
};

use super::{balancer_state, drain, recorded, server, state, version};
use crate::command::{machine, urls};
use crate::terminal::table::{Table, or_dash};

#[derive(Default)]
struct Machine<'a> {
    nodes: Vec<&'a MemberView>,
    balancer: Option<&'static str>,
    /// The cameras and RTSP viewers that are connected to the balancer.
    clients: Option<u32>,
    is_missing: bool,
}

pub(super) fn render(
    fleet: &FleetView,
    clients: &BalancerClients<'_>,
    balancers: &[BalancerView],
    missing: &[String],
) -> String {
    let mut machines: BTreeMap<&str, Machine<'_>> = fleet
        .machines()
        .into_iter()
        .map(|(name, nodes)| {
            (
                name,
                Machine {
                    nodes,
                    ..Machine::default()
                },
            )
        })
        .collect();
    for view in balancers {
        machines
            .entry(machine::of_balancer(fleet, &view.status.balancer))
            .or_default()
            .balancer = Some(balancer_state(view));
    }
    for (name, viewers) in &clients.viewers {
        let count = viewers.saturating_add(clients.cameras.get(name).copied().unwrap_or(0));
        let name = machine::of_balancer(fleet, name);
        // The last count of a drained balancer outlasts `mtxfleet forget` by a few seconds.
        if count > 0 || machines.contains_key(name) {
            let machine = machines.entry(name).or_default();
            machine.clients = Some(count);
            machine.balancer.get_or_insert("serving");
        }
    }

    for name in missing {
        machines.entry(name).or_default().is_missing = true;
    }

    let rows = Vec::from_iter(machines);
    let mut shown = Table::with_rows(&rows)
        .column("MACHINE", |(name, _)| name)
        .column("ROLES", |(_, machine)| machine.roles())
        .column("STATE", |(_, machine)| machine.state())
        .column("MEDIAMTX", |(_, machine)| or_dash(machine.mediamtx()))
        .column("CAMERAS", |(_, machine)| {
            or_dash(machine.sum(|load| load.cameras.map(u64::from)))
        })
        .column("WORKERS", |(_, machine)| {
            or_dash(machine.sum(|load| load.workers.map(u64::from)))
        })
        .column("VIEWERS", |(_, machine)| {
            or_dash(machine.sum(|load| load.viewers.map(u64::from)))
        })
        .column("BALANCER CLIENTS", |(_, machine)| or_dash(machine.clients))
        .column("OUT", |(_, machine)| {
            or_dash(machine.sum(|load| Some(load.outbound?.0)).map(Bitrate))
        })
        .column("CPU", |(_, machine)| {
            or_dash(
                machine
                    .loads()
                    .find_map(|load| Some(format!("{:.0} %", load.cpu? * 100.0))),
            )
        });
    if rows
        .iter()
        .any(|(_, machine)| machine.loads().find_map(recorded).is_some())
    {
        shown = shown.column("RECORDED", |(_, machine)| {
            or_dash(machine.loads().find_map(recorded))
        });
    }

    let urls = urls::of_balancers(fleet, balancers);
    let urls: Vec<String> = [
        ("Publish", urls.publish),
        ("Watch", urls.watch),
        ("Browser", urls.browser),
    ]
    .into_iter()
    .filter_map(|(what, url)| Some(format!("{what}: {}", url?)))
    .collect();
    let footer = if urls.is_empty() {
        String::new()
    } else {
        format!("\n{}\n", urls.join("  "))
    };
    format!(
        "The fleet \"{}\" has {}, as seen by {}.\n\n{}{footer}",
        fleet.cluster,
        counted(rows.len(), "machine"),
        fleet.seen_by,
        shown.table
    )
}

impl Machine<'_> {
    /// Returns the role and the state of each node and of the balancer.
    fn parts(&self) -> Vec<(String, String)> {
        let nodes = self.nodes.iter().map(|member| {
            let phase = drain(member)
                .map(|phase| format!(" ({phase})"))
                .unwrap_or_default();
            (
                or_dash(member.facts.as_ref().map(|facts| facts.role)),
                state(member) + &phase,
            )
        });
        let balancer = self.balancer.map(|state| match state {
            "serving" => "active",
            "drained" => "offline",
            "down"
                if self
                    .nodes
                    .iter()
                    .any(|member| member.liveness == Liveness::Dead) =>
            {
                "dead"
            }
            other => other,
        });
        nodes
            .chain(balancer.map(|state| ("balancer".to_owned(), state.to_owned())))
            .collect()
    }

    fn roles(&self) -> String {
        let roles: Vec<String> = self.parts().into_iter().map(|(role, _)| role).collect();
        if roles == ["ingestion", "distribution", "balancer"] {
            "all".to_owned()
        } else {
            or_dash((!roles.is_empty()).then(|| roles.join(", ")))
        }
    }

    /// Returns the state that all parts share, or else the parts that are not active.
    fn state(&self) -> String {
        let parts = self.parts();
        match parts.first() {
            _ if self.is_missing => "missing".to_owned(),
            Some((_, first)) if parts.iter().all(|(_, state)| state == first) => first.clone(),
            _ => parts
                .iter()
                .filter(|(_, state)| state != "active")
                .map(|(role, state)| format!("{role} {state}"))
                .collect::<Vec<_>>()
                .join(", "),
        }
    }

    fn mediamtx(&self) -> Option<String> {
        let shown = |load: &LoadReport| {
            version(load)
                .filter(|_| load.server == ServerHealth::Up)
                .unwrap_or_else(|| server(&load.server).to_owned())
        };
        self.loads()
            .map(shown)
            .collect::<BTreeSet<_>>()
            .into_iter()
            .reduce(|all, next| format!("{all}, {next}"))
    }

    /// A dead node's last report is stale, so it is left out.
    fn loads(&self) -> impl Iterator<Item = &LoadReport> {
        self.nodes
            .iter()
            .filter(|member| member.liveness != Liveness::Dead)
            .filter_map(|member| member.load.as_ref())
    }

    /// Returns `None` if a node's value is unknown. An overloaded node would otherwise look empty.
    fn sum(&self, metric: fn(&LoadReport) -> Option<u64>) -> Option<u64> {
        self.loads()
            .map(metric)
            .reduce(|sum, next| Some(sum?.saturating_add(next?)))?
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn forgotten_balancer_is_not_listed_for_its_last_count() {
        let fleet = json!({"cluster": "main", "seen_by": "m1", "at": 0, "members": []});
        let clients = BalancerClients {
            viewers: [("forgotten", 0), ("busy", 1)].into(),
            ..BalancerClients::default()
        };
        let table = render(&serde_json::from_value(fleet).unwrap(), &clients, &[], &[]);
        assert!(table.contains("busy"), "{table}");
        assert!(!table.contains("forgotten"), "{table}");
    }

    #[test]
    fn load_is_unknown_if_one_node_does_not_report_it() {
        let total = |counts: [Option<u32>; 2]| {
            let nodes: [MemberView; 2] = counts.map(|cameras| {
                let load = LoadReport {
                    cameras,
                    ..LoadReport::unknown()
                };
                serde_json::from_value(
                    json!({"node": "m1", "liveness": Liveness::Alive, "load": load}),
                )
                .unwrap()
            });
            let machine = Machine {
                nodes: nodes.iter().collect(),
                ..Machine::default()
            };
            machine.sum(|load| load.cameras.map(u64::from))
        };
        assert_eq!(total([Some(150), Some(0)]), Some(150));
        assert_eq!(total([None, Some(0)]), None);
    }
}
