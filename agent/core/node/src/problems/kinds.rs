//! The catalogue of problems that the health summary can report, each with its severity, delay, title and remedy.
//!
//! `docs/guide/runbook.md` is generated from this file, including the comment above each problem.

use std::time::Duration;

use mtxfleet_wire::{HealthFault, ProblemReport, Severity, Subject};

#[derive(Debug, PartialEq, Eq)]
pub struct Kind {
    pub id: &'static str,
    pub severity: Severity,
    /// How long the problem must persist before it is reported.
    pub lasts: Duration,
    pub means: &'static str,
    /// The command that usually fixes the problem. `NAME` is replaced with the name of the first affected subject.
    pub remedy: &'static str,
    /// The runbook's description of the problem, as lines of Markdown.
    pub more: &'static [&'static str],
}

impl Kind {
    /// Creates the report that a node gossips for this problem.
    pub fn found(&self, name: impl ToString, why: impl Into<String>) -> ProblemReport {
        ProblemReport { problem: self.id.to_owned(), subject: Subject { name: name.to_string(), why: why.into() } }
    }

    /// Creates one report that lists all the reasons. Returns `None` if there are none.
    pub fn found_for(&self, name: impl ToString, reasons: impl Iterator<Item = String>) -> Option<ProblemReport> {
        let why = reasons.collect::<Vec<_>>().join("; ");
        (!why.is_empty()).then(|| self.found(name, why))
    }

    /// Looks up a problem by ID. Returns `None` for an unknown ID, such as one from a newer agent.
    pub fn of(id: &str) -> Option<&'static Self> {
        ALL.iter().copied().find(|kind| kind.id == id)
    }

    pub fn for_fault(fault: HealthFault) -> &'static Self {
        match fault {
            HealthFault::Server => &MEDIAMTX_AWAY,
            HealthFault::Api => &MEDIAMTX_ODD,
            HealthFault::Rtsp => &RTSP_SILENT,
            HealthFault::Streams => &STREAMS_STILL,
            HealthFault::Disk => &DISK_FULL,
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
            remedy: $helps,
            more: &[$($more),+],
        };)*
        /// All problems, in the order in which those of equal severity are listed.
        pub static ALL: &[&Kind] = &[$(&$name),*];
    };
}

