//! Reads MediaMTX's global settings to determine whether it allows anonymous access and which TLS
//! endpoints it offers. This uses the API, so it also works for a hand-written configuration.

use std::collections::HashSet;

use mediamtx_config::Network;
use mtxfleet_config_reader::FLEET_USER;
use mtxfleet_node::server::sample::{AnonymousAccess, OwnFile};
use mtxfleet_wire::{Rtsps, decode_pem};
use serde::Deserialize;

use super::certificate::CertificateProbe;
use super::client::Client;
use super::settings::FLEET_PEM;

/// The relevant global settings, as named in v1.20.1.
#[derive(Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
struct Global {
    auth_method: String,
    auth_internal_users: Option<Vec<User>>,
    #[serde(rename = "authHTTPExclude")]
    auth_http_exclude: Option<Vec<Permission>>,
    #[serde(rename = "authJWTExclude")]
    auth_jwt_exclude: Option<Vec<Permission>>,
    #[serde(default)]
    rtsp_encryption: String,
    #[serde(default)]
    rtsps_address: String,
    #[serde(default)]
    rtsp_server_cert: String,
    #[serde(default)]
    hls_server_cert: String,
    #[serde(default)]
    webrtc_server_cert: String,
    #[serde(default)]
    rtmp_server_cert: String,
}

#[derive(Debug, Deserialize)]
struct User {
    user: String,
    ips: Option<Vec<String>>,
    permissions: Option<Vec<Permission>>,
}

#[derive(Debug, Deserialize)]
struct Permission {
    action: String,
}

/// Returns the facts that follow from the global settings, or `None` if those cannot be read.
pub(super) async fn read(client: &mut Client, probe: &mut CertificateProbe) -> Option<OwnFile> {
    let global: Global =
        serde_json::from_slice(client.get("/v3/config/global/get").await.ok()??).ok()?;
    let for_players = [
        &global.hls_server_cert,
        &global.webrtc_server_cert,
        &global.rtmp_server_cert,
    ];
    let mut rtsps = global.rtsps().await;
    if let (None, Some(port)) = (&rtsps, global.tls_only_at()) {
        let host = global.tls_host().unwrap_or_else(|| client.host());
        rtsps = probe
            .fingerprint(host, port)
            .await
            .map(|fingerprint| Rtsps { port, fingerprint });
    }

    Some(OwnFile {
        open: Some(AnonymousAccess {
            publish: global.allows_anonymous("publish"),
            watch: global.allows_anonymous("read"),
        }),
        lacks_fleet: global.lacks_fleet_user(),
        tls_only_at: global.tls_only_at(),
        rtsps,
        players_by_tls: for_players
            .iter()
            .any(|file| file.rsplit('/').next() == Some(FLEET_PEM)),
        ..OwnFile::default()
    })
}

/// Returns the user names in MediaMTX's global configuration, or `None` if MediaMTX does not
/// authenticate with them.
pub(super) fn internal_users(config: &str) -> Option<HashSet<String>> {
    let global = serde_json::from_str::<Global>(config)
        .ok()
        .filter(|global| global.auth_method == "internal")?;
    Some(
        global
            .auth_internal_users?
            .into_iter()
            .map(|user| user.user)
            .collect(),
    )
}

/// Returns the URL of the authentication server, if MediaMTX uses one.
pub(super) fn auth_url(config: &str) -> Option<String> {
    let global: serde_json::Value = serde_json::from_str(config).ok()?;
    global["authHTTPAddress"]
        .as_str()
        .filter(|_| global["authMethod"] == "http")
        .map(str::to_owned)
}

impl Global {
    /// The host of the RTSPS listener, or `None` if it listens on all addresses.
    fn tls_host(&self) -> Option<&str> {
        let host = self
            .rtsps_address
            .rsplit_once(':')?
            .0
            .trim_matches(['[', ']']);
        (!["", "0.0.0.0", "::"].contains(&host)).then_some(host)
    }

    fn tls_port(&self) -> Option<u16> {
        let port = self.rtsps_address.rsplit_once(':')?.1.parse().ok()?;
        ["optional", "strict"]
            .contains(&self.rtsp_encryption.as_str())
            .then_some(port)
    }

