//! Parses the inventory of pulled cameras from a TOML file, the fleet settings or a Redis hash. All
//! errors are reported together. `docs/ref/config.md` lists the keys.
//!
//! An invalid or duplicated entry is reported and skipped, and the other entries still load. The
//! name of a skipped entry still takes part in placement. Nodes that disagree about one entry, for
//! example because one lacks a password file, therefore place all other cameras identically. A
//! camera that is already being pulled keeps running.
//!
//! A camera's password exists only in [`Camera`] and in the request to MediaMTX. `Debug` output
//! hides it, errors never repeat a URL that may contain it, and gossip carries only a hash keyed
//! with the cluster key.

mod paths;

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use mtxfleet_config_reader::errors::FLEET_SETTINGS_LABEL;
use mtxfleet_config_reader::reference::Reference;
use mtxfleet_config_reader::section::{self, Reader, Section, parsed};
use mtxfleet_config_reader::{ClusterKey, ConfigError, ConfigErrors, Credentials};
use mtxfleet_wire::StreamName;
use url::Url;

/// The maximum number of cameras in an inventory. MediaMTX and gossip can handle this many, and
/// more is almost certainly a mistake.
const MAX_CAMERAS: usize = 20_000;

/// The maximum size of an inventory in bytes, enough for 20,000 cameras of 800 bytes each.
pub const MAX_INVENTORY_BYTES: usize = 16 << 20;

/// The MediaMTX path setting that the agent uses to mark the paths that it added. The setting is
/// suitable because it holds free text and has no effect unless the source is a Raspberry Pi
/// camera.
pub const MARK_KEY: &str = "rpiCameraTextOverlay";

/// A camera that the fleet pulls.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Camera {
    pub name: StreamName,
    /// The URL, without credentials.
    url: Url,
    credentials: Option<Credentials>,
    transport: &'static str,
    /// The SHA-256 fingerprint of the camera's certificate, for `rtsps` with a self-signed
    /// certificate.
    fingerprint: Option<String>,
    /// MediaMTX's `useAbsoluteTimestamp` setting for this camera's path. `None` uses the value from
    /// `pathDefaults` in `mediamtx.yml`.
    absolute_timestamp: Option<bool>,
    record: Option<bool>,
    extra: paths::Extra,
    /// Whether the camera accepts only one connection at a time, so that it must be released before
    /// its next owner can pull it.
    pub single_connection: bool,
    /// An HMAC of the path settings, including the password. It shows whether a path in MediaMTX
    /// still matches the inventory.
    pub hash: String,
    /// An HMAC of the camera's host and port, the user and the password. It identifies the
    /// credentials to other nodes without revealing them.
    pub credentials_hash: Option<String>,
    /// An HMAC of the camera's settings without its credentials. It shows whether two entries
    /// differ only in their credentials.
    pub settings_hash: String,
}

impl Camera {
    /// Returns the source URL for MediaMTX, including the credentials. Never log it.
    pub fn source(&self) -> String {
        let mut url = self.url.clone();
        if let Some(Credentials { user, password }) = &self.credentials {
            // Neither call can fail, because the URL has a host.
            _ = url.set_username(&escape_userinfo(user));
            _ = url.set_password(Some(&escape_userinfo(password)));
        }
        url.into()
    }

    /// Returns the URL without credentials.
    pub const fn url(&self) -> &Url {
        &self.url
    }

    pub const fn credentials(&self) -> Option<&Credentials> {
        self.credentials.as_ref()
    }

    /// Whether both cameras use the same credentials on the same host and port, such as two
    /// channels of one video recorder.
    pub fn shares_credentials(&self, other: &Self) -> bool {
        self.credentials_hash.is_some() && self.credentials_hash == other.credentials_hash
    }

    /// Returns the host and port. They identify the camera or video recorder that counts failed
    /// authentications towards a lockout.
    pub fn device(&self) -> (Option<&str>, u16) {
        let usual = if self.url.scheme() == "rtsps" {
            322
        } else {
            554
        };
        (self.url.host_str(), self.url.port().unwrap_or(usual))
    }

