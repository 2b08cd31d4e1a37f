//! The facts about an old server that its file does not show.

use std::net::IpAddr;

use mediamtx_config::Network;

use super::listeners::{Listener, Listeners};

#[derive(Debug, Default)]
pub struct Surroundings {
    /// The server's environment variables.
    pub variables: Vec<(String, String)>,
    /// The subnets of this machine's addresses.
    pub subnets: Vec<Network>,
    /// The address on which the fleet's nodes listen. `None` if they may be anywhere.
    pub node_address: Option<IpAddr>,
    /// If the server has a network of its own, the ports that are known to lead into it.
    pub published: Option<Vec<PublishedPort>>,
    /// The ports that this machine took over from the server, which no longer runs.
    pub taken_over: Option<Listeners>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PublishedPort {
    pub inside: u16,
    pub is_udp: bool,
    pub outside: Listener,
}

impl Surroundings {
    /// Whether other machines can be part of the fleet.
    pub(super) fn is_on_network(&self) -> bool {
        !self
            .node_address
            .is_some_and(|address| address.is_loopback())
    }

    /// Replaces a container's addresses with those on its host. A port that is not published moves
    /// to loopback, and the result is a note that names such ports.
    pub(super) fn move_to_host(&self, listeners: &mut Listeners) -> Option<String> {
        if let Some(known) = &self.taken_over {
            *listeners = known.clone();
        }
        let published = self.published.as_ref()?;
        let mut private = Vec::new();
        for (name, listener) in listeners
            .services_mut()
            .filter(|(_, listener)| !listener.is_private())
        {
            let mappings = published
                .iter()
                .filter(|port| port.inside == listener.port && port.is_udp == (name == "srt"));
            match mappings
                .map(|port| port.outside)
                .min_by_key(|outside| (outside.is_private(), outside.ip))
            {
                Some(outside) => *listener = outside,
                None => {
                    listener.ip = Some([127, 0, 0, 1].into());
                    private.push(listener.port.to_string());
                }
            }
        }

        (!private.is_empty()).then(|| format!(
            "The old server has a network of its own, as in a container, and these ports are not \
             known to be published: {}. Other machines and other containers will not reach them. To \
             open one, pass --open-port PORT.",
            private.join(", ")
        ))
    }

    /// Returns the clients that certainly reach a port with this bind address. Whether a router
    /// leads to a subnet cannot be known.
    pub(super) fn clients_of(&self, address: Option<IpAddr>) -> Vec<Network> {
        let Some(address) = address else {
            return Network::all().to_vec();
        };
        let subnets = self
            .subnets
            .iter()
            .filter(|subnet| subnet.contains(address));
        Network::merge(
            subnets
                .copied()
                .chain(Network::loopback())
                .chain([address.into()]),
        )
    }

    /// Returns the subnets in which the fleet opens a port with this bind address.
    pub(super) fn subnets_of(&self, address: Option<IpAddr>) -> Vec<Network> {
        match (
            self.node_address,
            address.filter(|address| !address.is_unspecified()),
        ) {
            (None, _) => Network::all().to_vec(),
            (Some(node), None) if node.is_loopback() => Network::loopback().to_vec(),
            // A machine that joins later may be in any other subnet.
            (Some(_), None) => Network::all().to_vec(),
            (Some(_), address) => self.clients_of(address),
        }
    }
}
