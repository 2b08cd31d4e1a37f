//! Reads the `[balancer]` and `[balancer.haproxy]` sections, which describe the load balancers in
//! front of this node.

use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use mediamtx_config::Network;
use mtxfleet_config_reader::addresses::{listen_for, socket};
use mtxfleet_config_reader::section::Section;

/// The `[balancer]` and `[balancer.haproxy]` sections.
#[derive(Debug, Clone)]
pub struct Balancer {
    pub names: Vec<String>,
    pub addresses: Vec<Network>,
    pub agent_check: SocketAddr,
    pub expected_pollers: Vec<String>,
    pub quiet: Duration,
}

/// Reads both sections. `node` is the value of `node.advertise`, if it is valid.
pub fn balancer(section: &Section<'_>, node: Option<&str>) -> Balancer {
    let names = section
        .key(
            "names",
            "DNS names at which cameras and viewers reach the fleet. They are resolved every \
             minute, and a name that does not point to a load balancer is reported as [a \
             problem](../operate/runbook.md#name_astray).",
        )
        .list(&["live.example"], host_name);
    let addresses = section
        .key(
            "addresses",
            "Addresses that `names` should resolve to, if they differ from the addresses that \
             HAProxy polls from. Examples are a floating IP address or an outer load balancer.",
        )
        .list(&["10.0.0.3"], |text| text.parse::<Network>());

    let section = section.table("haproxy");
    Balancer {
        names,
        addresses,
        agent_check: section
            .key(
                "agent_check",
                "Address to listen on for HAProxy's agent checks. The default uses `[::]` if \
                 `node.advertise` is an IPv6 address.",
            )
            .text(&listen_for(node, 8790), socket),
        expected_pollers: section
            .key(
                "expected_pollers",
                "Load balancers that phase 2 of a drain waits for, each given as the first line \
                 of its `agent-send`. If empty, the drain waits for every poller that has polled \
                 three times in a row, and up to 10 s for any other.",
            )
            .list(&["lb-1/distribution_rtsp/dist-1"], poller),
        quiet: section
            .key(
                "quiet_period",
                "After all load balancers have polled, phase 2 waits until no new session has \
                 arrived for this long.",
            )
            .duration("1s", "0s"..="10m"),
    }
}

fn poller(text: &str) -> Result<String, String> {
    let wrong = "contains an empty name; use the text of agent-send, such as \
         \"lb-1/distribution_rtsp/dist-1\"";
    if text.trim().is_empty() {
        Err(wrong.to_owned())
    } else {
        Ok(text.trim().to_owned())
    }
}

fn host_name(text: &str) -> Result<String, String> {
    let is_label = |label: &str| {
        (1..64).contains(&label.len())
            && label
                .chars()
                .all(|c| c.is_ascii_alphanumeric() || "-_".contains(c))
    };
    let name = text.strip_suffix('.').unwrap_or(text);
    let fits = name.len() < 254 && name.split('.').all(is_label) && name.parse::<IpAddr>().is_err();
    if fits {
        Ok(name.to_owned())
    } else {
        Err(format!(
            "{text:?} is not a DNS name; use for example \"live.example\""
        ))
    }
}