    /// Whether the two entries differ only in their credentials.
    pub fn differs_only_in_credentials(&self, other: &Self) -> bool {
        self.credentials_hash != other.credentials_hash && self.settings_hash == other.settings_hash
    }

    pub fn uses_udp(&self) -> bool {
        self.transport == "udp"
    }

    pub fn fingerprint(&self) -> Option<&str> {
        self.fingerprint.as_deref()
    }

    /// Whether the user or password contains something that looks like percent-encoding, such as
    /// `%40`.
    fn has_escapes(&self) -> bool {
        let Some(Credentials { user, password }) = &self.credentials else {
            return false;
        };
        [user, password]
            .into_iter()
            .any(|text| escapes(text).any(|is_escape| is_escape))
    }

    /// Returns the path settings for `/v3/config/paths/add`. `mark` identifies the path as added by
    /// an agent.
    pub fn path_settings(&self, mark: &str) -> serde_json::Value {
        let mut settings = serde_json::json!({
            "source": self.source(),
            "sourceOnDemand": false,
            "rtspTransport": self.transport,
            MARK_KEY: mark,
        });
        if let Some(fingerprint) = &self.fingerprint {
            settings["sourceFingerprint"] = fingerprint.clone().into();
        }
        if let Some(absolute) = self.absolute_timestamp {
            settings["useAbsoluteTimestamp"] = absolute.into();
        }
        if let Some(record) = self.record {
            settings["record"] = record.into();
        }
        for (key, value) in &self.extra.0 {
            settings[key] = value.clone();
        }

        settings
    }

    fn hashed(mut self, key: &ClusterKey) -> Self {
        self.hash = String::new();
        self.hash = key.inventory_hash(self.path_settings("").to_string().as_bytes());
        let credentials = self.credentials.take();
        self.settings_hash = key.inventory_hash(
            format!("rest {} {}", self.path_settings(""), self.single_connection).as_bytes(),
        );
        self.credentials = credentials;
        self.credentials_hash = self
            .credentials
            .as_ref()
            .map(|Credentials { user, password }| {
                key.inventory_hash(
                    format!("{:?}", ("login", self.device(), user, password)).as_bytes(),
                )
            });

        self
    }
}

/// All cameras that the fleet should pull.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Inventory {
    pub cameras: BTreeMap<StreamName, Arc<Camera>>,
    /// The camera names of invalid or duplicated inventory entries. Every entry with such a name is
    /// skipped, so the order of the entries does not matter.
    pub invalid: BTreeSet<StreamName>,
    /// Whether some inventory entry has no readable name, and so could refer to any camera.
    pub has_nameless: bool,
    /// The errors in the inventory entries that were skipped as invalid or duplicated.
    pub problems: ConfigErrors,
    /// A keyed hash that distinguishes inventories without revealing their contents.
    pub hash: String,
    /// Whether any password is read from a separate file, which can change while the inventory does
    /// not.
    pub has_password_files: bool,
}

/// The camera inventory as stored in a Redis hash. Each camera name maps to a JSON object with the
/// same keys as an entry in the inventory file, except `name`.
pub type CameraFields = BTreeMap<String, String>;

/// Whether an inventory from Redis has more cameras or more bytes than an inventory may have.
pub fn exceeds_limits(fields: &CameraFields) -> bool {
    let bytes: usize = fields
        .iter()
        .map(|(name, json)| name.len() + json.len())
        .sum();
    fields.len() > MAX_CAMERAS || bytes > MAX_INVENTORY_BYTES
}

