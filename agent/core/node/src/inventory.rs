//! The inventory of pulled cameras: a TOML file of its own, or a hash in Redis, read like the configuration, all of its
//! errors at once. `docs/ref/config.md` has every key.
//!
//! It is read entry by entry: one that is wrong, or whose name stands twice, is named and left out, and the others are taken.
//! What is left out goes by its *name* only: the name is placed like any other, so that nodes that read an entry differently
//! (a password file that one of them lacks) place all other cameras alike, and a camera that is pulled already stays as it is.
//!
//! A camera's password is in [`Camera`] and in the order to MediaMTX, and nowhere else: `Debug` shows none, errors repeat
//! no URL that may hold one, and gossip carries only a hash with the cluster key.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use mtxfleet_config_reader::errors::FLEETS_TEXT;
use mtxfleet_config_reader::reference::Reference;
use mtxfleet_config_reader::section::{self, Reader, Section, parsed};
use mtxfleet_config_reader::{ClusterKey, ConfigError, ConfigErrors, Credentials};
use mtxfleet_wire::StreamName;
use url::Url;

/// Cameras of one inventory. MediaMTX and gossip carry this many; a larger one is surely a mistake.
const MOST_CAMERAS: usize = 20_000;

/// Bytes of an inventory, at most: 20,000 cameras with 800 each.
pub const LONGEST_INVENTORY: usize = 16 << 20;

/// The overlay of a Raspberry Pi's own camera: free text, without effect where the source is another.
pub const MARK_KEY: &str = "rpiCameraTextOverlay";

/// One camera that the fleet connects to.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Camera {
    pub name: StreamName,
    /// `rtsp://` or `rtsps://`, without credentials.
    url: Url,
    credentials: Option<Credentials>,
    transport: &'static str,
    /// SHA-256 of its certificate, for `rtsps` with one that nobody vouches for.
    fingerprint: Option<String>,
    /// `None`: as `pathDefaults` has it.
    absolute_timestamp: Option<bool>,
    record: Option<bool>,
    /// It serves one connection at a time, so it cannot be pulled by its next owner first.
    pub single_connection: bool,
    /// HMAC over all of it, the password too: tells whether a path in MediaMTX is still what the inventory says.
    pub hash: String,
    /// HMAC over device, user and password: tells other nodes which login is meant, and nothing of it.
    pub login: Option<String>,
    /// HMAC over all but the login.
    pub rest: String,
}

impl Camera {
    /// The URL as MediaMTX takes it, with the credentials. Never to be logged.
    pub fn source(&self) -> String {
        let mut url = self.url.clone();
        if let Some(Credentials { user, password }) = &self.credentials {
            // Neither fails: the URL has a host.
            _ = url.set_username(&in_source(user));
            _ = url.set_password(Some(&in_source(password)));
        }
        url.into()
    }

    /// Without credentials.
    pub const fn url(&self) -> &Url {
        &self.url
    }

    pub const fn credentials(&self) -> Option<&Credentials> {
        self.credentials.as_ref()
    }

    /// The same login at the same device.
    pub fn logs_in_like(&self, other: &Self) -> bool {
        self.login.is_some() && self.login == other.login
    }

    /// Host and port: what counts wrong logins.
    pub fn device(&self) -> (Option<&str>, u16) {
        let usual = if self.url.scheme() == "rtsps" { 322 } else { 554 };
        (self.url.host_str(), self.url.port().unwrap_or(usual))
    }

    /// All else is the same.
    pub fn differs_in_login_alone(&self, other: &Self) -> bool {
        self.login != other.login && self.rest == other.rest
    }

    pub fn takes_udp(&self) -> bool {
        self.transport == "udp"
    }

    pub fn fingerprint(&self) -> Option<&str> {
        self.fingerprint.as_deref()
    }

    /// Its user or password holds what a URL has in the place of another character, such as `%40`.
    fn has_escapes(&self) -> bool {
        let Some(Credentials { user, password }) = &self.credentials else { return false };
        [user, password].into_iter().any(|text| escapes(text).any(|is_escape| is_escape))
    }

    /// The settings of its path, as `/v3/config/paths/add` takes them. `mark` says that an agent added it.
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
        settings
    }

    fn hashed(mut self, key: &ClusterKey) -> Self {
        self.hash = String::new();
        self.hash = key.inventory_hash(self.path_settings("").to_string().as_bytes());
        let credentials = self.credentials.take();
        self.rest =
            key.inventory_hash(format!("rest {} {}", self.path_settings(""), self.single_connection).as_bytes());
        self.credentials = credentials;
        self.login = self.credentials.as_ref().map(|Credentials { user, password }| {
            key.inventory_hash(format!("{:?}", ("login", self.device(), user, password)).as_bytes())
        });
        self
    }
}

