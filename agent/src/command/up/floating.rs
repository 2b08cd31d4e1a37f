//! The floating address, which keepalived keeps on one machine whose balancer is ready.

pub(super) mod link;
mod survey;
mod vrrp;

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use anyhow::{Context as _, bail, ensure};
use mtxfleet_proxy::control_files::DRAINED_FILE;
use mtxfleet_sys::network::{is_on_link, share_subnet};
use mtxfleet_sys::program;
use mtxfleet_wire::{Role, fnv1a};
use rustix::thread::{CapabilitySet, capabilities};

use self::link::Link;
use self::survey::Survey;
use super::Up;
use super::joining::Contacts;
use super::layout::Layout;
use super::machine::{Machine, NodePorts};
use super::plan::Plan;
use crate::command::init::host;
use crate::command::input;

pub(super) const CONFIG_FILE: &str = "keepalived.conf";

/// Earlier releases always use this ID, so it must never change.
pub(super) fn default_router_id(address: IpAddr) -> u8 {
    1 + (fnv1a(address.to_string().as_bytes()) % 255) as u8
}

/// Gives `machine` the floating address and its router ID, if that is safe. `fleet` leads to the
/// machines that may have an address already. Returns the address that the new one replaces.
pub(super) async fn plan(
    machine: &mut Machine,
    flags: &Up,
    is_new: bool,
    mut fleet: Contacts,
) -> anyhow::Result<Option<IpAddr>> {
    let address = match (machine.address, flags.address) {
        (Some(current), Some(new)) if new != current && is_new && flags.restore.is_none() => {
            bail!("the fleet already has the floating address {current}; omit --address")
        }
        (_, Some(address)) | (Some(address), None) => address,
        (None, None) if flags.router_id.is_some() => {
            bail!("--router-id needs a floating address; pass --address too")
        }
        (None, None) => return Ok(None),
    };
    let known = machine.address.replace(address);
    let former = known.filter(|known| !is_new && *known != address);
    let is_new = is_new || known != Some(address);
    let link = Link::find(address).await?;
    check(machine, address, is_new)?;
    if !is_new && flags.router_id.is_none() {
        return Ok(None);
    }
    if known != Some(address) {
        check_only_one(address, &fleet.other_addresses(&machine.name).await)?;
    }

    let (owner, routers) = tokio::join!(link.probe(address), vrrp::listen(&link, address));
    let (owner, routers) = (owner?, routers.context("cannot listen for VRRP routers")?);
    // In the foreground, this machine's own agent is not running yet.
    let holders = routers
        .iter()
        .filter(|it| it.addresses.contains(&address))
        .flat_map(|it| [it.sender, address]);
    fleet.agents.extend(
        holders
            .map(|ip| SocketAddr::new(ip, NodePorts::for_role(Role::Ingestion).agent).to_string()),
    );
    let survey = Survey {
        address,
        owner,
        routers,
        is_ours: fleet.holds(address).await,
        standbys: fleet.standbys(address, &machine.name).await,
    };

    // An ID that was assigned to this machine stays with it, but a default one follows the address.
    let inherited = known.filter(|_| former.is_none()).map(default_router_id);
    let id = survey.choose_router_id(flags.router_id, machine.router_id.or(inherited))?;
    machine.router_id = Some(id).filter(|id| *id != default_router_id(address));

    if let Some(former) = former {
        if host::has_address(former) {
            eprintln!("warning: replacing {former} disconnects all clients of this machine.");
        }
        let question = format!("Replace this machine's floating address {former} with {address}?");
        input::confirm(&question, flags.yes)?;
    }
    Ok(former)
}

/// A second address in a subnet is almost always a typo, and no other machine would take it over.
fn check_only_one(address: IpAddr, others: &BTreeMap<IpAddr, String>) -> anyhow::Result<()> {
    match others.iter().find(|(it, _)| share_subnet(**it, address)) {
        Some((theirs, name)) if !others.contains_key(&address) => bail!(
            "{name} uses the floating address {theirs}, so nothing was changed; the machines of a \
             subnet must share one address, so pass `--address {theirs}`, or first correct the \
             address on {name}"
        ),
        _ => Ok(()),
    }
}

fn check(machine: &Machine, address: IpAddr, is_new: bool) -> anyhow::Result<()> {
    ensure!(
        !is_new || !host::has_address(address),
        "{address} belongs to this machine; to make it the floating address, first give the \
         machine a new address and remove this one from its network configuration"
    );
    ensure!(
        machine.advertise.parse() != Ok(address),
        "{address} is the floating address; pass the machine's own address with --advertise"
    );
    ensure!(
        machine.public(machine.listeners.rtsp).ip().is_unspecified(),
        "a floating address needs RTSP on all addresses; remove the host from rtspAddress, and \
         do not advertise a loopback address. An edit of a file that is already migrated has no \
         effect, so go back to the single MediaMTX and migrate it again"
    );
    ensure!(
        capabilities(None)?
            .effective
            .contains(CapabilitySet::NET_ADMIN | CapabilitySet::NET_RAW),
        "a floating address needs root, with the capabilities NET_ADMIN and NET_RAW"
    );
    program::find("keepalived")
        .map(drop)
        .context("a floating address needs keepalived; run `apt install keepalived`")
}

pub(super) async fn write_config(plan: &Plan) -> anyhow::Result<()> {
    let Some(address) = plan.machine.address else {
        return Ok(());
    };
    let text = format!(
        include_str!("keepalived.conf"),
        address = address,
        interface = Link::find(address).await?.ifname,
        router_id = plan.machine.router_id.unwrap_or(default_router_id(address)),
        program = std::env::current_exe()?.display(),
        health = plan.machine.health_address(),
        drained = plan.layout.balancer_state.join(DRAINED_FILE).display(),
        preferred = plan
            .layout
            .balancer_state
            .join(mtxfleet_proxy::control_files::PREFERRED_FILE)
            .display(),
        script_rules = if plan.layout.has_services {
            "script_user mtxfleet-lb\n    enable_script_security"
        } else {
            "script_user root"
        },
    );
    super::nodes::write_file(&plan.layout.balancer_config.join(CONFIG_FILE), &text)
}

/// Whether the network of the floating address has left the interface that keepalived uses, for
/// example for a bridge. keepalived then keeps running, but never takes the address.
pub(super) async fn has_new_interface(layout: &Layout, address: IpAddr) -> bool {
    let file = layout.balancer_config.join(CONFIG_FILE);
    let text = std::fs::read_to_string(file).unwrap_or_default();
    let mut lines = text.lines();
    let Some(old) = lines.find_map(|line| line.trim().strip_prefix("interface ")) else {
        return false;
    };
    !is_on_link(old, address) && Link::find(address).await.is_ok_and(|new| new.ifname != old)
}

/// Fails until some machine serves RTSP at the floating address, provided that this one could.
pub(super) async fn is_answering(machine: &Machine) -> anyhow::Result<()> {
    let (Some(address), Ok(())) = (
        machine.address,
        crate::command::balancer::check_ready(machine.health_address()).await,
    ) else {
        return Ok(());
    };
    let connect = tokio::net::TcpStream::connect((address, machine.listeners.rtsp.port));
    let connected = tokio::time::timeout(Duration::from_millis(500), connect).await;
    ensure!(
        matches!(connected, Ok(Ok(_))),
        "no machine has taken the floating address {address}; another VRRP router in this \
         network may use the same ID, which --router-id changes"
    );
    Ok(())
}