impl Inventory {
    /// Parses an inventory file. `file_name` appears in errors, and password files are resolved
    /// relative to its directory.
    ///
    /// # Errors
    /// Fails if the text is not a list of cameras. Errors in individual entries go into
    /// [`Inventory::problems`] instead.
    pub fn parse(text: &str, file_name: &str, key: &ClusterKey) -> Result<Self, ConfigErrors> {
        let directory = Path::new(file_name)
            .parent()
            .map(PathBuf::from)
            .unwrap_or_default();
        Self::read(Reader::new(text, directory), file_name, key)
    }

    /// Parses the cameras in the fleet settings, ignoring all other keys.
    ///
    /// # Errors
    /// Fails in the same cases as [`Inventory::parse`].
    pub fn from_settings(text: &str, key: &ClusterKey) -> Result<Self, ConfigErrors> {
        let (document, _) = toml::de::DeTable::parse_recoverable(text);
        let cameras: toml::de::DeTable<'_> = document
            .into_inner()
            .into_iter()
            .filter(|(key, _)| key.get_ref() == "camera")
            .collect();
        let reader = Reader::new(text, PathBuf::new()).confined();
        let entries = entries(&reader.root(&cameras), &reader, key);
        match reader.finish() {
            errors if errors.is_empty() => Ok(Self::of(entries, FLEET_SETTINGS_LABEL, key)),
            errors => Err(ConfigErrors::new(FLEET_SETTINGS_LABEL, errors)),
        }
    }

    /// Parses the inventory from the Redis hash. Password files must be inside `directory`.
    /// Otherwise anyone who can write to Redis could send any file's contents to a camera.
    ///
    /// # Errors
    /// Fails if the hash is empty or too large. Errors in individual fields go into
    /// [`Inventory::problems`], without line numbers.
    pub fn from_fields(
        fields: &CameraFields,
        directory: &Path,
        key: &ClusterKey,
    ) -> Result<Self, ConfigErrors> {
        let mut all = Entries::default();
        if fields.is_empty() {
            return Err(ConfigErrors::one(
                "cameras",
                "the inventory in Redis is empty; the current cameras are kept in case Redis \
                 lost its data"
                    .to_owned(),
            ));
        }
        if exceeds_limits(fields) {
            let most = format!(
                "the maximum is {MAX_CAMERAS} cameras and {} MiB",
                MAX_INVENTORY_BYTES >> 20
            );
            return Err(ConfigErrors::one(
                "cameras",
                format!("the inventory is too large; {most}"),
            ));
        }

        for (name, json) in fields {
            let place = format!("camera {name:?}");
            let mut leave_out = |errors: Vec<ConfigError>| {
                all.errors.extend(errors);
                match path_name(name) {
                    Ok(name) => _ = all.invalid.insert(name),
                    Err(_) => all.has_nameless = true,
                }
            };
            let table = match serde_json::from_str::<toml::Table>(json) {
                Ok(mut table) => {
                    table.insert("name".to_owned(), name.clone().into());
                    toml::Table::from_iter([(
                        "camera".to_owned(),
                        toml::Value::Array(vec![table.into()]),
                    )])
                }
                // Report only the position, so that none of the text is repeated.
                Err(error) => {
                    let problem = format!(
                        "is not a JSON object: line {} column {}",
                        error.line(),
                        error.column()
                    );
                    leave_out(ConfigErrors::one("", format!("{place}: {problem}")).into_errors());
                    continue;
                }
            };

            let text = table.to_string();
            let reader = Reader::new(&text, directory.to_owned()).confined();
            let (cameras, errors) = match Self::read(reader, &place, key) {
                Ok(one) => {
                    all.has_files |= one.has_password_files;
                    (one.cameras, one.problems.into_errors())
                }
                Err(found) => (BTreeMap::new(), found.into_errors()),
            };
            match errors.is_empty() {
                true => all.cameras.extend(cameras),
                false => leave_out(
                    errors
                        .into_iter()
                        .map(|error| error.with_location(&place))
                        .collect(),
                ),
            }
        }

        Ok(Self::of(all, "cameras in Redis", key))
    }

