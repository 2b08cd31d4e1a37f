//! Detects this machine's name, reachable address and cloud instance, and what the packaged
//! systemd units can access.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, ToSocketAddrs as _};
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

use anyhow::bail;
pub(crate) use mtxfleet_sys::network::has_address;
use mtxfleet_wire::InstanceId;

/// The unit from the Debian package that restarts MediaMTX at the agent's request.
const RESTART_UNIT: &str = "/usr/lib/systemd/system/mediamtx-restart.path";

/// The file in which cloud-init publishes instance data (see "Instance metadata" in its
/// documentation).
pub(crate) const INSTANCE_DATA: &str = "/run/cloud-init/instance-data.json";

/// Returns true if the systemd units of the Debian package are installed.
pub(crate) fn has_units() -> bool {
    Path::new(RESTART_UNIT).exists()
}

/// Returns true if `ProtectHome` or `PrivateTmp` hides this path from the packaged units.
pub(crate) fn is_hidden_from_units(path: &Path) -> bool {
    ["/home", "/root", "/tmp", "/var/tmp"]
        .iter()
        .any(|hidden| path.starts_with(hidden))
}

pub(crate) fn is_writable_in_units(path: &Path) -> bool {
    !(is_hidden_from_units(path) || path.starts_with("/usr") || path.starts_with("/etc"))
}

/// Returns the ID of the file system that has this path, or that would have it once it is created.
pub(crate) fn device(path: &Path) -> Option<u64> {
    path.ancestors()
        .find_map(|path| Some(path.metadata().ok()?.dev()))
}

/// Returns the host name, or a name derived from the address if the host name is unset or
/// `localhost`.
pub(crate) fn node_id(advertise: &str) -> String {
    let name = sysinfo::System::host_name()
        .ok()
        .filter(|name| !name.is_empty() && name != "localhost");
    name.unwrap_or_else(|| format!("node-{}", advertise.replace(':', "-")))
}

/// Returns the `node.instance` and `node.zone` keys that cloud-init has values for.
pub(crate) fn cloud_keys(instance_data: &Path) -> Vec<(&'static str, String)> {
    let text = std::fs::read(instance_data).unwrap_or_default();
    let known: serde_json::Value = serde_json::from_slice(&text).unwrap_or_default();
    let value = |name: &str| known["v1"][name].as_str().map(str::to_owned);
    let instance = value("instance_id").filter(|id| InstanceId::new(id.as_str()).is_ok());
    let both = [
        ("node.instance", instance),
        ("node.zone", value("availability_zone")),
    ];
    both.into_iter()
        .filter_map(|(key, value)| Some((key, value?)))
        .collect()
}

/// Returns the local address that routes to one of `seeds`, or else the machine's only reachable
/// address.
///
/// # Errors
/// Fails if the machine has no reachable address, or several.
pub(crate) fn address(seeds: &[&str]) -> anyhow::Result<IpAddr> {
    if let Some(ip) = seeds.iter().find_map(|seed| address_towards(seed)) {
        // Choosing the permanent address would not suffice, because other machines recognise this
        // one by the source address of its connections.
        anyhow::ensure!(
            !mtxfleet_sys::network::is_temporary(ip),
            "this machine connects from the temporary IPv6 address {ip}, which will expire; turn \
             off IPv6 privacy extensions in its network configuration, and reboot"
        );
        return Ok(ip);
    }
    let (v4, v6): (Vec<IpAddr>, Vec<IpAddr>) = interfaces()
        .iter()
        .map(|(_, network)| network.addr)
        .partition(IpAddr::is_ipv4);
    match if v4.is_empty() { v6 } else { v4 }[..] {
        [one] => Ok(one),
        [] => bail!(
            "this machine has no address that other machines can reach; set one with --advertise"
        ),
        ref several => {
            let several: Vec<String> = several.iter().map(ToString::to_string).collect();
            bail!(
                "this machine has several addresses; use --advertise to choose the one that \
                 other machines can reach: {choices}",
                choices = several.join(" or ")
            )
        }
    }
}

fn address_towards(seed: &str) -> Option<IpAddr> {
    mtxfleet_sys::network::address_towards(seed.to_socket_addrs().ok()?.next()?)
}

