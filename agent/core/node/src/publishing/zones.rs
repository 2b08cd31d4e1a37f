//! Keeps traffic within its availability zone while that zone has capacity, because traffic between
//! zones costs money.
//!
//! A load balancer named `NAME.ZONE` belongs to the zone `ZONE`. Nodes in other zones report a
//! minimal weight to that load balancer, so it sends almost all clients to its own zone. Each
//! stream then enters a zone once rather than once per reader. If a zone's nodes are full or down,
//! the nodes in all other zones accept its clients.

use std::collections::{BTreeMap, BTreeSet};

use mtxfleet_leader::Member;
use mtxfleet_leader::engine::Metric;

/// Once a zone has exceeded its capacity, it counts as full until its load drops below this share
/// of the capacity.
const RECOVERY_SHARE: f64 = 0.8;

/// Returns the zones other than `own` that have enough capacity for their own clients. `serving`
/// lists the other nodes of this role that are in service. `full` is one node's capacity in
/// `metric`, and `before` is the previous result.
pub fn served<'a>(
    own: &str,
    serving: impl Iterator<Item = &'a Member>,
    (metric, full): (Metric, f64),
    before: &BTreeSet<String>,
) -> BTreeSet<String> {
    let mut zones: BTreeMap<&String, (f64, f64)> = BTreeMap::new();
    for member in serving {
        let Some((facts, load)) = member.peer.facts.as_ref().zip(member.peer.load.as_ref()) else {
            continue;
        };
        if !facts.zone.is_empty() && facts.zone != own {
            let (carried, nodes) = zones.entry(&facts.zone).or_default();
            *carried += metric.value_in(load).unwrap_or(full);
            *nodes += 1.0;
        }
    }

    let has_capacity = |(zone, (carried, nodes)): &(&String, (f64, f64))| {
        let share = if before.contains(*zone) {
            1.0
        } else {
            RECOVERY_SHARE
        };
        *carried < full * share * nodes
    };
    zones
        .into_iter()
        .filter(has_capacity)
        .map(|(zone, _)| zone.clone())
        .collect()
}

#[cfg(test)]
mod tests {
    use mtxfleet_wire::{Mono, Role};

    use super::*;
    use crate::tests::peer;

    #[test]
    fn zone_serves_itself_until_full_and_recovers_with_hysteresis() {
        let member = |zone: &str, viewers: u32| {
            let mut peer = peer("b", Role::Distribution);
            peer.facts.as_mut().expect("set").zone = zone.to_owned();
            let load = peer.load.as_mut().expect("set");
            load.viewers = Some(viewers);
            load.workers = Some(0);
            Member::alive(peer, Mono::default())
        };
        let mut reported = BTreeSet::new();
        let mut served = |viewers: [u32; 2]| {
            let members = [
                member("a", 0),
                member("", 0),
                member("b", viewers[0]),
                member("b", viewers[1]),
            ];
            reported = super::served("a", members.iter(), (Metric::Readers, 100.0), &reported);
            reported.iter().cloned().collect::<Vec<_>>()
        };

        assert_eq!(served([10, 120]), ["b"]);
        assert_eq!(served([79, 120]), ["b"], "the zone still has capacity");
        assert_eq!(served([80, 120]), [""; 0], "full");
        assert_eq!(
            served([79, 90]),
            [""; 0],
            "a small drop in load is not enough"
        );
        assert_eq!(served([60, 90]), ["b"]);
    }
}
