//! A complete `mediamtx.yml` as a tree of settings. This module merges the operator's settings into
//! a rendered file, and determines which changes between two files would disconnect clients.

use crate::defaults::{self, is_default};
use crate::retention::overridden_stream;
use crate::yaml::{self, Map, Yaml};

mod cleaner;
mod expiry;
mod fleet_paths;
mod needs;
mod recording;
mod reserved;

pub(crate) use cleaner::put_no_recording;
pub use expiry::Expiry;
pub use fleet_paths::FLEET_PATH_MARK;
pub use needs::Need;
pub use reserved::{WITHOUT_STREAM, is_reservation};

/// Settings that the fleet depends on, each with the reason why it cannot be overridden. A `*`
/// matches any prefix or suffix. Deprecated names are listed too.
const RESERVED_SETTINGS: [(&str, &str); 20] = [
    ("api*", "set mediamtx.api in agent.toml instead"),
    ("metrics*", "set mediamtx.metrics in agent.toml instead"),
    ("playback*", "set mediamtx.playback in agent.toml instead"),
    ("auth*", "use [access] in agent.toml instead"),
    (
        "externalAuthenticationURL",
        "use [access] in agent.toml instead",
    ),
    ("rtsp", "nodes pull from each other over RTSP"),
    ("rtspDisable", "nodes pull from each other over RTSP"),
    ("rtspAddress", "set mediamtx.rtsp in agent.toml instead"),
    ("rtspsAddress", "set mediamtx.rtsps in agent.toml instead"),
    ("rtspEncryption", "set mediamtx.rtsps in agent.toml instead"),
    ("encryption", "set mediamtx.rtsps in agent.toml instead"),
    ("rtspTransports", "UDP cannot cross a load balancer"),
    ("protocols", "UDP cannot cross a load balancer"),
    ("rtspAuthMethods", "agents use `basic` authentication"),
    // A trusted proxy can claim any client address, so this setting affects access control.
    (
        "*TrustedProxies",
        "set access.balancers in agent.toml instead",
    ),
    (
        "writeQueueSize",
        "a shorter queue would lose frames in a move",
    ),
    ("readBufferCount", "use writeQueueSize"),
    ("udpMaxPayloadSize", "it must be the same on every node"),
    (
        "*recordPath",
        "set mediamtx.recording_dir in agent.toml instead",
    ),
    (
        "*recordFormat",
        "workers need this format to recover missed frames",
    ),
];

/// The operator cannot override a setting whose name ends with one of these suffixes if mtxfleet
/// has generated a value for it. Many operators start from MediaMTX's stock file, whose defaults
/// would otherwise undo the agent's configuration.
const PROTECTED_SUFFIXES: [&str; 7] = [
    "Address",
    "AdditionalHosts",
    "AllowOrigins",
    "Encryption",
    "Fingerprint",
    "ServerKey",
    "ServerCert",
];

/// The value of `readTimeout` in MediaMTX's stock file.
const STOCK_TIMEOUT: &str = "10s";

/// Prefixes of path settings that MediaMTX can change without closing the path
/// (`pathConfCanBeUpdated` in `internal/core/path_manager.go`, v1.20.1).
const CHANGED_IN_PLACE: [&str; 2] = ["record", "forward"];

/// Raspberry Pi camera settings that MediaMTX can change without closing the path. Each key has the
/// prefix `rpiCamera`.
#[rustfmt::skip]
const RPI_CAMERA_CHANGED_IN_PLACE: [&str; 18] = [
    "Brightness", "Contrast", "Saturation", "Sharpness", "Exposure", "FlickerPeriod", "AWB", "AWBGains", "Denoise",
    "Shutter", "Metering", "Gain", "EV", "FPS", "TextOverlayEnable", "TextOverlay", "IDRPeriod", "Bitrate",
];

/// The comment that records a pause, which may change none of the file's own settings.
const PAUSED: &str = "# Recording is paused, because the disk is full.";

#[derive(Debug, Clone, Default)]
pub struct Document {
    heading: &'static str,
    settings: Map,
    expiry: Option<Expiry>,
    /// Whether paths that are added must not record.
    is_paused: bool,
}

impl Document {
    pub(crate) const fn new(heading: &'static str, settings: Map) -> Self {
        Self {
            heading,
            settings,
            expiry: None,
            is_paused: false,
        }
    }

