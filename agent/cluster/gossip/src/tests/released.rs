//! Checks gossip compatibility with released versions, which share a fleet with this version during an upgrade. Every
//! value from a release must parse and re-serialize without losing a field.

use mtxfleet_leader::plan::Plan;
use mtxfleet_wire::{
    CamerasReport, Control, DecisionsReport, DrainReport, LoadReport, NodeFacts, StreamReport, TermsReport,
};
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::Value;

use super::publish::{CAMERAS, CONTROLS, DECISIONS, DRAIN, FACTS, LOAD, MOVES, PLAN, TERMS};

/// The node, key and value of everything that a version 1 fleet gossiped while cameras moved and a node drained.
const SAID: &str = include_str!("../../../../../tests/data/released/gossip/version-1.tsv");

#[test]
fn what_agents_of_version_1_say_is_read_and_said_again_with_all_that_was_in_it() {
    let mut keys = std::collections::BTreeSet::new();
    for line in SAID.lines() {
        let [_, key, value] = line.splitn(3, '\t').collect::<Vec<_>>()[..] else { panic!("not three fields: {line}") };
        keys.insert(key);
        let again = match key {
            FACTS => again::<NodeFacts>(value),
            LOAD => again::<LoadReport>(value),
            DRAIN | MOVES => again::<DrainReport>(value),
            TERMS => again::<TermsReport>(value),
            PLAN => again::<Plan>(value),
            DECISIONS => again::<DecisionsReport>(value),
            CONTROLS => again::<Vec<Control>>(value),
            CAMERAS => again::<CamerasReport>(value),
            _ => again::<Vec<StreamReport>>(value),
        };
        let said: Value = serde_json::from_str(value).expect("JSON");
        assert!(holds(&again, &said), "{key}\nwas {said}\nis  {again}");
    }
    let all = [FACTS, LOAD, DRAIN, MOVES, TERMS, PLAN, DECISIONS, CONTROLS, CAMERAS];
    assert!(all.iter().all(|key| keys.contains(key)), "the sample has one of each: {keys:?}");
}

fn again<T: DeserializeOwned + Serialize>(value: &str) -> Value {
    let read: T = serde_json::from_str(value).unwrap_or_else(|error| panic!("{error} in {value}"));
    // Go through text, as the value does on the wire.
    serde_json::from_str(&serde_json::to_string(&read).expect("JSON")).expect("JSON")
}

/// Whether `new` contains everything in `old`. It may contain more.
fn holds(new: &Value, old: &Value) -> bool {
    match (new, old) {
        (Value::Object(new), Value::Object(old)) => {
            old.iter().all(|(key, old)| new.get(key).is_some_and(|new| holds(new, old)))
        }
        (Value::Array(new), Value::Array(old)) => {
            new.len() == old.len() && new.iter().zip(old).all(|(new, old)| holds(new, old))
        }
        (new, old) => new == old,
    }
}
