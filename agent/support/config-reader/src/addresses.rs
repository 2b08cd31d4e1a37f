//! Where something is: paths, hosts, addresses.

use std::net::{Ipv6Addr, SocketAddr};
use std::path::PathBuf;

use url::Url;

/// # Errors
/// What to write instead.
pub fn path(text: &str) -> Result<PathBuf, String> {
    if text.is_empty() { Err("must not be empty; write the path of a folder".to_owned()) } else { Ok(text.into()) }
}

/// An IP address (IPv6 without brackets) or a DNS name.
pub fn host(text: &str) -> Result<String, String> {
    let name = |c: char| c.is_ascii_alphanumeric() || "-_.".contains(c);
    let is_name = !text.is_empty() && text.len() < 254 && text.chars().all(name);
    match text.parse::<std::net::IpAddr>() {
        Ok(ip) if ip.is_unspecified() => {
            Err(format!("{text:?} is no address that others can reach; write this node's own"))
        }
        Ok(_) => Ok(text.to_owned()),
        Err(_) if is_name => Ok(text.to_owned()),
        Err(_) => Err(format!("{text:?} is neither an IP address nor a name; write it without scheme and port")),
    }
}

/// `host:port`, with the brackets that IPv6 needs.
pub fn host_port(host: &str, port: u16) -> String {
    if host.contains(':') { format!("[{host}]:{port}") } else { format!("{host}:{port}") }
}

/// `host:port`, checked.
pub fn is_host_port(text: &str) -> Result<String, String> {
    let split = text.rsplit_once(':').filter(|(_, port)| port.parse::<u16>().is_ok_and(|port| port > 0));
    let fits = split.is_some_and(|(name, _)| host(name.trim_start_matches('[').trim_end_matches(']')).is_ok());
    if fits {
        Ok(text.to_owned())
    } else {
        Err(format!("{text:?} is no host:port; write for example \"127.0.0.1:8554\""))
    }
}

/// Every address of this machine, of the family in which others are told of it (`advertise`).
pub fn listen_for(advertise: Option<&str>, port: u16) -> String {
    let is_ipv6 = advertise.is_some_and(|advertise| advertise.parse::<Ipv6Addr>().is_ok());
    format!("{}:{port}", if is_ipv6 { "[::]" } else { "0.0.0.0" })
}

/// An IP address and a port to listen on.
///
/// # Errors
/// What to write instead.
pub fn socket(text: &str) -> Result<SocketAddr, String> {
    text.parse().map_err(|_| {
        format!("{text:?} is no IP address with a port; write IP:PORT, or [IPV6]:PORT (a name cannot be listened on)")
    })
}

pub fn http_url(text: &str) -> Result<Url, String> {
    let wrong = || format!("{text:?} is no HTTP address; write http://HOST:PORT, or https://");
    let url = Url::parse(text).map_err(|_| wrong())?;
    let fits = matches!(url.scheme(), "http" | "https") && url.host().is_some();
    if fits { Ok(url) } else { Err(wrong()) }
}