/// All cameras that are to be pulled.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Inventory {
    pub cameras: BTreeMap<StreamName, Arc<Camera>>,
    /// Names of entries that are wrong, and names that stand more than once: all entries of such a name are left out, so
    /// that it does not matter which of them stands first.
    pub wrong: BTreeSet<StreamName>,
    /// Some entry has no name that can be read: whose it is nobody knows.
    pub has_nameless: bool,
    /// What is wrong with the entries that are left out.
    pub problems: ConfigErrors,
    /// Tells two inventories apart, and nothing of what they hold.
    pub hash: String,
    /// Passwords stand in files of their own, which may change alone.
    pub has_password_files: bool,
}

/// Of the hash in Redis: a camera's name to a JSON object with the keys of the file but `name`.
pub type CameraFields = BTreeMap<String, String>;

/// No inventory may hold so much.
pub fn is_too_much(fields: &CameraFields) -> bool {
    let bytes: usize = fields.iter().map(|(name, json)| name.len() + json.len()).sum();
    fields.len() > MOST_CAMERAS || bytes > LONGEST_INVENTORY
}

impl Inventory {
    /// `file_name` is for the errors, and password files are sought from its folder.
    ///
    /// # Errors
    /// Every error of a text that is no list of cameras. What is wrong with single entries is in [`Inventory::problems`].
    pub fn parse(text: &str, file_name: &str, key: &ClusterKey) -> Result<Self, ConfigErrors> {
        let folder = Path::new(file_name).parent().map(PathBuf::from).unwrap_or_default();
        Self::read(Reader::new(text, folder), file_name, key)
    }

    /// Of the fleet's settings, in which other keys stand, too.
    ///
    /// # Errors
    /// As [`Inventory::parse`].
    pub fn of_settings(text: &str, key: &ClusterKey) -> Result<Self, ConfigErrors> {
        let (document, _) = toml::de::DeTable::parse_recoverable(text);
        let cameras: toml::de::DeTable<'_> =
            document.into_inner().into_iter().filter(|(key, _)| key.get_ref() == "camera").collect();
        let reader = Reader::new(text, PathBuf::new()).confined();
        let entries = entries(&reader.root(&cameras), &reader, key);
        match reader.finish() {
            errors if errors.is_empty() => Ok(Self::of(entries, FLEETS_TEXT, key)),
            errors => Err(ConfigErrors::new(FLEETS_TEXT, errors)),
        }
    }

    /// Password files are those in `folder`, and no others: whoever writes Redis could send any file's content to a camera.
    ///
    /// # Errors
    /// When there is none, or too much. What is wrong with single fields is in [`Inventory::problems`], with the "line" of none.
    pub fn of_fields(fields: &CameraFields, folder: &Path, key: &ClusterKey) -> Result<Self, ConfigErrors> {
        let mut all = Entries::default();
        if fields.is_empty() {
            return Err(ConfigErrors::one(
                "cameras",
                "there is none; an emptied Redis lets go of no camera".to_owned(),
            ));
        }
        if is_too_much(fields) {
            let most = format!("{MOST_CAMERAS} cameras and {} MiB are the most", LONGEST_INVENTORY >> 20);
            return Err(ConfigErrors::one("cameras", format!("there are too many; {most}")));
        }
        for (name, json) in fields {
            let place = format!("camera {name:?}");
            let mut leave_out = |errors: Vec<ConfigError>| {
                all.errors.extend(errors);
                match path_name(name) {
                    Ok(name) => _ = all.wrong.insert(name),
                    Err(_) => all.has_nameless = true,
                }
            };
            let table = match serde_json::from_str::<toml::Table>(json) {
                Ok(mut table) => {
                    table.insert("name".to_owned(), name.clone().into());
                    toml::Table::from_iter([("camera".to_owned(), toml::Value::Array(vec![table.into()]))])
                }
                // serde's message repeats nothing of the text but the place.
                Err(error) => {
                    let problem = format!("is no JSON object: line {} column {}", error.line(), error.column());
                    leave_out(ConfigErrors::one("", format!("{place}: {problem}")).into_errors());
                    continue;
                }
            };
            let text = table.to_string();
            let reader = Reader::new(&text, folder.to_owned()).confined();
            let (cameras, errors) = match Self::read(reader, &place, key) {
                Ok(one) => {
                    all.has_files |= one.has_password_files;
                    (one.cameras, one.problems.into_errors())
                }
                Err(found) => (BTreeMap::new(), found.into_errors()),
            };
            match errors.is_empty() {
                true => all.cameras.extend(cameras),
                false => leave_out(errors.into_iter().map(|error| error.at_no_line(&place)).collect()),
            }
        }
        Ok(Self::of(all, "cameras in Redis", key))
    }

