//! Compares what the machines offer to clients, and checks that exactly one has the floating address.

use std::collections::BTreeSet;
use std::net::IpAddr;

use mtxfleet_config::Config;
use mtxfleet_node::problems::kinds;
use mtxfleet_sys::network::share_subnet;
use mtxfleet_wire::{
    BalancerStatus, BalancerView, Liveness, MemberView, NodeState, ProblemReport, Role,
};

pub fn problems(members: &[MemberView], balancers: &[BalancerView]) -> Vec<ProblemReport> {
    let mut found = Vec::new();
    for view in balancers.iter().filter(|it| it.responding) {
        let BalancerStatus {
            balancer, faults, ..
        } = &view.status;
        let blocked = balancers
            .iter()
            .filter(|other| other.responding)
            .find_map(|other| other.status.blocked_handover_ports.get(balancer))
            .map(|port| {
                format!("a firewall blocks its TCP port {port}, so connections cannot move there")
            });
        found.extend(
            kinds::BALANCER_IMPAIRED.found_for(balancer, faults.iter().cloned().chain(blocked)),
        );
    }

    // Balancers on their own machines may have different jobs.
    let is_on_node =
        |status: &BalancerStatus| members.iter().any(|it| it.node.as_str() == status.balancer);
    let responding = balancers
        .iter()
        .filter(|view| view.responding)
        .map(|view| &view.status);
    let alike = Vec::from_iter(responding.filter(|it| {
        is_on_node(it) && it.serves_cameras && it.serves_viewers && !it.offers.is_empty()
    }));
    let addresses = BTreeSet::from_iter(alike.iter().filter_map(|it| Some(it.floating?.address)));
    let mut doubtful = Vec::new();
    for (address, holders) in BalancerView::holders(balancers) {
        match holders.len() {
            // A balancer with a mistyped address does not notice that its machine has the right one.
            0 if addresses.len() > 1 && addresses.contains(&address) => doubtful.push(address),
            0 => found.push(kinds::ADDRESS_UNHELD.found(address, "")),
            1 => {}
            _ => found.push(
                kinds::ADDRESS_CONFLICT.found(address, format!("on {}", holders.join(" and "))),
            ),
        }
    }

    let certificates = BTreeSet::from_iter(alike.iter().flat_map(|it| &it.certificate));
    for status in &alike {
        let mut differences = shortcomings(status, &alike);
        differences.extend(other_address(status, &alike, &doubtful));
        found.extend(kinds::MACHINES_DIFFER.found_for(&status.balancer, differences.into_iter()));
        if let Some(checksum) = status
            .certificate
            .as_ref()
            .filter(|_| certificates.len() > 1)
        {
            found.push(
                kinds::CERTIFICATES_DIFFER.found(&status.balancer, format!("checksum {checksum}")),
            );
        }
    }
    found.extend(without_public_webrtc(members));
    found
}

/// Describes a floating address that may be mistyped: a `doubtful` one, which no balancer has, or one
/// that lacks a majority in its subnet. Machines in different subnets cannot share an address.
fn other_address(
    own: &BalancerStatus,
    all: &[&BalancerStatus],
    doubtful: &[IpAddr],
) -> Option<String> {
    let address = own.floating?.address;
    let users = || all.iter().filter_map(|it| Some((it, it.floating?.address)));
    let weight = |address| {
        let count = users().filter(|(_, it)| *it == address).count();
        (!doubtful.contains(&address), count)
    };
    let (other, theirs) = users()
        .filter(|(_, it)| *it != address)
        .filter(|(_, it)| {
            doubtful.contains(&address)
                || weight(*it) >= weight(address) && share_subnet(*it, address)
        })
        .max_by_key(|(_, it)| weight(*it))?;
    Some(format!(
        "uses the floating address {address}, but {} uses {theirs}; if that is the right one, \
         switch to it with `mtxfleet up --address {theirs}`",
        other.balancer
    ))
}

