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
use mtxfleet_paths::camera::{Kind, SETTINGS, to_path, with_defaults};
use mtxfleet_paths::source::{camera_url, escapes};
use mtxfleet_paths::{Fields, keys, source};
use mtxfleet_wire::StreamName;
use serde_json::Value;
use url::Url;

/// How long no node pulls a camera whose URL has changed. In this time, the change reaches the other
/// agents, and every balancer asks one of them.
pub const REPLACEMENT_PAUSE: std::time::Duration = std::time::Duration::from_secs(2);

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
    path: paths::PathSettings,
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
    /// Returns `None` if the path's source is not a URL.
    pub fn new(
        name: StreamName,
        path: Fields,
        single_connection: bool,
        key: &ClusterKey,
    ) -> Option<Arc<Self>> {
        let (url, credentials) = source::split(source(&path))?;
        let mut path = with_defaults(keys::for_mediamtx(path));
        path.insert(MARK_KEY.to_owned(), "".into());
        let mut hashed = Value::from(path.clone());
        let hash = key.inventory_hash(hashed.to_string().as_bytes());
        hashed["source"] = url.as_str().into();

        let mut camera = Self {
            name,
            url,
            credentials: credentials.map(|(user, password)| Credentials { user, password }),
            path: paths::PathSettings(path),
            single_connection,
            hash,
            credentials_hash: None,
            settings_hash: key
                .inventory_hash(format!("rest {hashed} {single_connection}").as_bytes()),
        };
        camera.credentials_hash = camera.credentials().map(|Credentials { user, password }| {
            let login = ("login", camera.device(), user, password);
            key.inventory_hash(format!("{login:?}").as_bytes())
        });
        Some(Arc::new(camera))
    }

    /// Returns the source URL for MediaMTX, including the credentials. Never log it.
    pub fn source(&self) -> String {
        source(&self.path.0).to_owned()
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
        self.path.0["rtspTransport"] == "udp"
    }

    pub fn fingerprint(&self) -> Option<&str> {
        let fingerprint = self.path.0.get("sourceFingerprint")?.as_str();
        fingerprint.filter(|text| !text.is_empty())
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
    pub fn path_settings(&self, mark: &str) -> Value {
        let mut settings = Value::from(self.path.0.clone());
        settings[MARK_KEY] = mark.into();
        settings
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
            errors if errors.is_empty() => {
                Ok(Self::from_entries(entries, FLEET_SETTINGS_LABEL, key))
            }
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

        Ok(Self::from_entries(all, "cameras in Redis", key))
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
            return Ok(Self::from_entries(entries, file_name, key));
        }

        errors.extend(entries.errors);
        if !syntax.is_empty() {
            errors.retain(|error| !error.missing);
        }
        Err(ConfigErrors::new(file_name, errors))
    }

    fn from_entries(entries: Entries, file_name: &str, key: &ClusterKey) -> Self {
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
        let camera =
            camera.and_then(|(path, single)| Camera::new(name.clone()?, path, single, key));
        match (name, camera) {
            (Some(name), Some(camera)) if reader.error_count() == noted => {
                all.cameras.insert(name, camera);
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
fn camera(section: &Section<'_>) -> (Option<StreamName>, Option<(Fields, bool)>) {
    let name = section
        .key(
            "name",
            "The unique name of the stream and of its path in MediaMTX. Up to 256 characters \
             from `A-Z a-z 0-9 . _ - /`.",
        )
        .required("site/cam1", path_name);
    (name, camera_path(section))
}

/// Returns the camera's path, and whether the camera accepts only one connection.
fn camera_path(section: &Section<'_>) -> Option<(Fields, bool)> {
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

    let address = [
        ("url", url.map(String::from)),
        ("user", user),
        ("password", password),
    ];
    let mut camera = Fields::from_iter(address.map(|(key, text)| (key.to_owned(), text.into())));
    for setting in SETTINGS {
        let key = section.key(setting.key, setting.meaning);
        let value = match setting.kind {
            Kind::Choice(all) => Some(
                key.choice(&Vec::from_iter(all.iter().map(|it| (*it, *it))))
                    .into(),
            ),
            Kind::Flag => key
                .otherwise("as `pathDefaults`")
                .optional_flag()
                .map(Value::from),
            Kind::Fingerprint => key.optional("33949e05...", |text| {
                let why = "must be the certificate's SHA-256 fingerprint, as 64 hexadecimal digits";
                Some(text.into())
                    .filter(|it| setting.kind.is_stored(it))
                    .ok_or(why.into())
            }),
        };
        camera.extend(value.map(|value| (setting.key.to_owned(), value)));
    }

    let single_connection = section
        .key(
            "single_connection",
            "Set this if the camera accepts only one connection at a time. Its stream then has \
             a gap when it moves to another node.",
        )
        .flag(false);
    Some((to_path(&camera)?, single_connection))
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
