//! Tests the problems of recordings, and that a node protects the recordings that only it has.

use mediamtx_config::Retention;
use mtxfleet_wire::{
    Bitrate, InstanceId, KeptRecordings, RecordingReport, RenewalCommand, RenewalStep,
};

use super::*;
use crate::server::sample::{MachineSample, Retentions, Stored, StoredStream};

const WEEK: u64 = 7 * 86_400;

fn gate() -> StreamName {
    StreamName::new("gate").expect("valid")
}

fn keeps(seconds: u64) -> Option<Box<RecordingReport>> {
    Some(Box::new(RecordingReport {
        retention_seconds: Some(seconds),
        ..RecordingReport::default()
    }))
}

fn details(world: &World) -> Vec<String> {
    let detail = |problem: Problem| format!("{}: {}", problem.problem, problem.concerns[0]);
    health(world).problems.into_iter().map(detail).collect()
}

/// Returns an ingestion instance that has 10 GB of recordings with this retention.
fn recorder(seconds: u64, archives: bool) -> World {
    let mut world = World::serving(Role::Ingestion);
    world.node.settings.archives = archives;
    world.node.settings.facts.instance = InstanceId::new("i-1").ok();
    let retentions = Retentions {
        default: Some(Retention::For(Duration::from_secs(seconds))),
        ..Retentions::default()
    };
    let own_file = Arc::new(OwnFile {
        retentions,
        ..OwnFile::default()
    });
    world.apply(Event::Server(Ok(ServerSample {
        at: world.now.mono,
        own_file,
        ..ServerSample::default()
    })));

    let stored = StoredStream {
        held_for: None,
        bytes: 10_000_000_000,
        oldest: UnixMillis(0),
        newest: UnixMillis(3_600_000),
    };
    world.apply(Event::Stored(Some(Stored {
        streams: [(gate(), stored)].into(),
        ..Stored::default()
    })));
    world
}

#[test]
fn shorter_retention_and_older_agent_are_reported() {
    let mut world = world();
    let mut fleet = fleet_with("b", |load| load.recording = keeps(WEEK));
    fleet[1].load.as_mut().expect("set").recording = keeps(300);
    advance(&mut world, 20, &fleet);
    assert_eq!(
        details(&world),
        ["retention_differs: c (keeps recordings for 5m, but b keeps them for 7d)"]
    );

    fleet[1].load.as_mut().expect("set").recording = None;
    advance(&mut world, 20, &fleet);
    assert_eq!(
        details(&world),
        [] as [&str; 0],
        "an older agent may have the same own.yml"
    );

    world.node.settings.has_retention = true;
    advance(&mut world, 20, &fleet);
    assert_eq!(
        reported(&health(&world)),
        [("retention_differs", vec!["c"])]
    );
}

#[test]
fn different_own_files_are_reported_within_a_role() {
    let mut world = world();
    let mut fleet = fleet();
    for (hashes, expected) in [
        (["1", "1", "2"], None),
        (
            ["1", "", "2"],
            Some("own_settings_differ: c (has none, unlike b)"),
        ),
    ] {
        for (peer, hash) in fleet.iter_mut().zip(hashes) {
            peer.load.as_mut().expect("set").own_settings = Some(hash.to_owned());
        }
        advance(&mut world, 35, &fleet);
        assert_eq!(details(&world), Vec::from_iter(expected));
    }
}

#[test]
fn earlier_retention_still_protects_the_node() {
    let mut world = recorder(60, false);
    assert_eq!(world.node.server.kept, None);

    let mut stored = world.node.server.stored.clone().expect("set");
    stored.streams.get_mut(&gate()).expect("set").held_for = Some(Retention::Forever);
    world.apply(Event::Stored(Some(stored)));
    assert!(world.node.server.kept.is_some());
}

#[test]
fn pinned_node_is_explained_only_with_autoscaling() {
    let kept = KeptRecordings {
        streams: 1,
        first: vec![gate()],
        from: None,
        to: None,
    };
    let mut fleet = fleet_with("b", |load| {
        load.recording = Some(Box::new(RecordingReport {
            kept: Some(kept.clone()),
            ..Default::default()
        }))
    });
    let mut world = world();
    let is_explained = |world: &World| {
        details(world).contains(&"recordings_pin_node: b (recordings of gate)".to_owned())
    };

    advance(&mut world, 8, &fleet);
    assert!(!is_explained(&world));
    fleet[0].terms = Some(TermsReport {
        candidate: true,
        ..TermsReport::default()
    });
    advance(&mut world, 2, &fleet);
    assert!(is_explained(&world), "{:?}", details(&world));
}