    /// Parses a `mediamtx.yml`.
    ///
    /// # Errors
    /// Returns the syntax error and its line number.
    pub fn parse(text: &str) -> Result<Self, String> {
        Ok(Self {
            expiry: Expiry::parse(text),
            is_paused: text.lines().any(|line| line == PAUSED),
            ..Self::new("", yaml::parse(text)?)
        })
    }

    /// Returns the top-level mapping.
    pub const fn settings(&self) -> &Map {
        &self.settings
    }

    /// Returns this document without the paths that `other` has with identical settings.
    #[must_use]
    pub fn without_paths_of(&self, other: &Self) -> Self {
        let (mut paths, known) = (Map::default(), other.settings.map("paths"));
        for (name, path) in self
            .settings
            .map("paths")
            .entries()
            .filter(|(name, path)| known.get(name) != Some(path))
        {
            paths.put(name, path.clone());
        }

        let mut rest = self.clone();
        rest.settings.set("paths", Yaml::Map(paths));
        rest
    }

    /// Whether `text` was generated by any release of mtxfleet, rather than written by hand.
    pub fn is_rendered(text: &str) -> bool {
        text.lines()
            .next()
            .is_some_and(|line| line.starts_with("# ") && line.contains(" node of mtxfleet, "))
    }

    /// Merges the operator's settings over the rendered ones. Settings that the fleet depends on
    /// are not overridden, and one warning is returned for each.
    pub fn merge(&mut self, own: &Self) -> Vec<String> {
        let mut warnings = Vec::new();
        merge(&mut self.settings, &own.settings, "", &mut warnings);
        warnings
    }

    /// Returns the names of all paths.
    pub fn paths(&self) -> impl Iterator<Item = &str> {
        self.settings.map("paths").entries().map(|(name, _)| name)
    }

    /// Adds paths, each given as a name and its settings in YAML or JSON.
    ///
    /// # Errors
    /// Fails if a path's settings cannot be parsed as a map.
    pub fn add_paths(
        &mut self,
        new: impl IntoIterator<Item = (String, String)>,
    ) -> Result<(), String> {
        let mut paths = self.settings.map("paths").clone();
        for (name, settings) in new {
            // Never replace one of the operator's own paths.
            if paths.get(&name).is_none() {
                let mut path = yaml::parse(&yaml::printable(&settings))?;
                recording::apply_override(self.settings.map("paths"), &name, &mut path);
                if self.is_paused {
                    path.set_or_remove("record", None);
                }
                paths.put(&name, Yaml::Map(path));
            }
        }
        self.settings.set("paths", Yaml::Map(paths));
        Ok(())
    }

    /// Whether both documents have the same settings, retentions and pause.
    pub fn has_settings_of(&self, other: &Self) -> bool {
        self.settings == other.settings
            && self.expiry == other.expiry
            && self.is_paused == other.is_paused
    }

    /// Returns the paths whose setting `key` starts with `mark`, in the form that
    /// [`Self::add_paths`] takes.
    pub fn marked(&self, key: &str, mark: &str) -> Vec<(String, String)> {
        let paths = self.settings.map("paths");
        let marked = paths
            .entries()
            .filter(|(_, path)| is_marked(path, key, mark));
        marked
            .map(|(name, _)| (name.to_owned(), paths.map(name).document()))
            .collect()
    }

    /// Returns a copy without the paths whose setting `key` starts with `mark`. Those are the paths
    /// that [`Self::marked`] returns.
    #[must_use]
    pub fn without_marked(&self, key: &str, mark: &str) -> Self {
        let mut paths = Map::default();
        for (name, path) in self
            .settings
            .map("paths")
            .entries()
            .filter(|(_, path)| !is_marked(path, key, mark))
        {
            paths.put(name, path.clone());
        }

        let mut rest = self.clone();
        rest.settings.set("paths", Yaml::Map(paths));
        rest
    }

    /// Returns a copy whose `authInternalUsers` list is taken from `new`, or `None` if either
    /// document lacks that list.
    pub fn with_users_of(&self, new: &Self) -> Option<Self> {
        const USERS: &str = "authInternalUsers";
        let mut settings = self.settings.clone();
        settings.get(USERS)?;
        settings.set(USERS, new.settings.get(USERS)?.clone());
        Some(Self {
            heading: new.heading,
            settings,
            expiry: self.expiry.clone(),
            is_paused: self.is_paused,
        })
    }

