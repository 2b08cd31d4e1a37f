//! Streams stay in their zone while nodes there have room: traffic between zones is paid for.
//!
//! A load balancer that is named `NAME.ZONE` is of that zone. It is told by the nodes of other zones that they take next to nobody,
//! and so sends nearly all to its own: each stream comes into a zone once, and not once for each reader. A zone whose nodes are
//! full, or gone, is helped by all.

use std::collections::{BTreeMap, BTreeSet};

use mtxfleet_leader::Member;
use mtxfleet_leader::engine::Metric;

/// A zone that had to be helped is helped until its nodes are emptier than this.
const EMPTY_AGAIN: f64 = 0.8;

/// Zones other than `own` that see to themselves. `serving`: this node's role, without it; `full`: so many cameras or readers are one
/// node's; `before`: what this said last.
pub fn served<'a>(
    own: &str,
    serving: impl Iterator<Item = &'a Member>,
    (metric, full): (Metric, f64),
    before: &BTreeSet<String>,
) -> BTreeSet<String> {
    let mut zones: BTreeMap<&String, (f64, f64)> = BTreeMap::new();
    for member in serving {
        let Some((facts, load)) = member.peer.facts.as_ref().zip(member.peer.load.as_ref()) else { continue };
        if !facts.zone.is_empty() && facts.zone != own {
            let (carried, nodes) = zones.entry(&facts.zone).or_default();
            *carried += metric.of(load).unwrap_or(full);
            *nodes += 1.0;
        }
    }
    let has_capacity = |(zone, (carried, nodes)): &(&String, (f64, f64))| {
        let share = if before.contains(*zone) { 1.0 } else { EMPTY_AGAIN };
        *carried < full * share * nodes
    };
    zones.into_iter().filter(has_capacity).map(|(zone, _)| zone.clone()).collect()
}

#[cfg(test)]
mod tests {
    use mtxfleet_wire::{Mono, Role};

    use super::*;
    use crate::tests::peer;

    #[test]
    fn a_zone_sees_to_itself_until_its_nodes_are_full_and_again_when_they_have_room() {
        let member = |zone: &str, viewers: u32| {
            let mut peer = peer("b", Role::Distribution);
            peer.facts.as_mut().expect("set").zone = zone.to_owned();
            let load = peer.load.as_mut().expect("set");
            (load.viewers, load.workers) = (Some(viewers), Some(0));
            Member::heard(peer, Mono::default())
        };
        let mut said = BTreeSet::new();
        let mut served = |viewers: [u32; 2]| {
            let members = [member("a", 0), member("", 0), member("b", viewers[0]), member("b", viewers[1])];
            said = super::served("a", members.iter(), (Metric::Readers, 100.0), &said);
            said.iter().cloned().collect::<Vec<_>>()
        };
        assert_eq!(served([10, 120]), ["b"]);
        assert_eq!(served([79, 120]), ["b"], "it goes on");
        assert_eq!(served([80, 120]), [""; 0], "full");
        assert_eq!(served([79, 90]), [""; 0], "not at the first who leaves");
        assert_eq!(served([60, 90]), ["b"]);
    }
}
