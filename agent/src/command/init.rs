//! `mtxfleet init` sets a machine up as a node.
//!
//! Flags and the `--from` file supply part of `agent.toml`. The command detects the remaining
//! values, and validates the result with the agent's own parser before it writes any file.

use std::fmt::Write as _;
use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};

use anyhow::{Context as _, bail, ensure};
use mtxfleet_config::saved::disk::INITIAL_FILE;
use mtxfleet_config::{Cloud, CloudDriver, ClusterTls, Config};
use mtxfleet_daemon::account::as_owner_of;
use mtxfleet_daemon::account::{CONFIG_DIR, Owner, become_owner_of};

use mtxfleet_import::backup::Backup;
use mtxfleet_mediamtx::settings::FLEET_PEM;
use mtxfleet_mediamtx::version;
use mtxfleet_mediamtx::version::Support;
use mtxfleet_tls::Identity;
use mtxfleet_wire::Role;

use self::config_dir::{File, Readers};
use self::initial_settings::InitialSettings;
use self::old_server::OldServer;
use self::settings::InitKeys;
use super::input;
use super::output::print_text;
use super::render::render_mediamtx;

pub(super) mod backup;
mod config_dir;
pub(super) mod host;
pub(super) mod initial_settings;
pub(super) mod invite;
pub mod local;
pub(super) mod old_server;
pub(super) mod settings;

pub use backup::portable_config;
pub use invite::Invite;

const AGENT_TOML: &str = "agent.toml";
const MEDIAMTX_YML: &str = "mediamtx.yml";

/// Each secret's key in `agent.toml` and the file that stores it. An invitation from another node
/// may supply any of them.
const SECRETS: [(&str, &str); 3] = [
    ("cluster.key", "cluster.key"),
    ("http.token", "http.token"),
    ("http.worker_token", "worker.token"),
];

/// A second node on the same machine adds this offset to the default ports.
const SECOND_NODE_PORT_OFFSET: u16 = 1000;
const SECOND_NODE_ADDRESSES: [(&str, &str); 5] = [
    ("mediamtx.api", "http://127.0.0.1:10997"),
    ("mediamtx.metrics", "http://127.0.0.1:10998"),
    ("mediamtx.playback", "http://127.0.0.1:10996"),
    ("mediamtx.rtsp", "127.0.0.1:9554"),
    ("resolver.listen", "127.0.0.1:9700"),
];

pub(super) const RECORDING_DIR: &str = "/var/lib/mediamtx/recordings";

#[derive(Debug, clap::Args)]
pub struct Init {
    /// The node's role. Cameras publish to ingestion nodes. Viewers and workers read from
    /// distribution nodes.
    #[arg(long, value_parser = ["ingestion", "distribution"])]
    role: Option<String>,
    /// Address at which other machines reach this machine [default: the local address that routes
    /// to --join].
    #[arg(long)]
    advertise: Option<String>,
    /// Address of a node in the fleet to join. Can be repeated. Joining also requires the fleet's
    /// secrets (see --from).
    #[arg(long, value_name = "NODE")]
    join: Vec<String>,
    /// Set any key of agent.toml, such as cluster.min_distribution=1. Can be repeated.
    #[arg(long, value_name = "KEY=VALUE")]
    set: Vec<String>,
    /// Read the output of `mtxfleet invite`, a file from `mtxfleet backup`, or your own TOML file
    /// with role, advertise, join and any agent.toml sections. Use `-` for standard input. Flags
    /// override the file.
    #[arg(long, value_name = "FILE")]
    from: Option<PathBuf>,
    /// Directory to write the files to. Secrets that are already there are reused.
    #[arg(long, default_value = "/etc/mtxfleet")]
    directory: PathBuf,
    /// Add a second node to this machine, in the same fleet as the node in --directory. Its files
    /// go in a subdirectory named after its role, and its ports are the defaults plus 1000.
    #[arg(long = "second-node", alias = "beside", requires = "role", conflicts_with_all = ["from", "join"])]
    beside: bool,
    /// Create a fleet in which anyone can publish and watch without authentication. For testing
    /// only.
    #[arg(long, conflicts_with_all = ["join", "beside"])]
    open: bool,
    // What `mtxfleet up` has prepared: an invitation, the node's own keys and the initial settings.
    #[arg(skip)]
    keys: Option<InitKeys>,
    #[arg(skip)]
    own: toml::Table,
    #[arg(skip)]
    initial: Option<InitialSettings>,
}

