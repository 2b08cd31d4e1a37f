//! What a fleet begins with: its settings, in which nobody gets in without a login.

use std::path::Path;

use mtxfleet_wire::Role;
use toml_edit::{DocumentMut, value};

use super::settings::InitKeys;
use super::{folder, random};
use crate::command::changing::tables;
use crate::command::user;
use crate::config::{Config, password};
use crate::edge::settings::disk::FIRST;

/// Both are to be seen at work at once, and replaced by users of one's own.
const LOGINS: [(&str, [&[&str]; 3]); 2] = [("camera", [&["*"], &[], &[]]), ("viewer", [&[], &["*"], &["*"]])];

/// The fleet's first settings, and what is shown once of them.
pub(super) struct First {
    pub text: String,
    /// User and password of a camera and of a viewer; none where everybody gets in, or they were shown already.
    logins: Vec<(&'static str, String)>,
    open: bool,
}

impl First {
    /// Those that lie in `folder` are taken over.
    pub(super) fn new(folder: &Path, own: &InitKeys, open: bool) -> anyhow::Result<Self> {
        if let Some(text) = folder::secret(folder, FIRST)? {
            return Ok(Self { text, logins: Vec::new(), open });
        }
        let mut document = DocumentMut::new();
        if own.get("cluster.starts_strict").and_then(|strict| strict.as_bool()) == Some(true) {
            document["cluster"] = toml_edit::table();
            document["cluster"]["strict"] = value(true);
        }
        document["http"] = toml_edit::table();
        for token in ["token", "worker_token"] {
            let stands = |key: String| own.get(&key).is_some();
            if !stands(format!("http.{token}")) && !stands(format!("http.{token}_file")) {
                document["http"][token] = value(random()?);
            }
        }
        document["access"] = toml_edit::table();
        document["access"]["open"] = value(open);
        let mut logins = Vec::new();
        for (name, rights) in LOGINS.into_iter().filter(|_| !open) {
            let secret = user::new_password()?;
            let rights = rights.map(|streams| streams.iter().map(|stream| (*stream).to_owned()).collect());
            tables(&mut document, "access.user")?.push(user::entry(name, &password::hash(&secret)?, &rights));
            logins.push((name, secret));
        }
        Ok(Self { text: document.to_string(), logins, open })
    }

    /// With what to type in. Of a fleet whose other nodes are not there yet, this one has to do.
    pub(super) fn told(&self, config: &Config) -> String {
        let here = config.mediamtx.advertised_rtsp(&config.node.advertise);
        let camera = if config.node.role == Role::Ingestion { here.as_str() } else { "INGESTION-NODE:8554" };
        let url = |at: &str, login: Option<&(&str, String)>| match login {
            Some((name, secret)) => format!("rtsp://{name}:{secret}@{at}/cam1"),
            None => format!("rtsp://{at}/cam1"),
        };
        if !self.open && self.logins.is_empty() {
            return "\nNobody gets in without a login: `mtxfleet user add` makes some, once it runs.\n".to_owned();
        }
        let how = match self.open {
            true => "Anybody may publish and watch; `mtxfleet close` changes that:",
            false => "Nobody gets in without a login. These two are shown this once; `mtxfleet user add` makes others:",
        };
        let (publishes, watches) = (url(camera, self.logins.first()), url(&here, self.logins.last()));
        format!("\n{how}\n  a camera publishes to  {publishes}\n  a viewer reads from    {watches}\n")
    }
}
