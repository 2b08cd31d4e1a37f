//! Every problem that there is a name for: how bad, for how long before it is told, what it means, what helps.
//!
//! `docs/guide/runbook.md` has a heading for each.

use std::time::Duration;

use mtxfleet_wire::{Concerned, Finding, Ill, Severity};

#[derive(Debug, PartialEq, Eq)]
pub struct Kind {
    pub id: &'static str,
    pub severity: Severity,
    /// A moment's trouble is none.
    pub lasts: Duration,
    pub means: &'static str,
    /// `NAME` stands for the first whom it concerns.
    pub helps: &'static str,
}

impl Kind {
    /// As a node tells the others of it.
    #[must_use]
    pub fn found(&self, name: impl ToString, why: impl Into<String>) -> Finding {
        Finding { problem: self.id.to_owned(), concerned: Concerned { name: name.to_string(), why: why.into() } }
    }

    /// The same with all that is wrong there, if anything is.
    #[must_use]
    pub fn found_for(&self, name: impl ToString, whys: impl Iterator<Item = String>) -> Option<Finding> {
        let why = whys.collect::<Vec<_>>().join("; ");
        (!why.is_empty()).then(|| self.found(name, why))
    }

    /// `None`: a name that a newer agent gave.
    #[must_use]
    pub fn of(id: &str) -> Option<&'static Self> {
        ALL.iter().copied().find(|kind| kind.id == id)
    }

    #[must_use]
    pub fn of_ill(ill: Ill) -> &'static Self {
        match ill {
            Ill::Server => &MEDIAMTX_AWAY,
            Ill::Api => &MEDIAMTX_ODD,
            Ill::Rtsp => &RTSP_SILENT,
            Ill::Streams => &STREAMS_STILL,
            Ill::Disk => &DISK_FULL,
        }
    }
}

macro_rules! kinds {
    ($($name:ident = $id:literal, $severity:ident, $lasts:literal, $means:literal, $helps:literal;)*) => {
        $(pub static $name: Kind = Kind {
            id: $id,
            severity: Severity::$severity,
            lasts: Duration::from_secs($lasts),
            means: $means,
            helps: $helps,
        };)*
        /// The order in which they are told, the worst apart.
        pub static ALL: &[&Kind] = &[$(&$name),*];
    };
}

