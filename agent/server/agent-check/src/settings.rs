//! `[balancer]`, and `[balancer.haproxy]`.

use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use mediamtx_config::Network;
use mtxfleet_config_reader::addresses::{listen_for, socket};
use mtxfleet_config_reader::section::Section;

/// `[balancer]`, and `[balancer.haproxy]`.
#[derive(Debug, Clone)]
pub struct Balancer {
    pub names: Vec<String>,
    pub addresses: Vec<Network>,
    pub agent_check: SocketAddr,
    pub expected_pollers: Vec<String>,
    pub quiet: Duration,
}

/// `node`: `node.advertise`, where that is good.
pub fn balancer(section: &Section<'_>, node: Option<&str>) -> Balancer {
    let names = section
        .key(
            "names",
            "Under which cameras and viewers reach the fleet. Looked up each minute: one that leads to no load \
             balancer is [a problem](../guide/runbook.md#name_astray).",
        )
        .list(&["live.example"], host_name);
    let addresses = section
        .key(
            "addresses",
            "Where `names` are to lead, if not to where HAProxy asks the agents from: an address that moves \
             between two balancers, or an outer one.",
        )
        .list(&["10.0.0.3"], |text| text.parse::<Network>());
    let section = section.table("haproxy");
    Balancer {
        names,
        addresses,
        agent_check: section
            .key("agent_check", "Where HAProxy's agent checks are answered; `[::]` as for gossip.")
            .text(&listen_for(node, 8790), socket),
        expected_pollers: section
            .key(
                "expected_pollers",
                "First lines of `agent-send`: phase 2 of a drain waits for each to ask again. With none it waits for \
                 those that asked three times in a row, and 10 s for whoever connected.",
            )
            .list(&["lb-1/distribution_rtsp/dist-1"], poller),
        quiet: section.key("quiet", "And then until no new session has come for so long.").duration("1s", "0s"..="10m"),
    }
}

fn poller(text: &str) -> Result<String, String> {
    let wrong = "holds an empty name; write what agent-send says, such as \"lb-1/distribution_rtsp/dist-1\"";
    if text.trim().is_empty() { Err(wrong.to_owned()) } else { Ok(text.trim().to_owned()) }
}

fn host_name(text: &str) -> Result<String, String> {
    let is_label = |label: &str| {
        (1..64).contains(&label.len()) && label.chars().all(|c| c.is_ascii_alphanumeric() || "-_".contains(c))
    };
    let name = text.strip_suffix('.').unwrap_or(text);
    let fits = name.len() < 254 && name.split('.').all(is_label) && name.parse::<IpAddr>().is_err();
    if fits { Ok(name.to_owned()) } else { Err(format!("{text:?} is no name; write for example \"live.example\"")) }
}
