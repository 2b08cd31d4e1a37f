//! Works out from where the clients of an old server could perform each action.
//!
//! A fleet keeps the old bind addresses, but it offers most actions at further ports: streams at the
//! nodes' own ports, the API at the agents' ports, and recordings there and on the camera pages. If
//! one of those is in a subnet where the old server did not listen, the permission itself must be
//! limited.

use std::net::IpAddr;

use mediamtx_config::{Map, Network};
use toml_edit::Array;

use super::listeners::{self, Listeners};
use super::paths::Path;
use super::surroundings::Surroundings;
use super::{list, text};
use crate::{Source, UserEntry};

const PUBLISH: &[&str] = &["rtsp", "rtmp", "webrtc", "srt"];
const READ: &[&str] = &["rtsp", "rtmp", "hls", "webrtc", "srt"];

const CDN_SECRET: &str = "hlsCDNSecret";

const EXTERNAL_KEYS: [&str; 7] = [
    "external_networks.rtsp",
    "external_networks.rtmp",
    "external_networks.hls",
    "external_networks.webrtc",
    "external_networks.srt",
    "external_networks.playback",
    "external_networks.api",
];

pub(super) struct Reach<'a> {
    pub root: &'a Map,
    pub paths: &'a [Path<'a>],
    pub listeners: &'a Listeners,
    pub surroundings: &'a Surroundings,
    pub has_hooks: bool,
}

/// The limit on one action.
struct Limit {
    /// Empty if no port offered the action.
    networks: Vec<Network>,
    /// The old server saw through these proxies, but the fleet sees only their own addresses.
    proxies: Vec<Network>,
}