/// The validated files that `init` will write.
struct Plan {
    dir: PathBuf,
    files: Vec<File>,
    config: Config,
    /// A description of the node: its role, and its name if the file sets one.
    node: String,
    /// The initial fleet settings, if this node starts a new fleet.
    first: Option<InitialSettings>,
    /// The standalone MediaMTX that this node replaces.
    old_server: Option<OldServer>,
}

impl Init {
    /// Writes one node of `mtxfleet up`. The distribution node is the machine's second node.
    pub(super) fn create(
        directory: &Path,
        role: Role,
        keys: Option<InitKeys>,
        own: toml::Table,
        initial: Option<InitialSettings>,
        has_units: bool,
    ) -> anyhow::Result<()> {
        let init = Self {
            role: Some(role.to_string()),
            advertise: None,
            join: Vec::new(),
            set: Vec::new(),
            own,
            from: None,
            directory: directory.to_owned(),
            beside: role == Role::Distribution,
            open: false,
            keys,
            initial,
        };
        as_owner_of(directory, || {
            let plan = init.plan(has_units, None)?;
            config_dir::write(&plan.dir, &plan.files).map(drop)
        })
    }

    /// Sets this machine up as a node by writing its configuration and secrets.
    ///
    /// # Errors
    ///
    /// Fails without writing anything if the configuration is invalid or a file already exists.
    pub fn run(self) -> anyhow::Result<()> {
        // Look for a running standalone MediaMTX first. Reading another user's process needs root
        // privileges, which `plan` drops.
        let old_server = OldServer::find(Path::new("/proc"), self.advertise.as_deref());
        let plan = self.plan(host::has_units(), old_server)?;
        if let Some(version) = version::installed(&plan.config.mediamtx.rendered.program)
            && let Some(problem) = version.problem()
        {
            ensure!(
                version.support() != Support::CannotStart,
                "{problem}. Nothing was written"
            );
            eprintln!("mtxfleet: warning: {problem}");
        }

        let new = config_dir::write(&plan.dir, &plan.files)?;
        print_text(plan.summary(&new, host::has_units()))
    }

