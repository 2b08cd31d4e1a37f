//! Every problem that there is a name for: how bad, for how long before it is told, what it means, what helps.
//!
//! `docs/guide/runbook.md` is made of it, with the comment above each.

use std::time::Duration;

use mtxfleet_wire::{Concerned, Finding, Ill, Severity};

#[derive(Debug, PartialEq, Eq)]
pub struct Kind {
    pub id: &'static str,
    pub severity: Severity,
    /// It is told once it has lasted for so long.
    pub lasts: Duration,
    pub means: &'static str,
    /// `NAME` stands for the first whom it concerns.
    pub helps: &'static str,
    /// For the runbook: lines of Markdown.
    pub more: &'static [&'static str],
}

impl Kind {
    /// As a node tells the others of it.
    pub fn found(&self, name: impl ToString, why: impl Into<String>) -> Finding {
        Finding { problem: self.id.to_owned(), concerned: Concerned { name: name.to_string(), why: why.into() } }
    }

    /// The same with all that is wrong there, if anything is.
    pub fn found_for(&self, name: impl ToString, whys: impl Iterator<Item = String>) -> Option<Finding> {
        let why = whys.collect::<Vec<_>>().join("; ");
        (!why.is_empty()).then(|| self.found(name, why))
    }

    /// `None`: a name that a newer agent gave.
    pub fn of(id: &str) -> Option<&'static Self> {
        ALL.iter().copied().find(|kind| kind.id == id)
    }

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
    ($($(#[doc = $more:literal])+ $name:ident = $id:literal, $severity:ident, $lasts:literal, $means:literal, $helps:literal;)*) => {
        $(pub static $name: Kind = Kind {
            id: $id,
            severity: Severity::$severity,
            lasts: Duration::from_secs($lasts),
            means: $means,
            helps: $helps,
            more: &[$($more),+],
        };)*
        /// The order in which they are told, the worst apart.
        pub static ALL: &[&Kind] = &[$(&$name),*];
    };
}

kinds! {
    /// UDP port 7946 is blocked, the network is down, or no node of its `gossip.seeds` runs any more. Or it has another
    /// `cluster.key` or `cluster.name` than the rest: ask another agent, which then reports [other_key](#other_key) or
    /// [other_cluster](#other_cluster).
    HEARS_NOBODY = "hears_nobody", Critical, 3,
        "This agent hears no other node: what it says of them is old, and a distribution node finds no stream.",
        "mtxfleet check-config /etc/mtxfleet/agent.toml";
    /// A cloned machine or a copied `agent.toml`. Give one of them another `node.id`, or, if its file has none, another host name;
    /// then restart its agent.
    NODE_ID_TWICE = "node_id_twice", Critical, 0,
        "Two agents run under one node id: the fleet hears the one that started last, and orders for the other go there.",
        "on one of the two: sed -i 's/^id = .*/id = \"NAME-2\"/' /etc/mtxfleet/agent.toml && systemctl restart mtxfleet";
    /// Every node of the role is dead, ill or drained. `mtxfleet undrain NODE` brings a drained one back at once.
    NOBODY_SERVES = "nobody_serves", Critical, 3,
        "No node of this role serves: cameras, or viewers and workers, find nobody.",
        "mtxfleet status, for the state of its nodes";
    /// If you cannot log in, the machine or its network is down; in a cloud it is [replaced](health.md#replacement) by itself. If
    /// the agent does not run, `journalctl -u mtxfleet` says why; if it does, see [hears_nobody](#hears_nobody). A node that was
    /// removed on purpose is forgotten after 15 minutes: next time [drain](drain.md) it first.
    NODE_DEAD = "node_dead", Critical, 0,
        "Its agent is silent, and another node confirms it: machine, network or agent is gone.",
        "on NAME: systemctl restart mtxfleet";
    /// `journalctl -u mediamtx` says why: often a port is taken, or its configuration wrong. After 10 s the agent
    /// [restarts it](health.md#ill-nodes).
    MEDIAMTX_AWAY = "mediamtx_away", Critical, 3,
        "MediaMTX does not answer its agent: the node takes nothing new.",
        "on NAME: systemctl restart mediamtx";
    /// MediaMTX hangs, or another program has its RTSP port. The agent restarts it, too.
    RTSP_SILENT = "rtsp_silent", Critical, 0,
        "MediaMTX's RTSP port does not answer: nobody can publish or read there.",
        "on NAME: systemctl restart mediamtx";
    /// Usually the distribution node does not reach port 8554 of the ingestion nodes. If it does, restart MediaMTX.
    STREAMS_STILL = "streams_still", Critical, 0,
        "It has streams, and none of them delivers a byte.",
        "on NAME: journalctl --unit mediamtx --since -10min";
    /// MediaMTX does not use the rendered `mediamtx.yml`, or an old one. `systemctl cat mediamtx` names the file. Render it again
    /// where the agent does not write it ([`mediamtx.file`](../ref/config.md#mediamtx)), then restart MediaMTX.
    OTHER_FILE = "other_file", Critical, 20,
        "MediaMTX runs with another file than the rendered one: readers get 404, cameras are refused, or anybody gets in.",
        "on NAME: systemctl restart mtxfleet && systemctl restart mediamtx";
    /// Who is connected stays. Start the server, or correct [`access.http` or `access.jwks`](../ref/config.md#access).
    LOGIN_SERVER_AWAY = "login_server_away", Critical, 3,
        "The login server does not answer: cameras and viewers whom only it knows are refused.",
        "on NAME: journalctl --unit mtxfleet --since -10min";
    /// An agent whose `node.advertise` is a name starts anew by itself once that leads to the new address. Otherwise correct it and
    /// restart the agent.
    ADDRESS_CHANGED = "address_changed", Critical, 3,
        "It has another address than the agent told the others when it started: they do not reach it.",
        "on NAME: systemctl restart mtxfleet";
    /// `node.advertise` or the seeds are IPv6 and the agent listens on IPv4, or the reverse. Remove its `listen` keys, or use
    /// `[::]:PORT` for both.
    ADDRESS_FAMILY = "address_family", Critical, 0,
        "What it listens on and what it tells others are IPv4 and IPv6: nobody reaches it there.",
        "on NAME: mtxfleet check-config /etc/mtxfleet/agent.toml";
    /// A name in [`balancer.names`](../ref/config.md#balancer) has no address, or one without a load balancer. Correct the DNS
    /// record, or add the address to `balancer.addresses`.
    NAME_ASTRAY = "name_astray", Critical, 15,
        "Cameras and viewers come by this name, and it does not lead to the load balancers: who comes anew finds nobody.",
        "dig +short NAME";
    /// Check the camera, its network, and the load balancer that it publishes through. It is reported for as long as it had been
    /// there, a month at most. A camera that is off every night, or every weekend, is no longer reported for these hours once that
    /// has happened often enough.
    CAMERA_GONE = "camera_gone", Critical, 6,
        "It published, and nothing comes from it any more: camera, network or load balancer.",
        "mtxfleet forget NAME, for a camera that was removed for good";
    /// The fleet pulls this camera, and gets nothing for 12 s. The verdict names
    /// [the reason](../ref/cameras.md#why-a-camera-delivers-nothing); for a camera of a node's own `mediamtx.yml`,
    /// `journalctl -u mediamtx` there does.
    CAMERA_SILENT = "camera_silent", Critical, 0,
        "The fleet pulls it, and it delivers nothing; it is tried on.",
        "mtxfleet streams, for those of the inventory";
    /// Its inventory entry is wrong or there twice, or `mediamtx.yml` has a path with its name. Correct or rename one.
    CAMERA_REFUSED = "camera_refused", Critical, 0,
        "It is in the inventory, and is not pulled.",
        "mtxfleet check-config /etc/mtxfleet/agent.toml";
    /// `mtxfleet workers` shows who lost what: `LOST` packets, or frames `MISSED` in a crash and not recorded.
    /// [Recordings or a second connection](workers.md#every-frame-once) prevent it.
    FRAMES_LOST = "frames_lost", Warning, 0,
        "Its workers lack frames that no recording gave back.",
        "mtxfleet workers";
    /// It says nothing to Redis or an agent, or did not confirm a drain's notice. Its own log says why: a wrong `cluster` or
    /// `worker_token`, or it reaches neither.
    WORKER_DEAF = "worker_deaf", Warning, 3,
        "The fleet does not hear from it, so it may hear of no drain either: then it loses frames when its node goes.",
        "mtxfleet workers, for those that are heard; NAME lacks the right cluster, Redis, agents or worker_token";
    /// Make room, or shorten the recordings. Until then the node gets nobody new; after ten minutes it asks to be replaced.
    DISK_FULL = "disk_full", Warning, 0,
        "Too little is free where recordings go: the node takes nothing new.",
        "on NAME: df -h";
    /// `mediamtx.password` is wrong, `mediamtx.yml` was rendered with another `cluster.key`, or another program has the API's port.
    MEDIAMTX_ODD = "mediamtx_odd", Warning, 3,
        "MediaMTX's API answers its agent, and not as it should: the agent neither sees who reads nor can drain.",
        "on NAME: systemctl restart mtxfleet && systemctl restart mediamtx";
    /// The verdict has the reason: often a key, the role's policy, or a folder that the agent cannot list. Recordings
    /// [wait on their node's disk](cameras.md#recordings-that-outlive-their-machine) meanwhile.
    ARCHIVE_FAILS = "archive_fails", Warning, 30,
        "Recordings do not get into the archive: those that are deleted here before they do are lost.",
        "on NAME: journalctl --unit mtxfleet --since -10min";
    /// The nodes of this machine have heard only each other. Correct `gossip.seeds` in their `agent.toml` and restart the agents,
    /// or let UDP port 7946 through on both machines, for second nodes 8946.
    SEEDS_SILENT = "seeds_silent", Warning, 10,
        "It hears only nodes of its own machine: its seeds have other addresses, or UDP port 7946 is closed.",
        "on NAME: systemctl restart mtxfleet, with seeds in /etc/mtxfleet/agent.toml that name only nodes that are there";
    /// The network is split, or a machine overloaded: compare `mtxfleet status` on both.
    NODE_SILENT = "node_silent", Warning, 6,
        "It does not answer this agent, and no other node confirms that it is dead.",
        "on NAME: systemctl status mtxfleet";
    /// Its MediaMTX is fine, but the nodes named do not reach port 8554 there: `nft list ruleset` shows what the firewall lets in.
    NODE_UNREACHABLE = "node_unreachable", Warning, 25,
        "Its agent answers these nodes, and its RTSP port does not: a firewall or a route is between them.",
        "on NAME: nft list ruleset, for what it lets in";
    /// Usually [Redis is away](#redis_away). Nodes go on serving.
    NOBODY_LEADS = "nobody_leads", Warning, 10,
        "Nobody orchestrates this role: nothing is launched, drained or replaced.",
        "mtxfleet decisions";
    /// Where the cloud refuses, correct the [rights](../ref/cloud.md#rights) of the role, or your own command. Where its group may
    /// have fewer instances than are wanted, raise the group's maximum, or lower `max`. Where it has launched none, look for a
    /// quota, or a lack of machines of this type. An instance that is not ended may be protected.
    CLOUD_FAILS = "cloud_fails", Warning, 30,
        "The cloud does not do what this role's orchestrator asks for: nodes that are needed do not come, or dead ones stay.",
        "mtxfleet decisions";
    /// The verdict has Redis's own words: it is down, out of memory (`maxmemory`), a replica, or refuses the login in
    /// `registry.url`. Readers and cameras notice nothing.
    REDIS_AWAY = "redis_away", Warning, 3,
        "Redis takes nothing from these nodes: drains need --force, and clusters do not shrink.",
        "redis-cli -u URL info, with registry.url";
    /// Its machine or the way to it is overloaded, or somebody runs slow commands there: `redis-cli -u URL slowlog get`.
    REDIS_SLOW = "redis_slow", Warning, 10,
        "Redis answers these nodes late: drains begin late, and nobody may lead.",
        "redis-cli -u URL --latency, with registry.url";
    /// HAProxy is down (`systemctl status mtxfleet-lb` on its machine), its list lacks this node, or port 8790 is closed. If you
    /// removed the balancer for good, say so with `mtxfleet forget lb-1`. If yours is no HAProxy and never asks, set
    /// `balancer.addresses`.
    BALANCER_SILENT = "balancer_silent", Warning, 5,
        "A load balancer does not ask this node, as it did or should: it hears of no drain, and may send nobody here.",
        "on the balancer: systemctl status mtxfleet-lb mtxfleet-balancer";
    /// Nodes take whoever comes through that load balancer for the balancer itself, whose address is in the `networks` of a user of
    /// `[access]`. Name it in `access.balancers`, and let it [tell the clients' addresses](balancers.md#client-addresses).
    CLIENTS_HIDDEN = "clients_hidden", Warning, 0,
        "A load balancer has an address from which a user of [access] may come: so may everybody behind it.",
        "mtxfleet settings edit, with NAME in access.balancers";
    /// Over 10 s from the fleet's median. Set up NTP: tokens, recordings and logs need it.
    CLOCK_OFF = "clock_off", Warning, 5,
        "Its clock is not that of the others: times of events, recordings and logins are wrong.",
        "on NAME: timedatectl set-ntp true";
    /// Put a renewed one into that file, and its key beside it: both are read again without a restart. A load balancer warns
    /// [in its own log](balancers.md#tls).
    CERTIFICATE_EXPIRES = "certificate_expires", Warning, 0,
        "A TLS certificate there is about to expire, or has: whoever checks it is refused from then on.",
        "on NAME: certbot renew, for one that certbot made; the new one goes into the same file";
    /// If that node is not yours, close port 7946 to it. If it is, one of the two was set up anew: copy the fleet's `cluster.key`
    /// over its own, for a second node also in `distribution/`, and restart its agents.
    OTHER_KEY = "other_key", Warning, 0,
        "Somebody there gossips with another cluster.key: if it is a node of this fleet, it will never meet the others.",
        "on the one that is new, here or NAME: scp root@OTHER:/etc/mtxfleet/{cluster.key,*.token} /etc/mtxfleet/ && systemctl restart mtxfleet";
    /// Another fleet's node lists one of yours as a seed. Or one fleet has two values of `cluster.name`.
    OTHER_CLUSTER = "other_cluster", Warning, 0,
        "A node there belongs to a fleet of another cluster.name, and has a node of this one among its seeds.",
        "on NAME: grep -A3 cluster /etc/mtxfleet/agent.toml";
    /// The verdict has its last answer, after [five attempts](../ref/events.md#webhooks). Correct the receiver, or its `url`.
    WEBHOOK_FAILS = "webhook_fails", Warning, 0,
        "A webhook did not take the last event, so that whoever it tells may not hear of other problems.",
        "mtxfleet settings edit, for the right url in [[webhook]]";
    /// Correct every mistake that is listed, then reload again.
    CONFIG_REFUSED = "config_refused", Warning, 0,
        "Its newest configuration is wrong: the agent goes on with the one before, and would not start with this one.",
        "on NAME: mtxfleet check-config /etc/mtxfleet/agent.toml";
    /// Two people changed [the settings](configure.md) at once, or in halves of the fleet that did not hear each other.
    /// `mtxfleet settings show VERSION` has the change that lost; `mtxfleet settings settle` leaves things as they are.
    SETTINGS_LOST = "settings_lost", Warning, 0,
        "Somebody changed the fleet's settings while another change was made elsewhere, which holds: this one does not.",
        "mtxfleet settings restore NAME, for the lost one to hold";
    /// That first lists who is connected without a login, and then closes the fleet on all nodes.
    OPEN_TO_ALL = "open_to_all", Warning, 0,
        "Anybody may publish there without a login, in the place of a camera too.",
        "mtxfleet close";
    /// `mtxfleet close` lists who is left.
    NO_LOGIN = "no_login", Warning, 0,
        "It came without a login of [access], when none was needed: once its connection ends it gets in no more.",
        "mtxfleet user add camera-2 --publish NAME, for the URL to type into the camera";
    /// `mtxfleet user add` makes a login, `mtxfleet user password NAME` a new password. Viewers who come straight to a node are not
    /// told of, nor is a new camera without any login there, unless you have a
    /// [login server](../security.md#your-own-login-server).
    LOGIN_REFUSED = "login_refused", Warning, 0,
        "It is tried again and again, and refused: a camera, recorder or worker with a wrong login, or none.",
        "mtxfleet user list, for who may do what";
    /// The node's own `agent.toml` has these keys otherwise than the fleet, and goes its own way. If nobody wants that, take them
    /// out, and `mtxfleet reload NODE`; `mtxfleet settings adopt` there moves keys that the fleet does not have yet.
    SETTINGS_DIFFER = "settings_differ", Note, 0,
        "Its own configuration has some of the fleet's settings otherwise, and holds there.",
        "on NAME: mtxfleet settings adopt";
    /// A restart cuts nobody off, unless the node [relays](cameras.md#redirected-or-relayed) streams: then drain it first.
    RESTART_NEEDED = "restart_needed", Warning, 30,
        "Settings have changed that its agent takes up at a start only.",
        "on NAME: systemctl restart mtxfleet";
    /// The verdict has the reason. Correct entries are in force; if the file cannot be read at all, the previous one is.
    INVENTORY_REFUSED = "inventory_refused", Warning, 0,
        "The newest inventory of cameras is not in force there, or not whole.",
        "on NAME: mtxfleet check-config /etc/mtxfleet/agent.toml";
    /// Copy the same `cameras.file` to all ingestion nodes, or [keep it in Redis](../ref/cameras.md#in-redis), once for all.
    INVENTORIES_DIFFER = "inventories_differ", Warning, 30,
        "Nodes have different inventories: a camera may be pulled twice, or by nobody.",
        "on the node that has the right one: scp /etc/mtxfleet/cameras.toml root@NAME:/etc/mtxfleet/";
    /// MediaMTX is older than 1.20, or has settings that do not fit a fleet; the verdict says what to write. For
    /// those that wait until nobody is connected: `mtxfleet apply`.
    MEDIAMTX_SETTINGS = "mediamtx_settings", Warning, 0,
        "Something in MediaMTX's own configuration does not go with a fleet, or waits until nobody is connected.",
        "mtxfleet apply, for settings that wait; on NAME: mtxfleet check-config /etc/mtxfleet/agent.toml";
    /// Somebody ran `mtxfleet pause`.
    ROLE_PAUSED = "role_paused", Note, 0,
        "Its orchestrator decides, and does nothing.",
        "mtxfleet resume NAME";
}
