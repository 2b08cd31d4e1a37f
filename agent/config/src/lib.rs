//! Loads and validates the agent's configuration, which is one TOML file merged with the fleet
//! settings.
//!
//! Each component reads its own section and describes its keys there. `docs/ref/config.md` is
//! generated from those descriptions.
//!
//! Parsing does not stop at the first error. [`section::Section`] records each error with its line
//! and a suggested fix, and any key that no component read is reported as unknown.

use std::path::{Path, PathBuf};

use mediamtx_config::{Action, RecordingPolicy};
use mtxfleet_agent_check::settings::{self as balancer, Balancer};
use mtxfleet_api::settings::{self as http, HttpSection};
use mtxfleet_archive::settings as archive;
use mtxfleet_auth::settings as access;
use mtxfleet_cloud::kubernetes::{self, KubernetesSettings};
use mtxfleet_cloud::settings as cloud;
use mtxfleet_config_reader::file::read_toml;
use mtxfleet_config_reader::section::{self, Reader, Section};
use mtxfleet_gossip::settings::{self as gossip, GossipSection};
use mtxfleet_leader::engine::{Metric, MetricRule};
use mtxfleet_leader::{distribution_orchestrator, ingestion_orchestrator};
use mtxfleet_mediamtx::settings::{self as mediamtx, MediaMtxSection};
use mtxfleet_registry::settings::{self as registry, RegistrySection};
use mtxfleet_resolver::settings::{self as resolver, Distribution, ResolverSection};
use mtxfleet_wire::Role;

use crate::saved::declared::Declared;
use crate::saved::{closed, disk, missing};
use crate::webhook::WebhookSettings;

pub mod applications;
mod cameras;
mod cluster;
mod container;
mod drain;
pub mod edit;
mod families;
pub mod live;
mod log;
mod orchestrator;
pub mod overlay;
pub mod policy;
pub mod saved;
pub mod url_secrets;
pub mod webhook;

pub use access::Access;
use archive::Archive;
pub use cameras::{Cameras, InventorySource};
pub use cloud::{Cloud, CloudDriver, Machine};
pub use cluster::{Cluster, ClusterTls, NodeSection};
pub use log::{Log, LogFormat};
pub use mtxfleet_auth::password;
pub use mtxfleet_config_reader::{ClusterKey, ConfigErrors, Secret, Values, units};
pub use mtxfleet_node::inventory::{CameraFields, Inventory, MAX_INVENTORY_BYTES};
pub use orchestrator::{OrchestratorSection, Policies};
pub use overlay::{FLEET_KEYS, LocalOverrides};

/// The complete, validated configuration of an agent.
#[derive(Debug, Clone)]
pub struct Config {
    pub node: NodeSection,
    pub cluster: Cluster,
    pub container: container::Container,
    /// The `[kubernetes]` section.
    pub kubernetes: Option<KubernetesSettings>,
    /// The path in `settings.file`. That file declares fleet settings that override the replicated
    /// ones.
    pub declared_file: Option<PathBuf>,
    /// The `[access]` section. Without it, anyone who can reach the ports may publish and watch.
    pub access: Option<Access>,
    pub mediamtx: MediaMtxSection,
    pub gossip: GossipSection,
    pub registry: RegistrySection,
    pub http: HttpSection,
    pub resolver: ResolverSection,
    pub distribution: Distribution,
    pub balancer: Balancer,
    /// The `[drain]` section, plus `expected_pollers` and `quiet` from `[balancer.haproxy]`.
    pub drain: mtxfleet_drain::DrainSettings,
    /// True if `drain.on_complete` is `"exit"`, which makes the agent exit after a drain.
    pub exit_when_drained: bool,
    /// The `[cloud]` section. Without it, the fleet neither launches nor terminates instances.
    pub cloud: Option<Cloud>,
    /// The `[archive]` section. Without it, recordings exist only on the node's disk until MediaMTX
    /// deletes them.
    pub archive: Option<Archive>,
    pub recording: RecordingPolicy,
    pub storage: mediamtx::recording::Storage,
    pub orchestrator: OrchestratorSection,
    /// The scaling policies from `[ingestion]` and `[distribution]`, with `orchestrator.dry_run`
    /// applied.
    pub policies: Policies,
    pub applications: applications::Applications,
    /// The `[cameras]` section. Without it, the fleet pulls no cameras.
    pub cameras: Option<Cameras>,
    pub webhooks: Vec<WebhookSettings>,
    pub log: Log,
    /// The fleet-wide keys that the node's own file overrides.
    pub own: LocalOverrides,
    /// The raw value of every key, which a reload compares to find changes.
    pub values: Values,
}

