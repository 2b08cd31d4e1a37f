//! Reports recordings and the control API if anonymous clients can use them from the network.

use mediamtx_config::{Action, Network};
use mtxfleet_config::Config;
use mtxfleet_node::problems::kinds;
use mtxfleet_wire::ProblemReport;

pub fn problems(config: &Config) -> Vec<ProblemReport> {
    let applications = &config.applications;
    let may_play = config
        .access
        .iter()
        .flat_map(|access| access.anonymous_networks(Action::Playback));
    let checks = [
        (
            &kinds::RECORDINGS_OPEN,
            may_play.collect(),
            [Some(config.http.listen), applications.playback_listen],
        ),
        (
            &kinds::API_OPEN,
            applications.anonymous_api.clone(),
            [applications.api_listen, None],
        ),
    ];

    // A single address is an application that the operator has chosen.
    let is_wide = |network: &Network| !network.is_loopback() && !network.is_single_address();
    checks
        .into_iter()
        .filter(|(_, networks, ports): &(_, Vec<Network>, _)| {
            networks.iter().any(is_wide)
                && ports.iter().flatten().any(|port| !port.ip().is_loopback())
        })
        .map(|(kind, ..)| kind.found(&config.node.id, ""))
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_access_from_a_whole_network_is_reported() {
        let api = |host, network| {
            format!(
                "applications = {{ api_listen = '{host}:9997', anonymous_api = ['{network}'] }}"
            )
        };
        let anonymous = |keys| format!("access = {{ balancers = [], user = [{{ {keys} }}] }}");
        for (settings, expected) in [
            (api("0.0.0.0", "10.0.0.0/8"), "api_open"),
            (api("0.0.0.0", "10.0.0.9"), ""),
            (api("127.0.0.1", "0.0.0.0/0"), ""),
            (anonymous("recordings = ['gate']"), "recordings_open"),
            (
                anonymous("recordings = ['*'], networks = ['127.0.0.0/8']"),
                "",
            ),
            (anonymous("watch = ['*']"), ""),
        ] {
            let text = format!(
                "node = {{ id = 'i', role = 'ingestion', advertise = '10.0.0.7' }}\n\
                 cluster = {{ name = 'a', key = '{}' }}\nhttp.listen = '10.0.0.7:8780'\n{settings}",
                "0f".repeat(32)
            );
            let found = problems(&Config::parse(&text, "agent.toml").unwrap());
            assert_eq!(
                String::from_iter(found.into_iter().map(|report| report.problem)),
                expected,
                "{settings}"
            );
        }
    }
}