    /// Returns a copy of this document that keeps the values from `old` wherever a change would
    /// make MediaMTX close connections. Also returns the names of those deferred settings.
    ///
    /// Adding or removing a path closes only the stream of that name, so such a change is deferred
    /// only if `is_live` returns true for the name.
    pub fn without_disruptive_changes(
        &self,
        old: &Self,
        is_live: impl Fn(&str) -> bool,
    ) -> (Self, Vec<String>) {
        let mut spared = self.clone();
        let mut kept = Vec::new();
        for key in changed(&old.settings, &self.settings) {
            let before = old.settings.map(key);
            let after = self.settings.map(key);
            let is_there = |map: &Map, path: &str| map.get(path).is_some();
            let closes = |path: &str| {
                let stays = is_there(before, path) && is_there(after, path);
                let is_of_many = path.starts_with('~') || matches!(path, "all" | "all_others");
                // This path may hold one camera's recording settings. If one of the two documents
                // lacks it, the camera uses the catch-all path in that document, so compare with
                // that path instead.
                let [old, new] = [before, after].map(|paths| {
                    let falls_back = !is_there(paths, path) && overridden_stream(path).is_some();
                    paths.map(if falls_back {
                        recording::CATCH_ALL
                    } else {
                        path
                    })
                });

                !fleet_paths::is_marked(old)
                    && !fleet_paths::is_marked(new)
                    && closing(old, new).next().is_some()
                    && (stays || is_of_many || is_live(path))
            };

            let within: Vec<&str> = match key {
                // Changing the users does not disconnect clients. Removing the list is deferred,
                // because MediaMTX's default allows everyone.
                "authInternalUsers" if self.settings.get(key).is_some() => continue,
                // The old file trusts every proxy, so any client can forge its address. Apply the
                // new value immediately, although that closes the HLS sessions once.
                "hlsTrustedProxies"
                    if self.settings.get(key).is_some()
                        && format!("{:?}", old.settings.get(key)).contains("::/0") =>
                {
                    continue;
                }
                recording::DELETE_AFTER => continue,
                _ if only_states_default(&old.settings, &self.settings, key) => continue,
                "pathDefaults" => closing(before, after)
                    .filter(|key| !only_states_default(before, after, key))
                    .collect(),
                "paths" => changed(before, after).filter(|path| closes(path)).collect(),
                _ => {
                    spared.settings.set_or_remove(key, old.settings.get(key));
                    kept.push(key.to_owned());
                    continue;
                }
            };

            let mut section = after.clone();
            for name in within {
                section.set_or_remove(name, before.get(name));
                kept.push(format!("{key}.{name}"));
            }
            spared.settings.set(key, Yaml::Map(section));
        }

        (spared, kept)
    }
}

impl std::fmt::Display for Document {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}{}", self.heading, self.settings.document())?;
        if self.is_paused {
            writeln!(f, "{PAUSED}")?;
        }
        self.expiry
            .as_ref()
            .map_or(Ok(()), |expiry| write!(f, "{expiry}"))
    }
}

fn is_marked(path: &Yaml, key: &str, mark: &str) -> bool {
    let Yaml::Map(path) = path else { return false };
    matches!(path.get(key), Some(Yaml::Text(text)) if text.starts_with(mark))
}

fn merge(rendered: &mut Map, own: &Map, inside: &str, warnings: &mut Vec<String>) {
    for (key, value) in own.entries() {
        let name = format!("{inside}{key}");
        match (rendered.get(key), value) {
            (Some(there), value) if there == value => {}
            (Some(Yaml::Map(_)), Yaml::Null) => {}
            (Some(Yaml::Number(least)), Yaml::Number(size))
                if name == "writeQueueSize" && size.parse::<u32>().ok() > least.parse().ok() =>
            {
                rendered.set(key, value.clone())
            }
            (Some(_), Yaml::Text(value)) if name == "readTimeout" && value == STOCK_TIMEOUT => {
                warnings.push(format!(
                    "{name} is not overridden: some cameras send only one frame every 20 s"
                ));
            }
            (None | Some(Yaml::Map(_)), Yaml::Map(value)) => {
                let mut section = rendered.map(key).clone();
                merge(&mut section, value, &format!("{name}."), warnings);
                rendered.set(key, Yaml::Map(section));
            }
            (there, _) => {
                match reason(&name, there.is_some_and(|there| is_significant(key, there))) {
                    Some(why) => warnings.push(format!("{name} is not overridden: {why}")),
                    None => rendered.set(key, value.clone()),
                }
            }
        }
    }
}

