//! Updates a machine's files after its address has changed. The agents then rewrite `mediamtx.yml`.

use std::net::IpAddr;
use std::time::Duration;

use anyhow::ensure;
use mediamtx_config::Network;
use mtxfleet_wire::Role;
use tokio::net::TcpStream;
use tokio::time::{Instant, sleep, timeout};
use toml_edit::visit_mut::VisitMut;
use toml_edit::{DocumentMut, Formatted};

use super::layout::Layout;
use super::machine::{Machine, NodePorts};
use super::nodes::edit_toml;
use super::plan::Plan;
use super::{ROLES, balancer_file, container, floating};
use crate::command::api::{AgentAccess, Api};
use crate::command::init::host::{self, url_host};

/// How long DHCP may take after a boot.
const ADDRESS_TIMEOUT: Duration = Duration::from_secs(300);
const POLL_INTERVAL: Duration = Duration::from_secs(5);
const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);

/// The keys of `agent.toml` that can name this machine. Others, such as a password or a network of
/// clients, may merely look like its address.
const SECTIONS: [&str; 5] = ["gossip", "http", "mediamtx", "resolver", "balancer"];
const KEYS: [(&str, &str); 4] = [
    ("node", "advertise"),
    ("applications", "api_listen"),
    ("applications", "metrics_listen"),
    ("applications", "playback_listen"),
];

#[derive(Clone, Copy)]
struct Move<'a> {
    former: &'a str,
    current: &'a str,
}

/// Returns the address to advertise, if the machine has a new address or a new interface.
pub(super) async fn find(layout: &Layout) -> anyhow::Result<Option<String>> {
    let Some(machine) = Machine::load(&layout.config)? else {
        return Ok(None);
    };
    if let Some(new) = replacement(&machine).await {
        ensure!(
            !has_running_original(&machine).await,
            "this machine is a copy of {0}, which still runs at {1}, so its services stay out of \
             the fleet. Purge and install the package, and then run: mtxfleet up --join \
             INVITATION --name ANOTHER",
            machine.name,
            machine.advertise
        );
        return Ok(Some(new.to_string()));
    }
    let has_new_interface = match machine.address {
        Some(address) => floating::has_new_interface(layout, address).await,
        None => false,
    };
    Ok(has_new_interface.then_some(machine.advertise))
}

/// Whether the agent at the former address has this machine's name. Two machines may also have
/// swapped their addresses.
async fn has_running_original(machine: &Machine) -> bool {
    let port = NodePorts::for_role(Role::Ingestion).agent;
    let access = AgentAccess {
        agent: Some(format!("{}:{port}", url_host(&machine.advertise))),
        token_file: None,
    };
    let fleet = timeout(CONNECT_TIMEOUT, async { Api::new(&access)?.fleet().await });
    matches!(fleet.await, Ok(Ok(fleet)) if fleet.seen_by == machine.name)
}

/// Returns the address that has replaced the machine's own. One in another subnet does not count,
/// because it could open the internal ports to other clients.
async fn replacement(machine: &Machine) -> Option<IpAddr> {
    let former: IpAddr = machine.advertise.parse().ok()?;
    let deadline = Instant::now() + ADDRESS_TIMEOUT;
    let mut last = None;
    while !host::has_address(former) && Instant::now() < deadline {
        let new = host::subnets()
            .find(|(ip, subnet)| subnet.contains(former) && Some(*ip) != machine.address)
            .map(|(ip, _)| ip);
        if new.is_some() && std::mem::replace(&mut last, new) == new {
            return new;
        }
        sleep(POLL_INTERVAL).await;
    }
    None
}

/// Returns the machine's former address, unless an agent still listens there at `agent_port`. This
/// machine may be a copy of one that still runs, whose balancer must stay in `access.balancers`.
pub(super) async fn vacated(former: Option<&str>, agent_port: u16) -> Option<Network> {
    let former: IpAddr = former?.parse().ok()?;
    let connected = timeout(CONNECT_TIMEOUT, TcpStream::connect((former, agent_port))).await;
    // If this machine still has the former address, it has only reached its own agent.
    let is_taken = matches!(connected, Ok(Ok(_))) && !host::has_address(former);
    (!is_taken).then(|| former.into())
}

pub(super) fn apply(plan: &Plan, former: &str) -> anyhow::Result<()> {
    let layout = &plan.layout;
    let change = Move {
        former,
        current: &plan.machine.advertise,
    };

    for role in ROLES {
        let files = [
            layout.agent_toml(role),
            container::last_import(layout, &format!("{role}.toml")),
        ];
        for file in files.iter().filter(|file| file.exists()) {
            edit_toml(file, |document| change.in_config(document))?;
        }
    }

    let files = [
        balancer_file::path(layout),
        container::last_import(layout, balancer_file::FILE),
    ];
    for file in files.iter().filter(|file| file.exists()) {
        balancer_file::edit(file, |options| {
            let is_own =
                |name: &str| name.ends_with("-bind") || ["--agents", "--advertise"].contains(&name);
            for (_, value) in options.0.iter_mut().filter(|(name, _)| is_own(name)) {
                *value =
                    Vec::from_iter(value.split(',').map(|item| change.in_value(item))).join(",");
            }
        })?;
    }
    Ok(())
}

impl Move<'_> {
    /// Changes a host, a `host:port` or an HTTP URL, if its host is the former address.
    fn in_value(self, text: &str) -> String {
        let address = text.trim_start_matches("http://");
        let scheme = &text[..text.len() - address.len()];
        match address.rsplit_once(':') {
            _ if text == self.former => self.current.to_owned(),
            Some((host, port)) if host == url_host(self.former) => {
                format!("{scheme}{}:{port}", url_host(self.current))
            }
            _ => text.to_owned(),
        }
    }

    fn in_config(mut self, document: &mut DocumentMut) {
        for (section, keys) in document.iter_mut() {
            for (key, item) in keys
                .as_table_like_mut()
                .into_iter()
                .flat_map(|keys| keys.iter_mut())
            {
                if SECTIONS.contains(&section.get()) || KEYS.contains(&(section.get(), key.get())) {
                    self.visit_item_mut(item);
                }
            }
        }
    }
}

impl VisitMut for Move<'_> {
    fn visit_string_mut(&mut self, text: &mut Formatted<String>) {
        let mut new = Formatted::new(self.in_value(text.value()));
        if new.value() != text.value() {
            *new.decor_mut() = text.decor().clone();
            *text = new;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_addresses_of_this_machine_change() {
        let file = |host: &str| {
            format!(
                "node.advertise = \"{host}\" # was 10.0.0.5 once\n\
             gossip.seeds = [\"{0}:7946\", '10.0.0.50:7946']\n\
             mediamtx.api = \"http://{0}:1\"\n\
             applications.anonymous_api = [\"10.0.0.5\"]\n",
                url_host(host)
            )
        };
        let mut document = file("10.0.0.5").parse().unwrap();
        Move {
            former: "10.0.0.5",
            current: "fd00::5",
        }
        .in_config(&mut document);
        assert_eq!(document.to_string(), file("fd00::5"));
    }
}
