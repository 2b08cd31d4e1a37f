//! Asks the kernel about this machine's addresses and connections.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};

use if_addrs::IfAddr;

/// The value of the column `st` in `/proc/net/tcp`.
const ESTABLISHED: &str = "01";

/// Whether a program on this machine can receive traffic at `address`.
pub fn has_address(address: IpAddr) -> bool {
    // With `ip_nonlocal_bind`, which many guides for keepalived set, every address can be bound.
    let is_assigned = || {
        if_addrs::get_if_addrs()
            .ok()
            .is_none_or(|all| all.iter().any(|it| it.ip() == address))
    };
    UdpSocket::bind((address, 0)).is_ok()
        && (address.is_loopback() || address.is_unspecified() || is_assigned())
}

/// Returns the source address that the kernel picks for `peer`. Connecting a UDP socket sends no
/// packets.
pub fn address_towards(peer: SocketAddr) -> Option<IpAddr> {
    let any: IpAddr = if peer.is_ipv4() {
        Ipv4Addr::UNSPECIFIED.into()
    } else {
        Ipv6Addr::UNSPECIFIED.into()
    };
    let socket = UdpSocket::bind((any, 0)).ok()?;
    socket.connect(peer).ok()?;
    socket.local_addr().ok().map(|own| own.ip())
}

/// If `own` is a secondary address of this machine, returns the first one in its subnet. The
/// machine's connections come from that address.
pub fn primary_address(own: IpAddr) -> Option<IpAddr> {
    const ANY_PORT: u16 = 1;
    address_towards((own, ANY_PORT).into())
        .filter(|first| *first != own && !first.is_loopback() && has_address(own))
}

/// Whether this is one of the machine's temporary IPv6 addresses (RFC 8981).
pub fn is_temporary(address: IpAddr) -> bool {
    let table = std::fs::read_to_string("/proc/net/if_inet6").unwrap_or_default();
    let mut temporary = table.lines().filter_map(temporary_address);
    temporary.any(|it| it == address)
}

fn temporary_address(line: &str) -> Option<Ipv6Addr> {
    const IFA_F_TEMPORARY: u32 = 1;
    let mut columns = line.split_whitespace();
    let address = u128::from_str_radix(columns.next()?, 16).ok()?;
    let flags = u32::from_str_radix(columns.nth(3)?, 16).ok()?;
    (flags & IFA_F_TEMPORARY != 0).then(|| address.into())
}

/// Returns the name of the interface that has this address.
pub fn interface_with(address: IpAddr) -> Option<String> {
    let all = if_addrs::get_if_addrs().ok()?;
    Some(all.into_iter().find(|it| it.ip() == address)?.name)
}

/// Whether one of this machine's subnets contains both addresses.
pub fn share_subnet(first: IpAddr, second: IpAddr) -> bool {
    let all = if_addrs::get_if_addrs().unwrap_or_default();
    all.iter()
        .any(|it| subnet_contains(&it.addr, first) && subnet_contains(&it.addr, second))
}

/// Whether one of the subnets of `interface` contains `address`.
pub fn is_on_link(interface: &str, address: IpAddr) -> bool {
    let all = if_addrs::get_if_addrs().unwrap_or_default();
    all.iter()
        .any(|it| it.name == interface && subnet_contains(&it.addr, address))
}

fn subnet_contains(own: &IfAddr, address: IpAddr) -> bool {
    match (own, address) {
        (IfAddr::V4(own), IpAddr::V4(ip)) => ip & own.netmask == own.ip & own.netmask,
        (IfAddr::V6(own), IpAddr::V6(ip)) => ip & own.netmask == own.ip & own.netmask,
        _ => false,
    }
}

/// Whether an interface that has a carrier reaches `address` without a gateway. keepalived takes an
/// address only then. Without a carrier, some network managers also remove the interface's routes.
pub fn is_attached_to(address: IpAddr) -> bool {
    let file = match address {
        IpAddr::V4(_) => "/proc/net/route",
        IpAddr::V6(_) => "/proc/net/ipv6_route",
    };
    let (Ok(table), Ok(all)) = (std::fs::read_to_string(file), if_addrs::get_if_addrs()) else {
        return true;
    };
    // An address may have a label such as `eth0:1`.
    let working = || all.iter().filter(|it| it.is_oper_up());
    let has_carrier = |name: &str| working().any(|it| it.name.split(':').next() == Some(name));
    let mut interfaces = table.lines().filter_map(|line| direct_route(line, address));
    interfaces.any(has_carrier) || has_address(address)
}