    /// Returns the names of all cameras in the inventory, including those with invalid entries. The
    /// assignment of cameras to nodes is computed from these names.
    pub fn names(&self) -> impl Iterator<Item = &StreamName> {
        self.cameras.keys().chain(&self.invalid)
    }

    /// Returns warnings about entries that are valid but may not be what the operator intended.
    pub fn notes(&self) -> impl Iterator<Item = String> {
        self.cameras.values().filter(|camera| camera.has_escapes()).map(|camera| {
            let warning = "the user or password looks percent-encoded, but is sent to the camera literally";
            format!("camera {}: {warning}; if %40 means @, write @", camera.name)
        })
    }

    /// Whether this camera's entry could not be read. Such a camera keeps running if it is already
    /// being pulled.
    pub fn is_unreadable(&self, name: &StreamName) -> bool {
        self.invalid.contains(name) || (self.has_nameless && !self.cameras.contains_key(name))
    }

    /// Returns the reference documentation of a camera's keys.
    pub fn reference() -> Reference {
        section::reference(|root| {
            root.tables("camera")
                .iter()
                .for_each(|section| _ = camera(section))
        })
    }

    fn read(reader: Reader<'_>, file_name: &str, key: &ClusterKey) -> Result<Self, ConfigErrors> {
        let (document, syntax) = toml::de::DeTable::parse_recoverable(reader.text());
        for error in &syntax {
            reader.syntax(error);
        }

        let entries = entries(&reader.root(document.get_ref()), &reader, key);
        let mut errors = reader.finish();
        if errors.is_empty() {
            return Ok(Self::of(entries, file_name, key));
        }

        errors.extend(entries.errors);
        if !syntax.is_empty() {
            errors.retain(|error| !error.missing);
        }
        Err(ConfigErrors::new(file_name, errors))
    }

    fn of(entries: Entries, file_name: &str, key: &ClusterKey) -> Self {
        let Entries {
            cameras,
            invalid,
            has_nameless,
            has_files,
            errors,
        } = entries;
        let taken = cameras
            .values()
            .map(|c| format!("{} {} {}\n", c.name, c.hash, c.single_connection));

        // Build the lines that represent invalid entries in the inventory's hash. A stream name
        // cannot begin with an exclamation mark, so they cannot collide with the lines for valid
        // entries.
        let left_out = invalid
            .iter()
            .map(|name| format!("! {name}\n"))
            .chain(has_nameless.then(|| "!\n".to_owned()));
        let all: String = taken.chain(left_out).collect();
        let problems = ConfigErrors::new(file_name, errors);
        let hash = key.inventory_hash(all.as_bytes());
        Self {
            cameras,
            invalid,
            has_nameless,
            problems,
            hash,
            has_password_files: has_files,
        }
    }
}

/// The parsed entries of one inventory source.
#[derive(Debug, Default)]
struct Entries {
    cameras: BTreeMap<StreamName, Arc<Camera>>,
    invalid: BTreeSet<StreamName>,
    has_nameless: bool,
    has_files: bool,
    errors: Vec<ConfigError>,
}

fn entries(root: &Section<'_>, reader: &Reader<'_>, key: &ClusterKey) -> Entries {
    let sections = root.tables("camera");
    if sections.len() > MAX_CAMERAS {
        root.refuse(
            "camera",
            format!(
                "appears {} times; the maximum is {MAX_CAMERAS} cameras",
                sections.len()
            ),
        );
        // Ignore the entries, so that their keys are not each reported as unknown.
        sections.into_iter().for_each(Section::ignore);
        return Entries::default();
    }

    let mut all = Entries::default();
    let mut seen = BTreeSet::new();
    let of_the_file = reader.error_count();
    for section in sections {
        let noted = reader.error_count();
        all.has_files |= section.has("password_file");
        let (name, camera) = camera(&section);

        // `~` is rejected here rather than in `path_name`, so that the name still counts when
        // cameras are assigned to nodes. Older agents accept the name, and all agents must compute
        // the same assignment.
        if name
            .as_ref()
            .is_some_and(|name| name.as_str().contains('~'))
        {
            section.refuse(
                "name",
                "contains ~, which MediaMTX 1.17 and later do not allow in a name; use - instead",
            );
        }

        let twice = name.as_ref().is_some_and(|name| !seen.insert(name.clone()));
        if twice {
            section.refuse(
                "name",
                "is used more than once, so all entries with this name are skipped; give each \
                 camera a unique name",
            );
        }

        // Dropping the section reports its unknown keys.
        drop(section);
        match (name, camera) {
            (Some(name), Some(camera)) if reader.error_count() == noted => {
                all.cameras.insert(name, Arc::new(camera.hashed(key)));
            }
            (Some(name), _) => {
                all.cameras.remove(&name);
                all.invalid.insert(name);
            }
            (None, _) => all.has_nameless = true,
        }
    }

    all.errors = reader.take_after(of_the_file);
    all
}

