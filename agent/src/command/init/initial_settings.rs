//! Creates the initial settings of a new fleet. They contain generated tokens and, unless `--open`
//! is given, require authentication.

use std::path::Path;

use mtxfleet_config::edit::tables;
use mtxfleet_config::saved::disk::INITIAL_FILE;
use mtxfleet_config::{Config, password};
use mtxfleet_wire::Role;
use toml_edit::{DocumentMut, value};

use super::settings::InitKeys;
use super::{config_dir, random};
use crate::command::user;

/// Two starter users and their permissions, so that a new fleet works immediately. Operators are
/// expected to replace them.
const STARTER_USERS: [(&str, [&[&str]; 3]); 2] = [
    ("camera", [&["*"], &[], &[]]),
    ("viewer", [&[], &["*"], &["*"]]),
];

/// The initial fleet settings, with the generated passwords that `init` prints once.
#[derive(Debug, Clone)]
pub(crate) struct InitialSettings {
    pub text: String,
    /// The user names and passwords of the camera and the viewer. Empty if the fleet is open or an
    /// earlier run printed them.
    pub credentials: Vec<(&'static str, String)>,
    open: bool,
    pub is_restored: bool,
}

impl InitialSettings {
    /// Generates the settings, or reuses the settings file that is already in `dir`.
    pub(crate) fn new(dir: &Path, own: &InitKeys, open: bool) -> anyhow::Result<Self> {
        if let Some(text) = config_dir::secret(dir, INITIAL_FILE)? {
            return Ok(Self {
                text,
                credentials: Vec::new(),
                open,
                is_restored: false,
            });
        }

        Self::generate(own, open)
    }

    pub(crate) fn generate(own: &InitKeys, open: bool) -> anyhow::Result<Self> {
        let mut document = DocumentMut::new();
        if own
            .get("cluster.starts_strict")
            .and_then(|strict| strict.as_bool())
            == Some(true)
        {
            document["cluster"] = toml_edit::table();
            document["cluster"]["strict"] = value(true);
        }

        document["http"] = toml_edit::table();
        for token in ["token", "worker_token"] {
            let is_set = |key: String| own.get(&key).is_some();
            if !is_set(format!("http.{token}")) && !is_set(format!("http.{token}_file")) {
                document["http"][token] = value(random()?);
            }
        }

        document["access"] = toml_edit::table();
        document["access"]["open"] = value(open);
        let mut credentials = Vec::new();
        for (name, permissions) in STARTER_USERS.into_iter().filter(|_| !open) {
            let secret = user::new_password()?;
            let permissions = permissions
                .map(|streams| streams.iter().map(|stream| (*stream).to_owned()).collect());
            tables(&mut document, "access.user")?.push(user::entry(
                name,
                &password::hash(&secret)?,
                &permissions,
            ));
            credentials.push((name, secret));
        }

        Ok(Self {
            text: document.to_string(),
            credentials,
            open,
            is_restored: false,
        })
    }

    /// Uses the settings from a backup.
    pub(crate) fn restored(text: String, version: Option<&str>) -> Self {
        Self {
            text: match version {
                Some(version) => mtxfleet_fleet_settings::continuing(version, &text),
                None => text,
            },
            credentials: Vec::new(),
            open: false,
            is_restored: true,
        }
    }

    /// Returns example URLs for a camera and a viewer. The URLs point at this node, because a new
    /// fleet has no other nodes yet.
    pub(crate) fn instructions(&self, config: &Config) -> String {
        if self.is_restored {
            return "\nThe fleet starts with the cameras, users and tokens from the backup.\n"
                .to_owned();
        }

        let here = config.mediamtx.advertised_rtsp(&config.node.advertise);
        let camera = if config.node.role == Role::Ingestion {
            here.as_str()
        } else {
            "INGESTION-NODE:8554"
        };
        let url = |at: &str, user: Option<&(&str, String)>| match user {
            Some((name, secret)) => format!("rtsp://{name}:{secret}@{at}/cam1"),
            None => format!("rtsp://{at}/cam1"),
        };
        if !self.open && self.credentials.is_empty() {
            return "\nAuthentication is required. Once the node is running, create users with \
                 `mtxfleet user add`.\n"
                .to_owned();
        }

        let how = match self.open {
            true => {
                "Anyone can publish and watch. Run `mtxfleet require-auth` to require \
                 authentication."
            }
            false => {
                "Authentication is required. These passwords are shown only once. Create more \
                 users with `mtxfleet user add`."
            }
        };
        let publishes = url(camera, self.credentials.first());
        let watches = url(&here, self.credentials.last());

        format!(
            "\n{how}\n  a camera publishes to  {publishes}\n  a viewer reads from    {watches}\n\
             These URLs lead to a single node, so a drain disconnects their clients. Once a balancer runs, `mtxfleet status` shows the URLs that are protected.\n"
        )
    }
}
