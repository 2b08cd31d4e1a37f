//! Builds the `mediamtx.yml` document from the agent's configuration and the operator's additional
//! MediaMTX settings (`mediamtx.overrides`).

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::time::Duration;

use anyhow::Context as _;
use mediamtx_config::{
    ARCHIVE_BUFFER, Common, Credential, DistributionServer, Document, FleetWide, Hls,
    IngestionServer, Recording, RecordingPolicy, RtspEncryption,
};
use mtxfleet_auth::ticket;
use mtxfleet_config::{Access, ClusterKey, ClusterTls, Config};
use mtxfleet_config_reader::file::read_text;
use mtxfleet_mediamtx::Credentials;
use mtxfleet_recordings::DiskState;
use mtxfleet_tls::Identity;
use mtxfleet_wire::Role;
use url::Url;

use super::paths;

/// The number of bytes that MediaMTX reserves in each packet for the SRTP authentication tag when
/// TLS is enabled.
///
/// The payload limit is raised by the same amount. Otherwise a node with TLS would split and
/// renumber the packets that it pulls from a node without TLS.
const SRTP_TAG_BYTES: u16 = 10;

/// The default RTSPS port is this far below the RTSP port, as with MediaMTX's defaults of 8322 and
/// 8554.
const RTSPS_PORT_OFFSET: u16 = 232;

#[derive(Debug, Clone)]
pub struct Composed {
    pub document: Document,
    /// One warning for each of the operator's settings that conflicts with the fleet's
    /// requirements.
    pub warnings: Vec<String>,
    /// The operator's settings. The document is empty if there are none.
    pub own: Document,
}

/// Builds MediaMTX's configuration from the agent's configuration and the operator's additional
/// settings.
///
/// # Errors
///
/// Fails if MediaMTX would reject a setting, or if the operator's settings file cannot be read.
pub fn compose(config: &Config) -> anyhow::Result<Composed> {
    let mut document = base_document(config)?;
    let is_own = |own: &Credentials| *own != config.cluster.key.fleet_credentials();
    let is_unknown =
        config.access.is_some() && config.mediamtx.credentials.as_ref().is_some_and(is_own);
    let mut warnings: Vec<String> = Vec::new();
    warnings.extend(is_unknown.then(|| {
        "MediaMTX will reject the agent, because the user in mediamtx.user is not in the \
         generated mediamtx.yml; remove mediamtx.user and mediamtx.password from agent.toml"
            .to_owned()
    }));

    warnings.extend(paths::add(&mut document, config));

    let mut own = Document::default();
    if let Some(file) = &config.mediamtx.rendered.own_settings {
        let shown = file.display();
        let text = read_text(file).with_context(|| format!("cannot read {shown}"))?;
        own = Document::parse(&text).map_err(|problem| anyhow::anyhow!("{shown}: {problem}"))?;
        own.move_deprecated_retention();
        warnings.extend(
            document
                .merge(&own)
                .into_iter()
                .map(|line| format!("{shown}: {line}")),
        );
        if config.node.role == Role::Distribution {
            warnings.extend(document.records_a_source().then(|| format!(
                "{shown}: record is on, but a distribution node never deletes recordings; remove \
                 record from that file, because ingestion nodes record every stream"
            )));
        } else if let (Some(local), Some(fleet)) =
            (own.retention(), config.recording.defaults.retention)
            && local != fleet
        {
            warnings.push(format!(
                "{shown}: recordDeleteAfter keeps recordings for {local} on this node, although \
                 recording.retention is {fleet}; remove recordDeleteAfter from that file"
            ));
        }
    }

    paths::adapt_hooks(&mut document, config, &own);
    match config.node.role {
        Role::Ingestion => document.add_recording_overrides(&config.recording),
        // Both nodes of a machine may share an overrides file that sets a retention.
        Role::Distribution => document.stop_unwanted_cleaner(),
    }
    Ok(Composed {
        document,
        warnings,
        own,
    })
}

impl Composed {
    /// Lets the agent expire the recordings if it can read them, and pauses recording on a full
    /// disk. `old` is the current file.
    pub fn adapt_to(&mut self, disk: DiskState, old: Option<&Document>) {
        // Once the agent has the retentions it keeps them, because MediaMTX's cleaner would ignore
        // the grace periods.
        if disk.is_readable || old.is_none_or(|old| old.expiry().is_some()) {
            self.document.leave_expiry_to_agent(old);
        }
        if disk.is_full {
            self.document.pause_recording();
        }
    }

