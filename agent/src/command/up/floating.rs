//! The floating address, which keepalived keeps on one machine whose balancer is ready.

use std::net::IpAddr;
use std::time::Duration;

use anyhow::{Context as _, bail, ensure};
use mediamtx_config::Network;
use mtxfleet_proxy::control_files::DRAINED_FILE;
use mtxfleet_sys::program;
use mtxfleet_wire::fnv1a;
use rustix::thread::{CapabilitySet, capabilities};

use super::machine::Machine;
use super::plan::Plan;
use crate::command::init::host;

pub(super) const CONFIG_FILE: &str = "keepalived.conf";

/// Checks that the machine can have its floating address, or the `new` one.
pub(super) fn check(machine: &Machine, new: Option<IpAddr>) -> anyhow::Result<()> {
    let address = match (machine.address, new) {
        (Some(current), Some(_)) => {
            bail!("the fleet already has the floating address {current}; omit --address")
        }
        (Some(address), None) | (None, Some(address)) => address,
        (None, None) => return Ok(()),
    };

    interface(address)?;
    let is_assigned = host::interfaces()
        .iter()
        .any(|(_, network)| network.addr == address);
    ensure!(
        new.is_none() || !is_assigned,
        "{address} belongs to this machine; to make it the floating address, first give the \
         machine a new address and remove this one from its network configuration"
    );
    ensure!(
        machine.public(machine.listeners.rtsp).ip().is_unspecified(),
        "a floating address needs RTSP on all addresses; remove the host from rtspAddress, and \
         do not advertise a loopback address"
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

/// Returns the name of the interface whose network contains `address`.
pub(super) fn interface(address: IpAddr) -> anyhow::Result<String> {
    let contains = |network: &sysinfo::IpNetwork| {
        network
            .to_string()
            .parse::<Network>()
            .is_ok_and(|network| network.contains(address))
    };
    let found = host::interfaces()
        .into_iter()
        .find(|(_, network)| contains(network));
    found
        .map(|(name, _)| name)
        .with_context(|| format!("{address} is not in any network of this machine"))
}

pub(super) fn write_config(plan: &Plan) -> anyhow::Result<()> {
    let Some(address) = plan.machine.address else {
        return Ok(());
    };
    let text = format!(
        include_str!("keepalived.conf"),
        address = address,
        interface = interface(address)?,
        router_id = 1 + fnv1a(address.to_string().as_bytes()) % 255,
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
         network may use the same virtual_router_id"
    );
    Ok(())
}
