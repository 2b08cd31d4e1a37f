//! Checks which nodes are named in listings, and which losses are reported.

use mtxfleet_wire::{
    FleetView, LoadReport, NodeFacts, NodeState, RecordingReport, Role, StreamName,
};

use super::*;

pub(crate) fn member(name: &str) -> MemberView {
    MemberView {
        node: NodeId::new(name).unwrap(),
        liveness: Liveness::Alive,
        facts: Some(NodeFacts {
            gossip: format!("{name}:7946"),
            ..NodeFacts::minimal(Role::Ingestion)
        }),
        load: Some(LoadReport::default()),
        drain: None,
        moves: None,
        cameras: None,
        settings: Some(Default::default()),
    }
}

/// Returns the view of the first member.
pub(crate) fn fleet(members: &[MemberView]) -> FleetView {
    FleetView {
        cluster: String::new(),
        seen_by: members[0].node.clone(),
        at: UnixMillis(0),
        members: members.to_vec(),
    }
}

#[test]
fn departed_node_is_not_named_if_another_has_its_volume() {
    let saved = r#"{"me": {"from": 0, "volume": "a"}, "same": {"from": 0, "volume": "a"},
            "other": {"from": 0, "volume": "b"}, "local": {"from": 0}}"#;
    let absent = Holders::new(serde_json::from_str(saved).unwrap()).absent(
        &Fleet::new(&NodeId::new("me").unwrap(), &[]),
        &StreamName::new("gate").unwrap(),
        &ListQuery::between(&(UnixMillis(0)..UnixMillis(1_000))),
    );
    let names: Vec<&str> = absent.iter().map(|it| it.node.as_str()).collect();
    assert_eq!(names, ["local", "other"]);
}

#[test]
fn saved_node_is_named_for_its_period_until_it_expires_or_is_forgotten() {
    let saved = include_str!("../../../../../tests/data/released/recordings/holders.json");
    let holders = Holders::new(serde_json::from_str(saved).unwrap());
    let fleet = Fleet::new(&NodeId::new("me").unwrap(), &[]);
    let absent = |from, to| -> Vec<String> {
        let query = ListQuery::between(&(UnixMillis(from)..UnixMillis(to)));
        holders
            .absent(&fleet, &StreamName::new("gate").unwrap(), &query)
            .iter()
            .map(|absent| absent.node.to_string())
            .collect()
    };

    assert_eq!(absent(1_500, 2_500), ["crashed", "drained"]);
    assert_eq!(absent(2_000, 3_000), ["crashed"]);
    assert!(absent(0, 1_000).is_empty());

    assert!(holders.forget("crashed") && !holders.forget("other"));
    assert_eq!(absent(1_500, 2_500), ["drained"]);
    assert_eq!(
        holders
            .update(&[], false, Clock::wall())
            .map(|saved| saved.len()),
        Some(1)
    );
}

/// Returns a node whose disk has an hour of `gate`, from this hour on.
fn recorder(name: &str, disk: &str, hour: u64) -> MemberView {
    let mut kept = KeptRecordings::default();
    kept.add(
        &StreamName::new("gate").unwrap(),
        UnixMillis(hour * 3_600_000)..UnixMillis((hour + 1) * 3_600_000),
    );
    let mut member = member(name);
    member.load.as_mut().unwrap().recording = Some(Box::new(RecordingReport {
        retention_seconds: Some(600),
        oldest: kept.from,
        kept: Some(kept),
        disk: Some(disk.to_owned()),
        ..RecordingReport::default()
    }));
    member
}

/// An agent that restarts before each observation, so that only its file carries anything over.
#[derive(Default)]
struct Witness {
    holders: Holders,
    file: String,
    now: u64,
}

impl Witness {
    fn watch(&mut self, members: &[MemberView], seconds: u64) -> Vec<String> {
        self.holders = Holders::new(serde_json::from_str(&self.file).unwrap_or_default());
        (0..seconds).for_each(|_| self.step(members));
        let problems = self.holders.problems(UnixMillis(self.now));
        problems.iter().map(|it| it.subject.to_string()).collect()
    }

    fn step(&mut self, members: &[MemberView]) {
        self.now += 1_000;
        if let Some(saved) = self.holders.update(members, false, UnixMillis(self.now)) {
            self.file = serde_json::to_string(&saved).unwrap();
        }
    }
}

const FIRST_HOUR: &str = "recordings of gate from 1970-01-01 00:00 to 1970-01-01 01:00 UTC";

#[test]
fn loss_is_reported_beyond_the_retention_and_a_replacement_until_it_is_acknowledged() {
    let mut witness = Witness::default();
    assert!(witness.watch(&[recorder("m1", "a", 0)], 9).is_empty());
    assert_eq!(
        witness.watch(&[], 999),
        [format!("m1 (the node is down: {FIRST_HOUR})")]
    );

    // The new machine gossips before it has read its disk.
    witness.watch(&[member("m1")], 9);
    let new = [recorder("m1", "b", 5)];
    assert_eq!(
        witness.watch(&new, 9),
        [format!(
            "m1 (its disk was replaced or emptied: {FIRST_HOUR})"
        )]
    );
    let fleet = Fleet::new(&new[0].node, &new);
    let named = |from| {
        witness
            .holders
            .absent(
                &fleet,
                &StreamName::new("gate").unwrap(),
                &ListQuery::between(&(UnixMillis(from)..UnixMillis(from + 9))),
            )
            .len()
    };
    assert_eq!([named(1_000), named(20_000_000)], [1, 0]);

    assert!(witness.holders.forget("m1"));
    witness.step(&new);
    assert!(witness.watch(&new, 9).is_empty());
}

