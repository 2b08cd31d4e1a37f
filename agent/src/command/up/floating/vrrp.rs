//! Listens to the VRRP routers of a network segment (RFC 9568, and RFC 3768 for version 2).

use std::collections::BTreeSet;
use std::io::{self, Read as _};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use socket2::{Domain, InterfaceIndexOrAddress, SockFilter, Socket, Type};

use super::link::{Link, SURVEY_TIME};

const PROTOCOL: u8 = 112;
const GROUP_V4: Ipv4Addr = Ipv4Addr::new(224, 0, 0, 18);
const GROUP_V6: Ipv6Addr = Ipv6Addr::new(0xff02, 0, 0, 0, 0, 0, 0, 0x12);
const PROTOCOL_OFFSET_V4: usize = 9;
const PROTOCOL_OFFSET_V6: usize = 6;
const HEADER_BYTES_V6: usize = 40;
const MAX_PACKETS: usize = 10_000;

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Router {
    pub id: u8,
    pub sender: IpAddr,
    pub addresses: Vec<IpAddr>,
    /// Whether this machine's firewall lets the router's packets through.
    pub passes_firewall: bool,
}

pub(super) const fn group(family: IpAddr) -> IpAddr {
    match family {
        IpAddr::V4(_) => IpAddr::V4(GROUP_V4),
        IpAddr::V6(_) => IpAddr::V6(GROUP_V6),
    }
}

/// Returns the routers on other machines that use the IP version of `family`.
pub(super) async fn listen(link: &Link, family: IpAddr) -> io::Result<BTreeSet<Router>> {
    let (domain, ethernet_type, offset) = match family {
        IpAddr::V4(_) => (Domain::IPV4, libc::ETH_P_IP, PROTOCOL_OFFSET_V4),
        IpAddr::V6(_) => (Domain::IPV6, libc::ETH_P_IPV6, PROTOCOL_OFFSET_V6),
    };
    let behind_firewall = Socket::new(
        domain,
        Type::RAW.nonblocking(),
        Some(i32::from(PROTOCOL).into()),
    )?;
    match group(family) {
        IpAddr::V4(group) => behind_firewall
            .join_multicast_v4_n(&group, &InterfaceIndexOrAddress::Index(link.ifindex))?,
        IpAddr::V6(group) => behind_firewall.join_multicast_v6(&group, link.ifindex)?,
    }
    let wire = Socket::new(
        Domain::PACKET,
        Type::DGRAM.nonblocking(),
        Some(i32::from((ethernet_type as u16).to_be()).into()),
    )?;
    wire.attach_filter(&only_vrrp(link, offset))?;
    // Discard what arrived before the filter was in place.
    queued(&wire);

    tokio::time::sleep(SURVEY_TIME).await;
    let [all, passed] = [&wire, &behind_firewall].map(queued);
    // A raw IPv6 socket receives no IP header.
    let ids = passed.iter().filter_map(|packet| {
        if family.is_ipv4() {
            split(packet)?.1
        } else {
            packet
        }
        .get(1)
        .copied()
    });
    let ids = BTreeSet::from_iter(ids);
    Ok(all
        .iter()
        .filter_map(|packet| parse(packet, &ids))
        .collect())
}

/// Without this filter, video would fill the socket's buffer.
const fn only_vrrp(link: &Link, protocol_offset: usize) -> [SockFilter; 6] {
    use libc::{BPF_ABS, BPF_B, BPF_JEQ, BPF_JMP, BPF_LD, BPF_RET, SKF_AD_IFINDEX, SKF_AD_OFF};
    const SKIP_UNLESS_EQUAL: u16 = (BPF_JMP | BPF_JEQ) as u16;
    [
        SockFilter::new(
            (BPF_LD | BPF_ABS) as u16,
            0,
            0,
            (SKF_AD_OFF + SKF_AD_IFINDEX) as u32,
        ),
        SockFilter::new(SKIP_UNLESS_EQUAL, 0, 3, link.ifindex),
        SockFilter::new(
            (BPF_LD | BPF_B | BPF_ABS) as u16,
            0,
            0,
            protocol_offset as u32,
        ),
        SockFilter::new(SKIP_UNLESS_EQUAL, 0, 1, PROTOCOL as u32),
        SockFilter::new(BPF_RET as u16, 0, 0, u32::MAX),
        SockFilter::new(BPF_RET as u16, 0, 0, 0),
    ]
}

fn queued(mut socket: &Socket) -> Vec<Vec<u8>> {
    let mut buffer = [0; 1_500];
    let next = || {
        socket
            .read(&mut buffer)
            .ok()
            .map(|length| buffer[..length].to_vec())
    };
    std::iter::from_fn(next).take(MAX_PACKETS).collect()
}

/// Returns the sender and the payload of an IP packet.
fn split(packet: &[u8]) -> Option<(IpAddr, &[u8])> {
    match packet.first()? >> 4 {
        4 => Some((
            ip(packet.get(12..16)?)?,
            packet.get(usize::from(packet[0] & 15) * 4..)?,
        )),
        _ => Some((ip(packet.get(8..24)?)?, packet.get(HEADER_BYTES_V6..)?)),
    }
}

fn parse(packet: &[u8], passing_ids: &BTreeSet<u8>) -> Option<Router> {
    let (sender, payload) = split(packet)?;
    let (&[_, id, _, count, ..], addresses) = payload.split_first_chunk::<8>()?;
    let addresses = addresses.chunks_exact(if sender.is_ipv4() { 4 } else { 16 });
    Some(Router {
        id,
        sender,
        addresses: addresses.take(count.into()).filter_map(ip).collect(),
        passes_firewall: passing_ids.contains(&id),
    })
}

fn ip(bytes: &[u8]) -> Option<IpAddr> {
    let v4 = <[u8; 4]>::try_from(bytes).map(IpAddr::from);
    v4.or(<[u8; 16]>::try_from(bytes).map(IpAddr::from)).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn password_of_version_2_is_no_address_and_short_packets_are_ignored() {
        let header = [
            0x45, 0, 0, 40, 0, 0, 0, 0, 255, PROTOCOL, 0, 0, 10, 0, 0, 2, 224, 0, 0, 18,
        ];
        let packet = [
            &header[..],
            &[0x21, 51, 100, 1, 1, 1, 0, 0, 10, 0, 0, 1],
            b"password",
        ]
        .concat();
        let router = Router {
            id: 51,
            sender: [10, 0, 0, 2].into(),
            addresses: vec![[10, 0, 0, 1].into()],
            passes_firewall: false,
        };
        assert_eq!(parse(&packet, &[7].into()), Some(router));
        assert!((0..28).all(|length| parse(&packet[..length], &[].into()).is_none()));
    }
}
