//! Groups nodes by the machine on which they run.

use std::collections::BTreeMap;

use crate::{FleetView, MemberView};

impl FleetView {
    /// Returns the nodes of each machine, ingestion first.
    pub fn machines(&self) -> BTreeMap<&str, Vec<&MemberView>> {
        let mut members: Vec<&MemberView> = self.members.iter().collect();
        members.sort_by_key(|member| member.facts.as_ref().map(|facts| facts.role));

        let mut machines = BTreeMap::<_, Vec<_>>::new();
        for member in members {
            machines
                .entry(self.machine_of(member))
                .or_default()
                .push(member);
        }
        machines
    }

    /// Returns the name of a node's machine, which is the name of the first node on it.
    pub fn machine_of<'a>(&'a self, member: &'a MemberView) -> &'a str {
        let members = || self.members.iter();
        // A dead machine can have the same address as its replacement, so the name decides.
        let first = members()
            .filter(|first| member.is_second_node_of(first))
            .min_by_key(|first| member.name_of_first_node() != Some(first.node.as_str()));
        if let Some(first) = first {
            return first.node.as_str();
        }

        // A first node that was drained and then stopped has left the fleet.
        member
            .name_of_first_node()
            .filter(|name| members().all(|other| other.node.as_str() != *name))
            .unwrap_or(member.node.as_str())
    }
}

impl MemberView {
    /// Returns `FIRST` for a node that is named `FIRST-ROLE` and runs as an instance of a unit.
    fn name_of_first_node(&self) -> Option<&str> {
        let facts = self.facts.as_ref().filter(|facts| !facts.unit.is_empty())?;
        let rest = self.node.as_str().strip_suffix(facts.role.as_str())?;
        rest.strip_suffix('-').filter(|name| !name.is_empty())
    }

    /// A second node has the address of the first. It is named `FIRST-ROLE`, or it runs as an
    /// instance of the first node's systemd unit. The address alone proves nothing, because
    /// machines behind NAT share one.
    fn is_second_node_of(&self, first: &Self) -> bool {
        let (Some(own), Some(other)) = (&self.facts, &first.facts) else {
            return false;
        };
        let [own_host, other_host] =
            [own, other].map(|facts| facts.rtsp.rsplit_once(':').map(|(host, _)| host));
        let suffix = self
            .node
            .as_str()
            .strip_prefix(first.node.as_str())
            .and_then(|rest| rest.strip_prefix('-'));

        own_host == other_host
            && (suffix == Some(own.role.as_str()) || !own.unit.is_empty() && other.unit.is_empty())
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    /// Each node is a name, a host and a unit instance.
    fn fleet(nodes: &[(&str, &str, &str)]) -> FleetView {
        let members = Vec::from_iter(nodes.iter().map(|(name, host, unit)| {
            let facts = json!({
                "schema": 1, "role": "distribution", "zone": "", "rtsp": format!("{host}:8554"),
                "http": "", "version": "", "started": 0, "unit": unit,
            });
            json!({"node": name, "liveness": "alive", "facts": facts})
        }));
        let fleet = json!({"cluster": "fleet", "seen_by": "m1", "at": 0, "members": members});
        serde_json::from_value(fleet).unwrap()
    }

    fn machines(nodes: &[(&str, &str, &str)]) -> Vec<String> {
        let fleet = fleet(nodes);
        fleet.machines().into_keys().map(str::to_owned).collect()
    }

    #[test]
    fn second_node_stays_on_its_machine_after_the_first_has_left() {
        let second = ("m1-distribution", "a", "distribution");
        assert_eq!(machines(&[("m1", "a", ""), second]), ["m1"]);
        assert_eq!(machines(&[second]), ["m1"]);
    }

    #[test]
    fn replacement_at_the_same_address_has_its_own_second_node() {
        let second = ("m4-distribution", "a", "distribution");
        let fleet = fleet(&[("m2", "a", ""), ("m4", "a", ""), second]);
        assert_eq!(fleet.machine_of(&fleet.members[2]), "m4");
    }

    #[test]
    fn name_alone_does_not_make_a_second_node() {
        let second = ("m1-distribution", "a", "distribution");
        let elsewhere = ("m1", "b", "");
        assert_eq!(machines(&[elsewhere, second]), ["m1", "m1-distribution"]);
        assert_eq!(
            machines(&[("eu-distribution", "a", "")]),
            ["eu-distribution"]
        );
    }
}
