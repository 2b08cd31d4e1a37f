//! Finds out what an old server's file does not show: its variables, and who can reach its ports.

use std::net::IpAddr;
use std::path::Path;

use mtxfleet_import::mediamtx::listeners::{self, Listener};
use mtxfleet_import::mediamtx::surroundings::{PublishedPort, Surroundings};

use super::previous::Previous;
use crate::command::init::host;

#[derive(Debug, clap::Args)]
pub(crate) struct OpenPorts {
    /// A port of the old server's container that other machines may use, although it is not known
    /// to be published. Can be repeated.
    #[arg(long, value_name = "PORT", requires = "file")]
    open_port: Vec<u16>,
}

/// Describes the server that runs with `file`. If none does, the variables are those of this
/// command.
pub(crate) async fn inspect(
    file: &Path,
    node_address: Option<IpAddr>,
    open: &OpenPorts,
) -> anyhow::Result<Surroundings> {
    let mut surroundings = Surroundings {
        subnets: host::subnets().map(|(_, subnet)| subnet).collect(),
        node_address,
        ..Surroundings::default()
    };
    let Some(previous) = Previous::find(file)? else {
        surroundings.variables = std::env::vars_os()
            .filter_map(|(name, value)| name.into_string().ok().zip(value.into_string().ok()))
            .collect();
        return Ok(surroundings);
    };

    if previous.process.has_own_network() {
        let listed = previous.ask_engine(&["port"]).await.unwrap_or_default();
        let opened = open.open_port.iter().flat_map(|&port| {
            [false, true].map(|is_udp| PublishedPort {
                inside: port,
                is_udp,
                outside: Listener { ip: None, port },
            })
        });
        surroundings.published = Some(
            listed
                .lines()
                .filter_map(published_port)
                .chain(opened)
                .collect(),
        );
    }
    surroundings.variables = previous.process.environment;
    Ok(surroundings)
}

/// Parses a line of `docker port`.
fn published_port(line: &str) -> Option<PublishedPort> {
    let (inside, outside) = line.split_once(" -> ")?;
    let (port, protocol) = inside.split_once('/')?;
    Some(PublishedPort {
        inside: port.parse().ok()?,
        is_udp: protocol == "udp",
        outside: listeners::parse(outside)?,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn mapping_keeps_its_host_port_and_protocol() {
        let read = |line| {
            published_port(line).map(|port| (port.inside, port.is_udp, port.outside.to_string()))
        };
        assert_eq!(
            read("8888/tcp -> 127.0.0.1:80"),
            Some((8888, false, "127.0.0.1:80".to_owned()))
        );
        assert_eq!(
            read("8890/udp -> [::]:8890"),
            Some((8890, true, "0.0.0.0:8890".to_owned()))
        );
        assert_eq!(read("Error: No such container"), None);
    }
}