impl Config {
    /// Whether this is an ingestion node on which `mediamtx.hls` and `mediamtx.webrtc` take effect.
    /// In a cloud, one template gives them to both roles, although they are meant for viewers.
    pub fn is_ingestion_for_browsers(&self) -> bool {
        self.node.role == Role::Ingestion && self.cloud.is_none()
    }

    /// Returns warnings about settings that are valid but probably unintended.
    pub fn warnings(&self) -> impl Iterator<Item = String> {
        let instance = (self.cloud.is_some() && self.node.instance.is_none()).then_some(
            "[cloud] is configured, but neither node.instance nor MTXFLEET_INSTANCE is set. \
             Without an instance ID, mtxfleet cannot terminate this machine after a drain or \
             replace it after a failure.",
        );
        let HttpSection {
            tokens,
            worker_tokens,
            ..
        } = &self.http;
        let have_own = worker_tokens.iter().any(|token| !tokens.contains(token));
        let worker_token = (!tokens.is_empty() && !have_own).then_some(
            "AI workers have no token of their own, so they must use http.token, which also \
             allows them to drain nodes. Set http.worker_token.",
        );
        let fixed = [instance, worker_token, self.open_access_warning()]
            .into_iter()
            .flatten()
            .map(str::to_owned);
        fixed.chain(self.mixed_families(None))
    }

    /// Returns a warning if clients can publish without authentication.
    pub fn open_access_warning(&self) -> Option<&'static str> {
        match &self.access {
            None => Some(
                "authentication is off: anyone who can reach MediaMTX's ports can watch, \
                 publish or impersonate a camera. Add users to [access].",
            ),
            Some(access) if access.allows_anonymous(Action::Publish) => Some(
                "anyone who can reach MediaMTX's ports can publish or impersonate a camera, \
                 because an [[access.user]] with publish permission has neither a name nor \
                 limited networks. Give that user a name and password, or restrict its networks.",
            ),
            Some(_) => None,
        }
    }

    /// Loads and validates the configuration file at `path`, merged with the saved fleet settings.
    ///
    /// # Errors
    ///
    /// Fails if the file cannot be read, or with every error that it contains.
    pub fn load(path: &Path) -> Result<Self, ConfigErrors> {
        Self::load_with_machine(path, None)
    }

    /// Like [`Config::load`], but takes defaults from the instance metadata in `machine`. If the
    /// newest saved fleet settings conflict with the file, falls back to older versions.
    ///
    /// # Errors
    /// Fails in the same cases as [`Config::load`].
    pub fn load_with_machine(path: &Path, machine: Option<Machine>) -> Result<Self, ConfigErrors> {
        let file = path.display().to_string();
        let text = read_file(path)?;
        let fleet_settings = with_declared(saved_fleet_settings(&text, path), &text, path)?;
        let Some((newest, older)) = fleet_settings.split_first() else {
            return read(&text, &file, machine, SavedSettings::unknown(&text, path));
        };

        read(&text, &file, machine.clone(), SavedSettings::Known(newest)).or_else(|errors| {
            // Falling back to an older version must not bring back removed users, or turn off
            // authentication that a newer version requires.
            let with_newest_users = older
                .iter()
                .filter_map(|older| closed::with_access_of(newest, older));
            let as_they_were = older.iter().filter_map(|older| {
                match closed::is_closed(newest) && !closed::is_closed(older) {
                    true => closed::with_access_of(closed::NO_USERS, older),
                    false => Some(older.clone()),
                }
            });
            let mut candidates = with_newest_users.chain(as_they_were);

            candidates
                .find_map(|older| {
                    read(&text, &file, machine.clone(), SavedSettings::Known(&older)).ok()
                })
                .ok_or(errors)
        })
    }

    /// Loads the file on top of the given fleet settings. `None` means that the fleet settings are
    /// not known yet.
    ///
    /// # Errors
    /// Fails like [`Config::load`], and also on errors in `fleet_settings`.
    pub fn load_with_settings(
        path: &Path,
        machine: Option<Machine>,
        fleet_settings: Option<&str>,
    ) -> Result<Self, ConfigErrors> {
        let text = read_file(path)?;
        read(
            &text,
            &path.display().to_string(),
            machine,
            fleet_settings
                .map_or_else(|| SavedSettings::unknown(&text, path), SavedSettings::Known),
        )
    }

    /// Returns the orchestrator that this node would run if elected, or `None` if orchestration is
    /// disabled.
    pub fn orchestrator(&self) -> Option<mtxfleet_leader::Orchestrator> {
        self.orchestrator
            .enabled
            .then(|| self.policies.orchestrator(self.node.role))
    }

    /// Parses a configuration. `file_name` appears in errors, and relative paths such as `key_file`
    /// are resolved against its directory.
    ///
    /// # Errors
    /// Fails with every error in the text.
    pub fn parse(text: &str, file_name: &str) -> Result<Self, ConfigErrors> {
        read(text, file_name, None, SavedSettings::Unknown)
    }

    /// Like [`Config::parse`], but on top of the given fleet settings.
    ///
    /// # Errors
    /// Fails with every error in either text.
    pub fn parse_with_settings(
        text: &str,
        file_name: &str,
        fleet_settings: &str,
    ) -> Result<Self, ConfigErrors> {
        read(text, file_name, None, SavedSettings::Known(fleet_settings))
    }
}
/// What a node knows of the fleet settings.
#[derive(Clone, Copy)]
enum SavedSettings<'a> {
    Known(&'a str),
    Unknown,
    /// The node had settings that may have required authentication, but it cannot read them.
    Lost,
}