    /// Names of all entries, also of those that are left out: who pulls what goes by these.
    pub fn names(&self) -> impl Iterator<Item = &StreamName> {
        self.cameras.keys().chain(&self.wrong)
    }

    /// What works, and is perhaps not what is meant.
    pub fn notes(&self) -> impl Iterator<Item = String> {
        self.cameras.values().filter(|camera| camera.has_escapes()).map(|camera| {
            let told = "its user or password has a %, as in a URL, and the camera is told it as it stands";
            format!("camera {}: {told}; if %40 is to be an @, write @", camera.name)
        })
    }

    /// Whether what it says of this camera could not be read: one that is pulled already stays as it is.
    pub fn is_unread(&self, name: &StreamName) -> bool {
        self.wrong.contains(name) || (self.has_nameless && !self.cameras.contains_key(name))
    }

    /// The keys of a camera.
    pub fn reference() -> Reference {
        section::reference(|root| root.tables("camera").iter().for_each(|section| _ = camera(section)))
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
        let Entries { cameras, wrong, has_nameless, has_files, errors } = entries;
        let taken = cameras.values().map(|c| format!("{} {} {}\n", c.name, c.hash, c.single_connection));
        // No name begins with an exclamation mark.
        let left_out = wrong.iter().map(|name| format!("! {name}\n")).chain(has_nameless.then(|| "!\n".to_owned()));
        let all: String = taken.chain(left_out).collect();
        let problems = ConfigErrors::new(file_name, errors);
        let hash = key.inventory_hash(all.as_bytes());
        Self { cameras, wrong, has_nameless, problems, hash, has_password_files: has_files }
    }
}

/// What the entries of one text hold.
#[derive(Debug, Default)]
struct Entries {
    cameras: BTreeMap<StreamName, Arc<Camera>>,
    wrong: BTreeSet<StreamName>,
    has_nameless: bool,
    has_files: bool,
    errors: Vec<ConfigError>,
}

fn entries(root: &Section<'_>, reader: &Reader<'_>, key: &ClusterKey) -> Entries {
    let sections = root.tables("camera");
    if sections.len() > MOST_CAMERAS {
        root.refuse("camera", format!("stands {} times; {MOST_CAMERAS} cameras are the most", sections.len()));
        // Their keys are not asked for, and so not named one by one.
        sections.into_iter().for_each(Section::ignore);
        return Entries::default();
    }
    let mut all = Entries::default();
    let mut seen = BTreeSet::new();
    let of_the_file = reader.noted();
    for section in sections {
        let noted = reader.noted();
        all.has_files |= section.has("password_file");
        let (name, camera) = camera(&section);
        // Refused here and not by [`path_name`]: by its name it is placed, as agents do that still take it.
        if name.as_ref().is_some_and(|name| name.as_str().contains('~')) {
            section.refuse("name", "holds a ~, which MediaMTX takes in no name since 1.17; write - in its place");
        }
        let twice = name.as_ref().is_some_and(|name| !seen.insert(name.clone()));
        if twice {
            section
                .refuse("name", "stands twice, and no entry of this name is taken; give every camera one of its own");
        }
        // Only then it is said which keys are not known.
        drop(section);
        match (name, camera) {
            (Some(name), Some(camera)) if reader.noted() == noted => {
                all.cameras.insert(name, Arc::new(camera.hashed(key)));
            }
            (Some(name), _) => {
                all.cameras.remove(&name);
                all.wrong.insert(name);
            }
            (None, _) => all.has_nameless = true,
        }
    }
    all.errors = reader.take_after(of_the_file);
    all
}

/// An entry's name counts also where the rest is wrong.
fn camera(section: &Section<'_>) -> (Option<StreamName>, Option<Camera>) {
    let name = section
        .key("name", "The stream, and its path in MediaMTX: up to 256 of `A-Z a-z 0-9 . _ - /`, and unique.")
        .required("site/cam1", path_name);
    (name.clone(), named_camera(section, name))
}

