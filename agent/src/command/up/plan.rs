//! Decides what `mtxfleet up` will do, and checks everything that can be checked while the old
//! server still runs.

use std::io::ErrorKind;
use std::net::{IpAddr, SocketAddr, TcpListener, ToSocketAddrs as _, UdpSocket};
use std::path::PathBuf;

use anyhow::{Context as _, bail, ensure};
use mediamtx_config::Network;
use mtxfleet_config::Config;
use mtxfleet_sys::program;
use mtxfleet_wire::{NodeId, Role};

use super::joining::{Contacts, Invitation};
use super::layout::Layout;
use super::machine::{HEALTH_PORT, Machine, NODE_HLS_PORT, NODE_WEBRTC_PORT, NodePorts};
use super::machine::{NODE_WHIP_PORT, for_publishers};
use super::migration::{self, Migration};
use super::previous::Previous;
use super::{ROLES, Up, balancer_file, download, floating, rejoining, services};
use crate::command::init::host;
use crate::command::init::initial_settings::InitialSettings;
use crate::command::input;
use crate::terminal::output::print_text;

pub(super) struct Plan {
    pub layout: Layout,
    pub machine: Machine,
    /// False if an earlier run has set up the machine.
    pub is_new: bool,
    /// The machine's address before this run, if it has changed.
    pub former_address: Option<String>,
    /// The machine's floating address before this run, if another replaces it.
    pub former_floating: Option<IpAddr>,
    /// The floating address and port at which the status page does not answer yet.
    pub new_page: Option<SocketAddr>,
    pub invitation: Option<Invitation>,
    /// The seeds through which a machine that has lost contact joins again.
    pub new_seeds: Vec<String>,
    /// Whether the drains that a join needs may interrupt pinned sources.
    pub may_stop_pinned: bool,
    /// The settings of a new fleet.
    pub initial: Option<InitialSettings>,
    pub migration: Option<Migration>,
    pub previous: Option<Previous>,
    pub mediamtx: PathBuf,
    pub haproxy: PathBuf,
}

impl Plan {
    pub(super) async fn make(flags: &Up, layout: Layout) -> anyhow::Result<Self> {
        let config = layout.agent_toml(Role::Ingestion);
        let is_new = !config.exists();
        ensure!(
            is_new || flags.restore.is_none(),
            "{} already has a fleet; restore the settings into it with `mtxfleet restore FILE`",
            layout.config.display()
        );
        if let Some(host) = &flags.advertise {
            check_advertise(host, &Vec::from_iter(host::subnets()))?;
        }
        let invitation = flags
            .join
            .as_deref()
            .map(Invitation::read)
            .or_else(|| flags.restore.as_deref().map(Invitation::from_backup))
            .transpose()?;
        let previous = flags
            .file
            .as_deref()
            .map(Previous::find)
            .transpose()
            .context("cannot inspect the old server, which may be restarting; try again")?
            .flatten();
        let mut machine = match is_new {
            true => describe_new(flags, invitation.as_ref()).await?,
            false => describe_existing(flags, &layout, invitation.as_ref())?,
        };
        let address = current_address(flags, &machine, &layout)?;
        // A container works out its limits again at each start.
        if !(layout.is_container && flags.file.is_some()) {
            check_stays_private(&machine, &address)?;
        }
        let former_address = (address != machine.advertise)
            .then(|| std::mem::replace(&mut machine.advertise, address));

        let mut migration = match &flags.file {
            Some(file) => {
                Some(Migration::read(file, flags, &machine.advertise, previous.as_ref()).await?)
            }
            None => None,
        };
        if let Some(migration) = &mut migration {
            migration.source.applications.pin_to(machine.name.as_str());
            if is_new || layout.is_container {
                machine.listeners = migration.listeners.clone();
                machine.imported = Some(migration.file.clone());
            }
            ensure!(
                machine.imported.as_ref() == Some(&migration.file),
                "{} already has a fleet; add the file's cameras and users with `mtxfleet import {}`",
                layout.config.display(),
                migration.file.display()
            );
            if !is_new && !layout.is_container {
                check_repeated_migration(migration, &layout, previous.is_some())?;
            }
        }

        let new_seeds = match &invitation {
            Some(invitation) if !is_new => {
                rejoining::new_seeds(invitation, &machine, &layout).await?
            }
            _ => Vec::new(),
        };
        let contacts = match &invitation {
            Some(invitation) => invitation.contacts(),
            None => Contacts::of_machine(&layout),
        };
        let former_floating = floating::plan(&mut machine, flags, is_new, contacts).await?;
        let lacks_page = |config: Config| {
            (config.http.floating_listen.is_none() || former_floating.is_some())
                && config.http.listen
                    == machine.internal(NodePorts::for_role(Role::Ingestion).agent)
        };
        let new_page = machine
            .floating_page()
            .filter(|_| is_new || super::nodes::load(&layout).is_ok_and(lacks_page));

        let haproxy = program::find("haproxy")
            .context("HAProxy is not installed; run `apt install haproxy`")?;
        if !is_new && balancer_file::path(&layout).exists() {
            balancer_file::read(&layout)?.check(&balancer_file::path(&layout))?;
        }
        if layout.has_services && is_new {
            services::check_unused(&layout, previous.as_ref()).await?;
        }
        if layout.has_services
            && previous.is_none()
            && let Some(file) = &machine.imported
        {
            services::check_not_rolled_back(file).await?;
        }
        if is_new || !layout.has_services {
            check_ports(&machine, previous.is_some())?;
        }

        let initial = match &invitation {
            Some(invitation) => {
                invitation.restored_settings(&machine, &layout.recordings, flags.yes)?
            }
            None => is_new
                .then(|| migration::initial_settings(&machine, migration.as_ref(), &layout))
                .transpose()?,
        };
        if migration.is_some() && (is_new || previous.is_some()) {
            print_text(download::describe(&layout, previous.as_ref()))?;
        }
        if let Some(previous) = &previous {
            print_text(previous.warning().await)?;
        }
        match &previous {
            Some(previous) => input::confirm(
                &format!("Replace the running MediaMTX (process {})?", previous.pid()),
                flags.yes,
            )?,
            None if is_new && migration.is_some() => {
                input::confirm("Start a fleet with these settings?", flags.yes)?
            }
            None => {}
        }
        let mediamtx = download::find_or_install(&layout, previous.as_ref(), flags).await?;

        Ok(Self {
            layout,
            machine,
            is_new,
            former_address,
            former_floating,
            new_page,
            new_seeds,
            may_stop_pinned: flags.yes || !is_new,
            invitation,
            initial,
            migration,
            previous,
            mediamtx,
            haproxy,
        })
    }

