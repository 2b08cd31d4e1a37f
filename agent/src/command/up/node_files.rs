//! Reads what the operator has changed in the `agent.toml` files of a machine. The next machine
//! either inherits such a change, or gets a note that names it.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::path::Path;

use mtxfleet_config::Config;
use mtxfleet_config_reader::file::read_toml;
use mtxfleet_config_reader::renamed::to_current;
use mtxfleet_daemon::account::as_owner_of;
use mtxfleet_daemon::adapter::machines::forwarded_webrtc;
use mtxfleet_import::mediamtx::listeners::{Listener, Listeners};
use mtxfleet_mediamtx::settings::ServerFile;

use super::machine::Machine;
use super::nodes::{OVERRIDES_FILE, read_file};
use crate::command::init::invite;

/// The keys that `mtxfleet up` writes for each machine, by section.
const GENERATED: [(&str, &str); 7] = [
    ("node", "id role advertise state_dir instance zone"),
    ("gossip", "listen seeds"),
    ("http", "listen floating_listen"),
    ("resolver", "listen"),
    ("balancer.haproxy", "agent_check"),
    ("applications", "api_listen metrics_listen playback_listen"),
    (
        "mediamtx",
        "api metrics playback rtsp rtsp_listen rtmp srt hls webrtc webrtc_media webrtc_media_tcp \
         webrtc_public file overrides program restart_command recording_dir",
    ),
];

/// A node whose file is missing is `None`.
pub(super) struct NodeFiles {
    ingestion: Option<NodeFile>,
    distribution: Option<NodeFile>,
}

struct NodeFile {
    config: Config,
    /// The dotted names of the keys in the file.
    keys: Vec<String>,
    /// The text of the node's MediaMTX overrides.
    overrides: Option<String>,
}

impl NodeFile {
    fn read(file: &Path) -> anyhow::Result<Option<Self>> {
        if !file.try_exists()? {
            return Ok(None);
        }
        let config = Config::load(file)?;
        let overrides = config.mediamtx.rendered.own_settings.as_deref();
        Ok(Some(Self {
            keys: key_names(&to_current(&read_toml(file)?).parse()?),
            overrides: overrides.map(read_file).transpose()?,
            config,
        }))
    }
}

impl NodeFiles {
    pub(super) fn read(directory: &Path) -> anyhow::Result<Self> {
        as_owner_of(directory, || {
            Ok(Self {
                ingestion: NodeFile::read(&directory.join("agent.toml"))?,
                distribution: NodeFile::read(&directory.join("distribution/agent.toml"))?,
            })
        })
    }

    fn both(&self) -> impl Iterator<Item = &NodeFile> {
        self.ingestion.iter().chain(&self.distribution)
    }

    /// Replaces the ports that `machine` recorded at its setup with the current ones, so that the
    /// next machine does not reopen a port that the operator has moved or closed.
    pub(super) fn update_listeners(&self, machine: &mut Machine) {
        let Some(ingestion) = &self.ingestion else {
            return;
        };
        let current = |first: Option<Listener>, address: Option<SocketAddr>| {
            let address = address?;
            let edited = Listener {
                ip: Some(address.ip()).filter(|ip| !ip.is_unspecified()),
                port: address.port(),
            };
            first
                .filter(|first| machine.public(*first) == address)
                .or(Some(edited))
        };
        let is_open = |has_port: fn(&ServerFile) -> bool| {
            self.distribution.is_none()
                || self.both().any(|it| has_port(&it.config.mediamtx.rendered))
        };
        let has_rtmp = is_open(|it| it.protocols.rtmp.is_some());
        let has_srt = is_open(|it| it.protocols.srt.is_some());
        let has_hls = is_open(|it| it.hls.is_some());
        let has_webrtc = is_open(|it| it.webrtc.is_some());

        let (first, applications) = (&machine.listeners, &ingestion.config.applications);
        machine.listeners = Listeners {
            api: current(first.api, applications.api_listen),
            playback: current(first.playback, applications.playback_listen),
            metrics: current(first.metrics, applications.metrics_listen),
            rtmp: first.rtmp.filter(|_| has_rtmp),
            srt: first.srt.filter(|_| has_srt),
            hls: first.hls.filter(|_| has_hls),
            webrtc: first.webrtc.filter(|_| has_webrtc),
            webrtc_udp: first.webrtc_udp.filter(|_| has_webrtc),
            webrtc_tcp: first.webrtc_tcp.filter(|_| has_webrtc),
            ..first.clone()
        };
    }

    /// Whether every node serves RTSP at a single address.
    pub(super) fn has_bound_rtsp(&self) -> bool {
        self.both().all(|node| {
            let listen = node.config.mediamtx.rendered.rtsp_listen;
            listen.is_some_and(|address| !address.ip().is_unspecified())
        })
    }

    /// Returns the MediaMTX overrides for both nodes of the next machine. Those of a single role
    /// are not passed on, because a hook in them would run twice.
    pub(super) fn shared_overrides(&self, directory: &Path) -> anyhow::Result<Option<String>> {
        if let Some(node) = self.both().next().filter(|_| self.have_same_overrides()) {
            return Ok(node.overrides.clone());
        }
        let first = directory.join(OVERRIDES_FILE);
        first.exists().then(|| read_file(&first)).transpose()
    }

    fn have_same_overrides(&self) -> bool {
        BTreeSet::from_iter(self.both().map(|node| &node.overrides)).len() <= 1
    }

