//! Names that do not lead to the load balancers: the cameras and viewers that come by them find nobody, and who is connected already
//! notices nothing.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};

use mediamtx_config::Network;
use mtxfleet_wire::Finding;

use super::kinds;
use crate::View;

/// The names under which cameras and viewers reach the fleet for ever, as this node sees them.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct StableNames {
    pub leads: BTreeMap<String, Leads>,
    /// Where they are to lead, by configuration (none: to whoever asks agents for their nodes' words).
    pub places: Vec<Network>,
    /// From where load balancers ask this node.
    pub askers: Vec<IpAddr>,
    /// Where one of them shows streams.
    pub page: Option<Page>,
}

/// A balancer's page.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Page {
    pub is_tls: bool,
    pub at: SocketAddr,
}

impl StableNames {
    /// As [`mtxfleet_wire::LoadReport::watch`] has it. Viewers come by a name, where there is one: certificates are made out to names.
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
    /// There is no such name, or it has no address.
    Nowhere,
    /// Not looked up yet, or no name server says.
    Unknown,
}

pub fn astray(view: View<'_>, names: &StableNames) -> Vec<Finding> {
    // Of the dead, too: a balancer that asks nobody else is still there.
    let loads = || view.fleet.everyone().filter_map(|member| member.peer.load.as_ref());
    // A node of a release before does not say where its balancers are.
    let all_say = !loads().any(|load| load.balancers.is_some_and(|count| count > 0) && load.balancers_at.is_empty());
    let askers: BTreeSet<IpAddr> = loads().flat_map(|load| &load.balancers_at).copied().collect();
    let is_wrong = |address: &&IpAddr| match names.places.as_slice() {
        [] => all_say && !askers.contains(*address) && askers.iter().any(|asker| are_comparable(*asker, **address)),
        places => !places.iter().any(|place| place.contains(**address)),
    };
    let found = |(name, leads): (&String, &Leads)| {
        let why = match leads {
            Leads::Unknown => return None,
            Leads::Nowhere => "it has no address".to_owned(),
            Leads::To(addresses) => {
                let wrong: Vec<String> = addresses.iter().filter(is_wrong).map(ToString::to_string).collect();
                if wrong.is_empty() {
                    return None;
                }
                format!("it leads to {}, where no load balancer is", wrong.join(" and "))
            }
        };
        Some(kinds::NAME_ASTRAY.found(name, why))
    };
    names.leads.iter().filter_map(found).collect()
}

/// The names are to lead to whoever asks agents, and nobody asks any of them.
pub fn unasked(view: View<'_>, names: &StableNames) -> Option<Finding> {
    let mut loads = view.fleet.everyone().filter_map(|member| member.peer.load.as_ref());
    let is_expected = !names.leads.is_empty() && names.places.is_empty();
    // A node of a release before does not say it.
    let nobody_asks = is_expected && loads.all(|load| load.balancers == Some(0));
    nobody_asks
        .then(|| kinds::BALANCER_SILENT.found(&view.settings.id, "none asks any node, and balancer.names lead to some"))
}

/// Load balancers with an address from which users may come: so may everybody whom these send.
pub fn hiding_clients(view: View<'_>, names: &StableNames) -> Vec<Finding> {
    let lets_in = |asker: &&IpAddr| view.settings.client_networks.iter().any(|network| network.contains(**asker));
    let found = |asker| kinds::CLIENTS_HIDDEN.found(asker, "not in access.balancers");
    names.askers.iter().filter(lets_in).map(found).collect()
}

/// A balancer that asks from an inner address may be reached at an outer one, or by the other family, which agents do not see.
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

    /// What is wrong with the name after half a minute, where balancers ask the other node from `asker`.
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
            let load = other.load.as_mut().expect("said");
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
        assert_eq!(wrong.as_deref(), Some("it leads to 10.0.0.9, where no load balancer is"));
        assert_eq!(said(Leads::Nowhere, &[], None).as_deref(), Some("it has no address"));
        assert_eq!(said(Leads::Unknown, &[], balancer), None, "the name server is in trouble, and not the name");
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
        let told = problems.iter().find(|problem| problem.problem == "clients_hidden").expect("one does");
        assert_eq!(told.concerns.iter().map(|told| told.name.as_str()).collect::<Vec<_>>(), ["10.0.0.2"]);
    }

    #[test]
    fn where_nobody_knows_a_balancers_outer_address_none_is_wrong_until_the_configuration_says_it() {
        assert_eq!(said(to(&["10.0.0.9"]), &[], None), None, "nobody asks");
        let both = to(&["203.0.113.7", "2001:db8::7"]);
        assert_eq!(said(both.clone(), &[], Some("10.0.0.3")), None);
        assert_eq!(said(both.clone(), &["203.0.113.0/24", "2001:db8::7"], Some("10.0.0.3")), None);
        let wrong = said(both, &["203.0.113.7"], Some("10.0.0.3"));
        assert_eq!(wrong.as_deref(), Some("it leads to 2001:db8::7, where no load balancer is"));
    }
}