    /// Whether the status page gains or loses a floating address.
    pub(super) const fn changes_page(&self) -> bool {
        self.new_page.is_some() || self.former_floating.is_some()
    }
}

/// A user who was removed after a return to the old server must not regain access unnoticed.
fn check_repeated_migration(
    migration: &Migration,
    layout: &Layout,
    is_running: bool,
) -> anyhow::Result<()> {
    let last_run = migration::modified(&layout.config.join(super::machine::FILE));
    ensure!(
        !is_running || migration::modified(&migration.file) <= last_run,
        "{0} has changed since it was migrated, and the fleet in {1} still has the earlier users \
         and cameras. To start that fleet, stop the old server and run this command again. Then \
         run `mtxfleet import {0}`, and remove what the file no longer has",
        migration.file.display(),
        layout.config.display()
    );
    eprintln!(
        "note: this file is already migrated, so later edits have no effect. Use `mtxfleet import` \
         or `mtxfleet settings edit`."
    );
    Ok(())
}

async fn describe_new(flags: &Up, invitation: Option<&Invitation>) -> anyhow::Result<Machine> {
    let advertise = match (&flags.advertise, invitation) {
        (Some(given), _) => given.clone(),
        (None, Some(invitation)) if invitation.restored.is_none() => {
            host::address(&invitation.keys.seeds())?.to_string()
        }
        (None, _) => detect_address()?,
    };
    let name = flags
        .name
        .clone()
        .map_or_else(|| NodeId::new(host::node_id(&advertise)), Ok)
        .context("cannot use the host name; pass --name")?;
    let machine = Machine::new(name, advertise);

    match invitation {
        Some(invitation) => invitation.adapt(machine, flags.name.is_none()).await,
        None => Ok(machine),
    }
}

fn describe_existing(
    flags: &Up,
    layout: &Layout,
    invitation: Option<&Invitation>,
) -> anyhow::Result<Machine> {
    let shown = layout.config.display();
    let machine = Machine::load(&layout.config)?.with_context(|| format!("{shown} has a node that `mtxfleet init` created; keep using it, or remove the node first"))?;

    invitation
        .iter()
        .try_for_each(|invitation| invitation.check_same_fleet(layout))?;
    ensure!(
        flags.name.iter().all(|name| *name == machine.name),
        "this machine is already named {}, and cannot be renamed",
        machine.name
    );
    Ok(machine)
}

/// An address of another network may be that of a router with NAT. In one of the machine's own
/// `subnets`, it is another host's.
fn check_advertise(host: &str, subnets: &[(IpAddr, Network)]) -> anyhow::Result<()> {
    let Ok(ip) = host.parse::<IpAddr>() else {
        // The resolver would accept `10.0.5` as an address.
        let is_name = !host.contains([':', '/']) && host.contains(char::is_alphabetic);
        ensure!(
            is_name && (host, 0).to_socket_addrs().is_ok(),
            "--advertise: {host} is neither an IP address nor a known host name"
        );
        return Ok(());
    };
    ensure!(
        !ip.is_unspecified() && !ip.is_multicast(),
        "--advertise: other machines cannot connect to {ip}"
    );
    match subnets
        .iter()
        .filter(|(_, subnet)| subnet.contains(ip))
        .min_by_key(|(own, _)| *own != ip)
    {
        Some((own, _)) if *own != ip => bail!(
            "--advertise: this machine does not have {ip}; its address in that network is {own}"
        ),
        _ => Ok(()),
    }
}