impl SavedSettings<'_> {
    /// Returns the state of a node that has no usable fleet settings: `Lost` if it may have had
    /// settings that required authentication, and otherwise `Unknown`.
    ///
    /// `text` is the content of the node's configuration file at `path`.
    fn unknown(text: &str, path: &Path) -> Self {
        let is_lost = with_state_dir(text, path, |state_dir, folder, _| {
            disk::may_have_been_closed(state_dir, folder)
        });
        if is_lost { Self::Lost } else { Self::Unknown }
    }
}

fn read_file(path: &Path) -> Result<String, ConfigErrors> {
    let unreadable = |error| {
        ConfigErrors::one(
            &path.display().to_string(),
            format!("cannot be read: {error}"),
        )
    };
    read_toml(path).map_err(unreadable)
}

/// Lays the settings in `settings.file` over each saved version. Without saved versions, they apply
/// alone.
fn with_declared(
    mut versions: Vec<String>,
    text: &str,
    path: &Path,
) -> Result<Vec<String>, ConfigErrors> {
    let (document, _) = toml::de::DeTable::parse_recoverable(text);
    let reader = Reader::new(text, path.parent().unwrap_or(Path::new("")).to_owned());
    let root = reader.root(document.get_ref());
    let Some(file) = container::declared_file(&root.table("settings")) else {
        return Ok(versions);
    };

    let invalid = |error| {
        ConfigErrors::one(
            &path.display().to_string(),
            format!("settings.file: {error}"),
        )
    };
    let declared = Declared::load(&file).map_err(invalid)?;
    if versions.is_empty() {
        versions.push(String::new());
    }

    Ok(versions
        .iter()
        .map(|version| declared.apply(version))
        .collect())
}

/// Returns the versions of the fleet settings that this file's agent has saved, newest first.
fn saved_fleet_settings(text: &str, path: &Path) -> Vec<String> {
    with_state_dir(text, path, disk::texts)
}
/// Calls `inspect` with the state directory, the directory of the file and the cluster, if the file
/// names them correctly.
fn with_state_dir<T: Default>(
    text: &str,
    path: &Path,
    inspect: impl FnOnce(&Path, &Path, &Cluster) -> T,
) -> T {
    let (document, _) = toml::de::DeTable::parse_recoverable(text);
    let dir = path.parent().unwrap_or(Path::new(""));
    let reader = Reader::new(text, dir.to_owned());
    let root = reader.root(document.get_ref());
    let node = root.table("node");
    let state_dir = cluster::state_dir(&node);
    let cluster = cluster::cluster(&root.table("cluster")).filter(|_| node.is_valid());
    cluster
        .map(|cluster| inspect(&state_dir, dir, &cluster))
        .unwrap_or_default()
}