/// Parses one entry. The name is returned even if the rest of the entry is invalid.
fn camera(section: &Section<'_>) -> (Option<StreamName>, Option<Camera>) {
    let name = section
        .key(
            "name",
            "The unique name of the stream and of its path in MediaMTX. Up to 256 characters \
             from `A-Z a-z 0-9 . _ - /`.",
        )
        .required("site/cam1", path_name);
    (name.clone(), named_camera(section, name))
}

fn named_camera(section: &Section<'_>, name: Option<StreamName>) -> Option<Camera> {
    section.about(
        "A camera that the fleet pulls. Define it in the fleet settings or in an \
         [inventory](cameras.md), not in `agent.toml`.",
    );

    let url = section
        .key(
            "url",
            "The camera's RTSP, RTMP, HLS, SRT or WHEP URL, without credentials. Write `#` as \
             `%23` and a literal `%` as `%25`.",
        )
        .required("rtsp://10.1.1.20:554/stream1", camera_url);
    let verbatim = |text: &str| Ok(text.to_owned());
    let user = section
        .key(
            "user",
            "The user name for the camera. It is sent literally, so do not percent-encode it.",
        )
        .optional("viewer", verbatim);
    let password = section
        .key(
            "password",
            "The password for the camera, also sent literally. Use an empty string if the \
             camera has none.",
        )
        .secret("password_file", "...", verbatim);

    if section.has("user") != (section.has("password") || section.has("password_file")) {
        let (here, other) = match section.has("user") {
            true => ("user", "password or password_file"),
            false if section.has("password") => ("password", "user"),
            false => ("password_file", "user"),
        };
        section.refuse(
            here,
            format!("is set without {other}; set both or neither (use \"\" for an empty value)"),
        );
    }

    let transport = section
        .key(
            "transport",
            "The RTSP transport. Use `udp` only for cameras that do not support TCP.",
        )
        .choice(&[("tcp", "tcp"), ("udp", "udp")]);
    let fingerprint = section
        .key(
            "fingerprint",
            "The SHA-256 fingerprint of the camera's certificate, for `rtsps://` with a \
             self-signed certificate.",
        )
        .optional("33949e05...", |text| {
            let fits = text.len() == 64 && text.bytes().all(|byte| byte.is_ascii_hexdigit());
            if fits {
                Ok(text.to_owned())
            } else {
                Err(
                    "must be the certificate's SHA-256 fingerprint, as 64 hexadecimal digits"
                        .into(),
                )
            }
        });

    let default = "as `pathDefaults`";
    let absolute_timestamp = section
        .key(
            "absolute_timestamp",
            "Use the camera's clock instead of the node's (`useAbsoluteTimestamp`).",
        )
        .otherwise(default)
        .optional_flag();
    let record = section
        .key(
            "record",
            "Whether the node records this camera. Without a recording, workers cannot recover \
             frames missed during a crash.",
        )
        .otherwise(default)
        .optional_flag();

    let single_connection = section
        .key(
            "single_connection",
            "Set this if the camera accepts only one connection at a time. Its stream then has \
             a gap when it moves to another node.",
        )
        .flag(false);
    Some(Camera {
        name: name?,
        url: url?,
        credentials: user
            .zip(password)
            .map(|(user, password)| Credentials { user, password }),
        transport,
        fingerprint,
        absolute_timestamp,
        record,
        single_connection,
        extra: paths::Extra::default(),
        hash: String::new(),
        credentials_hash: None,
        settings_hash: String::new(),
    })
}