/// A laptop or a container may have another address than at the last start.
fn current_address(flags: &Up, machine: &Machine, layout: &Layout) -> anyhow::Result<String> {
    let is_gone = || {
        super::nodes::load(layout).is_ok_and(|config| !host::has_address(config.http.listen.ip()))
    };
    match &flags.advertise {
        Some(given) => Ok(given.clone()),
        None if is_gone() => detect_address(),
        None => Ok(machine.advertise.clone()),
    }
}

/// A port at the machine's own address needed no limit on its permissions, because the nodes were
/// no easier to reach. That is no longer true if the machine moves to another subnet.
fn check_stays_private(machine: &Machine, new_address: &str) -> anyhow::Result<()> {
    let [old, new] = [&machine.advertise, new_address].map(host::listen_at);
    let is_near_old = |ip: IpAddr| {
        ip == old
            || ip.is_loopback() && old.is_loopback()
            || host::subnets().any(|(_, subnet)| subnet.contains(ip) && subnet.contains(old))
    };
    // On loopback, no port needed a limit.
    let is_affected = |ip| old.is_loopback() || is_near_old(ip);
    match machine
        .listeners
        .services()
        .find(|(_, listener)| listener.ip.is_some_and(is_affected))
    {
        Some((service, listener)) if !is_near_old(new) => bail!(
            "the old server offered {service} only at {listener}, and the address {new_address} \
             would open it to more clients; keep the address {}, or migrate the file to a new fleet",
            machine.advertise
        ),
        _ => Ok(()),
    }
}

fn detect_address() -> anyhow::Result<String> {
    match host::default_address() {
        Err(_) if host::interfaces().is_empty() => Ok("127.0.0.1".to_owned()),
        address => Ok(address?.to_string()),
    }
}

/// The ports for clients may be in use if `replaces_server` is set, because they come from that
/// server's file.
fn check_ports(machine: &Machine, replaces_server: bool) -> anyhow::Result<()> {
    let check = |address: SocketAddr, is_udp: bool, may_be_in_use: bool| {
        let (protocol, result) = match is_udp {
            true => ("UDP", UdpSocket::bind(address).map(drop)),
            false => ("TCP", TcpListener::bind(address).map(drop)),
        };
        match result {
            Err(error) if error.kind() != ErrorKind::AddrInUse => {
                bail!("cannot listen on {address}: {error}")
            }
            Err(_) if !may_be_in_use => bail!(
                "{protocol} port {} is in use on {}, so nothing was changed; `ss -tulpn` shows \
                 by which program. To replace a MediaMTX, run `mtxfleet up FILE` as its user or \
                 as root, with the file that it uses",
                address.port(),
                address.ip()
            ),
            _ => Ok(()),
        }
    };

    let public = &machine.listeners;
    for listener in [
        Some(public.rtsp),
        public.rtmp,
        public.hls,
        public.webrtc,
        public.webrtc_tcp,
        public.api,
        public.playback,
        public.metrics,
    ]
    .into_iter()
    .flatten()
    {
        check(machine.public(listener), false, replaces_server)?;
    }
    for listener in [
        public.webrtc_udp,
        public.rtp,
        public.srt,
        public.webrtc_udp.map(for_publishers),
    ]
    .into_iter()
    .flatten()
    {
        check(machine.public(listener), true, replaces_server)?;
    }

    for ports in ROLES.map(NodePorts::for_role) {
        check(machine.internal(ports.gossip), true, false)?;
        check(machine.internal(ports.srt), true, false)?;
        for port in [
            ports.rtsp,
            ports.rtsps,
            ports.rtmp,
            ports.agent,
            ports.agent_check,
            HEALTH_PORT,
            super::machine::RELOCATION_PORT,
            NODE_HLS_PORT,
            NODE_WEBRTC_PORT,
            NODE_WHIP_PORT,
        ] {
            check(machine.internal(port), false, false)?;
        }
        for port in [ports.playback, ports.api, ports.metrics, ports.resolver] {
            check(machine.private(port), false, false)?;
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn mistyped_address_is_refused() {
        let subnets = [([10, 0, 0, 5].into(), "10.0.0.0/24".parse().unwrap())];
        for host in ["10.0.0.5", "127.0.0.2", "192.0.2.1", "localhost"] {
            check_advertise(host, &subnets).unwrap();
        }
        for host in [
            "10.0.0.6",
            "10.0.5",
            "10.0.0.5:8554",
            "10.0.0.5/24",
            "0.0.0.0",
            "http://m1",
            "",
        ] {
            assert!(check_advertise(host, &subnets).is_err(), "{host}");
        }
    }

    #[test]
    fn machine_with_a_private_port_cannot_leave_loopback() {
        let mut machine = Machine::new(NodeId::new("m1").unwrap(), "127.0.0.1".to_owned());
        check_stays_private(&machine, "192.0.2.1").unwrap();

        machine.listeners.playback = mtxfleet_import::mediamtx::listeners::parse("127.0.0.1:9996");
        check_stays_private(&machine, "127.0.0.2").unwrap();
        check_stays_private(&machine, "192.0.2.1").unwrap_err();
    }
}
