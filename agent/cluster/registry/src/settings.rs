//! Reads the `[registry]` section of the configuration and starts the Redis client with it.

use std::path::PathBuf;
use std::time::Duration;

use mtxfleet_config_reader::Secret;
use mtxfleet_config_reader::addresses::path;
use mtxfleet_config_reader::section::Section;
use mtxfleet_leader::cloud::CALL_TIMEOUT;
use mtxfleet_redis::{OpenError, Redis};
use mtxfleet_wire::ClusterName;
use tokio::sync::mpsc;

use super::{Registry, RegistryEvent, RegistryHandle, RegistrySettings};

/// The parsed `[registry]` section.
#[derive(Debug, Clone)]
pub struct RegistrySection {
    pub url: Option<Secret>,
    pub ca_file: Option<PathBuf>,
    pub timeout: Duration,
    pub event_log_length: usize,
    pub lease_ttl: Duration,
    pub wait_replicas: u32,
}

impl RegistrySection {
    /// Starts the registry client, or returns `None` if no URL is configured. `has_cameras` enables
    /// reading the camera inventory from Redis.
    ///
    /// # Errors
    /// Returns the errors of [`Registry::start`].
    pub fn start(
        &self,
        cluster: &ClusterName,
        has_cameras: bool,
    ) -> Result<Option<(RegistryHandle, mpsc::Receiver<RegistryEvent>)>, OpenError> {
        let Some(url) = &self.url else {
            return Ok(None);
        };
        let settings = RegistrySettings {
            url: url.expose().to_owned(),
            ca_file: self.ca_file.clone(),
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
    section.about(
        "The [Redis](registry.md) server that elects orchestrators and publishes the fleet's \
         state to other programs.",
    );

    let url = section
        .key(
            "url",
            "The Redis URL: `redis://[USER:PASSWORD@]HOST:PORT[/DB]`, `rediss://` for TLS, or a \
             list of [Sentinels](registry.md). Write an `@` in the password as `%40`. Without a \
             URL, the fleet uses only gossip.",
        )
        .optional("redis://10.0.0.5:6379", |text| {
            // Do not repeat the value in the error, because it may contain a password.
            let wrong = "is not a Redis URL; use a URL such as \"redis://10.0.0.5:6379\", rediss:// for \
                 TLS, or redis+sentinel://HOST:PORT,HOST:PORT/NAME";
            let scheme = text.split_once("://").map(|(scheme, _)| scheme.strip_suffix("+sentinel").unwrap_or(scheme));
            let fits = matches!(scheme, Some("redis" | "rediss")) && Redis::open(text, None).is_ok();
            if fits { Ok(Secret::new(text)) } else { Err(wrong.to_owned()) }
        });

    let ca_file = section
        .key(
            "ca_file",
            "A PEM file with the CA certificates to trust for `rediss://`, instead of the \
             system's trust store. It is read again for each connection. A self-signed \
             certificate needs `basicConstraints=critical,CA:FALSE` and a `subjectAltName`.",
        )
        .optional("/etc/mtxfleet/redis-ca.pem", |text| {
            path(text).map(|path| section.dir().join(path))
        });
    if let Some(file) = ca_file.as_ref().filter(|_| section.are_valid(&["url"])) {
        match url
            .as_ref()
            .map(|url| Redis::open(url.expose(), Some(file)))
        {
            None => section.refuse(
                "ca_file",
                "has no effect without registry.url; set the URL or remove this key",
            ),
            Some(opened) => {
                _ = opened.map_err(|error| section.refuse("ca_file", error.to_string()))
            }
        }
    }

    RegistrySection {
        url,
        ca_file,
        timeout: section
            .key(
                "timeout",
                "The timeout for a connection attempt and for each command.",
            )
            .duration("2s", "100ms"..="1m"),
        event_log_length: section
            .key(
                "event_log_length",
                "The approximate number of events kept in the event log.",
            )
            .integer(10_000, 100..=10_000_000) as usize,
        lease_ttl: section
            .key(
                "lease_ttl",
                "How long an orchestrator's lease lasts. Use the same value on all nodes. If the \
                 orchestrator crashes, another takes over within this time plus one second. With a \
                 `[cloud]` section, the minimum is 5 s.",
            )
            .duration("6s", "1s"..="1m"),
        wait_replicas: section
            .key(
                "wait_replicas",
                "The number of Redis replicas that must acknowledge a lease before its holder \
                 acts. Set it to 1 if Redis fails over automatically and has two replicas. With \
                 only one replica, there is no orchestrator while that replica is down.",
            )
            .integer(0, 0..=16) as u32,
    }
}

/// Rejects a lease TTL that is too short for cloud API calls. The orchestrator never starts a cloud
/// call that could outlast its lease, so with a shorter TTL it would never launch an instance.
pub fn lease_outlasts_calls(section: &Section<'_>, registry: &RegistrySection) {
    // The lease is renewed every quarter of its TTL, and the renewal itself takes some time.
    let min_ttl = CALL_TIMEOUT + Duration::from_secs(2);
    if registry.lease_ttl < min_ttl {
        let why = format!(
            "must be {}s or longer with a [cloud] section, because each cloud call must finish \
             within the lease",
            min_ttl.as_secs()
        );
        section.refuse("lease_ttl", why);
    }
}
