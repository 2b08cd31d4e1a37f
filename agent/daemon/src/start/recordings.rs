//! Starts the components that look after recordings: the archive's uploads, the keeper of the disk,
//! and the memory of nodes that hold recordings.

use std::convert::identity;
use std::sync::Arc;

use mtxfleet_archive::Archive;
use mtxfleet_mediamtx::MediaMtx;
use mtxfleet_node::event::Event;
use mtxfleet_recordings::{Disk, Holders, Keeper, PlaybackSettings};
use mtxfleet_sys::clock::Clock;
use mtxfleet_wire::Role;
use tokio::sync::watch;

use super::wiring::Wiring;
use crate::auth;

pub(super) fn start(
    wiring: &mut Wiring,
    mediamtx: &Arc<MediaMtx>,
) -> anyhow::Result<PlaybackSettings> {
    let config = Arc::clone(&wiring.config);
    let records = config.node.role == Role::Ingestion;
    let signer = || {
        mtxfleet_cloud::role_of_machine(
            config.cloud.as_ref().map(|cloud| &cloud.driver),
            &config.cluster.name,
            config.node.role,
        )
    };
    let archive = config
        .archive
        .as_ref()
        .map(|archive| Archive::new(archive, signer()?))
        .transpose()?;

    let mut disk = None;
    if let Some(directory) = config.mediamtx.recording_dir.clone().filter(|_| records) {
        if let Some(archive) = &archive {
            let uploads = archive.follow(directory.clone(), wiring.clock, wiring.pace.subscribe());
            wiring.add_event_source(uploads, identity);
        }
        let own = Arc::new(Disk::new(
            directory,
            config.mediamtx.rendered.file.is_some(),
        ));
        keep(wiring, disk.insert(own), mediamtx, archive.clone())?;
    }

    Ok(PlaybackSettings {
        server: records.then(|| config.mediamtx.playback.clone()),
        disk,
        holders: remember_holders(wiring, archive.is_some())?,
        archive,
        credentials: config.cluster.key.fleet_credentials(),
        agent_login: auth::agent_credentials(&config),
        fetched: Arc::default(),
    })
}

fn keep(
    wiring: &mut Wiring,
    disk: &Arc<Disk>,
    mediamtx: &Arc<MediaMtx>,
    archive: Option<Archive>,
) -> std::io::Result<()> {
    let snapshots = wiring.snapshot.subscribe();
    let live_streams = Box::new(move || {
        let snapshot = Arc::clone(&snapshots.borrow());
        let own = snapshot
            .streams
            .iter()
            .filter(|(node, _)| *node == snapshot.node.node);
        own.flat_map(|(_, streams)| streams.iter())
            .filter(|stream| stream.is_delivered())
            .map(|stream| stream.name.clone())
            .collect()
    });
    let problems = watch::Sender::default();
    wiring.add_problem_source(problems.subscribe());

    let keeper = Keeper {
        node: wiring.config.node.id.clone(),
        disk: Arc::clone(disk),
        mediamtx: Arc::clone(mediamtx),
        archive,
        min_free: wiring.config.mediamtx.min_disk_free,
        storage: wiring.watch(|config| config.storage),
        live_streams,
        state: wiring.disk_state.clone(),
        stored: wiring.event_sender(1, Event::Stored),
        problems,
    };
    keeper.start()
}

fn remember_holders(wiring: &Wiring, has_archive: bool) -> anyhow::Result<Holders> {
    let (file, saved) = wiring.file(Holders::FILE)?;
    let holders = Holders::new(saved.unwrap_or_default());
    let mut snapshots = wiring.snapshot.subscribe();

    let shared = holders.clone();
    tokio::spawn(async move {
        while snapshots.changed().await.is_ok() {
            let unsaved = shared.update(
                &snapshots.borrow().fleet.members,
                has_archive,
                Clock::wall(),
            );
            if unsaved.is_some()
                && let Err(error) = file.save(unsaved).await
            {
                tracing::warn!(%error, "cannot save which nodes hold recordings; retrying");
            }
        }
    });
    Ok(holders)
}
