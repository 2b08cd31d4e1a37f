//! Limits an import to what a running fleet can take over: the entries for one stream or one user.
//! Ports, the control API and rules for many streams would affect the fleet's other clients, so they
//! are only reported.

use std::collections::{BTreeMap, BTreeSet};

use mtxfleet_config::edit::same;
use mtxfleet_config::url_secrets;
use mtxfleet_paths::{NODE_KEY, Paths, is_pattern, is_set, keys};
use toml_edit::{DocumentMut, Item};

use super::listeners::{Listener, Listeners};
use crate::{Source, abbreviate};

const KEYS_FOR_ALL_CLIENTS: [&str; 3] = [
    "access.origins",
    "applications.unlisted_paths",
    "applications.external_api_auth",
];

#[derive(Debug, Default)]
pub struct ExistingFleet {
    pub settings: DocumentMut,
    /// The name of this machine's ingestion node.
    pub node: Option<String>,
    /// That node's `applications.allowed_values`.
    pub allowed_values: Vec<String>,
    /// This machine's ports, if `mtxfleet up` has set it up.
    pub listeners: Option<Listeners>,
}

/// Removes the permissions that every client has without credentials.
pub fn remove_anonymous(source: &mut Source) {
    if source
        .users
        .extract_if(.., |user| user.is_for_everyone)
        .count()
        > 0
    {
        source.skipped.push(
            "The rule that allows clients without credentials from any address is not imported. To \
             keep it, pass --allow-anonymous."
                .to_owned(),
        );
    }
}

impl ExistingFleet {
    pub fn limit(&self, source: &mut Source) {
        let Some(listeners) = &source.listeners else {
            return;
        };
        self.report_ports(listeners, &mut source.skipped);

        let applications = std::mem::take(&mut source.applications);
        self.limit_retention(&applications.paths, source);
        source.applications.paths = self.limit_paths(&applications.paths, source);

        // A fleet has one external authentication, which decides about all of its streams.
        let has_external = ["access.http", "access.jwks", "external_networks"]
            .iter()
            .any(|key| self.get(key).is_some());
        let is_for_all = |key: &str| {
            KEYS_FOR_ALL_CLIENTS.contains(&key)
                || has_external && is_of_external_authentication(key)
        };
        if has_external {
            // These notes describe settings that are no longer imported.
            let subjects = ["authentication server", "[external_networks]"];
            let is_void = |note: &String| subjects.iter().any(|it| note.contains(it));
            source.notes.retain(|note| !is_void(note));
        }
        for (key, value) in source.settings.extract_if(.., |(key, _)| is_for_all(key)) {
            if !self
                .get(key)
                .is_some_and(|own| same(own, &Item::Value(value.clone())))
            {
                let value = value
                    .as_str()
                    .map_or(value.clone(), |it| url_secrets::hide(it).into());
                source.skipped.push(format!(
                    "{key} = {value} would apply to the whole fleet. To set it, use \
                         `mtxfleet settings edit`."
                ));
            }
        }

        let is_server = |key: &str| ["access.http", "access.jwks"].contains(&key);
        if source.settings.iter().any(|(key, _)| is_server(key)) {
            source.notes.push(
                "The external authentication applies to all of the fleet's streams, not only to \
                 the imported ones."
                    .to_owned(),
            );
        }

        let api_users = applications
            .api_users
            .iter()
            .filter_map(|user| Some(&user.credentials.as_ref()?.0));
        source.skipped.extend(listing(
            api_users,
            "These users do not get the control API. To grant it, add \
             [[applications.api_user]] with `mtxfleet settings edit`.",
        ));
        source.skipped.extend(listing(
            applications.overrides.keys(),
            "To keep these settings, put them in the file set in mediamtx.overrides.",
        ));
    }

    fn get(&self, key: &str) -> Option<&Item> {
        key.split('.').try_fold(self.settings.as_item(), Item::get)
    }

    /// A file that records only named streams does not replace the retention of all others.
    fn limit_retention(&self, paths: &Paths, source: &mut Source) {
        let records_any_name = is_set(&paths.defaults, "record")
            || paths
                .paths
                .iter()
                .any(|(name, fields)| is_pattern(name) && is_set(fields, "record"));
        let records = paths.paths.values().any(|fields| is_set(fields, "record"));
        if records_any_name || records && self.get("recording.retention").is_none() {
            return;
        }

        for (key, value) in source
            .settings
            .extract_if(.., |(key, _)| key.starts_with("recording."))
        {
            if self.get(key).and_then(Item::as_str) == value.as_str() {
                continue;
            }
            let fields = source
                .cameras
                .iter_mut()
                .flat_map(|camera| &mut camera.fields);
            for (_, own) in
                fields.filter(|(field, _)| key.strip_prefix("recording.") == Some(field))
            {
                own.get_or_insert_with(|| value.clone());
            }
        }
    }

