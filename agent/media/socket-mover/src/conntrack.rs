//! Removes a connection from the kernel's connection tracking.
//!
//! If a connection returns to a machine that it has left, the old entry expects old sequence
//! numbers. A stateful firewall would then drop its packets as invalid.

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::LazyLock;

use socket2::{Socket, Type};

// From `linux/netfilter/nfnetlink_conntrack.h`.
const CT_DELETE: u16 = 0x0102;
const NESTED: u16 = 0x8000;
const TUPLE_ORIG: u16 = NESTED | 1;
const TUPLE_IP: u16 = NESTED | 1;
const TUPLE_PROTO: u16 = NESTED | 2;
const IP_V4_SRC: u16 = 1;
const IP_V6_SRC: u16 = 3;
const PROTO_NUM: u16 = 1;
const PROTO_SRC_PORT: u16 = 2;
const PROTO_DST_PORT: u16 = 3;

const HEADER_BYTES: usize = 20;

/// Errors are ignored, because usually there is no entry, and often no connection tracking.
pub(crate) fn forget(client: SocketAddr, server: SocketAddr) {
    static NETLINK: LazyLock<io::Result<Socket>> = LazyLock::new(|| {
        Socket::new(
            libc::AF_NETLINK.into(),
            Type::RAW.nonblocking(),
            Some(libc::NETLINK_NETFILTER.into()),
        )
    });

    if let Ok(netlink) = &*NETLINK {
        _ = netlink.send(&request(client, server));
        _ = netlink.recv(&mut []);
    }
}

fn request(client: SocketAddr, server: SocketAddr) -> Vec<u8> {
    let (family, source) = if client.is_ipv4() {
        (libc::AF_INET, IP_V4_SRC)
    } else {
        (libc::AF_INET6, IP_V6_SRC)
    };
    let octets = |address: SocketAddr| match address.ip() {
        IpAddr::V4(ip) => ip.octets().to_vec(),
        IpAddr::V6(ip) => ip.octets().to_vec(),
    };

    let addresses = [
        attribute(source, &octets(client)),
        attribute(source + 1, &octets(server)),
    ];
    let ports = [
        attribute(PROTO_NUM, &[libc::IPPROTO_TCP as u8]),
        attribute(PROTO_SRC_PORT, &client.port().to_be_bytes()),
        attribute(PROTO_DST_PORT, &server.port().to_be_bytes()),
    ];
    let parts = [
        attribute(TUPLE_IP, &addresses.concat()),
        attribute(TUPLE_PROTO, &ports.concat()),
    ];
    let tuple = attribute(TUPLE_ORIG, &parts.concat());

    [
        &((HEADER_BYTES + tuple.len()) as u32).to_ne_bytes()[..],
        &CT_DELETE.to_ne_bytes(),
        &(libc::NLM_F_REQUEST as u16).to_ne_bytes(),
        &[0; 8],
        &[family as u8, 0, 0, 0],
        &tuple,
    ]
    .concat()
}

fn attribute(kind: u16, value: &[u8]) -> Vec<u8> {
    let mut bytes = [
        &(4 + value.len() as u16).to_ne_bytes(),
        &kind.to_ne_bytes(),
        value,
    ]
    .concat();
    bytes.resize(bytes.len().next_multiple_of(4), 0);
    bytes
}