    /// Keeps the long-term retentions from `old`, the current MediaMTX file, if the configuration
    /// no longer sets a retention.
    ///
    /// A retention also disappears when a node loses the fleet settings. Without this step,
    /// new recordings would then be kept for only five minutes.
    pub fn keep_retentions_of(&mut self, old: &Document, config: &Config) {
        if config.node.role != Role::Ingestion {
            return;
        }
        let policy = &config.recording;
        let is_set = policy.defaults.retention.or(self.own.retention()).is_some();
        if !is_set && let Some(retention) = self.document.keep_retention_of(old) {
            self.document.add_recording_overrides(policy);
            self.warnings.extend(retention.is_long_term().then(|| {
                format!(
                    "no retention is configured, so this node uses the retention \
                 {retention} to avoid deleting recordings; set recording.retention with \
                 `mtxfleet settings edit`"
                )
            }));
        }

        let overrides = old.long_term_overrides();
        if *policy == RecordingPolicy::default() && !overrides.cameras.is_empty() {
            self.document.add_recording_overrides(&overrides);
            self.warnings.push(format!(
                "the retention setting of {cameras} was removed, so this node keeps the \
                 previous value to avoid deleting recordings; restore the [[recording.camera]] \
                 entries, or set recording.retention",
                cameras = mtxfleet_wire::counted(overrides.cameras.len(), "camera")
            ));
        }
    }
}

/// Builds the document without the operator's additional settings.
///
/// # Errors
/// Fails if MediaMTX would reject a setting.
pub fn base_document(config: &Config) -> anyhow::Result<Document> {
    let mediamtx = &config.mediamtx;
    let rendered = &mediamtx.rendered;
    let credential = |key: &ClusterKey| {
        let fleet = key.fleet_credentials();
        Credential::new(fleet.user, fleet.password)
    };
    let api = local_address(&mediamtx.api, "mediamtx.api")?;
    let metrics = local_address(&mediamtx.metrics, "mediamtx.metrics")?;

    // Listen in the IP family of the advertised address.
    let has_ipv6 = config.node.advertise.parse::<Ipv6Addr>().is_ok();
    let any = if has_ipv6 {
        IpAddr::from(Ipv6Addr::UNSPECIFIED)
    } else {
        Ipv4Addr::UNSPECIFIED.into()
    };
    let rtsp = rendered
        .rtsp_listen
        .unwrap_or((any, mediamtx.rtsp_port()).into());
    let has_tls = config.cluster.tls != ClusterTls::Off;
    let defaults = FleetWide::new(credential(&config.cluster.key));
    let fleet = FleetWide {
        next_credential: config.cluster.next_key.as_ref().map(credential),
        rtsp_encryption: rtsps(config, rtsp),
        udp_max_payload_size: defaults.udp_max_payload_size
            + if has_tls { SRTP_TAG_BYTES } else { 0 },
        players_pem: (config.cluster.tls == ClusterTls::All)
            .then(|| rendered.fleet_pem.display().to_string()),
        ..defaults
    };

    let auth = config
        .access
        .as_ref()
        .unwrap_or(&Access::allow_all())
        .auth(config.node.role);

    // Add the tickets (the balancers' substitute credentials) only to a file that the agent
    // maintains. A ticket must be removed together with its user's password, and only the agent
    // ensures that.
    let auth = ticket::add_entries(
        auth,
        config
            .cluster
            .accepted_keys()
            .filter(|_| rendered.file.is_some()),
    );
    let common = Common {
        fleet: fleet.clone(),
        rtsp,
        api,
        metrics,
        auth,
        // Without an `[access]` section, local programs may use MediaMTX's API without credentials.
        anonymous_loopback_api: config.access.is_none(),
        trusted_proxies: config
            .access
            .iter()
            .flat_map(|access| &access.balancers)
            .map(ToString::to_string)
            .collect(),
        protocols: rendered.protocols,
    };

    let origins = config
        .access
        .as_ref()
        .and_then(|access| access.origins.clone())
        .or_else(|| config.cluster.strict.then(Vec::new));
    let believes_all = !config
        .access
        .as_ref()
        .is_some_and(depends_on_client_address);
    let hls = rendered.hls.map(|address| Hls {
        trusts_all_proxies: believes_all,
        ..Hls::new(address)
    });
    let server = DistributionServer {
        common: common.clone(),
        hls,
        webrtc: rendered.webrtc.clone(),
        origins,
        ..DistributionServer::new(fleet, config.node.id.as_str(), config.resolver.listen)
    };

    let document = match config.node.role {
        Role::Ingestion => {
            let default = Recording::default();
            let dir = mediamtx
                .recording_dir
                .as_ref()
                .map_or(default.dir.clone(), |dir| dir.display().to_string());
            let playback = local_address(&mediamtx.playback, "mediamtx.playback")?;

            let delete_after = if !rendered.record {
                // The directory may hold older recordings. Keep them unless a retention is set.
                Duration::ZERO
            } else if config.archive.is_some() {
                // The agent deletes each recording after uploading it.
                ARCHIVE_BUFFER
            } else {
                default.delete_after
            };
            let recording = Some(
                Recording {
                    is_on: rendered.record,
                    dir,
                    playback,
                    delete_after,
                    ..default
                }
                .with(config.recording.defaults),
            );

            let mut document = IngestionServer { common, recording }.document()?;

            for (protocol, is_on) in [
                ("hls", server.hls.is_some()),
                ("webrtc", server.webrtc.is_some()),
            ] {
                if is_on && config.is_ingestion_for_browsers() {
                    document.copy_settings(&server.document()?, protocol);
                }
            }
            Ok(document)
        }
        Role::Distribution => {
            let trusts = has_tls
                .then(|| Identity::from_seed(&config.cluster.key.server_seed()).fingerprint());
            DistributionServer { trusts, ..server }.document()
        }
    };

    Ok(document?)
}