#[test]
fn files_lost_to_a_full_disk_make_only_their_own_stream_uncertain() {
    let members = [member("m1")];
    let [gate, yard] = ["gate", "yard"].map(|name| StreamName::new(name).unwrap());
    let period = UnixMillis(0)..UnixMillis(1_000);
    let mut lost = KeptRecordings::default();
    lost.add(&gate, period.clone());
    let holders = Holders::default();
    holders.note_overflow(&members[0].node, &lost);

    let fleet = Fleet::new(&members[0].node, &members);
    let query = ListQuery::between(&period);
    let named = [gate, yard].map(|stream| holders.absent(&fleet, &stream, &query).len());
    assert_eq!(named, [1, 0]);
}

#[test]
fn disk_that_returns_under_any_name_is_no_loss() {
    let mut witness = Witness::default();
    witness.watch(&[recorder("m1", "a", 0)], 9);
    assert!(witness.watch(&[recorder("m2", "a", 0)], 99).is_empty());

    assert_eq!(witness.watch(&[recorder("m2", "b", 5)], 9).len(), 1);
    assert!(
        witness
            .watch(&[recorder("m2", "b", 5), recorder("m3", "a", 0)], 9)
            .is_empty()
    );
    // Only the ledger is new.
    assert!(
        witness
            .watch(&[recorder("m2", "c", 5), recorder("m3", "a", 0)], 9)
            .is_empty()
    );
}

#[test]
fn copy_of_a_disk_does_not_hide_the_loss_of_the_original() {
    let copy = recorder("m2", "a", 0);
    for (original, cause) in [
        (None, "the node is down"),
        (
            Some(recorder("m1", "b", 5)),
            "its disk was replaced or emptied",
        ),
    ] {
        let mut witness = Witness::default();
        witness.watch(&[copy.clone(), recorder("m1", "a", 0)], 9);
        let members = Vec::from_iter([copy.clone()].into_iter().chain(original));
        let problems = witness.watch(&members, 9);
        assert_eq!(problems, [format!("m1 ({cause}: {FIRST_HOUR})")]);

        let absent = witness.holders.absent(
            &Fleet::new(&copy.node, &members),
            &StreamName::new("gate").unwrap(),
            &ListQuery::between(&(UnixMillis(1_000)..UnixMillis(2_000))),
        );
        assert_eq!(absent.len(), 1, "{cause}");
    }
}

#[test]
fn older_copy_does_not_pass_for_a_lost_disk() {
    let mut witness = Witness::default();
    witness.watch(&[recorder("m1", "a", 5)], 9);
    assert_eq!(witness.watch(&[recorder("m2", "a", 0)], 9).len(), 1);

    let mut witness = Witness::default();
    witness.watch(&[recorder("m1", "a", 5)], 9);
    let empty = |mut member: MemberView| {
        let report = member.load.as_mut().unwrap().recording.as_mut().unwrap();
        (report.kept, report.oldest) = (None, None);
        member
    };
    witness.watch(&[empty(recorder("m1", "b", 0))], 9);
    let mut starting = empty(recorder("m1", "a", 0));
    let report = starting.load.as_mut().unwrap().recording.as_mut().unwrap();
    report.retention_seconds = None;
    witness.watch(&[starting], 2);
    // The node then records on the copy.
    for hour in [0, 9] {
        assert_eq!(witness.watch(&[recorder("m1", "a", hour)], 9).len(), 1);
    }
}

#[test]
fn dead_node_is_named_for_its_only_copy_after_its_retention_has_passed() {
    let mut witness = Witness::default();
    witness.watch(&[recorder("m1", "a", 0)], 9);
    witness.watch(&[], 999);
    let named = |from| {
        let query = ListQuery::between(&(UnixMillis(from)..UnixMillis(from + 9)));
        let fleet = Fleet::new(&NodeId::new("me").unwrap(), &[]);
        let stream = StreamName::new("gate").unwrap();
        witness.holders.absent(&fleet, &stream, &query).len()
    };
    assert_eq!([named(1_000), named(20_000_000)], [1, 0]);
}

#[test]
fn node_that_was_only_seen_dead_is_dropped_when_its_disk_returns() {
    let mut witness = Witness::default();
    let dead = MemberView {
        liveness: Liveness::Dead,
        ..recorder("m1", "a", 0)
    };
    witness.watch(&[dead], 9);
    witness.watch(&[recorder("m2", "a", 0)], 9);
    let nodes = witness.holders.nodes(UnixMillis(witness.now));
    assert_eq!(Vec::from_iter(nodes.iter().map(NodeId::as_str)), ["m2"]);
}

#[test]
fn quick_reboot_and_a_node_that_died_before_this_one_joined_are_not_reported() {
    let mut drained = [recorder("m1", "a", 0)];
    drained[0].load.as_mut().unwrap().state = NodeState::Offline;
    let mut witness = Witness::default();
    witness.watch(&drained, 9);
    assert_eq!(
        [50, 70].map(|seconds| witness.watch(&[], seconds).len()),
        [0, 1]
    );

    let mut newcomer = Witness::default();
    newcomer.watch(&drained, 1);
    assert!(newcomer.watch(&[], 99).is_empty());
}

#[test]
fn released_losses_are_read() {
    let file =
        include_str!("../../../../../tests/data/released/recordings/holders-with-losses.json")
            .to_owned();
    let reported = Witness {
        file,
        ..Witness::default()
    }
    .watch(&[], 9)
    .concat();
    for part in [
        "down: recordings of gate",
        "emptied: recordings of yard",
        "full: recordings of hall",
    ] {
        assert!(reported.contains(part), "{reported}");
    }
}