/// Reads only `[http]`, from a file that may have errors elsewhere. Returns `None` if that section
/// is invalid too.
pub fn load_http_section(path: &Path) -> Option<HttpSection> {
    let text = read_toml(path).ok()?;
    let padded = overlay::pad_after(
        &text,
        saved_fleet_settings(&text, path)
            .first()
            .map_or("", String::as_str),
    );
    let (mut document, _) = toml::de::DeTable::parse_recoverable(&text);
    let (fleet_settings, _) = toml::de::DeTable::parse_recoverable(&padded);
    let reader = Reader::new(&text, path.parent()?.to_owned()).with_fleet_settings(&padded);
    overlay::merge(document.get_mut(), fleet_settings.into_inner(), &reader);
    let root = reader.root(document.get_ref());

    http::http(&root.table("http"), None)
}

fn read(
    text: &str,
    file_name: &str,
    machine: Option<Machine>,
    fleet_settings: SavedSettings<'_>,
) -> Result<Config, ConfigErrors> {
    let dir = Path::new(file_name)
        .parent()
        .map(PathBuf::from)
        .unwrap_or_default();
    let padded = match fleet_settings {
        SavedSettings::Known(known) => overlay::pad_after(text, known),
        // Without fleet settings, use the API tokens that were saved in files. The operator needs a
        // token to restore a backup.
        SavedSettings::Unknown | SavedSettings::Lost => {
            overlay::pad_after(text, &missing::with_saved_tokens(String::new(), &dir))
        }
    };

    let (mut document, syntax) = toml::de::DeTable::parse_recoverable(text);
    let (fleet_document, fleet_syntax) = toml::de::DeTable::parse_recoverable(&padded);
    let reader = Reader::new(text, dir).with_fleet_settings(&padded);
    for error in syntax.iter().chain(&fleet_syntax) {
        reader.syntax(error);
    }

    let cameras = fleet_document
        .get_ref()
        .get("camera")
        .map(|cameras| section::plain(cameras.get_ref()));
    let own = overlay::merge(document.get_mut(), fleet_document.into_inner(), &reader);
    let machine =
        cloud::is_aws(document.get_ref()).then(|| machine.unwrap_or_else(Machine::placeholder));
    let config = sections(
        &reader.root(document.get_ref()),
        machine.as_ref(),
        fleet_settings,
        cameras.as_deref(),
    );
    let config = config.map(|config| Config {
        values: reader.values(),
        own,
        ..config
    });
    let mut errors = reader.finish();

    if !syntax.is_empty() || !fleet_syntax.is_empty() {
        // A key that seems to be missing may be on a line with a syntax error.
        errors.retain(|error| !error.missing);
    }

    match config {
        Some(config) if errors.is_empty() => Ok(config),
        _ => Err(ConfigErrors::new(file_name, errors)),
    }
}