fn is_reachable(ip: &IpAddr) -> bool {
    match ip {
        IpAddr::V4(ip) => !ip.is_loopback() && !ip.is_link_local(),
        IpAddr::V6(ip) => !ip.is_loopback() && !ip.is_unicast_link_local(),
    }
}

/// Returns the IP address to listen on. This is the advertised address if the machine has it.
/// Otherwise, as behind NAT, it is the wildcard address of the same family.
pub(crate) fn listen_at(advertise: &str) -> IpAddr {
    let address = advertise.parse::<IpAddr>().ok().or_else(|| {
        (advertise, 0)
            .to_socket_addrs()
            .ok()?
            .next()
            .map(|a| a.ip())
    });
    match address {
        Some(ip) if advertise.parse::<IpAddr>().is_ok() && has_address(ip) => ip,
        Some(IpAddr::V6(_)) => Ipv6Addr::UNSPECIFIED.into(),
        _ => Ipv4Addr::UNSPECIFIED.into(),
    }
}

/// Returns the wildcard address for this machine's address family.
pub(crate) fn wildcard_address() -> IpAddr {
    match address(&[]) {
        Ok(IpAddr::V6(_)) => Ipv6Addr::UNSPECIFIED.into(),
        _ => Ipv4Addr::UNSPECIFIED.into(),
    }
}

/// Like [`address`], but prefers the address of the default route. A machine that runs containers
/// has several addresses.
pub(crate) fn default_address() -> anyhow::Result<IpAddr> {
    // These are addresses for documentation (RFC 5737, RFC 3849), which only a default route
    // covers.
    address(&["203.0.113.1:9", "[2001:db8::1]:9"])
}

/// Returns the name of each interface with its addresses, leaving out loopback and link-local ones.
pub(crate) fn interfaces() -> Vec<(String, sysinfo::IpNetwork)> {
    let networks = sysinfo::Networks::new_with_refreshed_list().ok();
    let all = networks.iter().flat_map(|networks| networks.iter());
    all.flat_map(|(name, data)| {
        data.ip_networks()
            .iter()
            .map(|network| (name.to_string_lossy().into_owned(), *network))
    })
    .filter(|(_, network)| is_reachable(&network.addr))
    .collect()
}

/// Returns each address of [`interfaces`] with its subnet.
pub(crate) fn subnets() -> impl Iterator<Item = (IpAddr, mediamtx_config::Network)> {
    interfaces()
        .into_iter()
        .filter_map(|(_, network)| Some((network.addr, network.to_string().parse().ok()?)))
}

/// Puts an IPv6 address in brackets.
pub(crate) fn url_host(host: &str) -> String {
    if host.parse::<Ipv6Addr>().is_ok() {
        format!("[{host}]")
    } else {
        host.to_owned()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn instance_and_zone_come_from_cloud_init() {
        let dir = tempfile::tempdir().expect("a directory");
        let file = dir.path().join("instance-data.json");
        assert!(cloud_keys(&file).is_empty(), "no cloud");

        for (text, known) in [
            (
                "{\"v1\": {\"instance_id\": \"i-0abc\", \"availability_zone\": \"eu-1a\"}}",
                vec!["i-0abc", "eu-1a"],
            ),
            (
                "{\"v1\": {\"instance_id\": \"no id\", \"availability_zone\": null}}",
                vec![],
            ),
            ("{", vec![]),
        ] {
            std::fs::write(&file, text).expect("written");
            assert_eq!(
                cloud_keys(&file)
                    .into_iter()
                    .map(|(_, value)| value)
                    .collect::<Vec<_>>(),
                known,
                "{text}"
            );
        }
    }

    #[test]
    fn listen_address_matches_the_advertised_address() {
        for (advertise, listen) in [
            ("127.77.0.1", "127.77.0.1"),
            ("192.0.2.1", "0.0.0.0"),
            ("2001:db8::1", "::"),
            ("localhost", "0.0.0.0"),
        ] {
            assert_eq!(listen_at(advertise).to_string(), listen, "{advertise}");
        }

        assert_eq!(
            address(&["_gossip._udp.fleet.invalid", "127.0.0.1:7946"]).expect("loopback"),
            Ipv4Addr::LOCALHOST
        );
    }
}
