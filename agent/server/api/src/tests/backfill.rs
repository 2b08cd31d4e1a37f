//! Tests that an agent fetches availability history from other agents.

use mtxfleet_node::health::availability::Record;
use mtxfleet_state_dir::availability_file::AvailabilityFile;
use mtxfleet_state_dir::state_dir::{StateDir, Writer};

use super::*;
use crate::backfill::from_others;

#[tokio::test]
async fn history_is_fetched_from_the_three_oldest_agents_and_again_after_a_partition() {
    let temp_dir = tempfile::tempdir().expect("create a temporary directory");
    let mut snapshot = full_snapshot();
    let mut agents = Vec::new();
    let mut unsaved = None;
    for started in 1..=5 {
        let dir = temp_dir.path().join(started.to_string());
        let writer = Writer {
            node: node(),
            instance: None,
        };
        let mut file = AvailabilityFile::new(&StateDir::open(&dir, writer).expect("created"));

        let path = file.path.clone();
        let record = Record {
            version: 1,
            at: UnixMillis(started),
            kept: Vec::new(),
        };
        if started == 2 {
            unsaved = Some((file, record));
        } else {
            file.flush(record, LIMIT).await;
        }

        let agent = api_with(
            HttpSettings {
                record: path,
                ..tokens()
            },
            Limits::default(),
        )
        .await;
        let mut member = snapshot.node.clone();

        // Give the nodes IDs that do not follow their start order.
        member.node = NodeId::new(format!("n{}", started * 5 % 7)).expect("valid");
        let facts = member.facts.as_mut().expect("the fixture has facts");

        facts.started = UnixMillis(started);
        facts.http = agent.url("");
        snapshot.fleet.members.push(member);
        agents.push(agent);
    }

    snapshot
        .fleet
        .members
        .sort_by(|one, other| one.node.cmp(&other.node));

    let snapshot = Arc::new(snapshot);
    let (shown, snapshots) = watch::channel(snapshot.clone());
    let (learned, mut records) = mpsc::channel(8);
    tokio::spawn(from_others(reqwest::Client::new(), snapshots, learned));
    assert_eq!(next_source(&mut records).await, 1);
    assert_eq!(next_source(&mut records).await, 3);
    assert_eq!(next_source(&mut records).await, 4);

    let (mut file, record) = unsaved.expect("the second agent");
    file.flush(record, LIMIT).await;
    assert_eq!(next_source(&mut records).await, 2);

    // Lose contact with the first and the third agent.
    let mut partitioned = Snapshot::clone(&snapshot);
    partitioned
        .fleet
        .members
        .retain(|member| !["n5", "n1"].contains(&member.node.as_str()));
    shown.send_replace(Arc::new(partitioned));
    assert_eq!(next_source(&mut records).await, 5);
    shown.send_replace(snapshot);
    assert_eq!(next_source(&mut records).await, 1);
}

async fn next_source(records: &mut mpsc::Receiver<Record>) -> u64 {
    let record = tokio::time::timeout(LIMIT, records.recv()).await;
    record.expect("test timed out").expect("still asking").at.0
}
