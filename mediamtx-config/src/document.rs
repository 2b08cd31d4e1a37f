//! A `mediamtx.yml` as a whole: what was rendered, an operator's own settings merged into it, and what the change from one to
//! the next costs those who are connected.

use crate::yaml::{self, Map, Yaml};

mod needs;

pub use needs::Need;

/// Settings that the fleet works by, and what to do instead of writing them; `*` is any beginning, or any end. Some have an older
/// name, too.
const OF_THE_FLEET: [(&str, &str); 20] = [
    ("api*", "mediamtx.api in agent.toml sets it"),
    ("metrics*", "mediamtx.metrics in agent.toml sets it"),
    ("playback*", "mediamtx.playback in agent.toml sets it"),
    ("auth*", "[access] in agent.toml says who may do what"),
    ("externalAuthenticationURL", "[access] in agent.toml says who may do what"),
    ("rtsp", "nodes read each other by RTSP"),
    ("rtspDisable", "nodes read each other by RTSP"),
    ("rtspAddress", "mediamtx.rtsp in agent.toml sets it"),
    ("rtspsAddress", "mediamtx.rtsps in agent.toml sets it"),
    ("rtspEncryption", "mediamtx.rtsps in agent.toml sets it"),
    ("encryption", "mediamtx.rtsps in agent.toml sets it"),
    ("rtspTransports", "UDP cannot cross a load balancer"),
    ("protocols", "UDP cannot cross a load balancer"),
    ("rtspAuthMethods", "agents log in by `basic`"),
    // Whoever is trusted may say that a client comes from anywhere.
    ("*TrustedProxies", "access.balancers in agent.toml sets it"),
    ("writeQueueSize", "it is alike on every node"),
    ("readBufferCount", "it is alike on every node"),
    ("udpMaxPayloadSize", "it is alike on every node"),
    ("*recordPath", "mediamtx.recording_dir in agent.toml sets it"),
    ("*recordFormat", "workers read what they missed in recordings of this format"),
];

/// How others end that stay where they are rendered. MediaMTX's stock file, with which many begin, has a default for each.
const BY_KEY: [&str; 7] =
    ["Address", "AdditionalHosts", "AllowOrigins", "Encryption", "Fingerprint", "ServerKey", "ServerCert"];

/// MediaMTX's own `readTimeout`, in its stock file, too.
const STOCK_TIMEOUT: &str = "10s";

/// What MediaMTX changes in a path without closing it (`pathConfCanBeUpdated` in `internal/core/path_manager.go`, v1.20.1).
const CHANGED_IN_PLACE: [&str; 2] = ["record", "forward"];

/// The same of a Raspberry Pi's own camera, whose keys all begin with `rpiCamera`.
#[rustfmt::skip]
const OF_RPI_CAMERA: [&str; 18] = [
    "Brightness", "Contrast", "Saturation", "Sharpness", "Exposure", "FlickerPeriod", "AWB", "AWBGains", "Denoise",
    "Shutter", "Metering", "Gain", "EV", "FPS", "TextOverlayEnable", "TextOverlay", "IDRPeriod", "Bitrate",
];

#[derive(Debug, Clone)]
pub struct Document {
    heading: &'static str,
    settings: Map,
}

impl Document {
    pub(crate) const fn new(heading: &'static str, settings: Map) -> Self {
        Self { heading, settings }
    }

    /// # Errors
    /// What is wrong, with its line.
    pub fn parse(text: &str) -> Result<Self, String> {
        Ok(Self::new("", yaml::parse(text)?))
    }

    /// Whether this text was rendered, by this release or an older one, and not written by hand.
    pub fn is_rendered(text: &str) -> bool {
        text.lines().next().is_some_and(|line| line.starts_with("# ") && line.contains(" node of mtxfleet, "))
    }

    /// Puts an operator's own settings in the place of the rendered ones, and adds what is not there. What the fleet works by
    /// stays, and is told: one line each.
    pub fn merge(&mut self, own: &Self) -> Vec<String> {
        let mut told = Vec::new();
        merge(&mut self.settings, &own.settings, "", &mut told);
        told
    }

    /// Names of all paths.
    pub fn paths(&self) -> impl Iterator<Item = &str> {
        self.settings.map("paths").entries().map(|(name, _)| name)
    }

    /// Paths by name with their settings, each as in this file, or a JSON object as MediaMTX's API takes it.
    ///
    /// # Errors
    /// When one is none.
    pub fn add_paths(&mut self, new: impl IntoIterator<Item = (String, String)>) -> Result<(), String> {
        let mut paths = self.settings.map("paths").clone();
        for (name, settings) in new {
            // One of the operator's own stays.
            if paths.get(&name).is_none() {
                paths.put(&name, Yaml::Map(yaml::parse(&settings)?));
            }
        }
        self.settings.set("paths", Yaml::Map(paths));
        Ok(())
    }

