//! Lets a machine join a fleet with the same ports and floating address as the machine that invited
//! it.

use std::net::IpAddr;
use std::path::Path;

use anyhow::{Context as _, ensure};
use mediamtx_config::Network;
use mtxfleet_config::edit::item_at;
use mtxfleet_import::mediamtx::listeners::{Listener, Listeners};
use mtxfleet_wire::{FleetView, NodeId};
use serde::{Deserialize, Serialize};

use super::layout::Layout;
use super::machine::Machine;
use super::plan::Plan;
use super::{floating, nodes};
use crate::command::api::{AgentAccess, Api};
use crate::command::init::settings::InitKeys;
use crate::command::init::{host, parse_input};
use crate::command::settings_change::{change, document};
use crate::command::{client_addresses, input};
use crate::terminal::output::print_text;

/// Starts the line of an invitation that only `mtxfleet up` reads. It is a comment, because
/// `mtxfleet init` rejects unknown keys.
const HEADER_PREFIX: &str = "#up ";
const MAX_INVITATION_BYTES: u64 = 1 << 20;

#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
struct Header {
    agents: Vec<String>,
    address: Option<IpAddr>,
    listeners: Listeners,
    /// The ports that the inviting machine binds to one of its addresses. `listeners` omits those
    /// addresses, because older releases would try to bind them.
    bound: Vec<Listener>,
    /// The text of the machine's own MediaMTX settings.
    overrides: Option<String>,
}

/// Returns the header for an invitation from the node in `directory`.
pub(crate) fn header(directory: &Path, agents: Vec<String>) -> anyhow::Result<String> {
    let header = match Machine::load(directory)? {
        Some(machine) => Header {
            agents,
            address: machine.address,
            overrides: Some(directory.join(nodes::OVERRIDES_FILE))
                .filter(|file| file.exists())
                .map(std::fs::read_to_string)
                .transpose()?,
            bound: machine
                .listeners
                .services()
                .map(|(_, listener)| listener)
                .filter(|listener| listener.ip.is_some())
                .collect(),
            listeners: machine
                .listeners
                .for_other_machine(machine.advertise.parse().ok()),
        },
        None => Header {
            agents,
            ..Header::default()
        },
    };
    Ok(format!(
        "{HEADER_PREFIX}{}\n",
        serde_json::to_string(&header)?
    ))
}

pub(super) struct Invitation {
    pub keys: InitKeys,
    header: Header,
}

impl Invitation {
    pub(super) fn read(file: &Path) -> anyhow::Result<Self> {
        let text = input::text(file, MAX_INVITATION_BYTES)?;
        // The invitation has used up standard input, so any question goes to the terminal.
        if file == Path::new("-")
            && let Ok(terminal) = std::fs::File::open("/dev/tty")
        {
            rustix::stdio::dup2_stdin(terminal)?;
        }

        let keys = parse_input(file, &text)?;
        ensure!(
            !keys.seeds().is_empty() && keys.text("cluster.key").is_some(),
            "--join needs the complete output of `mtxfleet invite`"
        );
        let header = text
            .lines()
            .find_map(|line| line.trim_start().strip_prefix(HEADER_PREFIX))
            .map(serde_json::from_str)
            .transpose()
            .context("the invitation is damaged; run `mtxfleet invite` again")?;
        Ok(Self {
            keys,
            header: header.unwrap_or_default(),
        })
    }

    pub(super) fn overrides(&self) -> Option<String> {
        self.header.overrides.clone()
    }

    pub(super) fn check_same_fleet(&self, layout: &Layout) -> anyhow::Result<()> {
        let own: String = nodes::load(layout)?
            .cluster
            .key
            .bytes()
            .iter()
            .map(|byte| format!("{byte:02x}"))
            .collect();
        ensure!(
            self.keys.text("cluster.key") == Some(&own),
            "this machine belongs to another fleet; to move it, {} and run this command again",
            if layout.has_services {
                "run `apt purge mtxfleet`, install the package,"
            } else {
                "choose a new --directory"
            }
        );
        Ok(())
    }

