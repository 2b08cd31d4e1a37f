//! Checks that the fleet's DNS names resolve to its load balancers. If a name does not, new cameras and viewers cannot
//! connect, while existing connections show no sign of trouble.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};

use mediamtx_config::Network;
use mtxfleet_wire::Finding;

use super::kinds;
use crate::View;

/// This node's view of the permanent DNS names that cameras and viewers use to reach the fleet.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct StableNames {
    pub leads: BTreeMap<String, Leads>,
    /// The networks that the names must resolve into (`balancer.addresses`). If empty, they must resolve to addresses
    /// that poll the agent-check.
    pub places: Vec<Network>,
    /// The addresses from which load balancers poll this node.
    pub askers: Vec<IpAddr>,
    /// Where one of the load balancers serves its web player page.
    pub page: Option<Page>,
}

/// The address of a load balancer's web player page.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Page {
    pub is_tls: bool,
    pub at: SocketAddr,
}

impl StableNames {
    /// Returns the player page URL for [`mtxfleet_wire::LoadReport::watch`]. It uses a DNS name if there is one,
    /// because certificates are issued for names.
    pub fn watch(&self) -> String {
        let Some(Page { is_tls, at }) = self.page else { return String::new() };
        let leads_there = |(_, leads): &(&String, &Leads)| matches!(leads, Leads::To(to) if to.contains(&at.ip()));
        let name = self.leads.iter().find(leads_there).or_else(|| self.leads.iter().next());
        let host = name.map_or_else(|| at.to_string(), |(name, _)| format!("{name}:{}", at.port()));
        format!("{}://{host}/", if is_tls { "https" } else { "http" })
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Leads {
    To(Vec<IpAddr>),
    /// The name does not exist or has no address.
    Nowhere,
    /// The name has not been resolved yet, or no name server responded.
    Unknown,
}

pub fn astray(view: View<'_>, names: &StableNames) -> Vec<Finding> {
    // Include dead nodes, because a load balancer that polled only them still exists.
    let loads = || view.fleet.everyone().filter_map(|member| member.peer.load.as_ref());
    // Nodes that run an older release do not report their load balancers' addresses.
    let all_say = !loads().any(|load| load.balancers.is_some_and(|count| count > 0) && load.balancers_at.is_empty());
    let askers: BTreeSet<IpAddr> = loads().flat_map(|load| &load.balancers_at).copied().collect();
    let is_wrong = |address: &&IpAddr| match names.places.as_slice() {
        [] => all_say && !askers.contains(*address) && askers.iter().any(|asker| are_comparable(*asker, **address)),
        places => !places.iter().any(|place| place.contains(**address)),
    };
    let found = |(name, leads): (&String, &Leads)| {
        let why = match leads {
            Leads::Unknown => return None,
            Leads::Nowhere => "the name does not resolve".to_owned(),
            Leads::To(addresses) => {
                let wrong: Vec<String> = addresses.iter().filter(is_wrong).map(ToString::to_string).collect();
                if wrong.is_empty() {
                    return None;
                }
                format!("resolves to {}, which is not a load balancer", wrong.join(" and "))
            }
        };
        Some(kinds::NAME_ASTRAY.found(name, why))
    };
    names.leads.iter().filter_map(found).collect()
}

/// Reports a problem if the names should resolve to load balancers that poll the agents, but no node is being polled.
pub fn unasked(view: View<'_>, names: &StableNames) -> Option<Finding> {
    let mut loads = view.fleet.everyone().filter_map(|member| member.peer.load.as_ref());
    let is_expected = !names.leads.is_empty() && names.places.is_empty();
    // Nodes that run an older release report `None`, which does not count as zero.
    let nobody_asks = is_expected && loads.all(|load| load.balancers == Some(0));
    nobody_asks
        .then(|| kinds::BALANCER_SILENT.found(&view.settings.id, "balancer.names is set, but no load balancer polls any node"))
}

/// Reports load balancers whose address is within a user's allowed networks. Every client behind such a load balancer
/// passes that restriction.
pub fn hiding_clients(view: View<'_>, names: &StableNames) -> Vec<Finding> {
    let lets_in = |asker: &&IpAddr| view.settings.client_networks.iter().any(|network| network.contains(**asker));
    let found = |asker| kinds::CLIENTS_HIDDEN.found(asker, "not in access.balancers");
    names.askers.iter().filter(lets_in).map(found).collect()
}

/// Whether the two addresses have the same family and scope. A load balancer that polls from a private address may also
/// have a public address, or one of the other family, that agents never see.
fn are_comparable(asker: IpAddr, address: IpAddr) -> bool {
    let is_inner = |address: IpAddr| match address {
        IpAddr::V4(address) => address.is_private() || address.is_loopback() || address.is_link_local(),
        IpAddr::V6(address) => address.is_unique_local() || address.is_loopback() || address.is_unicast_link_local(),
    };
    asker.is_ipv4() == address.is_ipv4() && is_inner(asker) == is_inner(address)
}

#[cfg(test)]
mod tests {
    use mtxfleet_wire::{Problem, Role};

    use super::*;
    use crate::event::Event;
    use crate::tests::{World, peer};

    const NAME: &str = "live.example";

    fn ip(text: &str) -> IpAddr {
        text.parse().expect("an address")
    }

    /// Returns the problem reported for the name after 30 s, while a load balancer polls the other node from `poller`.
    fn said(leads: Leads, places: &[&str], asker: Option<&str>) -> Option<String> {
        let problem = found("name_astray", leads, places, asker)?;
        assert!(problem.helps.contains(NAME), "{problem:?}");
        Some(problem.concerns[0].why.clone())
    }

    fn found(kind: &str, leads: Leads, places: &[&str], asker: Option<&str>) -> Option<Problem> {
        let mut world = World::serving(Role::Distribution);
        world.apply(Event::Registry { reachable: true });
        for _ in 0..30 {
            world.after(1_000);
            let mut other = peer("b", Role::Ingestion);
            let load = other.load.as_mut().expect("the peer has a load report");
            load.balancers_at = asker.into_iter().map(ip).collect();
            load.balancers = Some(load.balancers_at.len() as u32);
            load.sampled = world.now.wall;
            world.apply(Event::Peers(vec![other]));
            world.look(&[]);
            world.apply(Event::Names(StableNames {
                leads: [(NAME.to_owned(), leads.clone())].into(),
                places: places.iter().map(|place| place.parse().expect("a network")).collect(),
                ..StableNames::default()
            }));
            world.apply(Event::Tick);
        }
        let view = world.node.health_view(world.now, "main");
        let problem = view.problems.into_iter().find(|problem| problem.problem == kind)?;
        assert_eq!(problem.concerns.len(), 1);
        Some(problem)
    }

    fn to(addresses: &[&str]) -> Leads {
        Leads::To(addresses.iter().map(|address| ip(address)).collect())
    }

    #[test]
    fn a_name_is_to_lead_to_those_that_ask_the_agents() {
        let balancer = Some("10.0.0.3");
        assert_eq!(said(to(&["10.0.0.3"]), &[], balancer), None);
        let wrong = said(to(&["10.0.0.3", "10.0.0.9"]), &[], balancer);
        assert_eq!(wrong.as_deref(), Some("resolves to 10.0.0.9, which is not a load balancer"));
        assert_eq!(said(Leads::Nowhere, &[], None).as_deref(), Some("the name does not resolve"));
        assert_eq!(said(Leads::Unknown, &[], balancer), None, "a name server failure is not a problem with the name");
    }

    #[test]
    fn names_without_any_balancer_are_told_unless_the_configuration_says_where_they_lead() {
        let silent = |places: &[&str], asker| found("balancer_silent", to(&["10.0.0.9"]), places, asker).is_some();
        assert!(silent(&[], None) && !silent(&["10.0.0.9"], None) && !silent(&[], Some("10.0.0.9")));
    }

    #[test]
    fn streams_are_seen_by_the_name_that_leads_to_the_balancer() {
        let mut names = StableNames {
            leads: [("cameras.example", &["10.0.0.8"]), ("live.example", &["10.0.0.3"])]
                .map(|(name, at)| (name.to_owned(), to(at)))
                .into(),
            ..StableNames::default()
        };
        assert_eq!(names.watch(), "");
        names.page = Some(Page { is_tls: true, at: "10.0.0.3:9888".parse().expect("an address") });
        assert_eq!(names.watch(), "https://live.example:9888/");
        names.leads.clear();
        assert_eq!(names.watch(), "https://10.0.0.3:9888/");
    }

    #[test]
    fn a_balancer_inside_a_users_networks_is_told_by_its_address() {
        let mut world = World::serving(Role::Distribution);
        world.node.settings.client_networks = vec!["10.0.0.0/30".parse().expect("a network")];
        world.apply(Event::Names(StableNames {
            askers: ["10.0.0.2", "10.0.0.4"].map(ip).into(),
            ..StableNames::default()
        }));
        (0..10).for_each(|_| drop(world.after(1_000).apply(Event::Tick)));
        let problems = world.node.health_view(world.now, "main").problems;
        let told = problems.iter().find(|problem| problem.problem == "clients_hidden").expect("the problem is reported");
        assert_eq!(told.concerns.iter().map(|told| told.name.as_str()).collect::<Vec<_>>(), ["10.0.0.2"]);
    }

    #[test]
    fn where_nobody_knows_a_balancers_outer_address_none_is_wrong_until_the_configuration_says_it() {
        assert_eq!(said(to(&["10.0.0.9"]), &[], None), None, "no load balancer polls");
        let both = to(&["203.0.113.7", "2001:db8::7"]);
        assert_eq!(said(both.clone(), &[], Some("10.0.0.3")), None);
        assert_eq!(said(both.clone(), &["203.0.113.0/24", "2001:db8::7"], Some("10.0.0.3")), None);
        let wrong = said(both, &["203.0.113.7"], Some("10.0.0.3"));
        assert_eq!(wrong.as_deref(), Some("resolves to 2001:db8::7, which is not a load balancer"));
    }
}
