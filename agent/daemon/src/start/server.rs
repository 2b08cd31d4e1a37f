//! Starts the components that manage this node's MediaMTX: polling its API, writing its
//! configuration file and pulling cameras.

use std::convert::identity;
use std::sync::Arc;

use mtxfleet_config::InventorySource;
use mtxfleet_mediamtx::{PathsByFile, Pulls, RemovedPaths, poll_server};
use mtxfleet_node::effect::DesiredPulls;
use mtxfleet_node::event::Event;
use mtxfleet_wire::Role;

use super::settings::certificate_files;
use super::wiring::Wiring;
use crate::adapter::new_cameras::NewCameras;
use crate::adapter::server_file::ServerFileWriter;
use crate::adapter::server_file::paths::for_camera;
use crate::adapter::server_file::placeholders::Placeholders;
use crate::adapter::server_upgrade::UpgradeWatcher;
use crate::adapter::system::MachineSampler;
use crate::adapter::{certificates, inventory, server_version};
use crate::event_loop::adapters::Server;
use crate::tokens;

impl Server {
    pub(super) fn start(wiring: &mut Wiring) -> anyhow::Result<Self> {
        let config = Arc::clone(&wiring.config);
        let key = config.cluster.key;
        let rendered = &config.mediamtx.rendered;
        let (mediamtx, warmer) = config
            .mediamtx
            .start(&config.node.id, &key.fleet_credentials())?;
        let (file, gone) = wiring.file("paths.json")?;
        let removed_paths =
            RemovedPaths::start(Arc::clone(&mediamtx), file, gone.unwrap_or_default());

        // Start the puller on every ingestion node, because the fleet settings may add cameras
        // later.
        let pulls_here = config.node.role == Role::Ingestion;
        let by_file = rendered
            .file
            .clone()
            .map(|file| PathsByFile::new(file, rendered.program.clone()));
        let (pulls, pull_events) = pulls_here
            .then(|| Pulls::start(Arc::clone(&mediamtx), by_file))
            .unzip();
        pull_events
            .into_iter()
            .for_each(|events| wiring.add_event_source(events, identity));

        if config.cameras.is_none() {
            pulls
                .iter()
                .for_each(|pulls| pulls.set_desired(DesiredPulls::default()));
        }

        // Write the certificate before the MediaMTX configuration that refers to it.
        let path = wiring.path.clone();
        wiring.apply(move |config| tokens::write_secret_files(&path, config));
        if let Some(file) = rendered.file.clone() {
            let unwritten = wiring.unwritten.clone();
            wiring.apply(move |_| _ = unwritten.send_replace(true));
            let configs = wiring.watch(|config| Arc::new(config.clone()));
            let orders = pulls.as_ref().map(Pulls::subscribe);
            let watcher = UpgradeWatcher {
                program: rendered.program.clone(),
                file: file.clone(),
                restart_command: config.mediamtx.restart_command.clone(),
                mediamtx: Arc::clone(&mediamtx),
                snapshots: wiring.snapshot.subscribe(),
            };

            let mut writer =
                ServerFileWriter::new(file, configs, Arc::clone(&mediamtx), orders, wiring.clock);
            writer.upgrade = (!watcher.restart_command.is_empty()).then(|| watcher.start());
            writer.disk = (pulls_here && config.mediamtx.recording_dir.is_some())
                .then(|| wiring.disk_state.subscribe());
            writer.placeholders = Some(Placeholders::new(wiring.snapshot.subscribe()));
            tokio::spawn(writer.run(wiring.unwritten.clone()));
        }

        // Reload hooks run in order, and `NewCameras` needs the file's writer to be notified first.
        let inventory = match config.cameras.as_ref().map(|cameras| &cameras.inventory) {
            Some(InventorySource::File(file)) => Some(inventory::watch_file(file.clone(), key)),
            Some(InventorySource::Redis) => None,
            Some(InventorySource::Fleet) | None => pulls_here.then(|| {
                let config = Arc::clone(&config);
                let policy = wiring.watch(|config| config.recording.clone());
                let new_cameras = NewCameras::new(policy, Arc::clone(&mediamtx));
                inventory::watch_settings(
                    wiring.fleet_settings.subscribe(),
                    key,
                    new_cameras,
                    move |fields| for_camera(fields, &config),
                )
            }),
        };
        inventory
            .into_iter()
            .for_each(|updates| wiring.add_event_source(updates, Event::Inventory));

        let passwords = config
            .cameras
            .as_ref()
            .map(|cameras| cameras.password_dir.clone());
        let inventory =
            inventory::InventoryReader::for_registry(passwords.unwrap_or_default(), key);

        wiring.add_problem_source(certificates::watch(
            config.node.id.clone(),
            certificate_files(&config),
        ));

        let is_orchestrator = wiring.watch(|config| config.orchestrator.enabled);
        let samples = wiring.event_sender(1, Event::Server);
        let interval = config.mediamtx.sample_every;
        let needs_quick_polls = move || pulls_here || *is_orchestrator.borrow();
        let pace = wiring.pace.subscribe();
        tokio::spawn(poll_server(
            Arc::clone(&mediamtx),
            wiring.clock,
            interval,
            needs_quick_polls,
            pace,
            samples,
        ));

        wiring.add_problem_source(server_version::watch(
            rendered.program.clone(),
            wiring.snapshot.subscribe(),
        ));

        let mut machine = MachineSampler::new(config.mediamtx.recording_dir.clone());
        if config.container.supervisor != mtxfleet_node::problems::Supervisor::Systemd {
            let relay_usage = config
                .node
                .state_dir
                .join(crate::adapter::relay_process::USAGE_FILE);
            machine =
                machine.in_container(config.container.mediamtx_usage_file.clone(), relay_usage);
        }

        let restart_command = config.mediamtx.restart_command.clone();
        let checked = wiring.event_sender(8, Event::Checked);
        Ok(Self {
            mediamtx,
            warmer,
            removed_paths,
            pulls,
            inventory,
            machine,
            restart_command,
            checked,
        })
    }
}