    fn plan(mut self, has_units: bool, old_server: Option<OldServer>) -> anyhow::Result<Plan> {
        // Use an absolute path, because the printed commands may be run from another directory.
        self.directory = std::path::absolute(&self.directory).context("--directory")?;
        let role = self.role.clone();
        let dir = match &role {
            Some(role) if self.beside => self.directory.join(role),
            _ => self.directory.clone(),
        };
        let agent_toml = dir.join(AGENT_TOML);
        if agent_toml.exists() {
            bail!(
                "{file} already exists, so nothing was written; to run both an ingestion and a \
                 distribution node on this machine, pass --second-node and the new node's \
                 --role; to write the files elsewhere, pass --directory",
                file = agent_toml.display()
            );
        }

        let second_role = role.filter(|_| self.beside);
        let open = self.open;
        let initial = self.initial.take();
        let (mut settings, restored) = self.requested_keys()?;
        let is_ingestion = settings.text("node.role") == Some(Role::Ingestion.as_str());
        let old_server = old_server.filter(|_| is_ingestion && second_role.is_none());
        if let Some(directory) = old_server
            .as_ref()
            .and_then(|old| old.recording_dir(Path::new(RECORDING_DIR)))
        {
            settings.set_default("mediamtx.recording_dir", directory.display().to_string())?;
        }

        complete(&mut settings, second_role.as_deref(), has_units)?;
        let is_new_fleet = restored.is_some()
            || settings.seeds().is_empty()
                && settings.get("cloud").is_none()
                && settings.get("access").is_none();
        ensure!(
            restored.is_none() || settings.seeds().is_empty() && !open,
            "--join and --open cannot be used when you create a new fleet from a backup; to \
             restore into a running fleet, use `mtxfleet restore`"
        );

        let secrets = secrets(&mut settings, &dir, is_new_fleet)?;
        let is_restored = restored.is_some() || initial.as_ref().is_some_and(|it| it.is_restored);
        if is_new_fleet && !open && !is_restored {
            // Set the key in `agent.toml`, so that invited nodes get it before they receive the
            // fleet settings. Their MediaMTX then starts in strict mode.
            settings.set_default("cluster.starts_strict", true)?;
        }

        if let Some(Ok(settings)) = restored.as_ref().map(|backup| backup.settings.parse()) {
            super::client_addresses::warn_about_restored(&settings);
            if let Some(warning) = super::restore::storage_warning(&Default::default(), &settings) {
                eprintln!("{warning}");
            }
        }
        let first = match &restored {
            Some(backup) => Some(InitialSettings::restored(
                mtxfleet_config_reader::renamed::to_former(&backup.settings),
                backup.settings_version.as_deref(),
            )),
            None if initial.is_some() => initial,
            None => is_new_fleet
                .then(|| InitialSettings::new(&dir, &settings, open))
                .transpose()?,
        };
        ensure!(
            first.is_some() || !open,
            "--open only applies to a new fleet; to let clients of an existing fleet connect \
             without credentials, set access.open = true with `mtxfleet settings edit`"
        );

        let config = check(&settings, &dir, first.as_ref())?;
        for (key, file) in SECRETS {
            if settings.remove(key).is_some() {
                settings.set(&format!("{key}_file"), file)?;
            }
        }

        let own_settings = restored.and_then(|backup| backup.node?.own_settings);
        let mediamtx = render(config.clone(), own_settings.as_deref())?;
        let id = settings
            .text("node.id")
            .map(|id| format!(" {id}"))
            .unwrap_or_default();
        let node = format!("{} node{id}", config.node.role);
        let pages = if has_units {
            "/usr/share/doc/mtxfleet"
        } else {
            "docs/ref"
        };
        let text = format!(
            "# {node} of fleet {fleet}. Reference: {pages}/config.md. After a change, run: mtxfleet check-config \
             {file}\n{keys}",
            fleet = config.cluster.name,
            file = agent_toml.display(),
            keys = settings.write()?
        );

        // Write `agent.toml` last, because its presence marks the setup as complete.
        let mut files = secrets;
        if let Some(first) = &first {
            files.push(File {
                name: INITIAL_FILE,
                text: first.text.clone(),
                readers: Readers::Owner,
            });
        }
        if config.cluster.tls != ClusterTls::Off {
            let text = Identity::from_seed(&config.cluster.key.server_seed()).secret_pem();
            files.push(File {
                name: FLEET_PEM,
                text,
                readers: Readers::Group,
            });
        }

        files.extend(own_settings.map(|text| File {
            name: backup::OWN_SETTINGS,
            text,
            readers: Readers::Owner,
        }));
        files.push(File {
            name: MEDIAMTX_YML,
            text: mediamtx,
            readers: Readers::Group,
        });
        files.push(File {
            name: AGENT_TOML,
            text,
            readers: Readers::Owner,
        });
        Ok(Plan {
            dir,
            files,
            config,
            node,
            first,
            old_server,
        })
    }

    /// Collects the requested keys from the `--from` file, then overrides them with the flags. Also
    /// returns the backup, if the file is one.
    fn requested_keys(self) -> anyhow::Result<(InitKeys, Option<Backup>)> {
        let mut from = self.keys;
        let mut restored = None;
        if let Some(file) = &self.from {
            let text = input::text(file, mtxfleet_import::backup::MAX_BYTES)?;
            from = Some(match mtxfleet_import::backup::is_backup(&text) {
                true => backup::keys(restored.insert(Backup::parse(&text)?), self.role.as_deref())?,
                false => parse_input(file, &text)?,
            });
        }
        if Owner::for_file(&self.directory).is_some() && self.directory == Path::new(CONFIG_DIR) {
            config_dir::chown_secrets(
                &self.directory,
                SECRETS
                    .map(|(_, name)| name)
                    .into_iter()
                    .chain([INITIAL_FILE]),
            )?;
        }

        become_owner_of(&self.directory)?;
        let mut settings = match from {
            Some(given) => given,
            None if self.beside => second_node_keys(&self.directory)?,
            None => InitKeys::default(),
        };
        let flags = [("node.role", self.role), ("node.advertise", self.advertise)];
        for (key, value) in flags {
            if let Some(value) = value {
                settings.set(key, value)?;
            }
        }

        if !self.join.is_empty() {
            settings.set("gossip.seeds", self.join)?;
        }
        settings.extend(self.own)?;
        for text in &self.set {
            settings.set_text(text)?;
        }
        settings.complete_seeds();
        Ok((settings, restored))
    }
}