/// Checks the ingestion node of a machine that `mtxfleet up` has set up. It must have a balancer,
/// which must pass on client addresses if the fleet uses them.
pub fn own_balancer(
    own: &MemberView,
    balancers: &[BalancerView],
    trust: Trust,
) -> Option<ProblemReport> {
    let reporting = balancers
        .iter()
        .find(|it| it.responding && it.status.balancer == own.node.as_str());
    let Some(balancer) = reporting else {
        return (own.load.as_ref()?.state == NodeState::Active)
            .then(|| kinds::BALANCER_MISSING.found(&own.node, ""));
    };
    let why = match (trust, balancer.status.sends_client_addresses) {
        (Trust::Unlisted, _) => "not in access.balancers; add it with `mtxfleet up`",
        (Trust::Listed, Some(false)) => "hides client addresses; pass them on with `mtxfleet up`",
        _ => return None,
    };
    Some(kinds::MACHINES_DIFFER.found(&own.node, why))
}

/// What `access.balancers` says about this machine.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Trust {
    /// The list is empty, or the machine's address is unknown.
    Unknown,
    Listed,
    /// A restore and `mtxfleet forget` remove a machine from the list, although it may still return.
    Unlisted,
}

pub fn trust(config: &Config) -> Trust {
    let own = config.http.listen.ip();
    let trusted = config.access.as_ref().map_or(&[][..], |it| &it.balancers);
    if trusted.iter().any(|network| network.contains(own)) {
        Trust::Listed
    } else if own.is_unspecified() || own.is_loopback() || trusted.is_empty() {
        Trust::Unknown
    } else {
        Trust::Unlisted
    }
}

fn shortcomings(own: &BalancerStatus, all: &[&BalancerStatus]) -> BTreeSet<String> {
    let offers = all.iter().flat_map(|other| &other.offers);
    let mut found = BTreeSet::from_iter(
        offers
            .filter(|it| !own.offers.contains(it))
            .map(|it| format!("no {it}")),
    );
    let uses_tls = own.offers.iter().any(|it| it.starts_with("RTSPS"))
        || own.urls.browser.iter().any(|it| it.starts_with("https:"));
    if own.certificate.is_none() {
        let missing = "no readable TLS certificate with a matching key";
        if uses_tls {
            found.insert(format!("{missing}, so its balancer cannot restart"));
        } else if all.iter().any(|other| other.certificate.is_some()) {
            found.insert(missing.to_owned());
        }
    }
    if let (None, Some(other)) = (own.floating, all.iter().find_map(|it| it.floating)) {
        found.insert(format!(
            "no floating address; add it with `mtxfleet up --address {}`",
            other.address
        ));
    }
    // Firewalls may admit only the clients' networks, so only a difference between machines counts.
    let probes = || all.iter().flat_map(|it| &it.reaches);
    let own_results = BTreeSet::from_iter(
        probes()
            .filter(|(name, _)| **name == own.balancer)
            .map(|(_, is_open)| *is_open),
    );
    if own_results == [false].into() && probes().any(|(_, is_open)| *is_open) {
        found.insert("a firewall blocks its RTSP port".to_owned());
    }
    if own.floating.is_some_and(|it| it.is_stopped) {
        found.insert("mtxfleet-address or mtxfleet-socket-mover is stopped".to_owned());
    }
    found
}

/// Returns each `host:port` for WebRTC media that is neither loopback nor the node's address in
/// the fleet. It may belong to a router or to a second interface.
pub fn forwarded_webrtc(config: &Config) -> Option<Vec<String>> {
    let webrtc = config.mediamtx.rendered.webrtc.as_ref()?;
    let is_own = |host: &str| {
        host == config.node.advertise
            || host == "localhost"
            || host.parse().is_ok_and(|it: IpAddr| it.is_loopback())
    };
    let hosts = webrtc.additional_hosts.iter().filter(|host| !is_own(host));
    Some(
        hosts
            .map(|host| format!("{host}:{}", webrtc.udp.port()))
            .collect(),
    )
}