fn is_significant(key: &str, value: &Yaml) -> bool {
    match value {
        _ if defaults::global().get(key) == Some(value) => false,
        Yaml::Text(text) => !text.is_empty() && text != "no",
        // An empty list of origins is a deliberate choice. Any other empty list is only a default.
        Yaml::List(list) => !list.is_empty() || key.ends_with("AllowOrigins"),
        _ => true,
    }
}

/// Returns the reason why a setting cannot be overridden, if there is one. `is_rendered` means that
/// the fleet has set a value for it.
fn reason(name: &str, is_rendered: bool) -> Option<&'static str> {
    // This is the wildcard path through which a distribution node pulls every stream.
    if is_rendered && name.starts_with("paths.") && name.ends_with(".source") {
        return Some("streams must be pulled through the agent");
    }

    let is = |pattern: &str| match (pattern.strip_suffix('*'), pattern.strip_prefix('*')) {
        (Some(start), _) => name.starts_with(start),
        (_, Some(end)) => name.ends_with(end),
        (None, None) => name == pattern,
    };
    let by_key = is_rendered && PROTECTED_SUFFIXES.iter().any(|end| name.ends_with(end));
    let always = RESERVED_SETTINGS
        .iter()
        .find(|(pattern, _)| is(pattern))
        .map(|(_, why)| *why);
    let section = if name.ends_with("AllowOrigins") {
        "set access.origins instead"
    } else {
        "use [mediamtx] in agent.toml instead"
    };

    always.or(by_key.then_some(section))
}

/// Whether `new` sets `key` to the value that MediaMTX already uses, because `old` lacks the key.
fn only_states_default(old: &Map, new: &Map, key: &str) -> bool {
    old.get(key).is_none() && new.get(key).is_some_and(|value| is_default(key, value))
}

/// Returns the keys whose values differ.
fn changed<'a>(old: &'a Map, new: &'a Map) -> impl Iterator<Item = &'a str> {
    let gone = old.entries().filter(|(key, _)| new.get(key).is_none());
    new.entries()
        .filter(|(key, value)| old.get(key) != Some(value))
        .chain(gone)
        .map(|(key, _)| key)
}

/// Returns the changed settings that make MediaMTX close a path.
fn closing<'a>(old: &'a Map, new: &'a Map) -> impl Iterator<Item = &'a str> {
    let in_place = |key: &str| match key.strip_prefix("rpiCamera") {
        Some(key) => RPI_CAMERA_CHANGED_IN_PLACE.contains(&key),
        None => CHANGED_IN_PLACE
            .iter()
            .any(|prefix| key.starts_with(prefix)),
    };
    changed(old, new).filter(move |key| !in_place(key))
}

#[cfg(test)]
mod tests {
    use super::Document;
    use crate::{Credential, DistributionServer, FleetWide, Hls, IngestionServer, RtspEncryption};

    fn document(text: &str) -> Document {
        Document::parse(text).unwrap_or_else(|error| panic!("{error}: {text}"))
    }

    fn ingestion() -> Document {
        IngestionServer::new(Credential::new("fleet", "a"))
            .document()
            .unwrap()
    }

    #[test]
    fn retention_hooks_paths_and_protocols_can_be_overridden() {
        let mut file = ingestion();
        let own = "pathDefaults:\n  recordDeleteAfter: 30d\n  runOnReady: notify\npaths:\n  all_others:\n  old: {source: \"rtsp://a/b\"}\n\
                   hls: yes\nrtsp: yes\n";
        assert_eq!(file.merge(&document(own)), Vec::<String>::new());

        let text = file.to_string();
        for line in [
            "  recordDeleteAfter: \"30d\"",
            "  runOnReady: \"notify\"",
            "    source: \"rtsp://a/b\"",
            "hls: true",
        ] {
            assert!(
                text.lines().any(|found| found == line),
                "{line} is not in:\n{text}"
            );
        }

        assert!(
            text.contains("all_others: {}") && !text.contains("300s"),
            "{text}"
        );
    }

