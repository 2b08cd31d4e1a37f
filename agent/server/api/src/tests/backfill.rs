//! Tests that a newly started agent fetches availability history from other agents.

use mtxfleet_node::health::availability::Record;
use mtxfleet_state_dir::availability_file::AvailabilityFile;
use mtxfleet_state_dir::state_dir::{StateDir, Writer};

use super::*;
use crate::backfill::from_others;

#[tokio::test]
async fn history_is_fetched_from_the_three_oldest_agents_that_have_it() {
    let temp_dir = tempfile::tempdir().expect("create a temporary directory");
    let mut snapshot = full_snapshot();
    let mut agents = Vec::new();
    for started in 1..=6 {
        let dir = temp_dir.path().join(started.to_string());
        let writer = Writer {
            node: node(),
            instance: None,
        };
        let mut file = AvailabilityFile::new(&StateDir::open(&dir, writer).expect("created"));

        // The second agent has not saved its history yet.
        if started != 2 {
            let record = Record {
                version: 1,
                at: UnixMillis(started),
                kept: Vec::new(),
            };
            file.flush(record, LIMIT).await;
        }

        let agent = api_with(
            HttpSettings {
                record: file.path,
                ..tokens()
            },
            Limits::default(),
        )
        .await;
        let mut member = snapshot.node.clone();

        // Give the nodes IDs that do not follow their start order.
        member.node = NodeId::new(format!("n{}", started * 5 % 7)).expect("valid");
        let facts = member.facts.as_mut().expect("the fixture has facts");

        // The third agent simulates an older release without this endpoint.
        let address = if started == 3 {
            agent.url("/before")
        } else {
            agent.url("")
        };
        facts.started = UnixMillis(started);
        facts.http = address;
        snapshot.fleet.members.push(member);
        agents.push(agent);
    }

    snapshot
        .fleet
        .members
        .sort_by(|one, other| one.node.cmp(&other.node));

    let (_shown, snapshots) = watch::channel(Arc::new(snapshot));
    let (learned, mut records) = mpsc::channel(8);
    let asked = from_others(reqwest::Client::new(), snapshots, learned);
    tokio::time::timeout(3 * LIMIT, asked)
        .await
        .expect("test timed out");

    let mut came = Vec::new();
    while let Some(record) = records.recv().await {
        came.push(record.at.0);
    }
    assert_eq!(came, [1, 4, 5]);
}