/// Renders `mediamtx.yml`. `own_settings` is the text of `mediamtx.own_settings`, if that file is
/// not written yet.
fn render(mut config: Config, own_settings: Option<&str>) -> anyhow::Result<String> {
    let has_recordings = config
        .mediamtx
        .recording_dir
        .as_deref()
        .filter(|directory| contains_recordings(directory));
    if let Some(directory) = has_recordings.filter(|_| config.node.role == Role::Ingestion)
        && config.recording.defaults.retention.is_none()
    {
        // This machine was a recorder, so the default of five minutes is unlikely to be wanted.
        eprintln!(
            "note: {directory} already contains recordings. They expire by recording.retention, \
             or never if the fleet does not set it.",
            directory = directory.display()
        );
        config.recording.defaults.retention = Some(mediamtx_config::Retention::Forever);
    }

    let mut _temporary = None;
    if let Some(text) = own_settings {
        let file = tempfile::NamedTempFile::new()?;
        std::fs::write(&file, text)?;
        config.mediamtx.rendered.own_settings = Some(file.path().to_owned());
        _temporary = Some(file);
    }
    render_mediamtx(config)
}

fn contains_recordings(directory: &Path) -> bool {
    std::fs::read_dir(directory)
        .into_iter()
        .flatten()
        .flatten()
        .any(|entry| match entry.file_type() {
            Ok(kind) if kind.is_dir() => contains_recordings(&entry.path()),
            _ => entry
                .path()
                .extension()
                .is_some_and(|extension| extension == "mp4"),
        })
}

/// Derives a second node's fleet, address, name and RTSP listener from the existing node in
/// `directory`.
fn second_node_keys(directory: &Path) -> anyhow::Result<InitKeys> {
    let (mut settings, config) = invite::invitation(&directory.join(AGENT_TOML)).context(
        "--second-node requires an existing node on this machine; create the first node by \
         running `mtxfleet init` without --second-node",
    )?;
    ensure!(
        !uses_instance_metadata(&settings),
        "--second-node is not supported on AWS, where each instance belongs to the Auto Scaling \
         group of a single role; launch another instance for this role"
    );

    settings.set("node.advertise", config.node.advertise)?;
    settings.set("node.id", config.node.id.as_str())?;
    if let Some(file) = config.registry.ca_file {
        settings.set("registry.authority", file.display().to_string())?;
    }
    if let Some(listen) = config.mediamtx.rendered.rtsp_listen {
        let listen = SocketAddr::new(
            listen.ip(),
            listen.port().saturating_add(SECOND_NODE_PORT_OFFSET),
        );
        settings.set("mediamtx.rtsp_listen", listen.to_string())?;
        settings.set("mediamtx.rtsp", local::local_address(listen).to_string())?;
    }

    Ok(settings)
}

/// Fills in defaults for unset keys. `second_role` is set when this is the second node on the
/// machine.
fn complete(
    settings: &mut InitKeys,
    second_role: Option<&str>,
    has_units: bool,
) -> anyhow::Result<()> {
    if settings.get("node.role").is_none() {
        bail!("the node has no role; pass --role ingestion or --role distribution");
    }
    if settings.text("node.role") == Some(Role::Distribution.as_str()) {
        // Only ingestion nodes pull cameras.
        settings.remove_section("cameras");
    }

    settings.set_default("cluster.name", "fleet")?;
    if settings.get("access").is_none() {
        settings.set_default("cluster.starts_closed", true)?;
    }

    let listen = match uses_instance_metadata(settings) && second_role.is_none() {
        true => settings
            .text("node.advertise")
            .map_or_else(host::wildcard_address, host::listen_at),
        false => identify(settings)?,
    };

    let shift = if second_role.is_some() {
        SECOND_NODE_PORT_OFFSET
    } else {
        0
    };
    for (key, port) in [
        ("gossip.listen", 7946),
        ("http.listen", 8780),
        ("balancer.haproxy.agent_check", 8790),
    ] {
        settings.set_default(key, SocketAddr::new(listen, port + shift).to_string())?;
    }

    let mut unit = "mediamtx".to_owned();
    let mut recordings = RECORDING_DIR.to_owned();
    if let Some(role) = second_role {
        let id = settings.text("node.id").unwrap_or_default().to_owned();
        settings.set("node.id", format!("{id}-{role}"))?;
        settings.set_default("node.state_dir", format!("/var/lib/mtxfleet/{role}"))?;
        for (key, value) in SECOND_NODE_ADDRESSES {
            settings.set_default(key, value)?;
        }
        unit = format!("mediamtx@{role}");
        recordings = format!("/var/lib/mediamtx/{role}/recordings");
    }

    // Let the agent manage this file, so that changes do not disconnect clients and pulled cameras
    // can be added in bulk.
    settings.set_default("mediamtx.file", MEDIAMTX_YML)?;
    if settings.text("node.role") == Some(Role::Ingestion.as_str()) {
        settings.set_default("mediamtx.recording_dir", recordings)?;
    }
    if has_units {
        let restart = vec!["touch".to_owned(), format!("/run/mtxfleet/{unit}.restart")];
        settings.set_default("mediamtx.restart_command", restart)?;
    }
    Ok(())
}