fn named_camera(section: &Section<'_>, name: Option<StreamName>) -> Option<Camera> {
    section.about(
        "A camera that the fleet pulls. It stands in the fleet's settings or in an [inventory](cameras.md), \
         never in `agent.toml`.",
    );
    let url = section
        .key(
            "url",
            "`rtsp://` or `rtsps://`, without a login. Write a `#` as `%23`, and a `%` that begins no escape as \
             `%25`.",
        )
        .required("rtsp://10.1.1.20:554/stream1", camera_url);
    let as_it_stands = |text: &str| Ok(text.to_owned());
    let user = section
        .key("user", "For the camera, as it stands: nothing in it is an escape.")
        .optional("viewer", as_it_stands);
    let password = section.key("password", "The same; empty where the camera has none.").secret(
        "password_file",
        "...",
        as_it_stands,
    );
    if section.has("user") != (section.has("password") || section.has("password_file")) {
        let (here, other) = match section.has("user") {
            true => ("user", "password or password_file"),
            false if section.has("password") => ("password", "user"),
            false => ("password_file", "user"),
        };
        section.refuse(here, format!("stands without {other}; write both or none (an empty one is \"\")"));
    }
    let transport =
        section.key("transport", "`udp` for cameras that know nothing else.").choice(&[("tcp", "tcp"), ("udp", "udp")]);
    let fingerprint = section
        .key("fingerprint", "SHA-256 of the certificate, for `rtsps://` with one that nobody vouches for.")
        .optional("33949e05...", |text| {
            let fits = text.len() == 64 && text.bytes().all(|byte| byte.is_ascii_hexdigit());
            if fits {
                Ok(text.to_owned())
            } else {
                Err("must be 64 hexadecimal digits, the SHA-256 of its certificate".into())
            }
        });
    let default = "as `pathDefaults`";
    let absolute_timestamp = section
        .key("absolute_timestamp", "Take the camera's clock instead of the node's (`useAbsoluteTimestamp`).")
        .otherwise(default)
        .optional_flag();
    let record = section
        .key("record", "Whether its node records it. Workers lose what a crash costs them without.")
        .otherwise(default)
        .optional_flag();
    let single_connection = section
        .key("single_connection", "The camera serves one connection at a time, and so moves with a gap.")
        .flag(false);
    Some(Camera {
        name: name?,
        url: url?,
        credentials: user.zip(password).map(|(user, password)| Credentials { user, password }),
        transport,
        fingerprint,
        absolute_timestamp,
        record,
        single_connection,
        hash: String::new(),
        login: None,
        rest: String::new(),
    })
}

/// A stream's name that is a plain path in `mediamtx.yml` too, and no expression.
///
/// # Errors
/// Why it is not, in words.
pub fn path_name(text: &str) -> Result<StreamName, String> {
    let name: StreamName = parsed(text)?;
    let why = match text {
        "all" | "all_others" => "it stands for every path there",
        _ if text.starts_with('~') => "what begins with ~ is an expression there",
        _ if text.starts_with('/') || text.ends_with('/') => "it begins or ends with a slash",
        _ if text.contains("//") => "it has two slashes in a row",
        _ if text.split('/').any(|part| matches!(part, "." | "..")) => "a part of it is . or ..",
        _ => return Ok(name),
    };
    Err(format!("{text:?} cannot be a path of MediaMTX: {why}"))
}

/// What [`Url`] leaves for MediaMTX to misread in a user or password: it encodes all but percent signs, since what it is given
/// may be encoded already.
///
/// MediaMTX 1.19.1 to 1.20 refuse a source with one of the two empty. Its placeholder for the query of the first reader is a
/// text to that check, and is empty where it connects: a source that is not on demand has no first reader.
fn in_source(text: &str) -> String {
    match text {
        "" => NO_QUERY.to_owned(),
        text => text.replace('%', "%25").replace(NO_QUERY, "%24MTX_QUERY"),
    }
}

const NO_QUERY: &str = "$MTX_QUERY";

/// For each percent sign, whether two hexadecimal digits follow.
fn escapes(text: &str) -> impl Iterator<Item = bool> {
    let digits = |rest: &str| rest.len() >= 2 && rest.bytes().take(2).all(|byte| byte.is_ascii_hexdigit());
    text.split('%').skip(1).map(digits)
}

/// The text is not repeated in the error: it may hold a password.
fn camera_url(text: &str) -> Result<Url, String> {
    let wrong = || "is no camera's address; write rtsp://HOST:PORT/PATH, or rtsps://".to_owned();
    let url = Url::parse(text.trim()).map_err(|_| wrong())?;
    if !matches!(url.scheme(), "rtsp" | "rtsps") || url.host_str().is_none_or(str::is_empty) {
        return Err(wrong());
    }
    if url.fragment().is_some() {
        return Err("holds a #, where an address ends; write %23 in its place".into());
    }
    // MediaMTX refuses the whole path for it.
    if escapes(url.path()).any(|is_escape| !is_escape) {
        return Err("holds a % that begins no escape such as %20; write %25 in its place".into());
    }
    if !url.username().is_empty() || url.password().is_some() {
        return Err("holds credentials; write them as user and password, where they are kept out of all logs".into());
    }
    Ok(url)
}

#[cfg(test)]
mod tests;
