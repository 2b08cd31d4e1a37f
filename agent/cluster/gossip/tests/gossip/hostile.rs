//! Tests gossip with wrong keys, other clusters, replays, garbage and invalid settings.

use mtxfleet_leader::random::Random;

use super::*;

#[tokio::test]
async fn a_node_with_the_wrong_key_never_appears_and_is_counted() {
    let mut nodes = fleet(2).await;
    let seed = nodes[0].gossip.advertised();
    let mut outsider = Node::start(GossipSettings {
        keys: vec![[9; 32]],
        ..settings("stranger", &[seed])
    })
    .await;
    all_see_all(&mut nodes).await;

    let refused = async {
        while nodes[0].gossip.metrics().refused(RejectReason::Forged) < 5 {
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    };
    timeout(TIMEOUT, refused)
        .await
        .expect("its datagrams are counted");
    assert!(nodes[0].peer("stranger").is_none() && nodes[1].peer("stranger").is_none());
    assert!(
        outsider.inbox.try_recv().is_err(),
        "the outsider sees no peers"
    );
}

#[tokio::test]
async fn clusters_with_different_names_stay_separate() {
    let mut nodes = fleet(2).await;
    let seed = nodes[0].gossip.advertised();
    let other = GossipSettings {
        cluster: ClusterName::new("other").unwrap(),
        ..settings("n9", &[seed])
    };
    let _other = Node::start(other).await;
    all_see_all(&mut nodes).await;

    let refused = async {
        while nodes[0]
            .gossip
            .metrics()
            .refused(RejectReason::OtherCluster)
            < 5
        {
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    };
    timeout(TIMEOUT, refused)
        .await
        .expect("its datagrams are counted");

    assert!(nodes[0].peer("n9").is_none());
}

#[tokio::test]
async fn rolling_key_rotation_loses_no_node() {
    const NEW: [u8; 32] = [2; 32];
    let mut nodes = vec![
        Node::start(GossipSettings {
            keys: vec![KEY, NEW],
            ..settings("n1", &[])
        })
        .await,
    ];
    let seed = nodes[0].gossip.advertised();

    // n2 already encrypts with the new key and n3 still uses the old one. Both can decrypt either.
    for (node, keys) in [("n2", vec![NEW, KEY]), ("n3", vec![KEY, NEW])] {
        nodes.push(
            Node::start(GossipSettings {
                keys,
                ..settings(node, &[seed])
            })
            .await,
        );
    }

    all_see_all(&mut nodes).await;
    let with_other_key = async {
        while nodes
            .iter()
            .any(|node| node.gossip.metrics().opened_with_old_key == 0)
        {
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    };
    timeout(TIMEOUT, with_other_key)
        .await
        .expect("every node counts datagrams that use the other key");

    assert!(
        nodes
            .iter()
            .all(|node| node.gossip.metrics().refused(RejectReason::Forged) == 0)
    );
}

#[tokio::test]
async fn a_flood_of_garbage_does_not_end_gossip() {
    let mut nodes = fleet(2).await;
    all_see_all(&mut nodes).await;
    let target = nodes[0].gossip.advertised();
    let attacker = UdpSocket::bind(own_address()).await.unwrap();
    let mut garbage = vec![0_u8; 1_400];
    let mut random = Random::new(1);
    for number in 0..5_000_usize {
        garbage.fill_with(|| random.next() as u8);
        // Every second datagram starts with a valid version byte.
        if number % 2 == 0 {
            garbage[0] = 1;
        }
        attacker
            .send_to(&garbage[..number % 1_400], target)
            .await
            .unwrap();
        if number % 64 == 0 {
            tokio::task::yield_now().await;
        }
    }

    nodes[0].gossip.set(OwnReport::Load(load(9))).await.unwrap();
    nodes[1]
        .until("the load of n1 after the flood", TIMEOUT, |peers| {
            find(peers, "n1").is_some_and(|peer| peer.alive && peer.load == Some(load(9)))
        })
        .await;

    let metrics = nodes[0].gossip.metrics();
    let refused: u64 = metrics.refused.iter().map(|(_, count)| count).sum();
    assert!(
        refused > 1_000,
        "most datagrams arrive and are rejected: {metrics:?}"
    );
    assert!(
        metrics.refused(RejectReason::Truncated) > 0 && metrics.refused(RejectReason::Oversize) > 0,
        "{metrics:?}"
    );
}

#[tokio::test]
async fn replayed_datagrams_are_rejected() {
    // n2 reaches n1 through a relay that sends everything twice.
    let mut one = Node::start(settings("n1", &[])).await;
    let relay = UdpSocket::bind(own_address()).await.unwrap();
    let target = one.gossip.advertised();
    let mut two = Node::start(settings("n2", &[relay.local_addr().unwrap()])).await;
    let repeat = async {
        let mut datagram = [0; 2_000];
        loop {
            let length = relay.recv(&mut datagram).await.unwrap();
            for _ in 0..2 {
                relay.send_to(&datagram[..length], target).await.unwrap();
            }
        }
    };

    let bound = TIMEOUT;
    tokio::select! {
        () = repeat => unreachable!("the relay never returns"),
        () = async {
            one.until("n2", bound, |peers| alive(peers) == 1).await;
            two.until("n1", bound, |peers| alive(peers) == 1).await;
        } => {}
    }
    let metrics = one.gossip.metrics();
    assert!(metrics.refused(RejectReason::Replayed) > 0, "{metrics:?}");
}

#[tokio::test]
async fn invalid_settings_are_rejected_with_advice() {
    let refused = async |change: &dyn Fn(&mut GossipSettings)| {
        let mut settings = settings("n1", &[]);
        change(&mut settings);
        Gossip::start(settings, UnixMillis(1))
            .await
            .expect_err("refused")
            .to_string()
    };
    assert!(
        refused(&|settings| settings.keys.clear())
            .await
            .contains("cluster key")
    );
    assert!(
        refused(&|settings| settings.advertise = ([0, 0, 0, 0], 0).into())
            .await
            .contains("advertise")
    );
    assert!(
        refused(&|settings| settings.seeds.push("nowhere".into()))
            .await
            .contains("nowhere")
    );

    let taken = UdpSocket::bind(own_address()).await.unwrap();
    let address = taken.local_addr().unwrap();
    assert!(
        refused(&|settings| settings.listen = address)
            .await
            .contains(&address.to_string())
    );
}

#[test]
fn debug_output_omits_the_keys() {
    assert!(!format!("{:?}", settings("n1", &[])).contains("1, 1, 1"));
}