kinds! {
    /// This agent receives no gossip from any other node. Its information about the fleet is out of date, and a
    /// distribution node cannot find any streams. Check that the network is up, that UDP port 7946 is open, and that at
    /// least one node in `gossip.seeds` is running. The node may also have a different `cluster.key` or `cluster.name`.
    /// In that case, the other agents report [other_key](#other_key) or [other_cluster](#other_cluster).
    HEARS_NOBODY = "hears_nobody", Critical, 3,
        "This agent has no contact with any other node.",
        "mtxfleet check-config /etc/mtxfleet/agent.toml";
    /// Two agents use the same node ID, usually because a machine was cloned or `agent.toml` was copied. The fleet sees
    /// only the agent that started last, and commands meant for the other agent go to that one. Give one of them a
    /// different `node.id`, or a different host name if its file sets no ID. Then restart its agent.
    NODE_ID_TWICE = "node_id_twice", Critical, 0,
        "Two agents are using the same node ID.",
        "on one of the two machines: sed -i 's/^id = .*/id = \"NAME-2\"/' /etc/mtxfleet/agent.toml && systemctl restart mtxfleet";
    /// Every node of this role is dead, unhealthy or drained. Without an ingestion node, cameras cannot publish.
    /// Without a distribution node, viewers and workers cannot read. `mtxfleet undrain NODE` returns a drained node to
    /// service immediately.
    NOBODY_SERVES = "nobody_serves", Critical, 3,
        "No node of this role is in service.",
        "mtxfleet status, for the state of each node";
    /// The node's agent has stopped responding, and another node confirms it. The machine, its network or the agent has
    /// failed. If you cannot log in to the machine, it or its network is down. In a cloud, it is
    /// [replaced](health.md#replacement) automatically. If the agent is not running, `journalctl -u mtxfleet` shows
    /// why. If it is running, see [hears_nobody](#hears_nobody). A node that you removed deliberately is reported for
    /// 15 minutes. To avoid that, [drain](drain.md) a node before you remove it.
    NODE_DEAD = "node_dead", Critical, 0,
        "A node is down.",
        "on NAME: systemctl restart mtxfleet";
    /// The agent cannot reach the MediaMTX API, so the node takes no new connections. `journalctl -u mediamtx` shows
    /// why. Common causes are a port that is already in use and an invalid configuration. After 10 s, the agent
    /// [restarts MediaMTX](health.md#ill-nodes).
    MEDIAMTX_AWAY = "mediamtx_away", Critical, 3,
        "MediaMTX is not responding.",
        "on NAME: systemctl restart mediamtx";
    /// Clients cannot publish to this node or read from it. MediaMTX has hung, or another program is using its RTSP
    /// port. The agent also restarts MediaMTX automatically.
    RTSP_SILENT = "rtsp_silent", Critical, 0,
        "MediaMTX's RTSP port is not responding.",
        "on NAME: systemctl restart mediamtx";
    /// The node has streams, but none of them is receiving data, so it takes no new connections. On a distribution
    /// node, check that port 8554 of the ingestion nodes is reachable. If it is, restart MediaMTX.
    STREAMS_STILL = "streams_still", Critical, 0,
        "All streams on a node have stalled.",
        "on NAME: journalctl --unit mediamtx --since -10min";
    /// MediaMTX is not using the rendered `mediamtx.yml`, or is using an outdated one. Readers may get 404 errors,
    /// cameras may be refused, or clients may connect without credentials. `systemctl cat mediamtx` shows which file it
    /// uses. If the agent does not write that file ([`mediamtx.file`](../ref/config.md#mediamtx)), render it again.
    /// Then restart MediaMTX.
    OTHER_FILE = "other_file", Critical, 20,
        "MediaMTX is running with the wrong configuration file.",
        "on NAME: systemctl restart mtxfleet && systemctl restart mediamtx";
    /// Cameras and viewers that need your authentication server cannot connect. Existing connections are not affected.
    /// Start the server, or correct [`access.http` or `access.jwks`](../ref/config.md#access).
    LOGIN_SERVER_AWAY = "login_server_away", Critical, 3,
        "The authentication server is not responding.",
        "on NAME: journalctl --unit mtxfleet --since -10min";
    /// The node's address is no longer the one that its agent advertised at startup, so other nodes cannot reach it. If
    /// `node.advertise` is a host name, the agent restarts automatically once the name resolves to the new address.
    /// Otherwise, correct `node.advertise` and restart the agent.
    ADDRESS_CHANGED = "address_changed", Critical, 3,
        "A node's IP address has changed.",
        "on NAME: systemctl restart mtxfleet";
    /// The agent listens on IPv4 while `node.advertise` or the seeds use IPv6, or the reverse. Other nodes cannot reach
    /// it. Remove the `listen` keys from its configuration, or set them to `[::]:PORT` to accept both.
    ADDRESS_FAMILY = "address_family", Critical, 0,
        "A node listens on one IP version and advertises the other.",
        "on NAME: mtxfleet check-config /etc/mtxfleet/agent.toml";
    /// A name in [`balancer.names`](../ref/config.md#balancer) does not resolve, or resolves to an address without a
    /// load balancer. New cameras and viewers that use the name cannot connect. Correct the DNS record. If the record
    /// is right, add the address to `balancer.addresses`.
    NAME_ASTRAY = "name_astray", Critical, 15,
        "A DNS name does not point to the load balancers.",
        "dig +short NAME";
    /// A camera that used to publish is no longer sending to any node. Check the camera, its network and the load
    /// balancer that it publishes through. The camera is reported for as long as it had been publishing, up to one
    /// month. If it is switched off every night or every weekend, the fleet learns the pattern and stops reporting it
    /// during those hours.
    CAMERA_GONE = "camera_gone", Critical, 6,
        "A camera has stopped publishing.",
        "if the camera was removed permanently: mtxfleet forget NAME";
    /// A pulled camera has sent no data for 12 s, so its stream is unavailable. The fleet keeps retrying. The health
    /// summary shows [the reason](../ref/cameras.md#why-a-camera-delivers-nothing). For a camera defined in a node's
    /// own `mediamtx.yml`, run `journalctl -u mediamtx` on that node.
    CAMERA_SILENT = "camera_silent", Critical, 0,
        "A pulled camera is sending no data.",
        "mtxfleet streams, for the state of the cameras in the inventory";
    /// The camera's stream is unavailable because its inventory entry is invalid or duplicated, or because
    /// `mediamtx.yml` already has a path with the same name. Correct the entry, or rename one of the two.
    CAMERA_REFUSED = "camera_refused", Critical, 0,
        "A camera in the inventory cannot be pulled.",
        "mtxfleet check-config /etc/mtxfleet/agent.toml";
    /// Workers have lost frames that could not be recovered from a recording. `mtxfleet workers` shows the losses of
    /// each worker. `LOST` counts packets, and `MISSED` counts frames that were missed during a crash and not recorded.
    /// To prevent losses, use [recordings or a second connection](workers.md#every-frame-once).
    FRAMES_LOST = "frames_lost", Warning, 0,
        "Workers have lost frames.",
        "mtxfleet workers";
    /// The worker is not reporting to Redis or to an agent, or did not acknowledge a drain notice. It may miss future
    /// drain notices, and would then lose frames when its node is drained. Check the worker's log. Usually its
    /// `cluster` or `worker_token` is wrong, or it can reach neither Redis nor an agent.
    WORKER_DEAF = "worker_deaf", Warning, 3,
        "A worker is not in contact with the fleet.",
        "mtxfleet workers, for the workers in contact; check the cluster, Redis, agents and \
         worker_token settings of NAME";
    /// The disk that holds recordings has too little free space, so the node takes no new connections. After ten
    /// minutes, the node asks to be replaced. Free some space, or keep recordings for less time.
    DISK_FULL = "disk_full", Warning, 0,
        "The recording disk is nearly full.",
        "on NAME: df -h";
    /// The agent cannot use the MediaMTX API, so it cannot see the node's readers or drain the node. Check whether
    /// `mediamtx.password` is wrong, `mediamtx.yml` was rendered with a different `cluster.key`, or another program is
    /// using the API port.
    MEDIAMTX_ODD = "mediamtx_odd", Warning, 3,
        "The MediaMTX API is returning unexpected responses.",
        "on NAME: systemctl restart mtxfleet && systemctl restart mediamtx";
    /// Recordings [stay on the node's disk](cameras.md#recordings-that-outlive-their-machine) until the upload
    /// succeeds, and are lost if they are deleted first. The health summary shows the error. Common causes are a wrong
    /// access key, a role policy that denies access, and a directory that the agent cannot list.
    ARCHIVE_FAILS = "archive_fails", Warning, 30,
        "Recordings cannot be uploaded to the archive.",
        "on NAME: journalctl --unit mtxfleet --since -10min";
    /// The nodes on this machine see only each other, so they are not part of the fleet. Correct `gossip.seeds` in
    /// their `agent.toml` and restart the agents. If the seeds are right, open UDP port 7946 on both machines, and port
    /// 8946 for a machine's second node.
    SEEDS_SILENT = "seeds_silent", Warning, 10,
        "A node cannot reach its gossip seeds.",
        "on NAME, after correcting gossip.seeds in /etc/mtxfleet/agent.toml: systemctl restart mtxfleet";
    /// The node does not respond to this agent, but no other node confirms that it is down. The network may be
    /// partitioned, or one of the machines may be overloaded. Compare the output of `mtxfleet status` on both machines.
    NODE_SILENT = "node_silent", Warning, 6,
        "A node is not responding to this agent.",
        "on NAME: systemctl status mtxfleet";
    /// The node's MediaMTX is healthy and its agent responds, but the listed nodes cannot connect to its RTSP port
    /// (8554). They cannot read streams from it. Check the routes and firewalls between them. `nft list ruleset` shows
    /// the firewall rules.
    NODE_UNREACHABLE = "node_unreachable", Warning, 25,
        "Some nodes cannot reach a node's RTSP port.",
        "on NAME: nft list ruleset, for the firewall rules";
    /// No node of this role is launched, drained or replaced automatically. Running nodes continue to serve. The usual
    /// cause is that [Redis is unavailable](#redis_away).
    NOBODY_LEADS = "nobody_leads", Warning, 10,
        "This role has no orchestrator.",
        "mtxfleet decisions";
    /// The cloud is not carrying out the orchestrator's requests, so new nodes are not launched or dead ones are not
    /// terminated. If requests are refused, correct the role's [permissions](../ref/cloud.md#rights) or your custom
    /// command. If the scaling group's maximum is too low, raise it or lower `max`. If no instance launches, check your
    /// quotas and the availability of the instance type. If an instance is not terminated, check whether it is
    /// protected.
    CLOUD_FAILS = "cloud_fails", Warning, 30,
        "Cloud requests are failing.",
        "mtxfleet decisions";
    /// Drains need `--force`, and clusters do not scale in. Readers and cameras are not affected. The health summary
    /// shows the error from Redis. Redis may be down, out of memory (`maxmemory`) or a read-only replica, or it may
    /// reject the credentials in `registry.url`.
    REDIS_AWAY = "redis_away", Warning, 3,
        "Nodes cannot write to Redis.",
        "redis-cli -u URL info, with registry.url as URL";
    /// Drains start late, and a role may be left without an orchestrator. The Redis machine or the network may be
    /// overloaded, or another client may be running slow commands. `redis-cli -u URL slowlog get` lists them.
    REDIS_SLOW = "redis_slow", Warning, 10,
        "Redis is responding slowly.",
        "redis-cli -u URL --latency, with registry.url as URL";
    /// A load balancer that should poll this node is not doing so. It will not notice a drain, and may send no clients
    /// to the node. Check that HAProxy is running (`systemctl status mtxfleet-lb` on its machine), that it lists this
    /// node, and that port 8790 is open. If you removed the load balancer permanently, run `mtxfleet forget lb-1` with
    /// its name. If your load balancer is not HAProxy and never polls, set `balancer.addresses`.
    BALANCER_SILENT = "balancer_silent", Warning, 5,
        "A load balancer is not polling a node.",
        "on the balancer: systemctl status mtxfleet-lb mtxfleet-balancer";
    /// The load balancer's address is within the `networks` of a user in `[access]`. Nodes see that address for every
    /// client behind the load balancer, so all of those clients pass the user's network restriction. Add the load
    /// balancer to `access.balancers`, and configure it to [pass on client addresses](balancers.md#client-addresses).
    CLIENTS_HIDDEN = "clients_hidden", Warning, 0,
        "Clients behind a load balancer can bypass a network restriction.",
        "add NAME to access.balancers: mtxfleet settings edit";
    /// The node's clock differs from the fleet's median by more than 10 s. Its events, recordings and logs have wrong
    /// timestamps, and tokens may be rejected. Set up NTP.
    CLOCK_OFF = "clock_off", Warning, 5,
        "A node's clock is wrong.",
        "on NAME: timedatectl set-ntp true";
    /// Clients that verify the certificate cannot connect once it has expired. Write the renewed certificate and key to
    /// the same files. They are reloaded without a restart. A load balancer warns about its certificate [in its own
    /// log](balancers.md#tls).
    CERTIFICATE_EXPIRES = "certificate_expires", Warning, 0,
        "A TLS certificate has expired or expires soon.",
        "on NAME, replace the certificate file, or if certbot issued it: certbot renew";
    /// A host is sending gossip that is encrypted with a different `cluster.key`, so it cannot join this fleet. If the
    /// host is not yours, block its access to port 7946. If it is yours, one of the two machines was reinstalled. Copy
    /// the fleet's `cluster.key` to that machine, including into `distribution/` if it runs a second node, and restart
    /// its agents.
    OTHER_KEY = "other_key", Warning, 0,
        "A host is using a different cluster key.",
        "on the reinstalled machine (this one or NAME): scp root@OTHER:/etc/mtxfleet/{cluster.key,*.token} /etc/mtxfleet/ && systemctl restart mtxfleet";
    /// A node with a different `cluster.name` lists one of this fleet's nodes as a seed. Its gossip is ignored. If it
    /// belongs to another fleet, correct its seeds. If it belongs to this fleet, correct its `cluster.name`.
    OTHER_CLUSTER = "other_cluster", Warning, 0,
        "A node from a different cluster is contacting this fleet.",
        "on NAME: grep -A3 cluster /etc/mtxfleet/agent.toml";
    /// The last event could not be delivered in [five attempts](../ref/events.md#webhooks), so you may miss alerts
    /// about other problems. The health summary shows the receiver's last response. Fix the receiver, or correct the
    /// webhook's `url`.
    WEBHOOK_FAILS = "webhook_fails", Warning, 0,
        "Webhook delivery is failing.",
        "correct the url in [[webhook]]: mtxfleet settings edit";
    /// The agent rejected its new configuration and is still running with the previous one. It would fail to start
    /// after a restart. Correct every listed error, then reload again.
    CONFIG_REFUSED = "config_refused", Warning, 0,
        "A node's configuration is invalid.",
        "on NAME: mtxfleet check-config /etc/mtxfleet/agent.toml";
    /// Two changes to [the fleet settings](configure.md) were made at the same time, or on different sides of a network
    /// partition. Only one of them took effect. `mtxfleet settings show VERSION` shows the discarded change. To keep
    /// the current settings and clear this warning, run `mtxfleet settings settle`.
    SETTINGS_LOST = "settings_lost", Warning, 0,
        "A change to the fleet settings was lost in a conflict.",
        "to apply the lost change: mtxfleet settings restore NAME";
    /// Any client that can reach the node can publish a stream, and can replace a camera's stream. `mtxfleet close`
    /// lists the clients that are connected without credentials, and then requires authentication on all nodes.
    OPEN_TO_ALL = "open_to_all", Warning, 0,
        "Anyone can publish without authentication.",
        "mtxfleet close";
    /// The client connected without `[access]` credentials before authentication was required. It will be refused when
    /// it reconnects. `mtxfleet close` lists all such clients.
    NO_LOGIN = "no_login", Warning, 0,
        "A client is still connected without credentials.",
        "mtxfleet user add camera-2 --publish NAME, for a URL to enter in the camera";
    /// A camera, recorder or worker keeps trying to connect with wrong or missing credentials. `mtxfleet user add`
    /// creates a user, and `mtxfleet user password NAME` sets a new password. Unless you use an [authentication
    /// server](../security.md#your-own-login-server), two cases are not reported: viewers that connect directly to a
    /// node, and new cameras that connect directly without any credentials.
    LOGIN_REFUSED = "login_refused", Warning, 0,
        "A client is repeatedly failing authentication.",
        "mtxfleet user list, for users and their permissions";
    /// The node's `agent.toml` sets these keys to values that differ from the fleet settings, and the local values take
    /// effect on that node. If that is not intended, remove the keys and run `mtxfleet reload NODE`. To move keys that
    /// the fleet settings do not have yet, run `mtxfleet settings adopt` on the node.
    SETTINGS_DIFFER = "settings_differ", Note, 0,
        "A node's configuration overrides some fleet settings.",
        "on NAME: mtxfleet settings adopt";
    /// Some changed settings take effect only when the agent starts. Restarting the agent does not disconnect clients,
    /// unless the node [relays](cameras.md#redirected-or-relayed) streams. In that case, drain the node first.
    RESTART_NEEDED = "restart_needed", Warning, 30,
        "An agent must be restarted to apply changed settings.",
        "on NAME: systemctl restart mtxfleet";
    /// The health summary shows the error. If only some entries are invalid, the valid ones are in effect. If the
    /// inventory cannot be read at all, the previous inventory stays in effect.
    INVENTORY_REFUSED = "inventory_refused", Warning, 0,
        "The camera inventory could not be fully applied.",
        "on NAME: mtxfleet check-config /etc/mtxfleet/agent.toml";
    /// A camera may be pulled twice or not at all. Copy the same `cameras.file` to all ingestion nodes, or [keep the
    /// inventory in Redis](../ref/cameras.md#in-redis) so that all nodes share it.
    INVENTORIES_DIFFER = "inventories_differ", Warning, 30,
        "Nodes have different camera inventories.",
        "on the node with the correct inventory: scp /etc/mtxfleet/cameras.toml root@NAME:/etc/mtxfleet/";
    /// MediaMTX is older than 1.20.1, has settings that do not work in a fleet, or has changes that are pending until
    /// no client is connected. The health summary shows what to change. To apply pending changes, run `mtxfleet apply`.
    MEDIAMTX_SETTINGS = "mediamtx_settings", Warning, 0,
        "MediaMTX's configuration needs attention.",
        "mtxfleet apply, for pending settings; otherwise on NAME: mtxfleet check-config /etc/mtxfleet/agent.toml";
    /// An operator ran `mtxfleet pause`. The orchestrator still records its decisions, but does not launch, drain or
    /// replace nodes.
    ROLE_PAUSED = "role_paused", Note, 0,
        "Autoscaling is paused for this role.",
        "mtxfleet resume NAME";
}