    /// Returns the named paths that change. Each gets the file's defaults as settings of its own.
    fn limit_paths(&self, file: &Paths, source: &mut Source) -> Paths {
        let skipped = &mut source.skipped;
        let pulled = source
            .cameras
            .iter()
            .filter(|camera| camera.fields.iter().any(|(key, _)| *key == "url"));
        let cameras = BTreeSet::from_iter(pulled.map(|camera| &camera.name));
        // Cameras are updated separately.
        let mut settings = self.settings.clone();
        settings.remove("camera");
        let fleet = Paths::parse(&settings.to_string()).unwrap_or_default();
        let is_allowed = |key: &str, value: &_| keys::is_allowed(key, value, &self.allowed_values);
        let mut changed = Paths::default();
        let mut patterns = Vec::new();
        let mut local = Vec::new();
        let mut refused = BTreeMap::<String, Vec<&str>>::new();

        for name in file.paths.keys() {
            let mut current = fleet.effective(name);
            current.entry("record").or_insert(true.into());
            let mut wanted = file.effective(name);
            wanted
                .entry(NODE_KEY)
                .and_modify(|pin| *pin = self.node.clone().into());
            wanted.retain(|key, value| current.get(key) != Some(value));

            if is_pattern(name) {
                patterns.extend((!wanted.is_empty()).then_some(name));
                continue;
            }
            if wanted.get(NODE_KEY).is_some_and(|pin| pin.is_null())
                || wanted
                    .get("source")
                    .is_some_and(|source| !is_allowed("source", source))
            {
                local.push(name);
                continue;
            }

            let mut fields = fleet.paths.get(name).cloned().unwrap_or_default();
            for (key, value) in wanted {
                match is_allowed(&key, &value) {
                    true => _ = fields.insert(key, value),
                    false => refused.entry(key).or_default().push(name),
                }
            }
            // A `[[camera]]` entry already says that it is not recorded.
            let adds_nothing = cameras.contains(name)
                && fields
                    .iter()
                    .all(|(key, value)| key == "record" && value == false);
            if fleet
                .paths
                .get(name)
                .map_or(!adds_nothing, |old| *old != fields)
            {
                changed.paths.insert(name.clone(), fields);
            }
        }

        let defaults = file
            .defaults
            .iter()
            .filter(|(key, value)| *key != "record" && fleet.defaults.get(*key) != Some(value));
        skipped.extend(listing(
            defaults.map(|(key, _)| key),
            "These pathDefaults would apply to the whole fleet. To set them, add them to \
             [path_defaults] with `mtxfleet settings edit`.",
        ));
        skipped.extend(listing(
            patterns,
            "These paths match many names, so their streams follow the fleet's rules. By \
             default they are recorded, and users who may play recordings can download them. \
             To change that, add the paths to [paths] with `mtxfleet settings edit`.",
        ));
        skipped.extend(listing(
            local,
            "These paths must run on one machine. Add their local sources to \
             applications.allowed_values on an ingestion node, and run this command there.",
        ));
        skipped.extend(refused.iter().map(|(key, names)| {
            format!(
                "{key} of {}: To keep this setting, add its value to \
                 applications.allowed_values in each node's agent.toml, and run this command \
                 again.",
                abbreviate(names)
            )
        }));
        changed
    }

    fn report_ports(&self, old: &Listeners, skipped: &mut Vec<String>) {
        if let Some(own) = &self.listeners {
            let missing = old.services().filter(|(name, old)| {
                !own.services()
                    .any(|(it, own)| it == *name && own.port == old.port)
            });
            return skipped.extend(listing(
                missing.map(|(name, old)| format!("{name} ({})", old.port)),
                "This machine does not listen on these ports, so their clients need new URLs.",
            ));
        }

        let mut report = |section: &str, keys: &[(&str, Option<Listener>)], what: &str| {
            let lines: Vec<String> = keys
                .iter()
                .filter_map(|(key, listener)| Some(format!("{key} = \"{}\"", (*listener)?)))
                .collect();
            skipped.extend((!lines.is_empty()).then(|| {
                format!(
                    "{what} If clients use them, add these settings to [{section}] in \
                     agent.toml: {}.",
                    lines.join(", ")
                )
            }));
        };
        report(
            "mediamtx",
            &[
                ("hls", old.hls),
                ("webrtc", old.webrtc),
                ("rtmp", old.rtmp),
                ("srt", old.srt),
                ("webrtc_media_tcp", old.webrtc_tcp),
                (
                    "webrtc_media",
                    old.webrtc_udp.filter(|listener| listener.port != 8189),
                ),
            ],
            "Protocols other than RTSP are not enabled.",
        );
        report(
            "applications",
            &[
                ("api_listen", old.api),
                ("playback_listen", old.playback),
                ("metrics_listen", old.metrics),
            ],
            "The ports of the control API, the playback server and the metrics are not opened. \
         Agents serve /v3 and /v1/playback on port 8780, and the \
         node's own MediaMTX must use other ports than these.",
        );

        let port = old.rtsp.port;
        skipped.extend((port != 8554).then(|| {
            format!(
                "The old server's RTSP port {port} is not imported. To make the new MediaMTX \
             listen on that port, set mediamtx.rtsp = \"127.0.0.1:{port}\" in agent.toml."
            )
        }));
        skipped.extend(old.rtp.map(|_| {
            "Nodes do not accept RTSP over UDP. Start the balancer with --udp-port if \
             clients need it."
                .to_owned()
        }));
        skipped.extend(listing(
            &old.webrtc_hosts,
            "Add these webrtcAdditionalHosts to mediamtx.webrtc_public in agent.toml.",
        ));
    }
}

fn is_of_external_authentication(key: &str) -> bool {
    let prefixes = ["access.http", "access.jw", "external_networks."];
    key == "applications.plain_http_auth" || prefixes.iter().any(|it| key.starts_with(it))
}

/// Returns `None` if there are no names.
fn listing(names: impl IntoIterator<Item: AsRef<str>>, message: &str) -> Option<String> {
    let names = Vec::from_iter(names);
    (!names.is_empty()).then(|| format!("{}: {message}", abbreviate(&names)))
}