fn without_public_webrtc(members: &[MemberView]) -> Vec<ProblemReport> {
    let alive = members.iter().filter(|it| it.liveness == Liveness::Alive);
    let nodes = Vec::from_iter(alive.filter_map(|member| {
        let facts = member
            .facts
            .as_ref()
            .filter(|it| it.permanent && it.role == Role::Distribution)?;
        Some((&member.node, facts.webrtc_public.as_ref()?))
    }));
    let mut found = Vec::new();
    for (node, own) in &nodes {
        let mut others = nodes
            .iter()
            .flat_map(|(other, theirs)| theirs.iter().map(move |it| (other, it)));
        let cause = others
            .find(|(other, address)| own.is_empty() || *other < node && own.contains(address));
        found.extend(cause.map(|(other, address)| {
            kinds::WEBRTC_NOT_PUBLIC.found(node, format!("{other} uses {address}"))
        }));
    }
    found
}

#[cfg(test)]
mod tests {
    use mtxfleet_leader::Member;
    use mtxfleet_node::test_harness::peer;
    use mtxfleet_wire::{FloatingReport, Mono};

    use super::*;

    /// Returns the problems of two identical machines after a change.
    fn after(change: impl Fn(&mut [MemberView; 2], [&mut BalancerStatus; 2])) -> String {
        let mut members = ["m1", "m2"]
            .map(|name| Member::alive(peer(name, Role::Distribution), Mono::default()).view());
        let mut statuses = ["m1", "m2"].map(|name| BalancerStatus {
            balancer: name.to_owned(),
            serves_cameras: true,
            serves_viewers: true,
            offers: vec!["RTSP port 8554".to_owned()],
            certificate: Some("a".to_owned()),
            floating: Some(FloatingReport {
                address: [10, 0, 0, 3].into(),
                is_held: name == "m1",
                is_stopped: false,
            }),
            ..BalancerStatus::default()
        });
        change(&mut members, statuses.each_mut());
        let found = problems(
            &members,
            &statuses.map(|status| BalancerView {
                status,
                responding: true,
            }),
        );
        found
            .iter()
            .map(|it| format!("{} {}", it.problem, it.subject))
            .collect()
    }

    #[test]
    fn machine_in_service_needs_a_trusted_balancer_that_reports() {
        let own = Member::alive(peer("m1", Role::Ingestion), Mono::default()).view();
        for responding in [true, false] {
            let status = BalancerStatus {
                balancer: "m1".to_owned(),
                ..BalancerStatus::default()
            };
            let balancers = [BalancerView { status, responding }];
            let found = [Trust::Listed, Trust::Unlisted]
                .map(|trust| own_balancer(&own, &balancers, trust).map(|it| it.problem));
            let expected = match responding {
                true => [None, Some("machines_differ")],
                false => [Some("balancer_missing"); 2],
            };
            assert_eq!(found.each_ref().map(Option::as_deref), expected);
        }
    }

    #[test]
    fn listed_balancer_must_pass_on_client_addresses() {
        let own = Member::alive(peer("m1", Role::Ingestion), Mono::default()).view();
        let is_reported = |trust, sends| {
            let status = BalancerStatus {
                balancer: "m1".to_owned(),
                sends_client_addresses: Some(sends),
                ..BalancerStatus::default()
            };
            let responding = true;
            own_balancer(&own, &[BalancerView { status, responding }], trust).is_some()
        };
        assert!(is_reported(Trust::Listed, false));
        assert!(!is_reported(Trust::Listed, true));
        assert!(!is_reported(Trust::Unknown, false));
    }

    #[test]
    fn machine_is_untrusted_only_if_the_list_has_other_machines() {
        for (listen, balancers, expected) in [
            ("10.0.0.7", "'10.0.0.8'", Trust::Unlisted),
            ("10.0.0.7", "'10.0.0.8', '10.0.0.0/29'", Trust::Listed),
            ("10.0.0.7", "", Trust::Unknown),
            ("127.0.0.1", "'10.0.0.8'", Trust::Unknown),
            ("0.0.0.0", "'10.0.0.8'", Trust::Unknown),
        ] {
            let text = format!(
                "http.listen = '{listen}:8780'\nhttp.token = '{}'\naccess.open = false\n\
                 access.balancers = [{balancers}]\n{}",
                "0123456789abcdef".repeat(2),
                include_str!("../../../../docs/ref/agent.toml")
            );
            let config = Config::parse(&text, "agent.toml").unwrap_or_else(|it| panic!("{it}"));
            assert_eq!(trust(&config), expected, "{listen} {balancers}");
        }
    }