/// Parses a stream name that is also a plain path in `mediamtx.yml`, rather than a regular
/// expression or wildcard.
///
/// # Errors
/// Returns a message that explains why the name is not allowed.
pub fn path_name(text: &str) -> Result<StreamName, String> {
    let name: StreamName = parsed(text)?;
    let why = match text {
        "all" | "all_others" => "MediaMTX reserves this name to match every path",
        _ if text.starts_with('~') => "a name that begins with ~ is a regular expression",
        _ if text.starts_with('/') || text.ends_with('/') => "it begins or ends with a slash",
        _ if text.contains("//") => "it has two slashes in a row",
        _ if text.split('/').any(|part| matches!(part, "." | "..")) => {
            "it contains a . or .. segment"
        }
        _ => return Ok(name),
    };
    Err(format!("{text:?} cannot be a path in MediaMTX: {why}"))
}

/// Escapes a user or password for a MediaMTX source URL. [`Url`] encodes everything except percent
/// signs, because it assumes that its input may already be encoded.
///
/// MediaMTX 1.19.1 to 1.20 reject a source with an empty user or password. An empty value is
/// therefore written as `$MTX_QUERY`. That placeholder passes the check, and expands to nothing for
/// a source that is not on demand.
fn escape_userinfo(text: &str) -> String {
    match text {
        "" => NO_QUERY.to_owned(),
        text => text.replace('%', "%25").replace(NO_QUERY, "%24MTX_QUERY"),
    }
}

const NO_QUERY: &str = "$MTX_QUERY";

/// Returns, for each percent sign, whether two hexadecimal digits follow it.
fn escapes(text: &str) -> impl Iterator<Item = bool> {
    let digits = |settings_hash: &str| {
        settings_hash.len() >= 2
            && settings_hash
                .bytes()
                .take(2)
                .all(|byte| byte.is_ascii_hexdigit())
    };
    text.split('%').skip(1).map(digits)
}

/// Parses a camera URL. Errors do not repeat the text, because it may contain a password.
fn camera_url(text: &str) -> Result<Url, String> {
    let invalid_url = || {
        "is not a valid camera URL; use rtsp://HOST:PORT/PATH, or an RTSPS, RTMP, HLS, SRT or \
         WHEP URL"
            .to_owned()
    };
    let url = Url::parse(text.trim()).map_err(|_| invalid_url())?;
    if !mtxfleet_paths::keys::is_network_source(url.as_str())
        || url.host_str().is_none_or(str::is_empty)
    {
        return Err(invalid_url());
    }
    if url.fragment().is_some() {
        return Err("contains #, which ends a URL; write %23 instead".into());
    }

    // MediaMTX rejects a path whose source has an invalid escape.
    if escapes(url.path()).any(|is_escape| !is_escape) {
        return Err(
            "contains a % that is not part of an escape such as %20; write %25 instead".into(),
        );
    }
    if !url.username().is_empty() || url.password().is_some() {
        return Err(
            "contains credentials; set user and password instead, which keeps them out of logs"
                .into(),
        );
    }

    Ok(url)
}

/// The result of loading the camera inventory.
#[derive(Debug, Clone, PartialEq)]
pub enum InventoryUpdate {
    Loaded(Arc<Inventory>),
    /// The inventory is invalid. Holds the number of errors and the first error.
    Refused {
        problems: u32,
        first: String,
    },
    /// The inventory is missing or cannot be fetched.
    Unavailable(String),
}

#[cfg(test)]
mod tests;
