//! IP networks for access rules, in MediaMTX's notation: either CIDR, such as `10.1.0.0/16`, or a
//! single address.

use std::net::IpAddr;
use std::str::FromStr;

use ipnet::IpNet;

/// An IP network. An IPv4-mapped IPv6 address such as `::ffff:10.0.0.1` is treated as its IPv4
/// address.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Network(IpNet);

impl Network {
    /// Returns the two networks that contain every address.
    pub fn all() -> [Self; 2] {
        ["0.0.0.0/0", "::/0"].map(|text| text.parse().expect("a valid network"))
    }

    pub fn loopback() -> [Self; 2] {
        ["127.0.0.0/8", "::1"].map(|text| text.parse().expect("a valid network"))
    }

    pub fn is_loopback(&self) -> bool {
        Self::loopback()
            .iter()
            .any(|loopback| loopback.0.contains(&self.0))
    }

    pub fn is_single_address(&self) -> bool {
        self.0.prefix_len() == self.0.max_prefix_len()
    }

    /// Whether a rule with these networks admits practically any client. That includes the global
    /// IPv6 addresses, and the large parts that remain of `0.0.0.0/0` without a few addresses.
    pub fn admit_anyone(networks: &[Self]) -> bool {
        networks.is_empty() || networks.iter().any(|network| network.0.prefix_len() <= 3)
    }

    /// Returns the addresses that are in both lists.
    pub fn intersect(first: &[Self], second: &[Self]) -> Vec<Self> {
        let is_within =
            |list: &[Self], inner: &Self| list.iter().any(|outer| outer.0.contains(&inner.0));
        let shared = first
            .iter()
            .chain(second)
            .filter(|network| is_within(first, network) && is_within(second, network));
        Self::merge(shared.copied())
    }

    /// Returns the addresses of `networks` that are not in `holes`.
    pub fn subtract(networks: &[Self], holes: &[Self]) -> Vec<Self> {
        holes.iter().fold(networks.to_vec(), |networks, hole| {
            networks
                .iter()
                .flat_map(|network| network.without(hole))
                .collect()
        })
    }

    /// Sorts networks, and drops those that another one contains.
    pub fn merge(networks: impl IntoIterator<Item = Self>) -> Vec<Self> {
        let mut networks = Vec::from_iter(networks);
        networks.sort_by_key(|network| network.0);
        networks.dedup_by(|next, kept| kept.0.contains(&next.0));
        networks
    }

    pub fn contains(&self, address: IpAddr) -> bool {
        self.0.contains(&address.to_canonical())
    }

    /// Returns the smallest set of networks that covers this network except for `hole`.
    fn without(&self, hole: &Self) -> Vec<Self> {
        if hole.0.contains(&self.0) {
            return Vec::new();
        }
        if !self.0.contains(&hole.0) {
            return vec![*self];
        }

        let halves = self
            .0
            .subnets(self.0.prefix_len() + 1)
            .into_iter()
            .flatten();
        halves.flat_map(|half| Self(half).without(hole)).collect()
    }
}

impl From<IpAddr> for Network {
    fn from(address: IpAddr) -> Self {
        Self(address.to_canonical().into())
    }
}

impl FromStr for Network {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let network = || match text.split_once('/') {
            None => text.parse::<IpAddr>().ok().map(Self::from),
            Some((address, prefix)) => {
                // Reject IPv4-mapped addresses here, because their prefix length would refer to the
                // IPv6 form.
                let address = address
                    .parse()
                    .ok()
                    .filter(|address: &IpAddr| *address == address.to_canonical())?;
                Some(Self(
                    IpNet::new(address, prefix.parse().ok()?).ok()?.trunc(),
                ))
            }
        };

        network().ok_or_else(|| {
            format!(
                "{text:?} is not a valid network; use CIDR notation such as \"10.1.0.0/16\", or \
                 a single address"
            )
        })
    }
}

impl std::fmt::Display for Network {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.0.fmt(f)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn network(text: &str) -> Network {
        text.parse().unwrap()
    }

    fn without(text: &str, hole: &str) -> Vec<String> {
        network(text)
            .without(&network(hole))
            .iter()
            .map(ToString::to_string)
            .collect()
    }

    #[test]
    fn network_contains_exactly_its_addresses() {
        let inside = |text: &str, address: &str| network(text).contains(address.parse().unwrap());
        assert!(inside("10.1.0.0/16", "10.1.255.255") && !inside("10.1.0.0/16", "10.2.0.0"));
        assert!(inside("0.0.0.0/0", "203.0.113.7") && !inside("0.0.0.0/0", "fd00::1"));
        assert!(inside("10.1.2.3", "::ffff:10.1.2.3") && !inside("10.1.2.3", "10.1.2.4"));
        assert!(
            inside("fd00::/8", "fd12::1")
                && inside("::/0", "fe80::1")
                && !inside("fd00::/8", "fe80::1")
        );

        for wrong in [
            "",
            "10.0.0.0/33",
            "10.0.0/8",
            "fd00::/129",
            "::ffff:10.0.0.0/8",
            "10.0.0.1/-1",
            "host",
        ] {
            assert!(wrong.parse::<Network>().is_err(), "{wrong}");
        }
    }

    #[test]
    fn subtracting_a_network_removes_only_its_addresses() {
        assert_eq!(
            without("10.0.0.0/30", "10.0.0.1"),
            ["10.0.0.0/32", "10.0.0.2/31"]
        );
        assert_eq!(without("10.0.0.0/8", "10.0.0.3").len(), 24);
        assert_eq!(without("10.0.0.0/8", "192.168.0.0/16"), ["10.0.0.0/8"]);
        assert_eq!(without("10.0.0.0/8", "fd00::1"), ["10.0.0.0/8"]);
        assert!(without("10.0.0.3", "10.0.0.0/24").is_empty());
        assert_eq!(without("::/0", "8000::/1"), ["::/1"]);
    }
}
