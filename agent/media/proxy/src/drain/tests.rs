//! Runs drains in virtual time, against clients that only record when they are disconnected.

use std::sync::{Arc, Mutex};

use mtxfleet_connections::KeyframeClock;
use tokio_util::sync::CancellationToken;

use super::*;
use crate::connections::Connections;

const SETTINGS: DrainSettings = DrainSettings {
    delay: Duration::from_secs(3),
    rate: 10,
    floating_address: None,
};

#[derive(Default)]
struct MockClients {
    connections: Connections,
    media: Vec<(KeyframeClock, CancellationToken)>,
    ended: Arc<Mutex<Vec<Instant>>>,
}

struct RecordEnd(Arc<Mutex<Vec<Instant>>>);

impl Drop for RecordEnd {
    fn drop(&mut self) {
        self.0.lock().unwrap().push(Instant::now());
    }
}

impl MockClients {
    /// Creates `count` clients. `keyframes` is `None` for connections that are forwarded straight
    /// to a node.
    fn new(count: usize, keyframes: Option<&KeyframeClock>) -> Self {
        let mut clients = Self::default();
        for _ in 0..count {
            let disconnect = CancellationToken::new();
            let end = RecordEnd(Arc::clone(&clients.ended));
            clients
                .media
                .extend(keyframes.map(|keyframes| (keyframes.clone(), disconnect.clone())));
            clients.connections.spawn(async move {
                disconnect.cancelled().await;
                drop(end);
            });
        }

        clients
    }

    fn ended_ms_after(&self, start: Instant) -> Vec<u128> {
        self.ended
            .lock()
            .unwrap()
            .iter()
            .map(|ended| (*ended - start).as_millis())
            .collect()
    }
}

impl Clients for MockClients {
    fn connections(&self) -> &Connections {
        &self.connections
    }

    fn media_clients(&self) -> Vec<MediaClient> {
        let client = |(keyframes, disconnect)| MediaClient {
            keyframes,
            disconnect,
        };
        self.media.iter().cloned().map(client).collect()
    }
}

/// Runs `scenario` next to a drain that follows the files in `dir`.
async fn with_drain(dir: &Path, clients: &MockClients, scenario: impl AsyncFnOnce(&Drain)) {
    let drain = Drain::new(dir, SETTINGS);
    tokio::select! {
        biased;
        () = drain.run(clients, None) => {}
        finished = tokio::time::timeout(Duration::from_secs(600), scenario(&drain)) => finished.expect("test timed out"),
    }
}

async fn reach(drain: &Drain, stage: Stage) -> Instant {
    drain
        .stage
        .subscribe()
        .wait_for(|current| *current == stage)
        .await
        .unwrap();
    Instant::now()
}

