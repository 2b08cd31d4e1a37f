//! What clients depend on at a machine: its ports, floating address, balancer options and
//! certificate. Invitations and backups carry it to the next machine.

use std::net::{IpAddr, SocketAddr};
use std::path::Path;

use anyhow::Context as _;
use mtxfleet_daemon::account::{CONFIG_DIR, as_owner_of};
use mtxfleet_import::mediamtx::listeners::{Listener, Listeners};
use serde::{Deserialize, Serialize};

use super::balancer_file::{self, Options};
use super::floating::link::Link;
use super::layout::Layout;
use super::machine::Machine;
use super::node_files::NodeFiles;
use super::nodes::{read_file, write_file};
use crate::command::init::host;

const CERTIFICATE_FILE: &str = "live.pem";
/// The start of a note that backups store.
const NO_BALANCER: &str = "the balancer's options and certificate are not included";

/// The balancer options that are the same on every machine, apart from the hosts in them.
const SHARED_OPTIONS: [&str; 16] = [
    "--agents-bind",
    "--distribution-bind",
    "--drain-delay",
    "--drain-rate",
    "--hls-bind",
    "--ingestion-bind",
    "--ingestion-rtmp-bind",
    "--ingestion-rtsps-bind",
    "--no-camera-pages",
    "--read-from-distribution",
    "--rtmp-bind",
    "--rtsp-by-haproxy",
    "--rtsps-bind",
    "--srt-bind",
    "--udp-port",
    "--whep-bind",
];

#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Profile {
    address: Option<IpAddr>,
    /// Replaces `address` if the router ID is not the default. An earlier release would use the
    /// default, and become a second holder.
    address_and_router_id: Option<(IpAddr, u8)>,
    listeners: Listeners,
    /// The ports that the machine binds to one of its addresses. `listeners` omits those addresses,
    /// because older releases would try to bind them.
    bound: Vec<Listener>,
    /// Whether the nodes serve RTSP at one address only, even if hooks are allowed.
    pub(super) has_bound_nodes: bool,
    /// The text of the machine's own MediaMTX settings.
    pub(super) overrides: Option<String>,
    advertise: String,
    /// The balancer options that the operator has changed, with `None` for a removed one.
    options: Vec<(String, Option<String>)>,
    /// The balancer's certificate chain and private key.
    certificate: Option<String>,
    /// Says what another machine cannot inherit.
    notes: Vec<String>,
}

impl Profile {
    /// Returns `None` if `mtxfleet up` has not set up this directory. In the package, only root can
    /// read the balancer's files.
    pub(crate) fn read(directory: &Path) -> anyhow::Result<Option<Self>> {
        let Some(mut machine) = Machine::load(directory)? else {
            return Ok(None);
        };
        let nodes = NodeFiles::read(directory)?;
        nodes.update_listeners(&mut machine);
        let mut profile = Self {
            address: machine.address.filter(|_| machine.router_id.is_none()),
            address_and_router_id: machine.address.zip(machine.router_id),
            listeners: machine
                .listeners
                .clone()
                .for_other_machine(machine.advertise.parse().ok()),
            bound: machine
                .listeners
                .services()
                .map(|(_, listener)| listener)
                .filter(|it| it.ip.is_some())
                .collect(),
            has_bound_nodes: nodes.has_bound_rtsp(),
            overrides: nodes.shared_overrides(directory)?,
            advertise: machine.advertise.clone(),
            notes: nodes.notes(&machine),
            ..Self::default()
        };

        let file = match directory == Path::new(CONFIG_DIR) {
            true => balancer_file::path(&Layout::packaged()),
            false => directory.join(balancer_file::FILE),
        };
        if file.exists() {
            as_owner_of(&file, || profile.add_balancer(&file, &machine))
                .context("cannot include the balancer's options and certificate")?;
        } else {
            let note = format!("{NO_BALANCER}, because {} was not readable", file.display());
            eprintln!("warning: {note}");
            profile.notes.push(note);
        }
        Ok(Some(profile))
    }

    /// Whether the `machine` of a backup is a profile with the balancer's options and certificate.
    pub(crate) fn includes_balancer(machine: &serde_json::Value) -> bool {
        Self::deserialize(machine)
            .is_ok_and(|profile| !profile.notes.iter().any(|it| it.starts_with(NO_BALANCER)))
    }