    /// Gives `machine` the fleet's ports and floating address, and a name that no other machine
    /// has.
    pub(super) async fn adapt(
        &self,
        mut machine: Machine,
        may_rename: bool,
    ) -> anyhow::Result<Machine> {
        machine.listeners = self.header.listeners.clone();
        let own = host::listen_at(&machine.advertise);
        for listener in machine
            .listeners
            .all_mut()
            .filter(|listener| listener.ip.is_none())
        {
            let bound = self
                .header
                .bound
                .iter()
                .find(|bound| bound.port == listener.port);
            listener.ip = bound.and_then(|bound| counterpart(bound.ip?, own));
        }
        machine.address = self.header.address.filter(|address| {
            floating::interface(*address)
                .inspect_err(|error| {
                    eprintln!(
                        "note: this machine does not take part in the floating address: {error}"
                    )
                })
                .is_ok()
        });
        let Some(fleet) = self.fleet().await? else {
            return Ok(machine);
        };

        // A machine that was reinstalled gets its name back.
        let own_address = format!("{}:", host::url_host(&machine.advertise));
        let is_taken = |name: &NodeId| {
            fleet.members.iter().any(|member| {
                member.node == *name
                    && !member
                        .facts
                        .as_ref()
                        .is_some_and(|facts| facts.rtsp.starts_with(&own_address))
            })
        };
        if may_rename && is_taken(&machine.name) {
            let suffix = machine
                .advertise
                .rsplit(['.', ':'])
                .next()
                .unwrap_or_default();
            machine.name = NodeId::new(format!("{}-{suffix}", machine.name))?;
        }
        ensure!(
            !is_taken(&machine.name),
            "the fleet already has a machine named {}; choose another name with --name",
            machine.name
        );
        Ok(machine)
    }

    /// Returns `None` if the invitation comes from a release that lists no agents.
    async fn fleet(&self) -> anyhow::Result<Option<FleetView>> {
        for agent in &self.header.agents {
            if let Ok(fleet) = Api::new(&AgentAccess {
                agent: Some(agent.clone()),
                token_file: None,
            })?
            .fleet()
            .await
            {
                return Ok(Some(fleet));
            }
        }
        ensure!(
            self.header.agents.is_empty(),
            "cannot reach the fleet at {}; check that it is running, and that no firewall \
             blocks these ports",
            self.header.agents.join(", ")
        );
        Ok(None)
    }
}

/// Returns the address that stands for another machine's bind address on this machine, whose nodes
/// listen on `own`.
fn counterpart(theirs: IpAddr, own: IpAddr) -> Option<IpAddr> {
    let neighbours = host::subnets().filter(|(_, subnet)| subnet.contains(theirs));
    let nearest = neighbours
        .map(|(address, _)| address)
        .min_by_key(|address| *address != own);
    nearest
        .or(Some(own))
        .filter(|address| !address.is_unspecified())
}

/// Adds this machine to `access.balancers` if the fleet uses that key. Otherwise its clients would
/// all have the permissions of its address. Returns whether the nodes must apply a change.
pub(super) async fn trust_balancer(plan: &Plan, api: &Api) -> anyhow::Result<bool> {
    let own = plan.machine.source_addresses()?;
    let is_trusted = nodes::load(&plan.layout)?
        .access
        .is_some_and(|access| Network::subtract(&own, &access.balancers).is_empty());
    if is_trusted
        || item_at(
            &mut document(&api.settings(None).await?)?,
            "access.balancers",
        )?
        .is_none()
    {
        return Ok(false);
    }

    change(
        api,
        &format!("balancer {} added", plan.machine.name),
        |_, settings| {
            if let Some(Ok(former)) = plan.former_address.as_deref().map(str::parse) {
                client_addresses::remove_balancer(settings, former)?;
            }
            client_addresses::add_balancers(settings, &own)
        },
    )
    .await?;
    // In the foreground, this machine's servers have not started yet.
    let needs_apply = plan.layout.has_services || api.fleet().await?.machines().len() > 1;
    if needs_apply {
        print_text(
            "The access rules depend on client addresses, so each node now restarts its listeners \
         in a drain to trust the new balancer.\n",
        )?;
    }
    Ok(needs_apply)
}
