//! Parsers for paths, host names, socket addresses and URLs in a configuration. Each error message
//! says what is expected.

use std::net::{Ipv6Addr, SocketAddr};
use std::path::PathBuf;

use url::Url;

/// Parses a file system path.
///
/// # Errors
///
/// Fails if the path is empty.
pub fn path(text: &str) -> Result<PathBuf, String> {
    if text.is_empty() {
        Err("must not be empty; expected a path".to_owned())
    } else {
        Ok(text.into())
    }
}

/// Parses an IP address (IPv6 without brackets) or a DNS name.
pub fn host(text: &str) -> Result<String, String> {
    let name = |c: char| c.is_ascii_alphanumeric() || "-_.".contains(c);
    let is_name = !text.is_empty() && text.len() < 254 && text.chars().all(name);
    match text.parse::<std::net::IpAddr>() {
        Ok(ip) if ip.is_unspecified() => Err(format!(
            "{text:?} is not an address that other machines can reach; use this node's own address"
        )),
        Ok(_) => Ok(text.to_owned()),
        Err(_) if is_name => Ok(text.to_owned()),
        Err(_) => Err(format!(
            "{text:?} is not an IP address or host name; omit any scheme and port"
        )),
    }
}

/// Formats `host:port`, adding brackets around an IPv6 address.
pub fn host_port(host: &str, port: u16) -> String {
    if host.contains(':') {
        format!("[{host}]:{port}")
    } else {
        format!("{host}:{port}")
    }
}

/// Validates a `host:port` string.
pub fn is_host_port(text: &str) -> Result<String, String> {
    let split = text
        .rsplit_once(':')
        .filter(|(_, port)| port.parse::<u16>().is_ok_and(|port| port > 0));
    let fits = split
        .is_some_and(|(name, _)| host(name.trim_start_matches('[').trim_end_matches(']')).is_ok());
    if fits {
        Ok(text.to_owned())
    } else {
        Err(format!(
            "{text:?} is not a host:port address; use for example \"127.0.0.1:8554\""
        ))
    }
}

/// Returns the wildcard listen address in the same IP family as `advertise`.
pub fn listen_for(advertise: Option<&str>, port: u16) -> String {
    let is_ipv6 = advertise.is_some_and(|advertise| advertise.parse::<Ipv6Addr>().is_ok());
    format!("{}:{port}", if is_ipv6 { "[::]" } else { "0.0.0.0" })
}

/// Parses an IP address and port to listen on.
///
/// # Errors
/// Fails on anything else, including a host name.
pub fn socket(text: &str) -> Result<SocketAddr, String> {
    text.parse().map_err(|_| {
        format!("{text:?} is not a listen address; use IP:PORT or [IPV6]:PORT, not a host name")
    })
}

pub fn http_url(text: &str) -> Result<Url, String> {
    let wrong =
        || format!("{text:?} is not an HTTP URL; use http://HOST:PORT or https://HOST:PORT");
    let url = Url::parse(text).map_err(|_| wrong())?;
    let fits = matches!(url.scheme(), "http" | "https") && url.host().is_some();
    if fits { Ok(url) } else { Err(wrong()) }
}
