//! Groups nodes by the machine on which they run.

use std::collections::BTreeMap;

use crate::{FleetView, MemberView, NodeId};

impl FleetView {
    /// Returns the nodes of each machine, ingestion first.
    pub fn machines(&self) -> BTreeMap<&NodeId, Vec<&MemberView>> {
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
    pub fn machine_of<'a>(&'a self, member: &'a MemberView) -> &'a NodeId {
        &self
            .members
            .iter()
            .find(|first| member.is_second_node_of(first))
            .unwrap_or(member)
            .node
    }
}

impl MemberView {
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
