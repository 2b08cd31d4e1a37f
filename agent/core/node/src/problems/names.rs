//! Checks that the fleet's DNS names resolve to its load balancers. If a name does not, new cameras
//! and viewers cannot connect, while existing connections show no sign of trouble.

use std::collections::BTreeSet;
use std::net::IpAddr;

use mtxfleet_wire::ProblemReport;

use super::kinds;
use crate::View;
use crate::stable_names::{Resolution, StableNames};

pub fn misdirected(view: View<'_>, names: &StableNames) -> Vec<ProblemReport> {
    // Include dead nodes, because a load balancer that polled only those nodes still exists.
    let loads = || {
        view.fleet
            .everyone()
            .filter_map(|member| member.peer.load.as_ref())
    };

    // Nodes that run an older release do not report their load balancers' addresses.
    let all_report = !loads()
        .any(|load| load.balancers.is_some_and(|count| count > 0) && load.balancers_at.is_empty());
    let pollers: BTreeSet<IpAddr> = loads()
        .flat_map(|load| &load.balancers_at)
        .copied()
        .collect();
    let is_wrong = |address: &&IpAddr| match names.expected_networks.as_slice() {
        [] => {
            all_report
                && !pollers.contains(*address)
                && pollers
                    .iter()
                    .any(|poller| are_comparable(*poller, **address))
        }
        expected_networks => !expected_networks
            .iter()
            .any(|place| place.contains(**address)),
    };

    let found = |(name, resolved): (&String, &Resolution)| {
        let why = match resolved {
            Resolution::Unknown => return None,
            Resolution::NotFound => "the name does not resolve".to_owned(),
            Resolution::To(addresses) => {
                let wrong: Vec<String> = addresses
                    .iter()
                    .filter(is_wrong)
                    .map(ToString::to_string)
                    .collect();
                if wrong.is_empty() {
                    return None;
                }

                format!(
                    "the DNS name resolves to {addresses}, which is not a load balancer",
                    addresses = wrong.join(" and ")
                )
            }
        };

        Some(kinds::NAME_ASTRAY.found(name, why))
    };

    names.resolved.iter().filter_map(found).collect()
}

/// Reports a problem if the fleet's DNS names should resolve to load balancers that poll the
/// agents, but no node is being polled.
pub fn unpolled(view: View<'_>, names: &StableNames) -> Option<ProblemReport> {
    let mut loads = view
        .fleet
        .everyone()
        .filter_map(|member| member.peer.load.as_ref());
    let is_expected = !names.resolved.is_empty() && names.expected_networks.is_empty();

    // Nodes that run an older release report no count of load balancers (`None`), which must not be
    // read as zero.
    let none_polled = is_expected && loads.all(|load| load.balancers == Some(0));
    none_polled.then(|| {
        kinds::BALANCER_SILENT.found(
            &view.settings.id,
            "balancer.names lists DNS names for load balancers, but no load balancer is \
             checking the health of any node",
        )
    })
}

/// Reports load balancers whose address is within a user's allowed networks. Every client behind
/// such a load balancer passes that restriction.
pub fn hiding_clients(view: View<'_>, names: &StableNames) -> Vec<ProblemReport> {
    let lets_in = |poller: &&IpAddr| {
        view.settings
            .client_networks
            .iter()
            .any(|network| network.contains(**poller))
    };
    let found = |poller| kinds::CLIENTS_HIDDEN.found(poller, "not in access.balancers");
    // The remedy trusts the address, which is unsafe if its machine was removed or renumbered.
    let polling = names.pollers.iter().filter(|it| !names.silent.contains(it));
    polling.filter(lets_in).map(found).collect()
}

/// Whether both addresses have the same IP version and are both private or both public.
///
/// Other addresses cannot be compared. A load balancer that polls from a private address may also
/// have a public address, or one of the other IP version, that agents never see.
fn are_comparable(poller: IpAddr, address: IpAddr) -> bool {
    let is_private = |address: IpAddr| match address {
        IpAddr::V4(address) => {
            address.is_private() || address.is_loopback() || address.is_link_local()
        }
        IpAddr::V6(address) => {
            address.is_unique_local() || address.is_loopback() || address.is_unicast_link_local()
        }
    };
    poller.is_ipv4() == address.is_ipv4() && is_private(poller) == is_private(address)
}

#[cfg(test)]
mod tests {
    use mtxfleet_wire::{Problem, Role};

    use super::*;
    use crate::event::Event;
    use crate::stable_names::Page;
    use crate::tests::{World, peer};

    const NAME: &str = "live.example";

    fn ip(text: &str) -> IpAddr {
        text.parse().expect("an address")
    }

    /// Returns the problem reported for the name after 30 s, while a load balancer polls the other
    /// node from `poller`.
    fn reason(
        resolved: Resolution,
        expected_networks: &[&str],
        poller: Option<&str>,
    ) -> Option<String> {
        let problem = found("name_astray", resolved, expected_networks, poller)?;
        assert!(problem.remedy.contains(NAME), "{problem:?}");
        Some(problem.concerns[0].why.clone())
    }