/// Returns true on AWS, where the agent reads its node name and address from the instance metadata
/// at each start. Values in the file would fit only one instance, and AWS may reassign that
/// instance's address.
fn uses_instance_metadata(settings: &InitKeys) -> bool {
    settings.text("cloud.driver") == Some("aws")
}

/// Fills in the node's address, name, instance and zone. Returns the IP address for its servers to
/// listen on.
fn identify(settings: &mut InitKeys) -> anyhow::Result<IpAddr> {
    if settings.get("node.advertise").is_none() {
        let address = host::address(&settings.seeds())?;
        settings.set("node.advertise", address.to_string())?;
    }

    // Validation reports a value that is not a string.
    let advertise = settings
        .text("node.advertise")
        .unwrap_or_default()
        .to_owned();
    settings.set_default("node.id", host::node_id(&advertise))?;

    for (key, value) in host::cloud_keys(Path::new(host::INSTANCE_DATA)) {
        settings.set_default(key, value)?;
    }
    Ok(host::listen_at(&advertise))
}

/// Returns the secret files to write. Each secret is taken from the input, reused from the
/// directory, or generated. A new fleet and the nodes that join it keep their tokens in the fleet
/// settings instead.
fn secrets(settings: &mut InitKeys, dir: &Path, is_new_fleet: bool) -> anyhow::Result<Vec<File>> {
    let mut files = Vec::new();
    for (key, name) in SECRETS {
        let file_key = format!("{key}_file");
        if settings.get(&file_key).is_some() {
            continue;
        }

        let requested = settings.lines(key);
        if let Some(existing) = config_dir::secret(dir, name)? {
            ensure!(
                requested.is_none_or(|requested| lines(&existing).starts_with(&lines(&requested))),
                "{file} already contains a different secret than the one that `mtxfleet init` \
                 was asked to write; if the file is left over from another fleet, delete it; to \
                 keep the file, omit that secret from the command's input",
                file = dir.join(name).display()
            );

            // Refer to the file, so that validation reads the secret as the agent will.
            settings.remove(key);
            settings.set(&file_key, name)?;
            files.push(File {
                name,
                text: existing,
                readers: Readers::Owner,
            });
            continue;
        }

        let secret = match requested {
            Some(requested) => requested,
            None if key != "cluster.key" && (is_new_fleet || !settings.seeds().is_empty()) => {
                continue;
            }
            None if !settings.seeds().is_empty() => bail!(
                "joining {seed_node} requires the cluster key; run `mtxfleet invite` on that \
                 node and pass the output to --from, or copy that node's cluster.key to \
                 {directory}",
                seed_node = settings.seeds()[0],
                directory = dir.display()
            ),
            None => random()?,
        };

        // During a rotation the secret has several values, one per line.
        match lines(&secret) {
            several if several.len() > 1 => settings.set(key, several)?,
            _ => settings.set(key, secret.as_str())?,
        }

        files.push(File {
            name,
            text: format!("{secret}\n"),
            readers: Readers::Owner,
        });
    }

    Ok(files)
}

fn lines(text: &str) -> Vec<&str> {
    text.lines().map(str::trim).collect()
}

pub(super) fn random() -> anyhow::Result<String> {
    let mut bytes = [0; 32];
    getrandom::fill(&mut bytes).context("cannot get random bytes from the operating system")?;
    Ok(bytes.iter().map(|byte| format!("{byte:02x}")).collect())
}

/// Validates the configuration. Errors name the key but no line number, because the file does not
/// exist yet.
fn check(
    settings: &InitKeys,
    dir: &Path,
    first: Option<&InitialSettings>,
) -> anyhow::Result<Config> {
    let file = dir.join(AGENT_TOML).display().to_string();
    let text = settings.write()?;
    let config = match first {
        Some(first) => Config::parse_with_settings(&text, &file, &first.text),
        None => Config::parse(&text, &file),
    };
    config.map_err(|errors| {
        let lines: Vec<String> = errors
            .errors()
            .iter()
            .map(|error| format!("{}: {}", error.key, error.problem))
            .collect();
        anyhow::anyhow!(
            "the configuration is invalid, so nothing was written:\n{}",
            lines.join("\n")
        )
    })
}

