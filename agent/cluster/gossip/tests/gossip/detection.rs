//! Tests how quickly all nodes detect a failure, and that they suspect no live node.

use super::*;

/// The fleet size for these tests, which must run alongside others. The `detection` benchmark
/// measures the target with 30 agents.
const NODES: usize = 8;

/// Waits until every node suspects `silent`. Returns the elapsed time and the number of false
/// suspicions.
async fn until_all_suspect(nodes: &mut [Node], silent: &str) -> (Duration, usize) {
    let begun = Instant::now();
    let wrong = Cell::new(0);
    let suspected_already: Vec<_> = nodes[0]
        .peers
        .iter()
        .filter(|peer| !peer.alive)
        .map(|peer| &peer.node)
        .cloned()
        .collect();
    on_all(nodes, async |node| {
        node.until("the failed node is suspected", TIMEOUT, |peers| {
            let is_wrong = |peer: &&Peer| {
                !peer.alive
                    && peer.node.as_str() != silent
                    && !suspected_already.contains(&peer.node)
            };
            wrong.set(wrong.get() + peers.iter().filter(is_wrong).count());
            find(peers, silent).is_some_and(|peer| !peer.alive)
        })
        .await;
    })
    .await;

    (begun.elapsed(), wrong.get())
}

#[tokio::test]
async fn any_crash_is_suspected_by_all_within_1500_ms() {
    let mut nodes = fleet(NODES).await;
    all_see_all(&mut nodes).await;
    // Crash the last nodes, because the first is the seed of all the others.
    for crashed in (NODES - 2..=NODES).rev() {
        drop(nodes.pop());
        let name = format!("n{crashed}");
        let ((took, wrong), stall) = with_longest_stall(until_all_suspect(&mut nodes, &name)).await;
        assert_within(Duration::from_millis(1_500), took, stall);
        assert!(
            wrong == 0 || stall.is_starved(),
            "{wrong} live nodes were suspected ({stall:?})"
        );
    }
}

#[tokio::test]
async fn hung_node_is_suspected_as_fast_and_recovers_immediately() {
    // A crashed process closes its socket, which its kernel may report to senders. A hung process
    // does not.
    let (to_here, hangs_now) = tokio::sync::oneshot::channel();
    let (stall, stalls) = std::sync::mpsc::channel::<()>();
    let mut nodes = fleet(5).await;
    let seed = nodes[0].gossip.advertised();
    let there = std::thread::spawn(move || {
        tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build()
            .unwrap()
            .block_on(async {
                let mut hangs = Node::start(settings("hangs", &[seed])).await;
                hangs
                    .until("all others", TIMEOUT, |peers| alive(peers) == 5)
                    .await;
                tokio::time::sleep(Duration::from_secs(1)).await;
                to_here.send(()).unwrap();
                // Block the runtime, as SIGSTOP would, until the node has been suspected.
                let _ = stalls.recv();
                let _ = timeout(TIMEOUT, std::future::pending::<()>()).await;
            });
    });

    on_all(&mut nodes, async |node| {
        node.until("all peers alive", TIMEOUT, |peers| alive(peers) == 5)
            .await
    })
    .await;
    hangs_now.await.unwrap();

    let ((took, _), longest_stall) =
        with_longest_stall(until_all_suspect(&mut nodes, "hangs")).await;
    assert_within(Duration::from_millis(1_500), took, longest_stall);

    let begun = Instant::now();
    drop(stall);
    let back = on_all(&mut nodes, async |node| {
        node.until("the hung node is alive again", TIMEOUT, |peers| {
            alive(peers) == 5
        })
        .await
    });
    let ((), longest_stall) = with_longest_stall(back).await;
    assert_within(Duration::from_secs(1), begun.elapsed(), longest_stall);
    drop(nodes);
    drop(there);
}

#[tokio::test]
async fn only_the_crashed_node_is_suspected_at_25_percent_loss() {
    let mut nodes = Vec::new();
    let mut seeds = Vec::new();
    for number in 1..=NODES {
        let lossy = GossipSettings {
            lose_in_1000: 250,
            ..settings(&format!("n{number}"), &seeds)
        };
        nodes.push(Node::start(lossy).await);
        seeds = vec![nodes[0].gossip.advertised()];
    }

    all_see_all(&mut nodes).await;
    on_all(&mut nodes, async |node| {
        node.assert_no_suspects_for(Duration::from_secs(5), NODES - 1)
            .await
    })
    .await;
    drop(nodes.pop());

    let ((took, wrong), stall) =
        with_longest_stall(until_all_suspect(&mut nodes, &format!("n{NODES}"))).await;
    assert_within(Duration::from_secs(2), took, stall);
    assert!(
        wrong == 0 || stall.is_starved(),
        "{wrong} live nodes were suspected ({stall:?})"
    );
    let asked: u64 = nodes.iter().map(|node| node.gossip.metrics().probes).sum();
    println!("{asked} probes in all");
}

#[tokio::test]
async fn idle_large_fleet_sends_little_and_still_detects_crashes() {
    const LARGE: usize = 18;
    const WINDOW: Duration = Duration::from_secs(2);
    // An active node sends 22 datagrams a second. An idle node sends 5, plus as many probes.
    const MAX_IDLE_RATE: f64 = 17.0;

    let mut nodes = fleet(LARGE).await;
    all_see_all(&mut nodes).await;
    let sent = |nodes: &[Node]| {
        nodes
            .iter()
            .map(|node| node.gossip.metrics().datagrams_out)
            .sum::<u64>()
    };
    let (lowest_rate, stall) = with_longest_stall(async {
        let mut lowest_rate = f64::MAX;
        for cameras in 0..10 {
            let before = sent(&nodes);
            let begun = Instant::now();
            nodes[0]
                .gossip
                .set(OwnReport::Load(load(cameras)))
                .await
                .unwrap();
            tokio::time::sleep(WINDOW).await;
            lowest_rate = lowest_rate
                .min((sent(&nodes) - before) as f64 / LARGE as f64 / begun.elapsed().as_secs_f64());

            if lowest_rate < MAX_IDLE_RATE {
                break;
            }
        }

        lowest_rate
    })
    .await;

    assert!(
        lowest_rate < MAX_IDLE_RATE || stall.is_starved(),
        "{lowest_rate} datagrams a second ({stall:?})"
    );

    drop(nodes.pop());
    let ((took, wrong), stall) =
        with_longest_stall(until_all_suspect(&mut nodes, &format!("n{LARGE}"))).await;
    assert_within(Duration::from_millis(1_500), took, stall);
    assert!(
        wrong == 0 || stall.is_starved(),
        "{wrong} live nodes were suspected ({stall:?})"
    );
}
