//! Tests that node reports arrive intact, and that oversize reports are harmless.

use super::*;

#[tokio::test]
async fn large_reports_are_fragmented_and_updated_by_shard() {
    let mut nodes = fleet(3).await;
    all_see_all(&mut nodes).await;
    let mut streams: Vec<_> = (0..200)
        .map(|n| stream(&format!("site/cam{n}"), 4))
        .collect();
    assert_eq!(nodes[0].gossip.set_streams(&streams).await, 0);

    let sorted = |mut streams: Vec<StreamReport>| {
        streams.sort_by(|a, b| a.name.cmp(&b.name));
        streams
    };
    for round in 0..2 {
        let expected = sorted(streams.clone());
        on_all(&mut nodes[1..], async |node| {
            node.until("all streams of n1", TIMEOUT, |peers| {
                find(peers, "n1").is_some_and(|peer| sorted(peer.streams.to_vec()) == expected)
            })
            .await;
        })
        .await;

        // Remove most streams, which empties whole shards.
        if round == 0 {
            streams.truncate(2);
            nodes[0].gossip.set_streams(&streams).await;
        }
    }

    let metrics = nodes[1].gossip.metrics();
    assert!(metrics.bytes_in / metrics.datagrams_in < 1_200);
    assert_eq!(metrics.unreadable_values, 0);
}

#[tokio::test]
async fn a_drain_appears_and_disappears() {
    let mut nodes = fleet(2).await;
    let drain = DrainReport {
        id: DrainId::new("d1").unwrap(),
        phase: Phase::PreNotification,
        started: UnixMillis(1),
        deadline: UnixMillis(2),
        nodes: vec![],
        streams: Default::default(),
        moving: vec![],
        waiting_for: vec![],
        waiting_more: 0,
        pushed: vec![],
    };

    let bound = TIMEOUT;
    nodes[0].gossip.set(OwnReport::Drain(None)).await.unwrap();
    nodes[0]
        .gossip
        .set(OwnReport::Drain(Some(drain.clone())))
        .await
        .unwrap();
    nodes[1]
        .until("the drain", bound, |peers| {
            find(peers, "n1").is_some_and(|peer| peer.drain.is_some())
        })
        .await;
    nodes[0].gossip.set(OwnReport::Drain(None)).await.unwrap();
    nodes[1]
        .until("no drain", bound, |peers| {
            find(peers, "n1").is_some_and(|peer| peer.drain.is_none())
        })
        .await;
}

#[tokio::test]
async fn oversize_report_fails_and_keeps_the_previous_value() {
    let mut nodes = fleet(2).await;
    nodes[0]
        .gossip
        .set(OwnReport::Facts(Box::new(facts("zone-a"))))
        .await
        .unwrap();

    let error = nodes[0]
        .gossip
        .set(OwnReport::Facts(Box::new(facts(&"z".repeat(100_000)))))
        .await
        .unwrap_err();
    assert!(
        matches!(
            error,
            GossipError::TooLong {
                key: "facts",
                bytes: 100_000..
            }
        ),
        "{error}"
    );

    assert_eq!(nodes[0].gossip.metrics().oversize_values, 1);
    nodes[1]
        .until("the last facts", TIMEOUT, |peers| {
            find(peers, "n1").is_some_and(|peer| peer.facts == Some(facts("zone-a")))
        })
        .await;
}
