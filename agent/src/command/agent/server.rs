//! Starts the components that manage this node's MediaMTX: polling its API, writing its configuration file and pulling
//! cameras.

use std::convert::identity;
use std::sync::Arc;

use mtxfleet_wire::Role;

use super::settings::certificate_files;
use super::wiring::Wiring;
use crate::command::tokens;
use crate::config::InventorySource;
use crate::edge::mediamtx::{PathsByFile, Pulls, RemovedPaths, look_at_server};
use crate::edge::server_file::ServerFileWriter;
use crate::edge::system::MachineSampler;
use crate::edge::{certificates, inventory};
use crate::event_loop::edges::Server;
use crate::node::effect::PullOrders;
use crate::node::event::Event;

impl Server {
    pub(super) fn start(wiring: &mut Wiring) -> anyhow::Result<Self> {
        let config = Arc::clone(&wiring.config);
        let (key, rendered) = (config.cluster.key, &config.mediamtx.rendered);
        let (mediamtx, warmer) = config.mediamtx.start(&config.node.id, &key.fleet_credentials())?;
        let (file, gone) = wiring.file("paths.json")?;
        let removed_paths = RemovedPaths::start(Arc::clone(&mediamtx), file, gone.unwrap_or_default());

        // Start the puller on every ingestion node, because the fleet settings may add cameras later.
        let pulls_here = config.node.role == Role::Ingestion;
        let by_file = rendered.file.clone().map(|file| PathsByFile::new(file, rendered.program.clone()));
        let (pulls, pull_events) = pulls_here.then(|| Pulls::start(Arc::clone(&mediamtx), by_file)).unzip();
        pull_events.into_iter().for_each(|events| wiring.hear(events, identity));
        if config.cameras.is_none() {
            pulls.iter().for_each(|pulls| pulls.order(PullOrders::default()));
        }
        let inventory = match config.cameras.as_ref().map(|cameras| &cameras.inventory) {
            Some(InventorySource::File(file)) => Some(inventory::watch_file(file.clone(), key)),
            Some(InventorySource::Redis) => None,
            Some(InventorySource::Fleet) | None => {
                pulls_here.then(|| inventory::of_settings(wiring.fleets.subscribe(), key))
            }
        };
        inventory.into_iter().for_each(|news| wiring.hear(news, Event::Inventory));
        let passwords = config.cameras.as_ref().map(|cameras| cameras.password_dir.clone());
        let inventory = inventory::Reading::of_registry(passwords.unwrap_or_default(), key);

        // Write the certificate before the MediaMTX configuration that refers to it.
        let path = wiring.path.clone();
        wiring.apply(move |config| tokens::write_down(&path, config));
        if let Some(file) = rendered.file.clone() {
            let unwritten = wiring.unwritten.clone();
            wiring.apply(move |_| _ = unwritten.send_replace(true));
            let (configs, orders) =
                (wiring.watch(|config| Arc::new(config.clone())), pulls.as_ref().map(Pulls::orders));
            tokio::spawn(
                ServerFileWriter::new(file, configs, Arc::clone(&mediamtx), orders, wiring.clock)
                    .run(wiring.unwritten.clone()),
            );
        }
        wiring.find_in(certificates::watch(config.node.id.clone(), certificate_files(&config)));

        let (sizes, looks) = (wiring.watch(|config| config.orchestrator.enabled), wiring.tell(1, Event::Server));
        let (every, glances) = (config.mediamtx.sample_every, move || pulls_here || *sizes.borrow());
        let pace = wiring.pace.subscribe();
        tokio::spawn(look_at_server(Arc::clone(&mediamtx), wiring.clock, every, glances, pace, looks));

        let machine = MachineSampler::new(config.mediamtx.recording_dir.clone());
        let (restart_command, checked) = (config.mediamtx.restart_command.clone(), wiring.tell(8, Event::Checked));
        Ok(Self { mediamtx, warmer, removed_paths, pulls, inventory, machine, restart_command, checked })
    }
}