    /// Whether MediaMTX reads the same in both.
    pub fn has_settings_of(&self, other: &Self) -> bool {
        self.settings == other.settings
    }

    /// The paths whose `key` begins with `mark`, as [`Self::add_paths`] takes them.
    pub fn marked(&self, key: &str, mark: &str) -> Vec<(String, String)> {
        let paths = self.settings.map("paths");
        let marked = paths.entries().filter(|(_, path)| is_marked(path, key, mark));
        marked.map(|(name, _)| (name.to_owned(), paths.map(name).document())).collect()
    }

    /// Without those.
    #[must_use]
    pub fn without_marked(&self, key: &str, mark: &str) -> Self {
        let mut paths = Map::default();
        for (name, path) in self.settings.map("paths").entries().filter(|(_, path)| !is_marked(path, key, mark)) {
            paths.put(name, path.clone());
        }
        let mut rest = self.clone();
        rest.settings.set("paths", Yaml::Map(paths));
        rest
    }

    /// This file with the users of `new`; `None` where one of the two has none.
    pub fn with_users_of(&self, new: &Self) -> Option<Self> {
        const USERS: &str = "authInternalUsers";
        let mut settings = self.settings.clone();
        settings.get(USERS)?;
        settings.set(USERS, new.settings.get(USERS)?.clone());
        Some(Self { heading: new.heading, settings })
    }

