//! Starts the components that change the configuration at runtime: replication of the fleet
//! settings, and reloads.

use std::convert::identity;
use std::sync::Arc;

use mtxfleet_api::ReloadRequest;
use mtxfleet_api::fleet_settings::{SettingsHandle, SettingsRequest};
use mtxfleet_auth::Authenticator;
use mtxfleet_auth::revocation::Revocations;
use mtxfleet_cloud::kubernetes::StoredSecret;
use mtxfleet_config::saved::disk::Saved;
use mtxfleet_config::saved::{disk, missing};
use mtxfleet_config::{Cluster, Config, Inventory};
use mtxfleet_fleet_settings::History;
use mtxfleet_mediamtx::MediaMtx;
use mtxfleet_node::saved::SavedControls;
use mtxfleet_replication::copies::Found;
use mtxfleet_replication::copies::{Copier, Store};
use mtxfleet_replication::declared_file::DeclaredFile;
use mtxfleet_replication::secret_store::SecretStore;
use mtxfleet_replication::{Check, SettingsReplicator, secret_store};
use mtxfleet_state_dir::state_file::StateFile;
use mtxfleet_wire::{Role, SettingsReport, Terms};
use tokio::sync::{mpsc, watch};

use super::settings::node_settings;
use super::wiring::Wiring;
use crate::auth::AuthService;
use crate::event_loop::adapters::{Api, Fleet};
use crate::reloader::{Reloader, config_problems, machine_of};

pub(super) struct Configuration {
    cluster: Cluster,
    file: StateFile<Saved>,
    saved: Saved,
    declared: Option<DeclaredFile>,
    secret: Option<StoredSecret>,
    history: watch::Sender<Arc<History>>,
    own: watch::Sender<Vec<String>>,
    change: mpsc::Sender<SettingsRequest>,
    changes: mpsc::Receiver<SettingsRequest>,
    /// Takes versions of the settings that did not arrive through gossip.
    pub found: mpsc::Sender<Found>,
    copies: mpsc::Receiver<Found>,
    pub reload: mpsc::Sender<ReloadRequest>,
    reloads: mpsc::Receiver<ReloadRequest>,
}

impl Configuration {
    /// Loads the fleet settings that were last saved to disk.
    pub(super) fn open(wiring: &Wiring) -> anyhow::Result<Self> {
        let cluster = wiring.config.cluster.clone();
        let (file, saved) = wiring.file::<Saved>(disk::FILE)?;
        let saved = saved
            .and_then(|saved| saved.for_cluster(&cluster))
            .unwrap_or_default();
        let declared = wiring
            .config
            .declared_file
            .clone()
            .map(DeclaredFile::open)
            .transpose()?;
        let current = declared
            .as_ref()
            .map(|file| Arc::clone(&file.subscribe().borrow()))
            .unwrap_or_default();

        wiring
            .fleet_settings
            .send_replace(mtxfleet_replication::effective_text(
                &saved, &cluster, &current,
            ));
        let secret = wiring
            .config
            .kubernetes
            .as_ref()
            .and_then(|it| {
                Some(StoredSecret::new(
                    it,
                    it.settings_secret.as_ref()?,
                    secret_store::KEY,
                ))
            })
            .transpose()?;

        let history = watch::Sender::default();
        let own = watch::Sender::new(wiring.config.own.keys.clone());
        let (change, changes) = mpsc::channel(8);
        let (found, copies) = mpsc::channel(1);
        let (reload, reloads) = mpsc::channel(4);
        Ok(Self {
            cluster,
            file,
            saved,
            declared,
            secret,
            history,
            own,
            found,
            copies,
            change,
            changes,
            reload,
            reloads,
        })
    }

    pub(super) fn report(&self) -> SettingsReport {
        mtxfleet_replication::report(&self.saved, &self.cluster)
    }

    pub(super) fn settings_handle(
        &self,
        mediamtx: &Arc<MediaMtx>,
        authenticator: &Arc<Authenticator>,
        revocations: Arc<Revocations>,
    ) -> SettingsHandle {
        SettingsHandle {
            history: self.history.subscribe(),
            changes: self.change.clone(),
            own: self.own.subscribe(),
            overlay: self.declared.clone().map(|file| Arc::new(file) as _),
            key: self.cluster.key,
            mediamtx: Arc::clone(mediamtx),
            authenticator: Arc::clone(authenticator),
            revocations,
        }
    }