    fn tls_only_at(&self) -> Option<u16> {
        self.tls_port().filter(|_| self.rtsp_encryption == "strict")
    }

    /// Returns the RTSPS port and certificate fingerprint. The fingerprint comes from the
    /// certificate file, which MediaMTX reloads, because a test handshake would appear in its log
    /// every time.
    async fn rtsps(&self) -> Option<Rtsps> {
        let port = self.tls_port()?;
        let pem = decode_pem(tokio::fs::read(&self.rtsp_server_cert).await.ok()?);
        Some(Rtsps {
            port,
            fingerprint: mtxfleet_tls::fingerprints(&pem).next()?,
        })
    }

    /// Whether the fleet's user is missing from the internal users. That list is irrelevant with
    /// HTTP or JWT authentication.
    fn lacks_fleet_user(&self) -> bool {
        self.auth_method == "internal"
            && !self
                .auth_internal_users
                .iter()
                .flatten()
                .any(|user| user.user == FLEET_USER)
    }

    fn allows_anonymous(&self, action: &str) -> bool {
        let may = |permissions: &Option<Vec<Permission>>| {
            permissions
                .iter()
                .flatten()
                .any(|permission| permission.action == action)
        };
        match self.auth_method.as_str() {
            "internal" => self.auth_internal_users.iter().flatten().any(|user| {
                let networks = user.ips.iter().flatten().filter_map(|it| it.parse().ok());
                user.user == "any"
                    && Network::admit_anyone(&Vec::from_iter(networks))
                    && may(&user.permissions)
            }),
            "http" => may(&self.auth_http_exclude),
            _ => may(&self.auth_jwt_exclude),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn publishing_is_open_without_credential_or_network_restrictions() {
        let is_open = |text: &str| {
            serde_json::from_str::<Global>(text)
                .unwrap()
                .allows_anonymous("publish")
        };
        let users = |user: &str| {
            is_open(&format!(
                "{{\"authMethod\":\"internal\",\"authInternalUsers\":[{user}]}}"
            ))
        };
        let publish = r#""permissions":[{"action":"read"},{"action":"publish","path":""}]"#;
        assert!(users(&format!("{{\"user\":\"any\",\"ips\":[],{publish}}}")));
        assert!(users(&format!(
            "{{\"user\":\"any\",\"ips\":null,{publish}}}"
        )));
        assert!(!users(&format!(
            "{{\"user\":\"any\",\"ips\":[\"10.0.0.0/8\"],{publish}}}"
        )));
        assert!(!users(&format!(
            "{{\"user\":\"camera\",\"ips\":[],{publish}}}"
        )));
        assert!(!users(
            r#"{"user":"any","ips":[],"permissions":[{"action":"read"}]}"#
        ));
        assert!(!is_open(r#"{"authMethod":"http","authHTTPExclude":[]}"#));
        assert!(is_open(
            r#"{"authMethod":"http","authHTTPExclude":[{"action":"publish"}]}"#
        ));
        assert!(!is_open(r#"{"authMethod":"jwt"}"#));
        assert!(users(&format!(
            r#"{{"user":"any","ips":["0.0.0.0/0"],{publish}}}"#
        )));
    }

    #[test]
    fn missing_fleet_user_is_detected() {
        let lacks = |method: &str, user: &str| {
            let text =
                format!(r#"{{"authMethod":"{method}","authInternalUsers":[{{"user":"{user}"}}]}}"#);
            serde_json::from_str::<Global>(&text)
                .unwrap()
                .lacks_fleet_user()
        };
        assert!(lacks("internal", "any") && !lacks("internal", "fleet") && !lacks("http", "any"));
    }

    #[test]
    fn tls_only_server_reports_its_rtsps_port() {
        let at = |encryption: &str| {
            let text = format!(
                r#"{{"authMethod":"jwt","rtspEncryption":"{encryption}","rtspsAddress":":8322"}}"#
            );
            serde_json::from_str::<Global>(&text).unwrap().tls_only_at()
        };
        assert_eq!(
            (at("strict"), at("optional"), at("no")),
            (Some(8322), None, None)
        );
    }
}