#[tokio::test(start_paused = true)]
async fn readiness_fails_first_and_clients_then_leave_at_the_limited_rate() {
    let dir = tempfile::tempdir().unwrap();
    let clients = MockClients::new(50, None);
    with_drain(dir.path(), &clients, async |drain| {
        DrainFile::default().write(dir.path()).unwrap();
        let announced = reach(drain, Stage::Announced).await;
        let closed = reach(drain, Stage::Closed).await;
        assert_eq!(
            (closed - announced, clients.connections.count()),
            (SETTINGS.delay, 50)
        );

        reach(drain, Stage::Drained).await;
        let ended = clients.ended_ms_after(closed);
        assert!(
            ended.len() == 50 && ended.windows(2).all(|pair| pair[1] - pair[0] == 100),
            "{ended:?}"
        );
        assert_eq!(drain.disconnected.load(Relaxed), 50);
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn viewers_are_disconnected_shortly_before_a_keyframe() {
    let dir = tempfile::tempdir().unwrap();
    let keyframes = KeyframeClock::default();
    let start = Instant::now();
    let clients = MockClients::new(60, Some(&keyframes));
    tokio::spawn(async move {
        loop {
            keyframes.tick();
            sleep(Duration::from_secs(2)).await;
        }
    });
    with_drain(dir.path(), &clients, async |drain| {
        DrainFile::default().write(dir.path()).unwrap();
        reach(drain, Stage::Drained).await;
    })
    .await;

    let ended = clients.ended_ms_after(start);
    assert!(
        ended.len() == 60 && ended.iter().all(|ms| ms % 2000 == 1500),
        "{ended:?}"
    );
    assert!(
        ended.chunk_by(|a, b| a == b).all(|batch| batch.len() <= 20),
        "{ended:?}"
    );
}

#[tokio::test(start_paused = true)]
async fn time_limit_overrides_the_rate_of_a_drain_in_progress() {
    let dir = tempfile::tempdir().unwrap();
    let clients = MockClients::new(2000, None);
    with_drain(dir.path(), &clients, async |drain| {
        DrainFile::default().write(dir.path()).unwrap();
        let closed = reach(drain, Stage::Closed).await;
        DrainFile {
            within: Some(Duration::from_secs(6)),
            ..DrainFile::default()
        }
        .write(dir.path())
        .unwrap();
        assert!(reach(drain, Stage::Drained).await - closed <= Duration::from_secs(6));
        assert_eq!(clients.connections.count(), 0);
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn undrain_keeps_the_remaining_clients() {
    let dir = tempfile::tempdir().unwrap();
    let clients = MockClients::new(100, Some(&KeyframeClock::default()));
    with_drain(dir.path(), &clients, async |drain| {
        DrainFile::default().write(dir.path()).unwrap();
        reach(drain, Stage::Closed).await;
        sleep(Duration::from_secs(2)).await;
        DrainFile::remove(dir.path()).unwrap();
        reach(drain, Stage::Serving).await;
        sleep(Duration::from_secs(60)).await;
        assert!(
            (70..=80).contains(&clients.connections.count()),
            "{}",
            clients.connections.count()
        );
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn new_process_keeps_the_ports_open_only_if_the_drain_had_not_closed_them() {
    let dir = tempfile::tempdir().unwrap();
    let clients = MockClients::default();
    with_drain(dir.path(), &clients, async |drain| {
        DrainFile::default().write(dir.path()).unwrap();
        reach(drain, Stage::Announced).await;
    })
    .await;

    let restarted = Instant::now();
    with_drain(dir.path(), &clients, async |drain| {
        assert_eq!(*drain.stage.borrow(), Stage::Announced);
        assert!(reach(drain, Stage::Drained).await - restarted >= SETTINGS.delay);
    })
    .await;
    assert_eq!(
        *Drain::new(dir.path(), SETTINGS).stage.borrow(),
        Stage::Closed
    );
}

#[tokio::test(start_paused = true)]
async fn restarted_balancer_stays_closed_and_exits_after_its_other_processes() {
    let dir = tempfile::tempdir().unwrap();
    std::fs::write(dir.path().join("drain.json"), "{damaged").unwrap();
    let [supervisor, retired] = [Presence::Supervisor, Presence::RetiredProxy]
        .map(|process| process.announce(dir.path()).unwrap());
    with_drain(dir.path(), &MockClients::default(), async |drain| {
        let exits = async || {
            tokio::time::timeout(SETTINGS.delay, drain.wait_until_drained_and_stopped())
                .await
                .is_ok()
        };
        assert!(!drain.stage.borrow().accepts_connections());
        assert!(!exits().await && drain.state() == BalancerState::Draining);

        drop(retired);
        assert!(!exits().await && drain.state() == BalancerState::Drained);
        drop(supervisor);
        assert!(exits().await);
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn clients_stay_if_they_cannot_follow_the_address() {
    let dir = tempfile::tempdir().unwrap();
    let clients = MockClients::new(5, None);
    DrainFile {
        only_address: true,
        ..DrainFile::default()
    }
    .write(dir.path())
    .unwrap();
    with_drain(dir.path(), &clients, async |_| {
        sleep(Duration::from_secs(60)).await
    })
    .await;
    assert_eq!(
        (DrainFile::read(dir.path()), clients.connections.count()),
        (None, 5)
    );
}