kinds! {
    HEARS_NOBODY = "hears_nobody", Critical, 3,
        "This agent hears no other node: what it says of them is old, and a distribution node finds no stream.",
        "mtxfleet check-config /etc/mtxfleet/agent.toml";
    NODE_ID_TWICE = "node_id_twice", Critical, 0,
        "Two agents run under one node id: the fleet hears the one that started last, and orders for the other go there.",
        "on one of the two: sed -i 's/^id = .*/id = \"NAME-2\"/' /etc/mtxfleet/agent.toml && systemctl restart mtxfleet";
    NOBODY_SERVES = "nobody_serves", Critical, 3,
        "No node of this role serves: cameras, or viewers and workers, find nobody.",
        "mtxfleet status, for the state of its nodes";
    NODE_DEAD = "node_dead", Critical, 0,
        "Its agent is silent, and another node confirms it: machine, network or agent is gone.",
        "on NAME: systemctl restart mtxfleet";
    MEDIAMTX_AWAY = "mediamtx_away", Critical, 3,
        "MediaMTX does not answer its agent: the node takes nothing new.",
        "on NAME: systemctl restart mediamtx";
    RTSP_SILENT = "rtsp_silent", Critical, 0,
        "MediaMTX's RTSP port does not answer: nobody can publish or read there.",
        "on NAME: systemctl restart mediamtx";
    STREAMS_STILL = "streams_still", Critical, 0,
        "It has streams, and none of them delivers a byte.",
        "on NAME: journalctl --unit mediamtx --since -10min";
    OTHER_FILE = "other_file", Critical, 20,
        "MediaMTX runs with another file than the rendered one: readers get 404, cameras are refused, or anybody gets in.",
        "on NAME: systemctl restart mtxfleet && systemctl restart mediamtx";
    LOGIN_SERVER_AWAY = "login_server_away", Critical, 3,
        "The login server does not answer: cameras and viewers whom only it knows are refused.",
        "on NAME: journalctl --unit mtxfleet --since -10min";
    ADDRESS_CHANGED = "address_changed", Critical, 3,
        "It has another address than the agent told the others when it started: they do not reach it.",
        "on NAME: systemctl restart mtxfleet";
    ADDRESS_FAMILY = "address_family", Critical, 0,
        "What it listens on and what it tells others are IPv4 and IPv6: nobody reaches it there.",
        "on NAME: mtxfleet check-config /etc/mtxfleet/agent.toml";
    NAME_ASTRAY = "name_astray", Critical, 15,
        "Cameras and viewers come by this name, and it does not lead to the load balancers: who comes anew finds nobody.",
        "dig +short NAME";
    CAMERA_GONE = "camera_gone", Critical, 6,
        "It published, and nothing comes from it any more: camera, network or load balancer.",
        "mtxfleet forget NAME, for a camera that was removed for good";
    CAMERA_SILENT = "camera_silent", Critical, 0,
        "The fleet pulls it, and it delivers nothing; it is tried on.",
        "mtxfleet streams, for those of the inventory";
    CAMERA_REFUSED = "camera_refused", Critical, 0,
        "It is in the inventory, and is not pulled.",
        "mtxfleet check-config /etc/mtxfleet/agent.toml";
    FRAMES_LOST = "frames_lost", Warning, 0,
        "Its workers lack frames that no recording gave back.",
        "mtxfleet workers";
    WORKER_DEAF = "worker_deaf", Warning, 3,
        "The fleet does not hear from it, so it may hear of no drain either: then it loses frames when its node goes.",
        "mtxfleet workers, for those that are heard; NAME lacks the right cluster, Redis, agents or worker_token";
    DISK_FULL = "disk_full", Warning, 0,
        "Too little is free where recordings go: the node takes nothing new.",
        "on NAME: df -h";
    MEDIAMTX_ODD = "mediamtx_odd", Warning, 3,
        "MediaMTX's API answers its agent, and not as it should: the agent neither sees who reads nor can drain.",
        "on NAME: systemctl restart mtxfleet && systemctl restart mediamtx";
    ARCHIVE_FAILS = "archive_fails", Warning, 30,
        "Recordings do not get into the archive: those that are deleted here before they do are lost.",
        "on NAME: journalctl --unit mtxfleet --since -10min";
    SEEDS_SILENT = "seeds_silent", Warning, 10,
        "It hears only nodes of its own machine: its seeds have other addresses, or UDP port 7946 is closed.",
        "on NAME: systemctl restart mtxfleet, with seeds in /etc/mtxfleet/agent.toml that name only nodes that are there";
    NODE_SILENT = "node_silent", Warning, 6,
        "It does not answer this agent, and no other node confirms that it is dead.",
        "on NAME: systemctl status mtxfleet";
    NODE_UNREACHABLE = "node_unreachable", Warning, 25,
        "Its agent answers these nodes, and its RTSP port does not: a firewall or a route is between them.",
        "on NAME: nft list ruleset, for what it lets in";
    NOBODY_LEADS = "nobody_leads", Warning, 10,
        "Nobody orchestrates this role: nothing is launched, drained or replaced.",
        "mtxfleet decisions";
    CLOUD_FAILS = "cloud_fails", Warning, 30,
        "The cloud does not do what this role's orchestrator asks for: nodes that are needed do not come, or dead ones stay.",
        "mtxfleet decisions";
    REDIS_AWAY = "redis_away", Warning, 3,
        "Redis takes nothing from these nodes: drains need --force, and clusters do not shrink.",
        "redis-cli -u URL info, with registry.url";
    REDIS_SLOW = "redis_slow", Warning, 10,
        "Redis answers these nodes late: drains begin late, and nobody may lead.",
        "redis-cli -u URL --latency, with registry.url";
    BALANCER_SILENT = "balancer_silent", Warning, 5,
        "A load balancer does not ask this node, as it did or should: it hears of no drain, and may send nobody here.",
        "on the balancer: systemctl status mtxfleet-lb mtxfleet-balancer";
    CLIENTS_HIDDEN = "clients_hidden", Warning, 0,
        "A load balancer has an address from which a user of [access] may come: so may everybody behind it.",
        "on every node: systemctl restart mtxfleet, with NAME in access.balancers";
    CLOCK_OFF = "clock_off", Warning, 5,
        "Its clock is not that of the others: times of events, recordings and logins are wrong.",
        "on NAME: timedatectl set-ntp true";
    CERTIFICATE_EXPIRES = "certificate_expires", Warning, 0,
        "A TLS certificate there is about to expire, or has: whoever checks it is refused from then on.",
        "on NAME: certbot renew, for one that certbot made; the new one goes into the same file";
    OTHER_KEY = "other_key", Warning, 0,
        "Somebody there gossips with another cluster.key: if it is a node of this fleet, it will never meet the others.",
        "on the one that is new, here or NAME: scp root@OTHER:/etc/mtxfleet/{cluster.key,*.token} /etc/mtxfleet/ && systemctl restart mtxfleet";
    OTHER_CLUSTER = "other_cluster", Warning, 0,
        "A node there belongs to a fleet of another cluster.name, and has a node of this one among its seeds.",
        "on NAME: grep -A3 cluster /etc/mtxfleet/agent.toml";
    WEBHOOK_FAILS = "webhook_fails", Warning, 0,
        "A webhook did not take the last event, so that whoever it tells may not hear of other problems.",
        "on NAME: systemctl restart mtxfleet, with the right url in [[webhook]]";
    CONFIG_REFUSED = "config_refused", Warning, 0,
        "Its newest configuration is wrong: the agent goes on with the one before, and would not start with this one.",
        "on NAME: mtxfleet check-config /etc/mtxfleet/agent.toml";
    SETTINGS_LOST = "settings_lost", Warning, 0,
        "Somebody changed the fleet's settings while another change was made elsewhere, which holds: this one does not.",
        "mtxfleet settings restore NAME, for the lost one to hold";
    OPEN_TO_ALL = "open_to_all", Warning, 0,
        "Anybody may publish there without a login, in the place of a camera too.",
        "mtxfleet close";
    NO_LOGIN = "no_login", Warning, 0,
        "It came without a login of [access], when none was needed: once its connection ends it gets in no more.",
        "mtxfleet user add camera-2 --publish NAME, for the URL to type into the camera";
    LOGIN_REFUSED = "login_refused", Warning, 0,
        "It is tried again and again, and refused: a camera, recorder or worker with a wrong login, or none.",
        "mtxfleet user list, for who may do what";
    SETTINGS_DIFFER = "settings_differ", Note, 0,
        "Its own configuration has some of the fleet's settings otherwise, and holds there.",
        "on NAME: mtxfleet settings adopt";
    RESTART_NEEDED = "restart_needed", Warning, 30,
        "Settings have changed that its agent takes up at a start only.",
        "on NAME: systemctl restart mtxfleet";
    INVENTORY_REFUSED = "inventory_refused", Warning, 0,
        "The newest inventory of cameras is not in force there, or not whole.",
        "on NAME: mtxfleet check-config /etc/mtxfleet/agent.toml";
    INVENTORIES_DIFFER = "inventories_differ", Warning, 30,
        "Nodes have different inventories: a camera may be pulled twice, or by nobody.",
        "on the node that has the right one: scp /etc/mtxfleet/cameras.toml root@NAME:/etc/mtxfleet/";
    MEDIAMTX_SETTINGS = "mediamtx_settings", Warning, 0,
        "Something in MediaMTX's own configuration does not go with a fleet, or waits until nobody is connected.",
        "mtxfleet apply, for settings that wait; on NAME: mtxfleet check-config /etc/mtxfleet/agent.toml";
    ROLE_PAUSED = "role_paused", Note, 0,
        "Its orchestrator decides, and does nothing.",
        "mtxfleet resume NAME";
}