    #[test]
    fn exactly_one_machine_must_have_the_address() {
        assert_eq!(after(|_, _| ()), "");
        assert_eq!(
            after(|_, [m1, m2]| m2.floating = m1.floating),
            "address_conflict 10.0.0.3 (on m1 and m2)"
        );
        assert_eq!(
            after(|_, [m1, m2]| m1.floating = m2.floating),
            "address_unheld 10.0.0.3"
        );
        let with_earlier_release = after(|_, [m1, _]| {
            (m1.floating, m1.offers, m1.certificate) = Default::default();
            m1.urls.watch = Some("rtsp://10.0.0.3:8554/".to_owned());
            m1.relocation = Some(Default::default());
            m1.accepts_connections = true;
        });
        assert_eq!(with_earlier_release, "");
    }

    #[test]
    fn differences_between_balancers_are_named() {
        assert!(
            after(|_, [_, m2]| m2.floating = None)
                .starts_with("machines_differ m2 (no floating address")
        );
        assert_eq!(
            after(|_, [_, m2]| m2.certificate = None),
            "machines_differ m2 (no readable TLS certificate with a matching key)"
        );
        assert_eq!(
            after(|_, [_, m2]| m2.offers.push("RTSPS port 322".to_owned())),
            "machines_differ m1 (no RTSPS port 322)"
        );
        assert!(
            after(|_, [_, m2]| m2.certificate = Some("b".to_owned()))
                .starts_with("certificates_differ")
        );
    }

    #[test]
    fn certificate_that_is_unusable_on_every_machine_is_reported() {
        let found = after(|_, balancers| {
            for balancer in balancers {
                balancer.certificate = None;
                balancer.urls.browser = Some("https://10.0.0.3:8888/".to_owned());
            }
        });
        assert_eq!(found.matches("no readable TLS certificate").count(), 2);
        assert_eq!(found.matches("cannot restart").count(), 2);
    }

    #[test]
    fn each_node_behind_a_router_needs_its_own_port() {
        let problem = "webrtc_not_public m2 (m1 uses router:1)";
        for (second, expected) in [
            (None, problem),
            (Some("router:1"), problem),
            (Some("router:2"), ""),
        ] {
            let found = after(|members, _| {
                for (member, address) in members.iter_mut().zip([Some("router:1"), second]) {
                    let facts = member.facts.as_mut().unwrap();
                    facts.permanent = true;
                    facts.webrtc_public = Some(Vec::from_iter(address.map(str::to_owned)));
                }
            });
            assert_eq!(found, expected);
        }
    }

    #[test]
    fn mistyped_floating_address_is_a_difference_and_no_outage() {
        let found = after(|_, [m1, _]| {
            let floating = m1.floating.as_mut().unwrap();
            (floating.address, floating.is_held) = ([10, 0, 0, 30].into(), false);
        });
        assert!(
            found.starts_with("machines_differ m1 (uses the floating address 10.0.0.30, but m2"),
            "{found}"
        );
    }

    #[test]
    fn two_floating_addresses_are_a_difference_only_in_one_subnet() {
        for (second, expected) in [([127, 0, 0, 30], 2), ([192, 0, 2, 30], 0)] {
            let found = after(|_, balancers| {
                for (balancer, address) in balancers.into_iter().zip([[127, 0, 0, 3], second]) {
                    let floating = balancer.floating.as_mut().unwrap();
                    (floating.address, floating.is_held) = (address.into(), true);
                }
            });
            let advice = found.matches("`mtxfleet up --address 127.0.0.3");
            assert_eq!(advice.count(), expected, "{found}");
        }
    }

    #[test]
    fn blocked_port_counts_only_if_another_machine_has_it_open() {
        for (is_open, expected) in [
            (true, "machines_differ m2 (a firewall blocks its RTSP port)"),
            (false, ""),
        ] {
            let found = after(|_, [m1, m2]| {
                m1.reaches.insert("m2".to_owned(), false);
                m2.reaches.insert("m1".to_owned(), is_open);
            });
            assert_eq!(found, expected);
        }
    }
}