/// Returns the RTSPS settings. The mode is never `strict`, because workers and cameras may use
/// plain RTSP.
fn rtsps(config: &Config, rtsp: SocketAddr) -> RtspEncryption {
    let rendered = &config.mediamtx.rendered;
    let (certificate, key) = match &rendered.certificate {
        Some((certificate, key)) => (certificate, key),
        None if config.cluster.tls == ClusterTls::Off => return RtspEncryption::No,
        None => (&rendered.fleet_pem, &rendered.fleet_pem),
    };
    let address = rendered
        .rtsps
        .unwrap_or_else(|| (rtsp.ip(), rtsp.port().wrapping_sub(RTSPS_PORT_OFFSET)).into());
    RtspEncryption::Optional {
        address,
        key: key.display().to_string(),
        certificate: certificate.display().to_string(),
    }
}

/// Returns true if access can depend on the client's IP address.
fn depends_on_client_address(access: &Access) -> bool {
    access.http.is_some()
        || access.external_networks.depend_on_address()
        || access.users.iter().any(|user| !user.ips.is_empty())
}

fn local_address(url: &Url, key: &str) -> anyhow::Result<SocketAddr> {
    let addresses = url
        .socket_addrs(|| None)
        .with_context(|| format!("cannot resolve {url} ({key})"))?;
    addresses
        .first()
        .copied()
        .with_context(|| format!("cannot resolve {url} ({key})"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn all_hls_proxies_are_trusted_unless_access_depends_on_addresses() {
        let trusted_proxies = |access: &str| {
            let text = format!(
                "node = {{ id = \"d\", role = \"distribution\", advertise = \"10.0.0.7\" }}\n\
                 cluster = {{ name = \"a\", key = \"{}\" }}\nmediamtx.hls = \"0.0.0.0:8888\"\n{access}",
                "0f".repeat(32)
            );
            let config =
                Config::parse(&text, "agent.toml").unwrap_or_else(|errors| panic!("{errors}"));
            let text = compose(&config).expect("good").document.to_string();
            let (_, rest) = text
                .split_once("hlsTrustedProxies:")
                .expect("it serves HLS");
            rest.split("webrtc")
                .next()
                .expect("it is there")
                .split_whitespace()
                .collect::<String>()
        };

        let all = "-\"0.0.0.0/0\"-\"::/0\"";
        assert_eq!(trusted_proxies(""), all);
        let user = |more: &str| {
            let head = "[access]\nbalancers = [\"10.0.0.3\"]\n[[access.user]]\nwatch = [\"*\"]\n";
            trusted_proxies(&format!("{head}{more}"))
        };
        let hash = "sha256:6nHCWnpgIka0w5gkuFVniJSpb0O7m3ExnDlwCh4EUiI=";
        assert_eq!(user(&format!("name = \"a\"\npassword = \"{hash}\"\n")), all);
        assert_eq!(user("networks = [\"10.1.0.0/16\"]\n"), "-\"10.0.0.3/32\"");
        assert_eq!(
            trusted_proxies("[access]\nhttp = \"https://login.example/mediamtx\"\n"),
            "[]"
        );
    }

    fn distribution(cluster: &str, more: &str) -> Result<String, String> {
        let text = format!(
            "node = {{ id = \"d\", role = \"distribution\", advertise = \"10.0.0.7\" }}\n\
             cluster = {{ name = \"a\", key = \"{}\"{cluster} }}\nmediamtx = {{ hls = \"0.0.0.0:8888\", rtmp = \"0.0.0.0:1935\" }}\n{more}",
            "0f".repeat(32)
        );
        let config = Config::parse(&text, "/etc/mtxfleet/agent.toml")
            .map_err(|errors| errors.to_string())?;
        Ok(compose(&config)
            .expect("good")
            .document
            .to_string()
            .split_whitespace()
            .collect::<Vec<_>>()
            .join(" "))
    }

    #[test]
    fn strict_fleet_enables_tls_without_shrinking_packets() {
        let has =
            |cluster: &str, line: &str| distribution(cluster, "").expect("good").contains(line);
        let pinned = format!(
            "sourceFingerprint: \"{}\"",
            Identity::from_seed(&ClusterKey::new([0x0f; 32]).server_seed()).fingerprint()
        );
        let tls = [
            "rtspsAddress: \"0.0.0.0:8322\"",
            "rtspServerKey: \"/etc/mtxfleet/fleet.pem\"",
            "Size: 1462",
            &pinned,
        ];

        for line in tls {
            assert!(
                has(", starts_strict = true", line) && has(", tls = \"on\"", line),
                "{line}"
            );

            for off in [
                "",
                ", strict = true, tls = \"off\"",
                ", starts_strict = true, strict = false",
            ] {
                assert!(!has(off, line), "{line} in spite of {off}");
            }
        }

        for line in [
            "hlsEncryption: true",
            "rtmpEncryption: \"strict\"",
            "rtmpsAddress: \"0.0.0.0:1935\"",
        ] {
            assert!(
                has(", tls = \"all\"", line) && !has(", strict = true", line),
                "{line}"
            );
        }
    }

    #[test]
    fn strict_fleet_restricts_origins_and_requires_https_for_authentication() {
        let strict = |access: &str| {
            distribution(
                ", strict = true",
                &format!("[access]\nopen = false\n{access}"),
            )
        };
        assert!(strict("").expect("good").contains("hlsAllowOrigins: []"));
        assert!(
            !distribution("", "")
                .expect("good")
                .contains("hlsAllowOrigins")
        );

        let named = strict("origins = [\"https://app.example/\"]").expect("good");
        assert!(
            named.contains("hlsAllowOrigins: - \"https://app.example\""),
            "{named}"
        );
        assert!(strict("origins = [\"app.example\"]").is_err());

        for key in ["http", "jwks"] {
            let line = |url: &str| format!("{key} = \"{url}\"\n");
            assert!(
                strict(&line("http://login.example/")).is_err_and(|why| why.contains("https://"))
            );
            assert!(
                strict(&line("https://login.example/")).is_ok()
                    && strict(&line("http://127.0.0.1:9000/")).is_ok()
            );
            assert!(
                distribution("", &format!("[access]\n{}", line("http://login.example/"))).is_ok()
            );
        }
    }

    #[test]
    fn recordings_are_kept_longer_with_an_archive() {
        let text = |more: &str| {
            let text = format!(
                "[node]\nid = \"i\"\nrole = \"ingestion\"\nadvertise = \"127.0.0.1\"\n[cluster]\nname = \"a\"\nkey = \"{}\"\n\
                 [mediamtx]\nrecording_dir = \"/r\"\n{more}",
                "0f".repeat(32)
            );
            let config =
                Config::parse(&text, "agent.toml").unwrap_or_else(|errors| panic!("{errors}"));
            compose(&config).expect("rendered").document.to_string()
        };
        assert!(text("").contains("recordDeleteAfter: \"300s\""));

        let archive = "[archive]\nurl = \"http://127.0.0.1:1/recordings\"\naccess_key = \"a\"\n\
             secret_key = \"b\"\n";
        assert!(text(archive).contains("recordDeleteAfter: \"86700s\""));
    }

    #[test]
    fn fleet_retention_is_rendered_and_never_falls_back_to_the_default() {
        let node = "node = { id = \"i\", role = \"ingestion\", advertise = \"127.0.0.1\" }";
        let own = format!(
            "{node}\ncluster = {{ name = \"a\", key = \"{}\" }}\n",
            "0f".repeat(32)
        );
        let after = |old: &Document, fleet: &str| {
            let config = Config::parse_with_settings(&own, "agent.toml", fleet)
                .unwrap_or_else(|errors| panic!("{errors}"));
            let mut composed = compose(&config).expect("composed");
            composed.keep_retentions_of(old, &config);
            (composed.document, composed.warnings.len())
        };

        let fleet = "[recording]\nretention = '7d'\n[[recording.camera]]\nname = 'gate'\n\
             retention = 'forever'\n";
        let (week, warnings) = after(&Document::default(), fleet);
        let text = week.to_string();
        assert!(
            text.contains("recordDeleteAfter: \"604800s\"")
                && text.contains("\"0s\"")
                && warnings == 0,
            "{text}"
        );

        let (lost, warnings) = after(&week, "");
        assert!(lost.has_settings_of(&week) && warnings == 2, "{lost}");
        let (shortened, warnings) = after(&week, "recording.retention = '5m'");
        assert!(
            shortened.has_settings_of(&after(&Document::default(), "").0) && warnings == 0,
            "{shortened}"
        );
    }
}
