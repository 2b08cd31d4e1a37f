//! Starts the components that look after recordings: the archive's uploads, the keeper of the disk,
//! and the memory of nodes that hold recordings.

use std::collections::BTreeSet;
use std::convert::identity;
use std::sync::Arc;
use std::time::Duration;

use mtxfleet_archive::Archive;
use mtxfleet_mediamtx::MediaMtx;
use mtxfleet_node::event::Event;
use mtxfleet_recordings::{Confirmation, Disk, Holders, Keeper, KeeperHandle, PlaybackSettings};
use mtxfleet_sys::clock::Clock;
use mtxfleet_wire::{FleetView, GracePeriod, Liveness, NodeId, Role};
use tokio::sync::watch;

use super::wiring::Wiring;
use crate::auth;

const CONFIRMATION_INTERVAL: Duration = Duration::from_secs(1);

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

    let holders = remember_holders(wiring, archive.is_some())?;
    let mut disk = None;
    let mut keeper = KeeperHandle::default();
    if let Some(directory) = config.mediamtx.recording_dir.clone().filter(|_| records) {
        let own = Arc::new(Disk::new(
            directory.clone(),
            config.mediamtx.rendered.file.is_some(),
        ));
        if let Some(archive) = &archive {
            let uploads = archive.follow(
                directory,
                own.name_test(),
                wiring.clock,
                wiring.pace.subscribe(),
            );
            wiring.add_event_source(uploads, identity);
        }
        keeper = keep(
            wiring,
            disk.insert(own),
            mediamtx,
            archive.clone(),
            &holders,
        )?;
    }

    Ok(PlaybackSettings {
        server: records.then(|| config.mediamtx.playback.clone()),
        disk,
        holders,
        keeper,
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
    holders: &Holders,
) -> anyhow::Result<KeeperHandle> {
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
    let snapshots = wiring.snapshot.subscribe();
    let problems = watch::Sender::default();
    wiring.add_problem_source(problems.subscribe());

    let keeper = Keeper {
        node: wiring.config.node.id.clone(),
        disk: Arc::clone(disk),
        mediamtx: Arc::clone(mediamtx),
        archive,
        min_free: wiring.config.mediamtx.min_disk_free,
        storage: wiring.watch(|config| config.storage),
        policy: wiring.watch(|config| config.recording.clone()),
        is_confirmed: confirm_retention(wiring, holders)?,
        state_dir: wiring.config.node.state_dir.clone(),
        holders: holders.clone(),
        live_streams,
        grace_periods: Box::new(move || grace_periods_of_others(&snapshots.borrow().fleet)),
        state: wiring.disk_state.clone(),
        stored: wiring.event_sender(1, Event::Stored),
        problems,
    };
    Ok(keeper.start()?)
}

fn grace_periods_of_others(fleet: &FleetView) -> Vec<GracePeriod> {
    fleet
        .members
        .iter()
        .filter(|member| member.liveness == Liveness::Alive && member.node != fleet.seen_by)
        .filter_map(|member| member.load.as_ref()?.recording.as_ref())
        .flat_map(|report| report.grace_periods.clone())
        .collect()
}

fn confirm_retention(wiring: &Wiring, holders: &Holders) -> anyhow::Result<watch::Receiver<bool>> {
    let (file, saved) = wiring.file(Confirmation::FILE)?;
    let mut saved: BTreeSet<NodeId> = saved.unwrap_or_default();
    let clock = wiring.clock;
    let mut confirmation = Confirmation::new(&saved | &holders.nodes(Clock::wall()), clock.mono());
    let mut snapshots = wiring.snapshot.subscribe();
    let (sender, receiver) = watch::channel(false);

    tokio::spawn(async move {
        while snapshots.changed().await.is_ok() {
            let is_confirmed = confirmation.update(&snapshots.borrow().fleet, clock.mono());
            match (sender.send_replace(is_confirmed), is_confirmed) {
                (false, true) => tracing::info!("recordings expire from now on"),
                (true, false) => tracing::warn!(
                    "no recording expires until the other nodes confirm the retention"
                ),
                _ => {}
            }
            if *confirmation.peers() != saved {
                saved.clone_from(confirmation.peers());
                if let Err(error) = file.save(Some(saved.clone())).await {
                    tracing::warn!(%error, "cannot save the names of the other nodes; retrying");
                }
            }
            tokio::time::sleep(CONFIRMATION_INTERVAL).await;
        }
    });
    Ok(receiver)
}

fn remember_holders(wiring: &mut Wiring, has_archive: bool) -> anyhow::Result<Holders> {
    let (file, saved) = wiring.file(Holders::FILE)?;
    let holders = Holders::new(saved.unwrap_or_default());
    let mut snapshots = wiring.snapshot.subscribe();

    let shared = holders.clone();
    wiring
        .finders
        .push(Box::new(move || shared.problems(Clock::wall())));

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
