//! Detects a node that advertises an address in one IP family (IPv4 or IPv6) but listens in the
//! other, so that peers cannot reach it.

use std::net::{IpAddr, SocketAddr};

use super::Config;

impl Config {
    /// Returns a warning for each mismatch. `gossip` is the resolved gossip address, if the node
    /// advertises a host name that has been looked up.
    pub fn mixed_families(&self, gossip: Option<IpAddr>) -> Vec<String> {
        let gossip = gossip.or_else(|| host(&self.gossip.advertise));
        let http = self
            .http
            .advertise
            .host_str()
            .and_then(|host| host.trim_matches(['[', ']']).parse().ok());
        let pairs = [
            ("gossip.listen", self.gossip.listen, gossip),
            ("http.listen", self.http.listen, http),
            (
                "balancer.haproxy.agent_check",
                self.balancer.agent_check,
                host(&self.node.advertise),
            ),
        ];

        // A loopback listener is not meant for other machines.
        let advertised = pairs
            .into_iter()
            .filter(|(_, listen, _)| !listen.ip().is_loopback());
        let mixed = advertised.filter_map(|(key, listen, advertised)| {
            advertised
                .filter(|advertised| !reaches(*advertised, listen.ip()))
                .map(|advertised| (key, listen, advertised))
        });
        let mut found: Vec<String> = mixed
            .map(|(key, listen, advertised)| {
                format!(
                    "{key} is {listen}, but the node advertises {advertised}; change the listen \
                     address to \"[::]:{port}\" to accept both IPv4 and IPv6",
                    port = listen.port()
                )
            })
            .collect();

        let seeds = self.gossip.seeds.iter().filter_map(|seed| host(seed));
        let other = gossip.and_then(|own| {
            seeds
                .into_iter()
                .find(|seed| seed.is_ipv4() != own.is_ipv4())
        });
        found.extend(other.map(|seed| {
            format!(
                "{seed} in gossip.seeds is not in the same IP family (IPv4 or IPv6) as this \
                 node's address"
            )
        }));
        found
    }
}

/// Returns true if a listener on `listen` accepts connections to `advertised`. On Linux, `[::]`
/// accepts both families.
fn reaches(advertised: IpAddr, listen: IpAddr) -> bool {
    advertised.is_ipv4() == listen.is_ipv4() || listen.is_unspecified() && listen.is_ipv6()
}

/// Parses an IP address with or without a port. Returns `None` for a host name.
fn host(text: &str) -> Option<IpAddr> {
    text.parse()
        .ok()
        .or_else(|| text.parse::<SocketAddr>().ok().map(|address| address.ip()))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn mixed(advertise: &str, more: &str) -> Vec<String> {
        let text = format!(
            "[node]\nid = \"a\"\nrole = \"ingestion\"\nadvertise = \"{advertise}\"\n[cluster]\n\
             name = \"a\"\nkey = \"{}\"\n{more}",
            "0f".repeat(32)
        );
        Config::parse(&text, "agent.toml")
            .expect("good")
            .mixed_families(None)
    }

    #[test]
    fn only_mismatched_address_families_produce_warnings() {
        assert_eq!(mixed("10.0.0.7", ""), [] as [&str; 0]);
        assert_eq!(
            mixed("2001:db8::7", "[http]\nlisten = \"[::]:8780\""),
            [] as [&str; 0]
        );
        assert_eq!(
            mixed("node-7.example", ""),
            [] as [&str; 0],
            "the host name has not been resolved"
        );

        let listens = mixed("2001:db8::7", "[gossip]\nlisten = \"0.0.0.0:7946\"");
        assert_eq!(listens.len(), 1);
        assert!(
            listens[0].starts_with("gossip.listen is 0.0.0.0:7946"),
            "{listens:?}"
        );
        assert_eq!(
            mixed("10.0.0.7", "[gossip]\nseeds = [\"[2001:db8::8]:7946\"]").len(),
            1
        );
    }
}