fn sections(
    root: &Section<'_>,
    machine: Option<&Machine>,
    fleet_settings: SavedSettings<'_>,
    fleet_cameras: Option<&str>,
) -> Option<Config> {
    root.note("camera", fleet_cameras.unwrap_or_default());
    let node_table = root.table("node");
    let node = cluster::node(&node_table, machine);
    let mut cluster = cluster::cluster(&root.table("cluster"));
    let fleet_text = match fleet_settings {
        SavedSettings::Known(text) => text,
        _ => "",
    };
    let applications = applications::applications(root, fleet_text);
    let access = access::access(
        &root.table("access"),
        cluster.as_ref().is_some_and(|cluster| cluster.strict) && !applications.plain_http_auth,
    );
    let external_networks = mtxfleet_auth::ExternalNetworks::read(&root.table("external_networks"));
    // A reload must notice the difference between an empty list and a missing key.
    root.note("external_networks", &format!("{external_networks:?}"));
    let access = access.map(|access| Access {
        external_networks,
        ..access
    });
    let mediamtx_table = root.table("mediamtx");
    let mut mediamtx = mediamtx::mediamtx(&mediamtx_table);
    if let Some(webrtc) = mediamtx
        .rendered
        .webrtc
        .as_mut()
        .filter(|webrtc| webrtc.additional_hosts.is_empty())
    {
        webrtc
            .additional_hosts
            .extend(machine.and_then(|machine| machine.public.clone()));
    }

    let advertise = node.as_ref().map(|node| node.advertise.as_str());
    let gossip = gossip::gossip(&root.table("gossip"), advertise);
    let registry_table = root.table("registry");
    let registry = registry::registry(&registry_table);
    let http = http::http(&root.table("http"), advertise);
    let resolver = resolver::resolver(&root.table("resolver"));
    let balancer = balancer::balancer(&root.table("balancer"), advertise);
    let drain = drain::drain(&root.table("drain"));
    let kubernetes = kubernetes::kubernetes(&root.table("kubernetes"));
    let cloud = cloud::cloud(&root.table("cloud"), machine, kubernetes.as_ref());
    let container = container::container(&node_table, kubernetes.as_ref());
    let declared_file = container::declared_file(&root.table("settings"));
    let role = node.as_ref().map(|node| node.role);
    let has_recordings = role != Some(Role::Ingestion) || mediamtx_table.has("recording_dir");
    let archive = archive::archive(
        &root.table("archive"),
        machine.is_some() || kubernetes.is_some(),
        has_recordings,
    );
    let recording = mediamtx::recording::recording(&root.table("recording"));
    let storage = mediamtx::recording::storage(&root.table("storage"));

    if cloud.is_some() {
        registry::lease_outlasts_calls(&registry_table, &registry);
    }
    let has_registry = registry_table.has("url");
    let orchestrator =
        orchestrator::orchestrator(&root.table("orchestrator"), cloud.is_some(), has_registry);
    let minimum = |role| cluster.as_ref().map(|cluster| cluster.minimum(role));
    let policy = |section: &Section<'_>, role, defaults| {
        crate::policy::policy(section, role, defaults, minimum(role))
    };
    let mut ingestion = policy(
        &root.table("ingestion"),
        Role::Ingestion,
        ingestion_orchestrator::policy(),
    );
    // Balancers read RTSP viewers' streams from the owner. This limit has no key in `[ingestion]`,
    // because agents of earlier releases would reject it.
    ingestion.metrics.push(MetricRule {
        metric: Metric::Outbound,
        per_node: mediamtx.capacity.0.max(1) as f64,
    });
    let distribution_table = root.table("distribution");
    let source = resolver::distribution(&distribution_table);
    let distribution = policy(
        &distribution_table,
        Role::Distribution,
        distribution_orchestrator::policy(),
    );
    let camera_section = root.table("cameras");
    let cameras = cameras::cameras(
        &camera_section,
        role,
        has_registry,
        fleet_cameras.is_some() || applications.paths.pulled().next().is_some(),
    );
    let release_delay = cameras::release_delay(&camera_section);
    let webhooks = root
        .tables("webhook")
        .iter()
        .filter_map(webhook::webhook)
        .collect();
    let log = log::log(&root.table("log"));

    if let (Some(cluster), None, SavedSettings::Lost) = (&mut cluster, &access, fleet_settings) {
        cluster.starts_closed = true;
    }
    let has_fleet_settings = matches!(fleet_settings, SavedSettings::Known(_));
    let denies_all = access.is_none()
        && !has_fleet_settings
        && cluster
            .as_ref()
            .is_some_and(|cluster| cluster.starts_closed);
    if denies_all {
        // Record a pseudo-value while the node refuses all clients. If the fleet settings then
        // arrive without an `[access]` section, no real key changes. The pseudo-value disappears,
        // so the reload still detects a change and admits clients.
        root.note("access", "closed");
    }

    let mut policies = Policies {
        ingestion,
        distribution,
    };
    policies.set_dry_run(orchestrator.dry_run);
    Some(Config {
        node: node?,
        cluster: cluster?,
        container,
        kubernetes,
        declared_file,
        access: access.or_else(|| denies_all.then(Access::deny_all)),
        mediamtx,
        gossip,
        registry,
        http: http?,
        resolver,
        distribution: source,
        drain: mtxfleet_drain::DrainSettings {
            expected_pollers: balancer.expected_pollers.clone(),
            quiet: balancer.quiet,
            release_after: release_delay.unwrap_or(drain.settings.release_after),
            release_held_after: release_delay.unwrap_or(drain.settings.release_held_after),
            ..drain.settings
        },
        exit_when_drained: drain.exit_when_drained,
        balancer,
        cloud,
        archive,
        recording,
        storage,
        orchestrator,
        policies,
        applications,
        cameras,
        webhooks,
        log,
        own: LocalOverrides::default(),
        values: Values::default(),
    })
}

/// Returns the description of every key in `agent.toml`.
pub fn reference() -> mtxfleet_config_reader::reference::Reference {
    section::reference(|root| _ = sections(root, None, SavedSettings::Unknown, None))
}

#[cfg(test)]
mod tests;
