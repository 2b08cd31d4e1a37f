//! Starts the components that change the configuration at runtime: replication of the fleet settings, and reloads.

use std::convert::identity;
use std::sync::Arc;

use mtxfleet_auth::revocation::Revocations;
use mtxfleet_fleet_settings::History;
use mtxfleet_wire::{SettingsReport, Terms};
use tokio::sync::{mpsc, watch};

use super::settings::node_settings;
use super::wiring::Wiring;
use crate::command::logins::Logins;
use crate::command::reloading::{Reloading, machine_of, told};
use crate::config::{Cluster, Config, ConfigErrors, Inventory};
use crate::edge::access::Doorman;
use crate::edge::http::ReloadOrder;
use crate::edge::http::fleet_settings::{SettingsHandle, SettingsRequest};
use crate::edge::mediamtx::MediaMtx;
use crate::edge::settings::disk::{self, Saved};
use crate::edge::settings::{self, Check, SettingsKeeper};
use crate::edge::state_file::StateFile;
use crate::event_loop::edges::{Api, Fleet};
use crate::node::sizing::controls::SavedControls;

pub(super) struct Configuration {
    cluster: Cluster,
    file: StateFile<Saved>,
    saved: Saved,
    history: watch::Sender<Arc<History>>,
    own: watch::Sender<Vec<String>>,
    change: mpsc::Sender<SettingsRequest>,
    changes: mpsc::Receiver<SettingsRequest>,
    pub reload: mpsc::Sender<ReloadOrder>,
    reloads: mpsc::Receiver<ReloadOrder>,
}

impl Configuration {
    /// Loads the fleet settings that were last saved to disk.
    pub(super) fn open(wiring: &Wiring) -> anyhow::Result<Self> {
        let cluster = wiring.config.cluster.clone();
        let (file, saved) = wiring.file::<Saved>(disk::FILE)?;
        let saved = saved.and_then(|saved| saved.if_of(&cluster)).unwrap_or_default();
        wiring.fleets.send_replace(saved.text().map(Arc::from));
        let (history, own) = (watch::Sender::default(), watch::Sender::new(wiring.config.own.keys.clone()));
        let ((change, changes), (reload, reloads)) = (mpsc::channel(8), mpsc::channel(4));
        Ok(Self { cluster, file, saved, history, own, change, changes, reload, reloads })
    }

    pub(super) fn report(&self) -> SettingsReport {
        settings::report(&self.saved, &self.cluster)
    }

    pub(super) fn settings_handle(
        &self,
        mediamtx: &Arc<MediaMtx>,
        doorman: &Arc<Doorman>,
        revocations: Arc<Revocations>,
    ) -> SettingsHandle {
        SettingsHandle {
            history: self.history.subscribe(),
            changes: self.change.clone(),
            own: self.own.subscribe(),
            key: self.cluster.key,
            mediamtx: Arc::clone(mediamtx),
            doorman: Arc::clone(doorman),
            revocations,
        }
    }

    /// Starts settings replication and returns the arguments for [`Reloading::run`]. Call this after every component
    /// has registered its reload callbacks.
    pub(super) fn start(
        self,
        wiring: &mut Wiring,
        fleet: &Fleet,
        api: &Api,
        logins: Logins,
    ) -> (Reloading, mpsc::Receiver<ReloadOrder>) {
        let (config, facts, node) = (Arc::clone(&wiring.config), fleet.facts.clone(), wiring.tell(1, identity));
        let refused = watch::Sender::new(told(&config.node.id, &config.own.differing, &[]));
        wiring.find_in(refused.subscribe());
        wiring.finders.push(settings::finder(self.history.subscribe()));
        let keeper = SettingsKeeper {
            waits: self.report().waits,
            unwritten: wiring.unwritten.subscribe(),
            cluster: self.cluster,
            file: self.file,
            saved: self.saved,
            first: wiring.path.with_file_name(disk::FIRST),
            check: check(wiring),
            text: wiring.fleets.clone(),
            history: self.history,
            reloads: self.reload,
            node: node.clone(),
            snapshots: wiring.snapshot.subscribe(),
            client: api.forwarder.client.clone(),
            agent_login: api.forwarder.agent_login.clone(),
            refused: None,
        };
        tokio::spawn(keeper.run(self.changes));
        let reloading = Reloading {
            path: wiring.path.clone(),
            running: Config::clone(&config),
            followers: std::mem::take(&mut wiring.followers),
            logins,
            resolver: fleet.resolver.clone(),
            fleets: wiring.fleets.subscribe(),
            own: self.own,
            refused,
            settings: Box::new(move |config| {
                node_settings(config, facts.clone(), Terms::default(), SavedControls::default())
            }),
            node,
        };
        (reloading, self.reloads)
    }
}

fn check(wiring: &Wiring) -> Check {
    let (path, machine, key) = (wiring.path.clone(), machine_of(&wiring.config), wiring.config.cluster.key);
    Arc::new(move |text| {
        let read = Config::load_over(&path, machine.clone(), Some(text));
        let mut errors: Vec<String> = read.err().iter().flat_map(ConfigErrors::lines).collect();
        match Inventory::of_settings(text, &key) {
            Ok(inventory) => errors.extend(inventory.problems.lines()),
            Err(wrong) => errors.extend(wrong.lines()),
        }
        errors
    })
}