/// Returns the interface of a line of a routing table, if that route leads directly to `address`.
fn direct_route(line: &str, address: IpAddr) -> Option<&str> {
    let hex = |text| u128::from_str_radix(text, 16).ok();
    let ipv4 = |text| Some(u32::from_be(u32::from_str_radix(text, 16).ok()?));
    let columns: Vec<&str> = line.split_whitespace().collect();
    // Default routes have an empty mask.
    match (address, &columns[..]) {
        (IpAddr::V4(ip), &[interface, network, gateway, _, _, _, _, mask, ..]) => {
            let mask = ipv4(mask).filter(|mask| *mask != 0)?;
            (hex(gateway)? == 0 && ip.to_bits() & mask == ipv4(network)?).then_some(interface)
        }
        (IpAddr::V6(ip), &[network, prefix, _, _, gateway, .., interface]) => {
            let prefix = u32::from_str_radix(prefix, 16).ok().filter(|it| *it != 0)?;
            let mask = !u128::MAX.unbounded_shr(prefix);
            (hex(gateway)? == 0 && ip.to_bits() & mask == hex(network)?).then_some(interface)
        }
        _ => None,
    }
}

/// Returns the number of packets that an interface has received.
pub fn received_packets(interface: &str) -> Option<u64> {
    let table = std::fs::read_to_string("/proc/net/dev").ok()?;
    let (_, counters) = table
        .lines()
        .filter_map(|line| line.split_once(':'))
        .find(|(name, _)| name.trim() == interface)?;
    counters.split_whitespace().nth(1)?.parse().ok()
}

#[derive(Debug)]
pub struct Connection {
    pub local: SocketAddr,
    pub peer: SocketAddr,
    /// How often the kernel has repeated the data that the peer has yet to acknowledge.
    pub retransmissions: u32,
}

/// Returns every established TCP connection.
pub fn connections() -> Vec<Connection> {
    let tables = ["/proc/net/tcp", "/proc/net/tcp6"]
        .map(|file| std::fs::read_to_string(file).unwrap_or_default());
    tables
        .iter()
        .flat_map(|table| table.lines())
        .filter_map(parse_connection)
        .collect()
}

fn parse_connection(line: &str) -> Option<Connection> {
    let columns: Vec<&str> = line.split_whitespace().collect();
    let [_, local, peer, ESTABLISHED, _, _, retransmissions, ..] = columns[..] else {
        return None;
    };
    Some(Connection {
        local: parse_address(local)?,
        peer: parse_address(peer)?,
        retransmissions: u32::from_str_radix(retransmissions, 16).ok()?,
    })
}

/// The kernel prints an address as 32-bit words in the machine's byte order.
fn parse_address(text: &str) -> Option<SocketAddr> {
    let (words, port) = text.split_once(':')?;
    let mut bytes = Vec::new();
    for start in (0..words.len()).step_by(8) {
        bytes.extend(
            u32::from_str_radix(words.get(start..start + 8)?, 16)
                .ok()?
                .to_ne_bytes(),
        );
    }
    let ip = match <[u8; 4]>::try_from(bytes) {
        Ok(v4) => IpAddr::from(v4),
        Err(v6) => IpAddr::from(<[u8; 16]>::try_from(v6).ok()?),
    };
    Some(SocketAddr::new(
        ip.to_canonical(),
        u16::from_str_radix(port, 16).ok()?,
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn temporary_address_is_recognised_by_its_flag() {
        let line = |flags| format!("fd000000000000000000000000000009 02 40 00 {flags}     eth0");
        assert_eq!(temporary_address(&line("01")), "fd00::9".parse().ok());
        assert_eq!(temporary_address(&line("80")), None);
    }

    #[test]
    #[cfg(target_endian = "little")]
    fn only_a_route_without_a_gateway_is_direct() {
        let none = "0".repeat(32);
        let (network, gateway) = (format!("fd{}", &none[2..]), format!("{}1", &none[1..]));
        let table = format!(
            "Iface Destination Gateway Flags RefCnt Use Metric Mask MTU Window IRTT\n\
             ppp0 00000000 00000000 0001 0 0 0 00000000 0 0 0\n\
             eth0 0000000A 0100A8C0 0003 0 0 0 000000FF 0 0 0\n\
             eth1 0000000A 00000000 0001 0 0 0 00FFFFFF 0 0 0\n\
             {none} 00 {none} 00 {none} ffffffff 00000001 00000000 00200200 lo\n\
             {network} 08 {none} 00 {gateway} 00000400 00000001 00000000 00000003 eth0\n\
             {network} 40 {none} 00 {none} 00000100 00000001 00000000 00000001 eth2"
        );
        let interfaces = |address: &str| {
            let direct = |line| direct_route(line, address.parse().unwrap());
            table.lines().filter_map(direct).collect::<String>()
        };
        assert_eq!(
            ["10.0.0.9", "10.0.1.9", "fd00::9", "fd01::9"].map(interfaces),
            ["eth1", "", "eth2", ""]
        );
    }

    #[test]
    #[cfg(target_endian = "little")]
    fn client_of_a_dual_stack_listener_has_its_ipv4_address() {
        for text in ["0300000A:216A", "0000000000000000FFFF00000300000A:216A"] {
            assert_eq!(parse_address(text), Some(([10, 0, 0, 3], 8554).into()));
        }
        assert_eq!(
            parse_address("000000FD000000000000000003000000:0001"),
            "[fd00::3]:1".parse().ok()
        );
    }
}
