//! `[registry]`: where the outside world sees the fleet.

use std::path::PathBuf;
use std::time::Duration;

use mtxfleet_config_reader::Secret;
use mtxfleet_config_reader::addresses::path;
use mtxfleet_config_reader::section::Section;
use mtxfleet_leader::cloud::CALL_WITHIN;
use mtxfleet_redis::{OpenError, Redis};
use mtxfleet_wire::ClusterName;
use tokio::sync::mpsc;

use super::{Registry, RegistryEvent, RegistryHandle, RegistrySettings};

/// `[registry]`.
#[derive(Debug, Clone)]
pub struct RegistrySection {
    pub url: Option<Secret>,
    pub authority: Option<PathBuf>,
    pub timeout: Duration,
    pub event_log_length: usize,
    pub lease_ttl: Duration,
    pub wait_replicas: u32,
}

impl RegistrySection {
    /// `None` where there is none; `has_cameras`: the inventory of pulled cameras is there.
    ///
    /// # Errors
    /// As [`Registry::start`].
    pub fn start(
        &self,
        cluster: &ClusterName,
        has_cameras: bool,
    ) -> Result<Option<(RegistryHandle, mpsc::Receiver<RegistryEvent>)>, OpenError> {
        let Some(url) = &self.url else { return Ok(None) };
        let settings = RegistrySettings {
            url: url.expose().to_owned(),
            authority: self.authority.clone(),
            cluster: cluster.clone(),
            timeout: self.timeout,
            event_log_length: self.event_log_length,
            wait_replicas: self.wait_replicas,
            cameras: has_cameras,
        };
        Registry::start(settings).map(Some)
    }
}

pub fn registry(section: &Section<'_>) -> RegistrySection {
    section.about("[Redis](registry.md), where orchestrators are elected and the outside world sees the fleet.");
    let url = section
        .key(
            "url",
            "`redis://[USER:PASSWORD@]HOST:PORT[/DB]`, `rediss://` for TLS, or [Sentinels](registry.md); write an \
             `@` in the password as `%40`. Without it the fleet works by gossip alone.",
        )
        .optional("redis://10.0.0.5:6379", |text| {
            // The text is not repeated in the error: it may hold a password.
            let wrong = "is no Redis address; write for example \"redis://10.0.0.5:6379\", rediss:// for TLS, or \
                     redis+sentinel://HOST:PORT,HOST:PORT/NAME";
            let scheme = text.split_once("://").map(|(scheme, _)| scheme.strip_suffix("+sentinel").unwrap_or(scheme));
            let fits = matches!(scheme, Some("redis" | "rediss")) && Redis::open(text, None).is_ok();
            if fits { Ok(Secret::new(text)) } else { Err(wrong.to_owned()) }
        });
    let authority = section
        .key(
            "authority",
            "Who may vouch for a server behind `rediss://`, in PEM, in the place of those that this machine \
             trusts; read again for each connection. A self-signed certificate needs \
             `basicConstraints=critical,CA:FALSE` and a `subjectAltName`.",
        )
        .optional("/etc/mtxfleet/redis-ca.pem", |text| path(text).map(|path| section.folder().join(path)));
    if let Some(file) = authority.as_ref().filter(|_| section.are_good(&["url"])) {
        match url.as_ref().map(|url| Redis::open(url.expose(), Some(file))) {
            None => section.refuse("authority", "does nothing without registry.url; write that, or take it away"),
            Some(opened) => _ = opened.map_err(|error| section.refuse("authority", error.to_string())),
        }
    }
    RegistrySection {
        url,
        authority,
        timeout: section
            .key("timeout", "Bound on a connection attempt and on each command.")
            .duration("2s", "100ms"..="1m"),
        event_log_length: section.key("event_log_length", "Events kept, about.").integer(10_000, 100..=10_000_000)
            as usize,
        lease_ttl: section
            .key(
                "lease_ttl",
                "How long an orchestrator's lease lasts, alike on all nodes: a killed one is followed within this and \
                 a second. With a `[cloud]` 5 s at least.",
            )
            .duration("6s", "1s"..="1m"),
        wait_replicas: section
            .key(
                "wait_replicas",
                "Replicas that must have a lease before its holder acts. Set 1 where Redis fails over by itself and \
                 has two replicas: with one, nobody leads while that is away.",
            )
            .integer(0, 0..=16) as u32,
    }
}

/// Nobody begins a call to a cloud that might outlast the lease: with a shorter one nothing would ever be launched.
pub fn lease_outlasts_calls(section: &Section<'_>, registry: &RegistrySection) {
    // It is renewed every quarter of it, and Redis may take a moment.
    let least = CALL_WITHIN + Duration::from_secs(2);
    if registry.lease_ttl < least {
        let why = format!("must be {}s or longer where a [cloud] is: its calls take a part of it", least.as_secs());
        section.refuse("lease_ttl", why);
    }
}