    #[test]
    fn rendered_file_is_distinguished_from_a_hand_written_one() {
        let distribution = DistributionServer::new(
            Credential::new("fleet", "a"),
            "d1",
            ([127, 0, 0, 1], 8700).into(),
        );
        for rendered in [ingestion(), distribution.document().unwrap()] {
            assert!(Document::is_rendered(&rendered.to_string()), "{rendered}");
        }

        for by_hand in [
            "",
            "rtspAddress: :8554\n",
            "# Camera server of the gate\nrtsp: yes\n",
        ] {
            assert!(!Document::is_rendered(by_hand), "{by_hand}");
        }
    }

    #[test]
    fn reserved_settings_are_kept_with_a_warning() {
        let mut file = ingestion();
        let before = file.clone();
        let own = "apiAddress: :9997\napiEncryption: yes\nauthInternalUsers: []\nwriteQueueSize: 512\npathDefaults:\n  recordFormat: mpegts\n\
                   hlsTrustedProxies: [10.0.0.0/8]\nwebrtcTrustedProxies: [10.0.0.0/8]\nrtspAuthMethods: [digest]\nprotocols: [udp]\n";
        let warnings = file.merge(&document(own));
        assert!(file.has_settings_of(&before), "{file}");
        assert_eq!(warnings.len(), 9, "{warnings:?}");
        assert_eq!(
            warnings[0],
            "apiAddress is not overridden: set mediamtx.api in agent.toml instead"
        );

        let warnings = file.merge(&document(
            "paths:\n  lobby: {source: \"rtsp://a/b\", recordPath: /srv/%path, recordFormat: \
             mpegts}\n",
        ));
        assert_eq!(
            warnings.len(),
            2,
            "settings of a single path are reserved too: {warnings:?}"
        );
        assert!(
            file.to_string()
                .contains("  lobby:\n    source: \"rtsp://a/b\"\n")
                && !file.to_string().contains("/srv"),
            "{file}"
        );

        let resolver = "127.0.0.1:8700".parse().unwrap();
        let mut file = DistributionServer::new(Credential::new("fleet", "a"), "d", resolver)
            .document()
            .unwrap();
        let warnings = file.merge(&document(
            "paths:\n  \"~^(.+)$\": {source: publisher, sourceOnDemandCloseAfter: 1m}\n",
        ));
        assert_eq!(
            warnings,
            ["paths.~^(.+)$.source is not overridden: streams must be pulled through the agent"]
        );
        assert!(
            file.to_string()
                .contains("sourceOnDemandCloseAfter: \"1m\""),
            "{file}"
        );
    }

    #[test]
    fn stock_defaults_do_not_override_the_agents_configuration() {
        let address = ([127, 0, 0, 1], 8322).into();
        let key = "/tls.key".to_owned();
        let certificate = "/tls.crt".to_owned();
        let fleet = FleetWide {
            rtsp_encryption: RtspEncryption::Optional {
                address,
                key,
                certificate,
            },
            ..FleetWide::new(Credential::new("fleet", "a"))
        };
        let hls = Some(Hls::new(([127, 0, 0, 1], 8888).into()));
        let resolver = ([127, 0, 0, 1], 8700).into();
        let distribution = DistributionServer {
            hls,
            ..DistributionServer::new(fleet.clone(), "d", resolver)
        };
        let stock = "readTimeout: 10s\nrtspServerCert: server.crt\nhlsAddress: :8888\n";
        let rtsp = ["readTimeout", "rtspServerCert"];

        for (mut file, kept) in [
            (
                IngestionServer::new(fleet).document().unwrap(),
                rtsp.to_vec(),
            ),
            (
                distribution.document().unwrap(),
                [&rtsp[..], &["hlsAddress"]].concat(),
            ),
        ] {
            let before = file.to_string();
            let warnings = file.merge(&document(stock));
            assert_eq!(
                warnings
                    .iter()
                    .filter_map(|line| line.split(' ').next())
                    .collect::<Vec<_>>(),
                kept
            );

            let after = file.to_string();
            for line in before.lines() {
                assert!(
                    after.lines().any(|after| after == line),
                    "{line} is gone:\n{after}"
                );
            }
        }
    }