    fn add_balancer(&mut self, file: &Path, machine: &Machine) -> anyhow::Result<()> {
        let options = Options::parse(&read_file(file)?)?;
        options.check(file)?;
        if let Some(name) = options.get("--certificate") {
            let read = |name: &str| read_file(&file.with_file_name("").join(name));
            let chain = read(name)?;
            self.certificate = Some(match chain.contains("PRIVATE KEY") {
                true => chain,
                false => format!("{chain}\n{}", read(&format!("{name}.key"))?),
            });
        }
        let defaults = Options::of_machine(machine);
        let changed = SHARED_OPTIONS
            .into_iter()
            .filter(|name| options.get(name) != defaults.get(name));
        self.options = changed
            .map(|name| (name.to_owned(), options.get(name).map(str::to_owned)))
            .collect();
        Ok(())
    }

    /// Gives `machine` the ports and the floating address, and prints what it does not get.
    pub(super) async fn adapt(&self, machine: &mut Machine) {
        machine.listeners = self.listeners.clone();
        let own = host::listen_at(&machine.advertise);
        for listener in machine
            .listeners
            .all_mut()
            .filter(|listener| listener.ip.is_none())
        {
            let bound = self.bound.iter().find(|bound| bound.port == listener.port);
            listener.ip = bound.and_then(|bound| counterpart(bound.ip?, own));
        }

        let (address, router_id) = self.address_and_router_id.unzip();
        if let Some(address) = address.or(self.address) {
            match Link::find(address).await {
                Ok(_) => (machine.address, machine.router_id) = (Some(address), router_id),
                Err(error) => eprintln!(
                    "note: this machine does not take part in the floating address: {error}"
                ),
            }
        }
        self.notes.iter().for_each(|note| eprintln!("note: {note}"));
    }

    /// Repeats the operator's changes in `options`, and writes the certificate to `directory`.
    pub(super) fn adapt_balancer(
        &self,
        options: &mut Options,
        machine: &Machine,
        directory: &Path,
    ) -> anyhow::Result<()> {
        for (name, value) in self
            .options
            .iter()
            .filter(|(name, _)| SHARED_OPTIONS.contains(&name.as_str()))
        {
            match value {
                None => options.0.retain(|(known, _)| known != name),
                Some(value) => match value.parse() {
                    Ok(bind) => options.set(name, self.bind_on(machine, bind)),
                    Err(_) => options.set(name, value),
                },
            }
        }
        if let Some(text) = &self.certificate {
            let file = directory.join(CERTIFICATE_FILE);
            write_file(&file, text)?;
            options.set("--certificate", file.display());
        }
        Ok(())
    }

    fn bind_on(&self, machine: &Machine, theirs: SocketAddr) -> SocketAddr {
        let ip = match theirs.ip() {
            ip if ip.is_unspecified() => None,
            ip if ip.is_loopback() && self.advertise.parse() != Ok(ip) => Some(ip),
            ip => counterpart(ip, host::listen_at(&machine.advertise))
                .or(Some(machine.private(0).ip())),
        };
        machine.public(Listener {
            ip,
            port: theirs.port(),
        })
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn next_machine_gets_the_certificate_and_the_operators_ports() {
        let [first, second] = [(); 2].map(|()| tempfile::tempdir().unwrap());
        let [m1, m2] = ["127.0.0.2", "127.0.0.3"]
            .map(|address| Machine::new("m".parse().unwrap(), address.to_owned()));
        let mut options = Options::of_machine(&m1);
        options.0.retain(|(name, _)| name != "--hls-bind");
        for (name, value) in [
            ("--certificate", "own"),
            ("--rtsps-bind", "127.0.0.2:322"),
            ("--whep-bind", "127.0.0.1:8889"),
            ("--threads", "9"),
        ] {
            options.set(name, value);
        }
        mtxfleet_sys::tls::install_crypto();
        let [identity, other] = [1, 2].map(|seed| mtxfleet_tls::Identity::from_seed(&[seed; 32]));
        let (chain, key) = (identity.certificate_pem(), identity.secret_pem());
        m1.save(first.path()).unwrap();
        for (name, text) in [
            (balancer_file::FILE, &*options.to_string()),
            ("own", &chain),
            ("own.key", &key),
        ] {
            write_file(&first.path().join(name), text).unwrap();
        }

        let mut options = Options::of_machine(&m2);
        Profile::read(first.path())
            .unwrap()
            .unwrap()
            .adapt_balancer(&mut options, &m2, second.path())
            .unwrap();
        assert_eq!(
            ["--rtsps-bind", "--whep-bind", "--hls-bind", "--threads"]
                .map(|name| options.get(name)),
            [Some("127.0.0.3:322"), Some("127.0.0.1:8889"), None, None]
        );
        assert_eq!(
            read_file(options.get("--certificate").unwrap().as_ref()).unwrap(),
            format!("{chain}\n{key}")
        );

        write_file(&first.path().join("own.key"), &other.secret_pem()).unwrap();
        assert!(Profile::read(first.path()).is_err());
    }
}
