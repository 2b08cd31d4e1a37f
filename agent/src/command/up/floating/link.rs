//! Asks the kernel on which interface an address belongs, and whether another host has it.

use std::cmp::Reverse;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use anyhow::{Context as _, ensure};
use mtxfleet_sys::program;
use serde::Deserialize;
use serde::de::DeserializeOwned;
use socket2::{Domain, Socket, Type};

use crate::command::up::services::output;

/// The kernel asks for an address three times, and a VRRP router advertises three times.
pub(super) const SURVEY_TIME: Duration = Duration::from_millis(3_200);
const DISCARD_PORT: u16 = 9;

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(crate) struct Link {
    pub ifindex: u32,
    pub ifname: String,
    flags: Vec<String>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Route {
    dst: String,
    dev: String,
    gateway: Option<IpAddr>,
    metric: u32,
    flags: Vec<String>,
}

#[derive(Deserialize)]
struct Neighbour {
    lladdr: Option<String>,
}

impl Link {
    /// Finds the Ethernet segment of `address`.
    pub(crate) async fn find(address: IpAddr) -> anyhow::Result<Self> {
        let family = if address.is_ipv4() { "-4" } else { "-6" };
        let routes = ip(&[family, "route", "show", "match", &address.to_string()]).await?;
        choose(address, &routes, ip(&["link", "show"]).await?)
    }

    /// Returns the hardware address of the host that answers for `address`. Like a probe of
    /// RFC 5227, the kernel's ARP or neighbour requests make no claim to that address.
    pub(super) async fn probe(&self, address: IpAddr) -> anyhow::Result<Option<String>> {
        let neighbours = async |verb| {
            ip::<Neighbour>(&[
                "neighbour",
                verb,
                "to",
                &address.to_string(),
                "dev",
                &self.ifname,
            ])
            .await
        };
        neighbours("flush").await?;

        let target = SocketAddr::new(address, DISCARD_PORT);
        let socket = Socket::new(Domain::for_address(target), Type::DGRAM, None)?;
        socket.bind_device(Some(self.ifname.as_bytes()))?;
        socket.send_to(&[], &target.into()).with_context(|| {
            format!("cannot check that {address} is free; allow outgoing UDP to {target}")
        })?;
        tokio::time::sleep(SURVEY_TIME).await;
        Ok(neighbours("show")
            .await?
            .into_iter()
            .find_map(|it| it.lladdr))
    }
}

/// `routes` are those that cover the address. A VPN or an unused bridge may have one too.
fn choose(address: IpAddr, routes: &[Route], mut links: Vec<Link>) -> anyhow::Result<Link> {
    ensure!(
        routes.iter().all(|route| route.gateway != Some(address)),
        "{address} is this machine's gateway; choose a free address"
    );
    let has = |flags: &[String], flag| flags.iter().any(|it| it == flag);
    links.retain(|link| has(&link.flags, "BROADCAST") && !has(&link.flags, "NOARP"));

    let direct = routes
        .iter()
        .filter(|route| route.gateway.is_none())
        .filter_map(|route| {
            let prefix: u32 = route.dst.split_once('/')?.1.parse().ok()?;
            let index = links.iter().position(|link| link.ifname == route.dev)?;
            Some((
                has(&route.flags, "linkdown"),
                Reverse(prefix),
                route.metric,
                index,
            ))
        });
    let (_, Reverse(prefix), _, index) = direct.min().with_context(|| {
        format!("{address} is not in any network of this machine that supports VRRP")
    })?;
    if let IpAddr::V4(address) = address {
        let hosts = u32::MAX.unbounded_shr(prefix);
        ensure!(
            ![0, hosts].contains(&(address.to_bits() & hosts)),
            "{address} is the address of a network or its broadcast address; choose a free address"
        );
    }
    Ok(links.swap_remove(index))
}

async fn ip<T: DeserializeOwned>(arguments: &[&str]) -> anyhow::Result<Vec<T>> {
    let program =
        program::find("ip").context("a floating address needs `ip`; run `apt install iproute2`")?;
    let text = output(
        &program.to_string_lossy(),
        &[&["-json"], arguments].concat(),
    )
    .await?;
    Ok(if text.is_empty() {
        Vec::new()
    } else {
        serde_json::from_str(&text)?
    })
}

#[cfg(test)]
mod tests {
    use serde_json::{from_value, json};

    use super::*;

    #[test]
    fn address_goes_to_the_working_ethernet_with_the_best_route() {
        let routes: Vec<Route> = from_value(json!([
            {"dst": "default", "dev": "eth0", "gateway": "10.0.0.1"},
            {"dst": "10.0.0.0/25", "dev": "wg0"},
            {"dst": "10.0.0.0/24", "dev": "unused0", "flags": ["linkdown"]},
            {"dst": "10.0.0.0/8", "dev": "docker0"},
            {"dst": "10.0.0.0/24", "dev": "wlan0", "metric": 600},
            {"dst": "10.0.0.0/24", "dev": "eth0", "metric": 100},
        ]))
        .unwrap();
        let interface = |host, routes| {
            let link = |name: &str| Link {
                ifindex: 0,
                ifname: name.to_owned(),
                flags: vec![if name == "wg0" { "NOARP" } else { "BROADCAST" }.to_owned()],
            };
            let links = ["wg0", "unused0", "docker0", "wlan0", "eth0"].map(link);
            choose([10, 0, 0, host].into(), routes, links.into())
                .ok()
                .map(|link| link.ifname)
        };
        assert_eq!(interface(3, &routes).as_deref(), Some("eth0"));
        assert_eq!(interface(3, &routes[..2]), None);
        assert_eq!(
            [0, 1, 255].map(|host| interface(host, &routes)),
            [None, None, None]
        );
    }
}
