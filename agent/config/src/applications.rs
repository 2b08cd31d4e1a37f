//! Reads `[applications]`, `[paths]` and `[path_defaults]`, with which a fleet behaves like one
//! MediaMTX.

use std::net::SocketAddr;
use std::sync::Arc;

use mediamtx_config::Network;
use mtxfleet_auth::{ApiAccess, ApiUser, password};
use mtxfleet_config_reader::section::{Section, parsed};
use mtxfleet_node::inventory::path_name;
use mtxfleet_paths::{Paths, is_pattern, keys};

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Applications {
    pub api_listen: Option<SocketAddr>,
    pub playback_listen: Option<SocketAddr>,
    pub metrics_listen: Option<SocketAddr>,
    pub anonymous_api: Vec<Network>,
    pub anonymous_metrics: Vec<Network>,
    pub origins: Vec<String>,
    pub allowed_values: Vec<String>,
    pub fleet_hooks: bool,
    pub unlisted_paths: bool,
    pub plain_http_auth: bool,
    pub api_access: ApiAccess,
    pub paths: Arc<Paths>,
}

pub(super) fn applications(root: &Section<'_>, fleet_settings: &str) -> Applications {
    let paths = paths(root, fleet_settings);
    let section = root.table("applications");
    section.about(
        "MediaMTX's control API, playback server and hooks for \
         [applications](../connect/applications.md). That page also describes `[paths]` and \
         `[path_defaults]`.",
    );
    let verbatim = |text: &str| Ok(text.to_owned());

    Applications {
        api_listen: section
            .key(
                "api_listen",
                "An additional address for the control API. `http.listen` always serves it \
                 under `/v3`.",
            )
            .optional("0.0.0.0:9997", parsed),
        playback_listen: section
            .key(
                "playback_listen",
                "The address for the playback server's `/list` and `/get`.",
            )
            .optional("0.0.0.0:9996", parsed),
        anonymous_api: section
            .key(
                "anonymous_api",
                "Networks from which clients of `api_listen` need no credentials.",
            )
            .list(&["127.0.0.1"], str::parse),
        metrics_listen: section
            .key(
                "metrics_listen",
                "The address for MediaMTX's `/metrics`, for the whole fleet. Users of the \
                 control API may read them.",
            )
            .optional("0.0.0.0:9995", parsed),
        anonymous_metrics: section
            .key(
                "anonymous_metrics",
                "Networks from which clients of `metrics_listen` need no credentials.",
            )
            .list(&["127.0.0.1"], str::parse),
        origins: section
            .key(
                "origins",
                "Web origins whose pages may use `api_listen` and `playback_listen`. Use `*` \
                 for all, or `https://*.example.com` for a domain.",
            )
            .list(&["https://app.example"], verbatim),
        allowed_values: section
            .key(
                "allowed_values",
                "The exact hook commands, files and local sources that `[paths]` may use on \
                 this node. With `*`, every client of the control API can run any command as \
                 MediaMTX's user.",
            )
            .list(&["/usr/local/bin/notify $MTX_PATH"], verbatim),
        fleet_hooks: section
            .key(
                "fleet_hooks",
                "Make hooks describe the fleet instead of this server. Turn it off if MediaMTX \
                 cannot run the `mtxfleet` binary.",
            )
            .flag(true),
        unlisted_paths: section
            .key(
                "unlisted_paths",
                "Whether cameras may publish under names that `[paths]` does not list.",
            )
            .flag(true),
        plain_http_auth: section
            .key(
                "plain_http_auth",
                "Allow `http://` in `access.http` and `access.jwks` in a strict fleet. Use it \
                 only on a private network.",
            )
            .flag(false),
        api_access: ApiAccess {
            is_external: section
                .key(
                    "external_api_auth",
                    "Let `access.http` and `access.jwks` grant MediaMTX's `api` permission.",
                )
                .flag(false),
            users: section
                .tables("api_user")
                .iter()
                .filter_map(api_user)
                .collect(),
        },
        paths: Arc::new(paths),
    }
}

fn api_user(section: &Section<'_>) -> Option<ApiUser> {
    section.about("A user of the control API, who can read camera passwords and change all paths.");
    let name = section
        .key("name", "User name.")
        .required("backend", |text| Ok(text.to_owned()));
    let password = section
        .key("password", "Password hash from `mtxfleet hash-password`.")
        .required("argon2:$argon2id$...", password::read_stored);
    let networks = section
        .key(
            "networks",
            "Networks from which this user may connect. An empty list allows all.",
        )
        .list(&["10.1.0.0/16"], str::parse);
    Some(ApiUser {
        name: name?,
        password: password?,
        networks,
    })
}

fn paths(root: &Section<'_>, fleet_settings: &str) -> Paths {
    let paths = Paths::parse(fleet_settings)
        .inspect_err(|problem| root.refuse("paths", problem))
        .unwrap_or_default();
    root.note("paths", &format!("{paths:?}"));

    for problem in paths
        .paths
        .keys()
        .filter(|name| !is_pattern(name) && !paths.cameras.contains(*name))
        .filter_map(|name| path_name(name).err())
    {
        root.refuse("paths", problem);
    }
    for (key, value) in paths.values() {
        if let Some((_, stored)) = keys::RETENTION.iter().find(|(name, _)| name == key) {
            root.refuse(
                "paths",
                format!("{key} belongs in [recording] or [[recording.camera]], as {stored}"),
            );
        } else if let Err(problem) = keys::check_supported(key, value) {
            root.refuse("paths", problem);
        }
    }
    paths
}