    #[test]
    fn disruptive_changes_are_deferred_and_listed() {
        let old = document(
            "hls: no\nauthInternalUsers: []\npathDefaults: {recordDeleteAfter: 5m}\n\
             paths: {all_others: {}, a: {source: x}}\n",
        );
        let cuts = |own: &str| {
            let mut new = old.clone();
            new.merge(&document(own));
            let (spared, kept) = new.without_disruptive_changes(&old, |path| path == "live");
            assert!(
                spared
                    .without_disruptive_changes(&old, |path| path == "live")
                    .1
                    .is_empty(),
                "the remaining changes should disconnect no client"
            );
            assert_eq!(kept.is_empty(), spared.has_settings_of(&new));
            kept
        };

        assert!(
            cuts(
                "pathDefaults: {recordDeleteAfter: 30d}\npaths: {new: {source: y}, live: \
                 {record: no}}\n"
            )
            .is_empty()
        );
        assert!(cuts("paths: {live: {rpiCameraBrightness: 0.2}}\n").is_empty());
        assert_eq!(
            cuts("paths: {live: {rpiCameraWidth: 640}}\n"),
            ["paths.live"]
        );
        assert_eq!(
            cuts("hls: yes\npathDefaults: {runOnReady: x}\n"),
            ["hls", "pathDefaults.runOnReady"]
        );
        assert_eq!(
            cuts("paths: {a: {sourceOnDemand: yes}, live: {source: z}}\n"),
            ["paths.a", "paths.live"]
        );

        let users = document(
            "hls: no\nauthInternalUsers: [{user: any}]\npathDefaults: {recordDeleteAfter: 5m}\n\
             paths: {all_others: {}, a: {source: x}}\n",
        );
        let (spared, kept) = users.without_disruptive_changes(&old, |_| true);
        assert!(
            kept.is_empty() && spared.has_settings_of(&users),
            "{kept:?}"
        );

        let by_server = document(
            "hls: no\nauthMethod: http\npathDefaults: {recordDeleteAfter: 5m}\n\
             paths: {all_others: {}, a: {source: x}}\n",
        );
        let spared = by_server
            .without_disruptive_changes(&users, |_| true)
            .0
            .to_string();
        assert!(
            spared.contains("user: \"any\"") && !spared.contains("http"),
            "without users, MediaMTX would allow everyone: {spared}"
        );

        // A change that is deferred because it would disconnect clients does not block the other
        // changes.
        let mut both = users.clone();
        both.merge(&document(
            "hls: yes\npathDefaults: {runOnReady: x, recordDeleteAfter: 30d}\n",
        ));

        let (spared, kept) = both.without_disruptive_changes(&old, |_| true);
        assert_eq!(kept, ["hls", "pathDefaults.runOnReady"]);
        let text = spared.to_string();
        assert!(
            text.contains("hls: false")
                && text.contains("30d")
                && text.contains("user: \"any\"")
                && !text.contains("runOnReady"),
            "{text}"
        );
    }

    #[test]
    fn marked_camera_paths_can_be_added_and_extracted() {
        let mut file = ingestion();
        let before = file.clone();
        let settings = r#"{"source":"rtsp://u:p%40@10.0.0.9/a","mark":"mtxfleet camera 1f"}"#;
        file.add_paths(
            [("site/gate", settings), ("all_others", "{}")]
                .map(|(a, b)| (a.to_owned(), b.to_owned())),
        )
        .unwrap();
        assert_eq!(
            file.paths().collect::<Vec<_>>(),
            ["all_others", "site/gate"],
            "the operator's path should be kept"
        );
        assert!(
            file.to_string()
                .contains("  \"site/gate\":\n    source: \"rtsp://u:p%40@10.0.0.9/a\""),
            "{file}"
        );

        let read = document(&file.to_string());
        let mut rest = read.without_marked("mark", "mtxfleet camera ");
        assert!(rest.has_settings_of(&before));

        rest.add_paths(read.marked("mark", "mtxfleet camera "))
            .unwrap();
        assert!(
            rest.has_settings_of(&file),
            "extracted paths should round-trip: {rest}"
        );
    }
}