/// Parses the contents of the `--from` file. `file` is only used in error messages.
pub(super) fn parse_input(file: &Path, text: &str) -> anyhow::Result<InitKeys> {
    let (shown, hint) = if file == Path::new("-") {
        let hint = "; if you piped `mtxfleet invite` into this command, run the part before the `|` \
             alone to see whether SSH or sudo fails";
        ("standard input".to_owned(), hint)
    } else {
        (file.display().to_string(), "")
    };
    ensure!(!text.trim().is_empty(), "{shown} is empty{hint}");

    mtxfleet_config_reader::file::check_toml_size(text)
        .with_context(|| format!("cannot read {shown}"))?;
    InitKeys::parse(text).with_context(|| format!("{shown} is not valid TOML{hint}"))
}

impl Plan {
    /// Returns the command's output: the files written and the next steps.
    fn summary(&self, new: &[PathBuf], has_units: bool) -> String {
        let mut text = format!(
            "Created {node} in the fleet \"{fleet}\", with these files:",
            node = self.node,
            fleet = self.config.cluster.name
        );
        for file in &self.files {
            let path = self.dir.join(file.name);
            let how = if new.contains(&path) {
                ""
            } else {
                "  (already existed)"
            };
            let _ = write!(text, "\n  {}{how}", path.display());
        }

        let shown = |name| self.dir.join(name).display().to_string();
        let default = self.dir == Path::new("/etc/mtxfleet");
        let next = match self
            .dir
            .strip_prefix("/etc/mtxfleet")
            .ok()
            .and_then(Path::to_str)
        {
            Some("") if has_units => "systemctl enable --now mediamtx mtxfleet".to_owned(),
            Some(name) if has_units && !name.contains('/') => {
                format!("systemctl enable --now mediamtx@{name} mtxfleet@{name}")
            }
            // MediaMTX names recording files by its local time, so run it in UTC.
            _ => {
                format!(
                    "TZ=UTC mediamtx {} &\n  mtxfleet agent --config {} &",
                    shown(MEDIAMTX_YML),
                    shown(AGENT_TOML)
                )
            }
        };

        let _ = match &self.old_server {
            Some(old) => {
                let agent = local::local_address(self.config.http.listen);
                let flags = format!(
                    " --config {} --agent {agent} --token-file {}",
                    shown(AGENT_TOML),
                    shown("http.token")
                );

                // The packaged unit can only create directories below /var/lib/mediamtx.
                let directory = self.config.mediamtx.recording_dir.as_ref();
                let directory = directory.filter(|path| {
                    has_units && !path.exists() && !path.starts_with("/var/lib/mediamtx")
                });
                let create = directory.map(|path| {
                    format!(
                        "install -d -o mediamtx -g mediamtx -m 750 {} && ",
                        old_server::quote(path)
                    )
                });
                let start = create.unwrap_or_default() + &next;

                writeln!(
                    text,
                    "\n\n{}",
                    old.instructions(&start, if default { "" } else { &flags }, has_units)
                )
            }
            None => writeln!(text, "\n\nStart the node:\n  {next}"),
        };

        let _ = writeln!(
            text,
            "Then open the status page:\n  {}",
            self.config.http.advertise
        );
        text.extend(
            self.first
                .as_ref()
                .map(|first| first.instructions(&self.config)),
        );
        if !matches!(
            &self.config.cloud,
            Some(Cloud {
                driver: CloudDriver::Aws(_),
                ..
            })
        ) {
            let config = if default {
                String::new()
            } else {
                format!(" --config {}", shown(AGENT_TOML))
            };
            let address = &self.config.node.advertise;
            let invite = format!(
                "ssh root@{address} mtxfleet invite{config} | mtxfleet init --from - --role \
                 distribution"
            );
            let _ = writeln!(
                text,
                "\nTo add another machine to the fleet, run this command on that machine:\n  \
                 {invite}"
            );
            let _ = writeln!(
                text,
                "If a node already uses the new machine's host name, add --set node.id=NAME to \
                 that command."
            );
        }

        text
    }
}

#[cfg(test)]
mod tests;