    /// This file, but with the settings of `old` wherever MediaMTX would close connections for a change, and the names of those.
    /// Paths that come or go close only what has their name, which is for `is_live`.
    pub fn sparing(&self, old: &Self, is_live: impl Fn(&str) -> bool) -> (Self, Vec<String>) {
        let mut spared = self.clone();
        let mut kept = Vec::new();
        for key in changed(&old.settings, &self.settings) {
            let (before, after) = (old.settings.map(key), self.settings.map(key));
            let is_there = |map: &Map, path: &str| map.get(path).is_some();
            let closes = |path: &str| {
                let stays = is_there(before, path) && is_there(after, path);
                let is_of_many = path.starts_with('~') || matches!(path, "all" | "all_others");
                closing(before.map(path), after.map(path)).next().is_some() && (stays || is_of_many || is_live(path))
            };
            let within: Vec<&str> = match key {
                // New users are taken, and who is connected stays. None at all would be MediaMTX's own: anybody.
                "authInternalUsers" if self.settings.get(key).is_some() => continue,
                // Until it is narrower, anybody may name any address as their own. It cuts HLS sessions, once.
                "hlsTrustedProxies"
                    if self.settings.get(key).is_some() && format!("{:?}", old.settings.get(key)).contains("::/0") =>
                {
                    continue;
                }
                "pathDefaults" => closing(before, after).collect(),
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
        write!(f, "{}{}", self.heading, self.settings.document())
    }
}

fn is_marked(path: &Yaml, key: &str, mark: &str) -> bool {
    let Yaml::Map(path) = path else { return false };
    matches!(path.get(key), Some(Yaml::Text(text)) if text.starts_with(mark))
}

fn merge(rendered: &mut Map, own: &Map, inside: &str, told: &mut Vec<String>) {
    for (key, value) in own.entries() {
        let name = format!("{inside}{key}");
        match (rendered.get(key), value) {
            (Some(there), value) if there == value => {}
            (Some(Yaml::Map(_)), Yaml::Null) => {}
            (Some(_), Yaml::Text(value)) if name == "readTimeout" && value == STOCK_TIMEOUT => {
                told.push(format!("{name} is left as the fleet has it: some cameras send one picture in 20 s"));
            }
            (None | Some(Yaml::Map(_)), Yaml::Map(value)) => {
                let mut section = rendered.map(key).clone();
                merge(&mut section, value, &format!("{name}."), told);
                rendered.set(key, Yaml::Map(section));
            }
            (there, _) => match reason(&name, there.is_some_and(|there| says_something(key, there))) {
                Some(why) => told.push(format!("{name} is left as the fleet has it: {why}")),
                None => rendered.set(key, value.clone()),
            },
        }
    }
}

fn says_something(key: &str, value: &Yaml) -> bool {
    match value {
        Yaml::Text(text) => !text.is_empty() && text != "no",
        // No origin is a choice, and no further host is none.
        Yaml::List(list) => !list.is_empty() || key.ends_with("AllowOrigins"),
        _ => true,
    }
}

/// Why this stays. `is_rendered`: the fleet says something of it.
fn reason(name: &str, is_rendered: bool) -> Option<&'static str> {
    // The path through which a distribution node gets every stream.
    if is_rendered && name.starts_with("paths.") && name.ends_with(".source") {
        return Some("streams come through the agent");
    }
    let is = |pattern: &str| match (pattern.strip_suffix('*'), pattern.strip_prefix('*')) {
        (Some(start), _) => name.starts_with(start),
        (_, Some(end)) => name.ends_with(end),
        (None, None) => name == pattern,
    };
    let by_key = is_rendered && BY_KEY.iter().any(|end| name.ends_with(end));
    let always = OF_THE_FLEET.iter().find(|(pattern, _)| is(pattern)).map(|(_, why)| *why);
    let section =
        if name.ends_with("AllowOrigins") { "access.origins sets it" } else { "[mediamtx] in agent.toml sets it" };
    always.or(by_key.then_some(section))
}

/// Keys whose values differ.
fn changed<'a>(old: &'a Map, new: &'a Map) -> impl Iterator<Item = &'a str> {
    let gone = old.entries().filter(|(key, _)| new.get(key).is_none());
    new.entries().filter(|(key, value)| old.get(key) != Some(value)).chain(gone).map(|(key, _)| key)
}

/// Those of a path for which it is closed.
fn closing<'a>(old: &'a Map, new: &'a Map) -> impl Iterator<Item = &'a str> {
    let in_place = |key: &str| match key.strip_prefix("rpiCamera") {
        Some(key) => OF_RPI_CAMERA.contains(&key),
        None => CHANGED_IN_PLACE.iter().any(|prefix| key.starts_with(prefix)),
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
        IngestionServer::new(Credential::new("fleet", "a")).document().unwrap()
    }

    #[test]
    fn an_archive_hooks_paths_and_protocols_are_taken() {
        let mut file = ingestion();
        let own = "pathDefaults:\n  recordDeleteAfter: 30d\n  runOnReady: notify\npaths:\n  all_others:\n  old: {source: \"rtsp://a/b\"}\n\
                   hls: yes\nrtsp: yes\n";
        assert_eq!(file.merge(&document(own)), Vec::<String>::new());
        let text = file.to_string();
        for line in
            ["  recordDeleteAfter: \"30d\"", "  runOnReady: \"notify\"", "    source: \"rtsp://a/b\"", "hls: true"]
        {
            assert!(text.lines().any(|found| found == line), "{line} is not in:\n{text}");
        }
        assert!(text.contains("all_others: {}") && !text.contains("300s"), "{text}");
    }

    #[test]
    fn a_rendered_file_is_told_from_one_that_was_written_by_hand() {
        let distribution = DistributionServer::new(Credential::new("fleet", "a"), "d1", ([127, 0, 0, 1], 8700).into());
        for rendered in [ingestion(), distribution.document().unwrap()] {
            assert!(Document::is_rendered(&rendered.to_string()), "{rendered}");
        }
        for by_hand in ["", "rtspAddress: :8554\n", "# Camera server of the gate\nrtsp: yes\n"] {
            assert!(!Document::is_rendered(by_hand), "{by_hand}");
        }
    }

    #[test]
    fn what_the_fleet_works_by_stays_and_is_told() {
        let mut file = ingestion();
        let before = file.clone();
        let own = "apiAddress: :9997\napiEncryption: yes\nauthInternalUsers: []\nwriteQueueSize: 512\npathDefaults:\n  recordFormat: mpegts\n\
                   hlsTrustedProxies: [10.0.0.0/8]\nwebrtcTrustedProxies: [10.0.0.0/8]\nrtspAuthMethods: [digest]\nprotocols: [udp]\n";
        let told = file.merge(&document(own));
        assert!(file.has_settings_of(&before), "{file}");
        assert_eq!(told.len(), 9, "{told:?}");
        assert_eq!(told[0], "apiAddress is left as the fleet has it: mediamtx.api in agent.toml sets it");

        let told = file.merge(&document(
            "paths:\n  lobby: {source: \"rtsp://a/b\", recordPath: /srv/%path, recordFormat: mpegts}\n",
        ));
        assert_eq!(told.len(), 2, "a single path, too: {told:?}");
        assert!(
            file.to_string().contains("  lobby:\n    source: \"rtsp://a/b\"\n") && !file.to_string().contains("/srv"),
            "{file}"
        );

        let resolver = "127.0.0.1:8700".parse().unwrap();
        let mut file = DistributionServer::new(Credential::new("fleet", "a"), "d", resolver).document().unwrap();
        let told = file.merge(&document("paths:\n  \"~^(.+)$\": {source: publisher, sourceOnDemandCloseAfter: 1m}\n"));
        assert_eq!(told, ["paths.~^(.+)$.source is left as the fleet has it: streams come through the agent"]);
        assert!(file.to_string().contains("sourceOnDemandCloseAfter: \"1m\""), "{file}");
    }

    #[test]
    fn defaults_of_mediamtxs_stock_file_undo_nothing_that_agent_toml_says() {
        let address = ([127, 0, 0, 1], 8322).into();
        let (key, certificate) = ("/tls.key".to_owned(), "/tls.crt".to_owned());
        let fleet = FleetWide {
            rtsp_encryption: RtspEncryption::Optional { address, key, certificate },
            ..FleetWide::new(Credential::new("fleet", "a"))
        };
        let hls = Some(Hls::new(([127, 0, 0, 1], 8888).into()));
        let resolver = ([127, 0, 0, 1], 8700).into();
        let distribution = DistributionServer { hls, ..DistributionServer::new(fleet.clone(), "d", resolver) };
        let stock = "readTimeout: 10s\nrtspServerCert: server.crt\nhlsAddress: :8888\n";
        let rtsp = ["readTimeout", "rtspServerCert"];
        for (mut file, kept) in [
            (IngestionServer::new(fleet).document().unwrap(), rtsp.to_vec()),
            (distribution.document().unwrap(), [&rtsp[..], &["hlsAddress"]].concat()),
        ] {
            let before = file.to_string();
            let told = file.merge(&document(stock));
            assert_eq!(told.iter().filter_map(|line| line.split(' ').next()).collect::<Vec<_>>(), kept);
            let after = file.to_string();
            for line in before.lines() {
                assert!(after.lines().any(|after| after == line), "{line} is gone:\n{after}");
            }
        }
    }

    #[test]
    fn a_change_names_what_it_cuts() {
        let old = document(
            "hls: no\nauthInternalUsers: []\npathDefaults: {recordDeleteAfter: 5m}\npaths: {all_others: {}, a: {source: x}}\n",
        );
        let cuts = |own: &str| {
            let mut new = old.clone();
            new.merge(&document(own));
            let (spared, kept) = new.sparing(&old, |path| path == "live");
            assert!(spared.sparing(&old, |path| path == "live").1.is_empty(), "what is left cuts nobody");
            assert_eq!(kept.is_empty(), spared.has_settings_of(&new));
            kept
        };
        assert!(
            cuts("pathDefaults: {recordDeleteAfter: 30d}\npaths: {new: {source: y}, live: {record: no}}\n").is_empty()
        );
        assert!(cuts("paths: {live: {rpiCameraBrightness: 0.2}}\n").is_empty());
        assert_eq!(cuts("paths: {live: {rpiCameraWidth: 640}}\n"), ["paths.live"]);
        assert_eq!(cuts("hls: yes\npathDefaults: {runOnReady: x}\n"), ["hls", "pathDefaults.runOnReady"]);
        assert_eq!(cuts("paths: {a: {sourceOnDemand: yes}, live: {source: z}}\n"), ["paths.a", "paths.live"]);
        let users = document(
            "hls: no\nauthInternalUsers: [{user: any}]\npathDefaults: {recordDeleteAfter: 5m}\npaths: {all_others: {}, a: {source: x}}\n",
        );
        let (spared, kept) = users.sparing(&old, |_| true);
        assert!(kept.is_empty() && spared.has_settings_of(&users), "{kept:?}");
        let by_server = document(
            "hls: no\nauthMethod: http\npathDefaults: {recordDeleteAfter: 5m}\npaths: {all_others: {}, a: {source: x}}\n",
        );
        let spared = by_server.sparing(&users, |_| true).0.to_string();
        assert!(
            spared.contains("user: \"any\"") && !spared.contains("http"),
            "without users it would let in anybody: {spared}"
        );
        // What waits does not keep the rest.
        let mut both = users.clone();
        both.merge(&document("hls: yes\npathDefaults: {runOnReady: x, recordDeleteAfter: 30d}\n"));
        let (spared, kept) = both.sparing(&old, |_| true);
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
    fn a_pulled_camera_is_a_path_that_can_be_told_from_others() {
        let mut file = ingestion();
        let before = file.clone();
        let settings = r#"{"source":"rtsp://u:p%40@10.0.0.9/a","mark":"mtxfleet camera 1f"}"#;
        file.add_paths([("site/gate", settings), ("all_others", "{}")].map(|(a, b)| (a.to_owned(), b.to_owned())))
            .unwrap();
        assert_eq!(file.paths().collect::<Vec<_>>(), ["all_others", "site/gate"], "the operator's own stays");
        assert!(file.to_string().contains("  \"site/gate\":\n    source: \"rtsp://u:p%40@10.0.0.9/a\""), "{file}");
        let read = document(&file.to_string());
        let mut rest = read.without_marked("mark", "mtxfleet camera ");
        assert!(rest.has_settings_of(&before));
        rest.add_paths(read.marked("mark", "mtxfleet camera ")).unwrap();
        assert!(rest.has_settings_of(&file), "it can be taken over as it is: {rest}");
    }
}