    /// Describes the settings that the next machine does not inherit.
    pub(super) fn notes(&self, machine: &Machine) -> Vec<String> {
        let name = &machine.name;
        let mut notes = Vec::new();
        let distribution = self.distribution.as_ref();
        let public = distribution.and_then(|node| forwarded_webrtc(&node.config));
        if let Some(address) = public.unwrap_or_default().first() {
            notes.push(format!(
                "WebRTC viewers reach {name} at the public address {address}, which machines \
                 cannot share. Forward a UDP port to this machine, and set mediamtx.webrtc_media \
                 and mediamtx.webrtc_public in distribution/agent.toml"
            ));
        }
        if !self.have_same_overrides() {
            notes.push(format!(
                "the two nodes of {name} have different MediaMTX overrides. Check \
                 mediamtx.overrides in this machine's agent.toml and distribution/agent.toml"
            ));
        }

        let keys = BTreeSet::from_iter(self.both().flat_map(|node| &node.keys));
        for key in keys {
            // An invitation takes its keys only from the ingestion node's file.
            let is_copied =
                invite::is_shared(key) && self.ingestion.iter().any(|node| node.keys.contains(key));
            if !is_copied && !is_generated(key) {
                notes.push(format!(
                    "{key} of {name} was not copied. If this machine needs it, set it in agent.toml"
                ));
            }
        }
        notes
    }
}

fn is_generated(key: &str) -> bool {
    let (section, name) = key.rsplit_once('.').unwrap_or_default();
    GENERATED
        .iter()
        .any(|(known, names)| *known == section && names.split(' ').any(|it| it == name))
}

fn key_names(table: &toml::Table) -> Vec<String> {
    let mut names = Vec::new();
    for (name, value) in table {
        match value.as_table() {
            Some(inner) => names.extend(key_names(inner).iter().map(|it| format!("{name}.{it}"))),
            None => names.push(name.clone()),
        }
    }
    names
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Reads a machine whose nodes have these extra lines, and that has the file `own.yml`.
    fn machine_with(ingestion: &str, distribution: &str) -> (NodeFiles, Option<String>) {
        let directory = tempfile::tempdir().unwrap();
        for (node, role, lines) in [
            ("", "ingestion", ingestion),
            ("distribution", "distribution", distribution),
        ] {
            let node = directory.path().join(node);
            let text = format!(
                "node.role = '{role}'\nnode.advertise = '192.0.2.1'\ncluster.name = 'a'\n\
                 cluster.key = '{}'\n{lines}",
                "0f".repeat(32)
            );
            std::fs::create_dir_all(&node).unwrap();
            std::fs::write(node.join("agent.toml"), text).unwrap();
            std::fs::write(node.join("own.yml"), "hlsSegmentCount: 9\n").unwrap();
        }
        let nodes = NodeFiles::read(directory.path()).unwrap();
        assert_eq!(nodes.both().count(), 2);
        let overrides = nodes.shared_overrides(directory.path()).unwrap();
        (nodes, overrides)
    }

    fn machine() -> Machine {
        Machine::new("m".parse().unwrap(), "192.0.2.1".to_owned())
    }

    #[test]
    fn moved_and_closed_ports_are_not_reopened() {
        let mut machine = machine();
        let open = |port| Some(Listener { ip: None, port });
        (machine.listeners.api, machine.listeners.playback) = (open(9997), open(9996));
        machine.listeners.srt = open(8890);
        let (nodes, _) = machine_with("applications.api_listen = '127.0.0.1:9990'", "");
        nodes.update_listeners(&mut machine);

        let listeners = machine.listeners;
        assert!(listeners.api.unwrap().is_private());
        assert_eq!([listeners.playback, listeners.srt], [None; 2]);
    }

    #[test]
    fn rtsp_counts_as_bound_unless_a_node_serves_it_at_all_addresses() {
        let line = |ip| format!("mediamtx.rtsp_listen = '{ip}:8554'");
        for (ip, is_bound) in [("127.0.0.1", true), ("0.0.0.0", false)] {
            let (nodes, _) = machine_with(&line(ip), &line("127.0.0.1"));
            assert_eq!(nodes.has_bound_rtsp(), is_bound, "{ip}");
        }
    }

    #[test]
    fn overrides_of_both_nodes_are_inherited_under_any_name() {
        let line = "mediamtx.overrides = 'own.yml'";
        let (nodes, overrides) = machine_with(line, line);
        assert_eq!(overrides.as_deref(), Some("hlsSegmentCount: 9\n"));
        assert_eq!(nodes.notes(&machine()), [""; 0]);

        let (nodes, overrides) = machine_with(line, "");
        assert_eq!(overrides, None);
        assert!(nodes.notes(&machine())[0].contains("different MediaMTX overrides"));
    }

    #[test]
    fn every_key_that_is_not_inherited_is_named() {
        let (nodes, _) = machine_with(
            "recording.retention = '30d'\ndrain.notice = '5s'",
            "mediamtx.capacity = '100Mbit/s'\nbalancer.names = ['live.example']",
        );
        let notes = nodes.notes(&machine());
        let keys = Vec::from_iter(notes.iter().filter_map(|it| it.split(' ').next()));
        assert_eq!(
            keys,
            ["balancer.names", "mediamtx.capacity", "recording.retention"]
        );
    }

    #[test]
    fn invalid_file_is_not_treated_as_missing() {
        let directory = tempfile::tempdir().unwrap();
        let file = directory.path().join("distribution/agent.toml");
        assert!(NodeFiles::read(directory.path()).is_ok());

        std::fs::create_dir(file.parent().unwrap()).unwrap();
        std::fs::write(&file, "mediamtx.rtpm = '127.0.0.1:1935'").unwrap();
        let error = NodeFiles::read(directory.path()).err().unwrap();
        assert!(format!("{error:#}").contains("distribution/agent.toml"));
    }
}