impl Reach<'_> {
    /// Limits all imported permissions.
    pub(super) fn apply(&self, source: &mut Source) {
        let limits = [
            ("publish", self.of_streams(PUBLISH, "srtPublishPassphrase")),
            ("watch", self.of_streams(READ, "srtReadPassphrase")),
            ("play recordings", self.limit_through(&["playback"])),
        ];
        let mut narrowed = Vec::new();
        let mut unused = Vec::new();
        for user in std::mem::take(&mut source.users) {
            for (index, (action, limit)) in limits
                .iter()
                .enumerate()
                .filter(|(index, _)| !user.permissions[*index].is_empty())
            {
                let mut entry = UserEntry {
                    permissions: Default::default(),
                    ..user.clone()
                };
                entry.permissions[index].clone_from(&user.permissions[index]);

                if limit.networks.is_empty() {
                    unused.extend(
                        entry
                            .credentials
                            .map(|(name, _)| format!("{name} ({action})")),
                    );
                } else if let Some(entry) = limit.apply(entry, action, &mut narrowed) {
                    super::users::add(&mut source.users, entry);
                }
            }
        }

        // Users of the API read the metrics with that permission.
        let action = match self.listeners.metrics {
            Some(_) => "use the control API and read the metrics",
            None => "use the control API",
        };
        let api = self.limit_through(&["api"]);
        let users = &mut source.applications.api_users;
        *users = users
            .drain(..)
            .filter_map(|user| api.apply(user, action, &mut narrowed))
            .collect();

        // The anonymous permissions apply only at the old ports, but an operator may open those.
        let applications = &mut source.applications;
        for (listener, networks) in [
            (self.listeners.api, &mut applications.anonymous_api),
            (self.listeners.metrics, &mut applications.anonymous_metrics),
        ] {
            if listener.is_some_and(|it| it.is_private()) {
                let own = Network::merge(networks.iter().filter_map(|it| it.parse().ok()));
                let local = Network::intersect(&own, &Network::loopback());
                *networks = local.iter().map(Network::to_string).collect();
            }
        }

        source.notes.extend((!narrowed.is_empty()).then(|| format!(
            "The old server had private ports or proxies, so these permissions are limited to the \
             addresses that certainly had them: {}. To allow more, change the user's networks with \
             `mtxfleet settings edit`.",
            narrowed.join(", ")
        )));
        source.notes.extend((!unused.is_empty()).then(|| format!(
            "These permissions are left out, because the old server had no open port for them: {}. To \
             grant them, use `mtxfleet settings edit`.",
            crate::abbreviate(&unused)
        )));
        self.limit_external_authentication(source);
        self.limit_cdn_secret(source);
    }

    /// MediaMTX accepts the secret from any address and without a user, so it can only be left out.
    fn limit_cdn_secret(&self, source: &mut Source) {
        let overrides = &mut source.applications.overrides;
        if !overrides.contains_key(CDN_SECRET) {
            return;
        }

        if self.limit_through(&["hls"]).networks == Network::all() {
            source.notes.push(format!(
                "A balancer does not keep a CDN's requests on one node, so some fail in a fleet of \
                 several machines. Point the CDN at the HLS port of one distribution node instead. \
                 {CDN_SECRET} allows watching every stream."
            ));
        } else {
            overrides.remove(CDN_SECRET);
            source.skipped.push(format!(
                "{CDN_SECRET}: HLS was private or off, but the secret would allow watching every \
                 stream from the nodes' network. To use it, protect the distribution nodes' HLS \
                 port with a firewall, and add the key to their MediaMTX overrides."
            ));
        }
    }

    /// An authentication server may decide by protocol, so each protocol gets a limit of its own.
    fn limit_external_authentication(&self, source: &mut Source) {
        let has = |wanted| source.settings.iter().any(|(key, _)| *key == wanted);
        let has_server = has("access.http");
        if !has_server && !has("access.jwks") {
            return;
        }

        let mut limited = Vec::new();
        let mut proxied = Vec::new();
        for key in EXTERNAL_KEYS {
            let service = key.trim_start_matches("external_networks.");
            let Limit {
                networks,
                mut proxies,
            } = self.limit_through(&[service]);
            proxies.retain(|_| has_server);
            // A fleet always has RTSP and playback. Other disabled services get no port.
            let is_off = networks.is_empty() && !["rtsp", "playback"].contains(&service);
            if is_off || networks == Network::all() && proxies.is_empty() {
                continue;
            }

            let exceptions = proxies.iter().map(|proxy| format!("!{proxy}"));
            let entries: Array = networks
                .iter()
                .map(Network::to_string)
                .chain(exceptions)
                .collect();
            source.settings.push((key, entries.into()));
            limited.extend((networks != Network::all()).then_some(service));
            proxied.extend((!proxies.is_empty()).then_some(service));
        }

        source.notes.extend((!limited.is_empty()).then(|| format!(
            "External authentication is limited for these services, which were private or off: {}. \
             To allow more, change [external_networks] with `mtxfleet settings edit`.",
            limited.join(", ")
        )));
        source.notes.extend((!proxied.is_empty()).then(|| format!(
            "Clients behind the trusted proxies for {} are refused, because the authentication server \
             would see the proxy's address. If that server ignores addresses, remove the entries with \
             ! from [external_networks] with `mtxfleet settings edit`.",
            proxied.join(", ")
        )));
    }

    /// A passphrase protects only SRT, so such a port does not make the action available elsewhere.
    fn of_streams(&self, services: &[&str], passphrase: &str) -> Limit {
        let is_protected = self
            .paths
            .iter()
            .any(|path| path.text(passphrase).is_some());
        let services = services
            .iter()
            .filter(|service| !(is_protected && **service == "srt"));
        self.limit_through(&Vec::from_iter(services.copied()))
    }

    /// Returns the limit on an action that these services of the old server offered.
    fn limit_through(&self, services: &[&str]) -> Limit {
        let offering = || {
            self.listeners
                .services()
                .filter(|(name, _)| services.contains(name) && listeners::is_on(self.root, name))
        };
        let before = Network::merge(
            offering().flat_map(|(_, listener)| self.surroundings.clients_of(listener.ip)),
        );
        let after = self
            .new_addresses(services)
            .into_iter()
            .flat_map(|address| self.surroundings.subnets_of(address));
        let is_wider = !Network::subtract(&Network::merge(after), &before).is_empty();

        let page_proxies = match services {
            ["playback"] if !before.is_empty() => self.proxies_of_pages(),
            _ => Vec::new(),
        };
        let is_private = before != Network::all() && (is_wider || !page_proxies.is_empty());

        let proxies = offering().flat_map(|(name, _)| self.proxies_of(name));
        Limit {
            networks: if is_private {
                Network::subtract(&before, &page_proxies)
            } else {
                Network::all().to_vec()
            },
            proxies: Network::merge(proxies.chain(page_proxies)),
        }
    }

    /// Returns the proxies that reach the camera pages, which serve recordings. Those on loopback
    /// are left out, because the pages already distrust that address.
    fn proxies_of_pages(&self) -> Vec<Network> {
        let enabled = ["hls", "webrtc"]
            .into_iter()
            .filter(|name| listeners::is_on(self.root, name));
        let all = Network::merge(enabled.flat_map(|name| self.proxies_of(name)));
        Network::subtract(&all, &Network::loopback())
    }

    /// Returns the bind addresses of the further ports at which the fleet offers these services.
    fn new_addresses(&self, services: &[&str]) -> Vec<Option<IpAddr>> {
        let mut addresses = vec![self.surroundings.node_address];
        if services.contains(&"playback") {
            let pages = [self.listeners.hls, self.listeners.webrtc];
            addresses.extend(pages.iter().flatten().map(|listener| listener.ip));
        }
        if services.contains(&"rtsp") && self.has_hooks && self.listeners.has_local_rtsp() {
            addresses.push(None);
        }
        addresses
    }

    fn proxies_of(&self, service: &str) -> Vec<Network> {
        // A proxy for these sends a PROXY header, which the balancer does not accept.
        let listed = self
            .root
            .get(&format!("{service}TrustedProxies"))
            .filter(|_| !["rtsp", "rtmp"].contains(&service));
        list(listed, "")
            .unwrap_or_default()
            .iter()
            .filter_map(|proxy| text(Some(proxy))?.parse().ok())
            // If everyone was trusted, any client could already claim any address.
            .filter(|proxy| !Network::all().contains(proxy))
            .collect()
    }
}

impl Limit {
    /// Returns `None` if no address remains. Adds `action` to `narrowed` if the user loses any.
    fn apply<'a>(
        &self,
        mut user: UserEntry,
        action: &'a str,
        narrowed: &mut Vec<&'a str>,
    ) -> Option<UserEntry> {
        let (own, proxies) = match &user.networks[..] {
            [] => (Network::all().to_vec(), &[][..]),
            own => (own.to_vec(), &self.proxies[..]),
        };
        let remaining = Network::subtract(&Network::intersect(&own, &self.networks), proxies);
        if remaining == Network::merge(own) {
            return Some(user);
        }

        if !narrowed.contains(&action) {
            narrowed.push(action);
        }
        user.networks = remaining;
        (!user.networks.is_empty()).then_some(user)
    }
}

#[cfg(test)]
mod tests;