    /// Starts settings replication and returns the arguments for [`Reloader::run`]. Call this after
    /// every component has registered its reload callbacks.
    pub(super) fn start(
        self,
        wiring: &mut Wiring,
        fleet: &Fleet,
        api: &Api,
        auth: AuthService,
    ) -> (Reloader, mpsc::Receiver<ReloadRequest>) {
        let config = Arc::clone(&wiring.config);
        let facts = fleet.facts.clone();
        let node = wiring.event_sender(1, identity);
        let refused =
            watch::Sender::new(config_problems(&config.node.id, &config.own.differing, &[]));
        wiring.add_problem_source(refused.subscribe());
        let unsaved = watch::Sender::default();
        wiring.add_problem_source(unsaved.subscribe());
        wiring
            .finders
            .push(mtxfleet_replication::finder(self.history.subscribe()));

        let declared = self
            .declared
            .as_ref()
            .map_or_else(|| watch::channel(Arc::default()).1, DeclaredFile::subscribe);
        if let Some(file) = self.declared.clone() {
            let problems = watch::Sender::default();
            wiring.add_problem_source(problems.subscribe());
            tokio::spawn(file.watch(
                config.node.id.clone(),
                check(wiring),
                self.history.subscribe(),
                problems,
            ));
        }

        let (restored_sender, restored) = mpsc::channel(1);
        let marker = wiring.path.with_file_name(missing::MARKER);
        let mut missing = mtxfleet_replication::loss::finder(
            self.history.subscribe(),
            wiring.snapshot.subscribe(),
            &marker,
        );
        if let Some(secret) = self.secret.clone() {
            let node = config.node.id.clone();
            let history = self.history.subscribe();
            let problems = watch::Sender::default();
            wiring.add_problem_source(problems.subscribe());
            missing = secret_store::explain_missing(missing, problems.subscribe());
            tokio::spawn(
                SecretStore {
                    secret,
                    node,
                    history,
                    restored: restored_sender,
                    problems,
                }
                .run(),
            );
        }

        wiring.finders.push(missing);
        let scratch = (config.node.role == Role::Ingestion).then(|| config.node.state_dir.clone());
        let redis = fleet
            .registry
            .as_ref()
            .map(|registry| Store::Redis(registry.settings_copy()));
        let waits = self.report().waits;
        let copies = self.copies;
        for store in redis.into_iter().chain(
            api.archive
                .clone()
                .map(|archive| Store::Archive { archive, scratch }),
        ) {
            let node = config.node.id.clone();
            let keys = self.cluster.accepted_keys().copied().collect();
            let copier = Copier {
                node,
                store,
                keys,
                history: self.history.subscribe(),
                found: self.found.clone(),
            };
            wiring.add_problem_source(copier.start());
        }

        let keeper = SettingsReplicator {
            pace: Default::default(),
            merger: Default::default(),
            is_previewing: false,
            declared,
            restored,
            waits,
            unwritten: wiring.unwritten.subscribe(),
            unsaved,
            cluster: self.cluster,
            file: self.file,
            saved: self.saved,
            initial_file: wiring.path.with_file_name(disk::INITIAL_FILE),
            check: check(wiring),
            text: wiring.fleet_settings.clone(),
            history: self.history,
            reloads: self.reload,
            node: node.clone(),
            snapshots: wiring.snapshot.subscribe(),
            client: api.forwarder.client.clone(),
            agent_credentials: api.forwarder.agent_credentials.clone(),
            refused: None,
        };

        tokio::spawn(keeper.run(self.changes, copies));
        let reloading = Reloader {
            path: wiring.path.clone(),
            running: Config::clone(&config),
            reload_hooks: std::mem::take(&mut wiring.reload_hooks),
            auth,
            resolver: fleet.resolver.clone(),
            fleet_settings: wiring.fleet_settings.subscribe(),
            own: self.own,
            refused,
            settings: Box::new(move |config| {
                node_settings(
                    config,
                    facts.clone(),
                    Terms::default(),
                    SavedControls::default(),
                )
            }),
            node,
        };

        (reloading, self.reloads)
    }
}

fn check(wiring: &Wiring) -> Check {
    let path = wiring.path.clone();
    let machine = machine_of(&wiring.config);
    let key = wiring.config.cluster.key;
    Arc::new(move |text| {
        let read = Config::load_with_settings(&path, machine.clone(), Some(text));
        let mut errors: Vec<String> = match read {
            Err(errors) => errors.lines().collect(),
            // Earlier releases stored such expressions, so they must not keep the settings from loading.
            Ok(config) => {
                let users = config.access.iter().flat_map(|access| &access.users);
                let streams = users.flat_map(|user| &user.permissions).map(|it| &it.path);
                let names = streams.chain(config.applications.paths.paths.keys());
                names
                    .filter_map(|name| mtxfleet_paths::pattern::check(name).err())
                    .collect()
            }
        };
        match Inventory::from_settings(text, &key) {
            Ok(inventory) => errors.extend(inventory.problems.lines()),
            Err(wrong) => errors.extend(wrong.lines()),
        }
        errors
    })
}