#[test]
fn node_declines_plans_only_for_unarchived_long_term_recordings() {
    let declines = |world: &World| world.node.load(world.now).declines.is_some();
    assert!(!declines(&recorder(300, false)) && !declines(&recorder(WEEK, true)));
    let mut world = recorder(WEEK, false);
    for (step, force, expected) in [
        (RenewalStep::Begin, false, true),
        (RenewalStep::Begin, true, false),
        (RenewalStep::Stop, false, true),
    ] {
        let order = RenewalCommand {
            role: Role::Ingestion,
            step,
            image: None,
            force,
            why: String::new(),
        };
        world.apply(Event::RenewalRequested { order });
        assert_eq!(declines(&world), expected, "{step:?}, force: {force}");
    }

    world.apply(Event::Stored(Some(Stored::default())));
    assert!(!declines(&world), "the recordings have expired");
}

#[test]
fn recordings_in_an_unknown_directory_are_kept_after_their_camera_has_left() {
    let mut world = recorder(WEEK, false);
    world.apply(Event::Stored(None));
    world.node.settings.records = true;
    let server = &mut world.node.server;
    let settings = &world.node.settings;
    server.streams = [StreamReport {
        ready: true,
        ..stream("gate", true, &[])
    }]
    .into();

    for (second, is_kept) in [(0, true), (WEEK - 1, true), (WEEK, false)] {
        server.remember_recorded(mtxfleet_wire::Mono(Duration::from_secs(second)), settings);
        server.update_kept(settings);
        assert_eq!(server.kept.is_some(), is_kept, "after {second} s");
        server.streams = Arc::default();
    }
}

#[test]
fn manual_drain_keeps_an_instance_with_recordings_unless_forced() {
    for force in [false, true] {
        let mut world = recorder(WEEK, false);
        world.node.settings.minimum = 0;
        world.node.settings.has_registry = false;
        world.apply(Event::DrainRequested {
            ticket: Ticket(1),
            order: DrainCommand {
                force,
                ..DrainCommand::default()
            },
        });
        assert_eq!(
            world
                .node
                .drain
                .drain
                .as_ref()
                .map(|drain| drain.order().keep),
            Some(!force)
        );
    }
}

#[test]
fn disk_that_cannot_hold_the_retention_is_reported() {
    let mut world = recorder(WEEK, false);
    let server = &mut world.node.server;
    server.streams = [StreamReport {
        bitrate: Some(Bitrate(4_000_000)),
        ..stream("gate", true, &[])
    }]
    .into();

    let short =
        "at 4.0 Mbit/s, the retention needs 302 GB of the 110 GB available; full in about 2 days";
    for (free, expected) in [(100, Some(short)), (300, None)] {
        server.machine = MachineSample {
            disk_free: Some(free * 1_000_000_000),
            ..MachineSample::default()
        };
        world.node.settings.records = false;
        assert_eq!(server.disk_shortage(&world.node.settings), None);
        world.node.settings.records = true;
        assert_eq!(
            server.disk_shortage(&world.node.settings).as_deref(),
            expected
        );
    }
}

#[test]
fn pod_warns_of_a_long_retention_only_on_temporary_storage() {
    use crate::problems::{Release, Supervisor};

    for (seconds, archives, volume, is_at_risk) in [
        (WEEK, false, None, true),
        (300, false, None, false),
        (WEEK, true, None, false),
        (WEEK, false, Some("claim"), false),
    ] {
        let mut world = recorder(seconds, archives);
        let settings = &mut world.node.settings;
        settings.records = true;
        settings.recording_volume = volume.map(str::to_owned);
        settings.supervisor = Supervisor::Kubernetes(Release {
            namespace: "video".to_owned(),
            ingestion: "in".to_owned(),
            distribution: "out".to_owned(),
        });
        world.node.server.update_kept(settings);
        for _ in 0..8 {
            world.after(1_000).apply(Event::Tick);
        }

        let warns = details(&world)
            .iter()
            .any(|it| it.starts_with("recordings_temporary"));
        assert_eq!(
            (warns, world.node.server.kept.is_some()),
            (is_at_risk, is_at_risk)
        );
    }
}

#[test]
fn full_disk_is_not_blamed_on_the_mediamtx_settings() {
    let fleet = fleet_with("b", |load| {
        load.notes = vec![crate::server::own_file::NOT_RECORDING.to_owned()];
        load.findings = vec![kinds::RECORDING_PAUSED.found("b", "9 MiB free")];
    });
    let mut world = world();
    advance(&mut world, 10, &fleet);
    assert_eq!(details(&world), ["recording_paused: b (9 MiB free)"]);
}