    fn found(
        kind: &str,
        resolved: Resolution,
        expected_networks: &[&str],
        poller: Option<&str>,
    ) -> Option<Problem> {
        let mut world = World::serving(Role::Distribution);
        world.apply(Event::Registry { reachable: true });
        for _ in 0..30 {
            world.after(1_000);
            let mut other = peer("b", Role::Ingestion);
            let load = other.load.as_mut().expect("the peer has a load report");
            load.balancers_at = poller.into_iter().map(ip).collect();
            load.balancers = Some(load.balancers_at.len() as u32);
            load.sampled = world.now.wall;
            world.apply(Event::Peers(vec![other]));
            world.sample(&[]);
            world.apply(Event::Names(StableNames {
                resolved: [(NAME.to_owned(), resolved.clone())].into(),
                expected_networks: expected_networks
                    .iter()
                    .map(|place| place.parse().expect("a network"))
                    .collect(),
                ..StableNames::default()
            }));

            world.apply(Event::Tick);
        }

        let view = world.node.health_view(world.now, "main");
        let problem = view
            .problems
            .into_iter()
            .find(|problem| problem.problem == kind)?;
        assert_eq!(problem.concerns.len(), 1);
        Some(problem)
    }

    fn to(addresses: &[&str]) -> Resolution {
        Resolution::To(addresses.iter().map(|address| ip(address)).collect())
    }

    #[test]
    fn name_must_resolve_to_a_polling_balancer() {
        let balancer = Some("10.0.0.3");
        assert_eq!(reason(to(&["10.0.0.3"]), &[], balancer), None);
        let wrong = reason(to(&["10.0.0.3", "10.0.0.9"]), &[], balancer);
        assert_eq!(
            wrong.as_deref(),
            Some("the DNS name resolves to 10.0.0.9, which is not a load balancer")
        );
        assert_eq!(
            reason(Resolution::NotFound, &[], None).as_deref(),
            Some("the name does not resolve")
        );
        assert_eq!(
            reason(Resolution::Unknown, &[], balancer),
            None,
            "a name server failure is not a problem with the name"
        );
    }

    #[test]
    fn missing_balancer_is_reported_unless_addresses_are_configured() {
        let silent = |expected_networks: &[&str], poller| {
            found(
                "balancer_silent",
                to(&["10.0.0.9"]),
                expected_networks,
                poller,
            )
            .is_some()
        };
        assert!(
            silent(&[], None) && !silent(&["10.0.0.9"], None) && !silent(&[], Some("10.0.0.9"))
        );
    }

    #[test]
    fn watch_url_uses_the_name_that_resolves_to_the_balancer() {
        let mut names = StableNames {
            resolved: [
                ("cameras.example", &["10.0.0.8"]),
                ("live.example", &["10.0.0.3"]),
            ]
            .map(|(name, at)| (name.to_owned(), to(at)))
            .into(),
            ..StableNames::default()
        };
        assert_eq!(names.watch(), "");

        names.page = Some(Page {
            is_tls: true,
            at: "10.0.0.3:9888".parse().expect("an address"),
        });
        assert_eq!(names.watch(), "https://live.example:9888/");
        names.resolved.clear();
        assert_eq!(names.watch(), "https://10.0.0.3:9888/");
    }

    #[test]
    fn balancer_inside_a_users_network_is_reported() {
        let mut world = World::serving(Role::Distribution);
        world.node.settings.client_networks = vec!["10.0.0.0/30".parse().expect("a network")];
        world.apply(Event::Names(StableNames {
            pollers: ["10.0.0.1", "10.0.0.2", "10.0.0.4"].map(ip).into(),
            silent: vec![ip("10.0.0.1")],
            ..StableNames::default()
        }));
        (0..20).for_each(|_| drop(world.after(1_000).apply(Event::Tick)));

        let problems = world.node.health_view(world.now, "main").problems;
        let reported = problems
            .iter()
            .find(|problem| problem.problem == "clients_hidden")
            .expect("the problem is reported");
        assert_eq!(
            reported
                .concerns
                .iter()
                .map(|reported| reported.name.as_str())
                .collect::<Vec<_>>(),
            ["10.0.0.2"]
        );
    }

    #[test]
    fn public_addresses_are_checked_only_when_configured() {
        assert_eq!(
            reason(to(&["10.0.0.9"]), &[], None),
            None,
            "no load balancer polls"
        );

        let both = to(&["203.0.113.7", "2001:db8::7"]);
        assert_eq!(reason(both.clone(), &[], Some("10.0.0.3")), None);
        assert_eq!(
            reason(
                both.clone(),
                &["203.0.113.0/24", "2001:db8::7"],
                Some("10.0.0.3")
            ),
            None
        );

        let wrong = reason(both, &["203.0.113.7"], Some("10.0.0.3"));
        assert_eq!(
            wrong.as_deref(),
            Some("the DNS name resolves to 2001:db8::7, which is not a load balancer")
        );
    }
}
