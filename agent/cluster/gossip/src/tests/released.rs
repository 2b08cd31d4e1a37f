//! Checks gossip compatibility with released versions, which share a fleet with this version during
//! an upgrade. Every value from a release must parse and re-serialize without losing a field.

use mtxfleet_leader::plan::Plan;
use mtxfleet_wire::{
    CamerasReport, Control, DecisionsReport, DrainReport, LoadReport, NodeFacts, StreamReport,
    TermsReport,
};
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::Value;

use super::publish::{CAMERAS, CONTROLS, DECISIONS, DRAIN, FACTS, LOAD, MOVES, PLAN, TERMS};

/// The node, key and value of everything that a version 1 fleet gossiped while cameras moved and a
/// node drained.
const RECORDED: &str = include_str!("../../../../../tests/data/released/gossip/version-1.tsv");

#[test]
fn version_1_values_round_trip_without_loss() {
    let mut keys = std::collections::BTreeSet::new();
    for line in RECORDED.lines() {
        let [_, key, value] = line.splitn(3, '\t').collect::<Vec<_>>()[..] else {
            panic!("not three fields: {line}")
        };
        keys.insert(key);

        let again = match key {
            FACTS => round_trip::<NodeFacts>(value),
            LOAD => round_trip::<LoadReport>(value),
            DRAIN | MOVES => round_trip::<DrainReport>(value),
            TERMS => round_trip::<TermsReport>(value),
            PLAN => round_trip::<Plan>(value),
            DECISIONS => round_trip::<DecisionsReport>(value),
            CONTROLS => round_trip::<Vec<Control>>(value),
            CAMERAS => round_trip::<CamerasReport>(value),
            _ => round_trip::<Vec<StreamReport>>(value),
        };
        let original: Value = serde_json::from_str(value).expect("JSON");

        assert!(
            contains(&again, &original),
            "{key}\nwas {original}\nis  {again}"
        );
    }

    let all = [
        FACTS, LOAD, DRAIN, MOVES, TERMS, PLAN, DECISIONS, CONTROLS, CAMERAS,
    ];
    assert!(
        all.iter().all(|key| keys.contains(key)),
        "the sample has one of each: {keys:?}"
    );
}

fn round_trip<T: DeserializeOwned + Serialize>(value: &str) -> Value {
    let read: T = serde_json::from_str(value).unwrap_or_else(|error| panic!("{error} in {value}"));
    // Go through text, as the value does on the wire.
    serde_json::from_str(&serde_json::to_string(&read).expect("JSON")).expect("JSON")
}

/// Whether `new` contains everything in `old`. It may contain more.
fn contains(new: &Value, old: &Value) -> bool {
    match (new, old) {
        (Value::Object(new), Value::Object(old)) => old
            .iter()
            .all(|(key, old)| new.get(key).is_some_and(|new| contains(new, old))),
        (Value::Array(new), Value::Array(old)) => {
            new.len() == old.len() && new.iter().zip(old).all(|(new, old)| contains(new, old))
        }
        (new, old) => new == old,
    }
}
