//! Tests of the orchestrator election.

use mtxfleet_wire::LeaseHolder;

use super::*;

const ROLE: Role = Role::Distribution;
const ME: RunId = RunId(1);
const OTHER: RunId = RunId(2);

fn at(ms: u64) -> Mono {
    Mono(Duration::from_millis(ms))
}

fn id(text: &str) -> NodeId {
    NodeId::new(text).expect("valid")
}

fn token(epoch: u64, run: RunId) -> Token {
    Token { epoch, run }
}

fn election() -> Election {
    Election::new(
        ROLE,
        id("me"),
        ME,
        ElectionSettings::default(),
        Terms::default(),
    )
}

fn tick(election: &mut Election, ms: u64) -> Vec<LeaseRequest> {
    election.tick(at(ms), NodeState::Active)
}

/// Ticks and returns the only request that results.
fn next_request(election: &mut Election, ms: u64) -> LeaseRequest {
    let mut requests = tick(election, ms);
    assert_eq!(requests.len(), 1, "{requests:?}");
    requests.remove(0)
}

fn granted(epoch: u64) -> LeaseResponse {
    LeaseResponse::Granted {
        epoch,
        wait: Duration::ZERO,
    }
}

fn save(election: &mut Election, ms: u64) {
    if let Some(terms) = election.to_save(at(ms)) {
        election.saved(at(ms), terms, true);
    }
}

/// Returns the election state of a node that requested the lease at time 0 and is now the leader,
/// with epoch 1.
fn leader() -> Election {
    let mut election = election();
    let request = next_request(&mut election, 0);
    assert_eq!(request.operation, LeaseOperation::Take { floor: 0 });
    election.answered(at(10), request.number, granted(1));
    save(&mut election, 10);
    election
}

fn is_acting(election: &Election, ms: u64) -> bool {
    matches!(election.status(at(ms)), ElectionStatus::Acting { .. })
}

fn neighbour<'a>(node: &'a NodeId, terms: &'a TermsReport) -> Neighbour<'a> {
    Neighbour {
        node,
        alive: true,
        role: Some(ROLE),
        state: Some(NodeState::Active),
        reaches_redis: terms.lease.is_some(),
        terms: Some(terms),
    }
}

fn knows(epoch: u64, run: RunId) -> TermsReport {
    let known = Terms {
        distribution: Some(token(epoch, run)),
        ..Terms::default()
    };
    TermsReport {
        known,
        ..TermsReport::default()
    }
}

#[test]
fn lease_validity_counts_from_the_request() {
    let mut election = election();
    let request = next_request(&mut election, 1_000);
    election.answered(at(2_500), request.number, granted(1));
    save(&mut election, 2_500);

    let ElectionStatus::Acting { token, valid_for } = election.status(at(2_500)) else {
        panic!("{election:?}")
    };
    assert_eq!((token.epoch, token.run), (1, ME));
    assert_eq!(
        valid_for,
        Duration::from_millis(6_000 - 120 - 1_500),
        "measured from 1,000 ms, minus the margin"
    );
    assert!(is_acting(&election, 6_879) && !is_acting(&election, 6_880));
}

#[test]
fn term_must_be_saved_and_a_disk_error_releases_the_lease() {
    let mut election = election();
    let request = next_request(&mut election, 0);
    election.answered(at(10), request.number, granted(1));
    assert_eq!(
        election.status(at(10)),
        ElectionStatus::Idle(IdleReason::Saving)
    );
    assert!(!election.accepts(ROLE, token(1, ME)));

    let terms = election.to_save(at(10)).expect("a new term");
    assert_eq!(
        election.to_save(at(11)),
        None,
        "the write is already in progress"
    );

    election.saved(at(20), terms, false);
    assert_eq!(
        next_request(&mut election, 20).operation,
        LeaseOperation::Release { epoch: 1 }
    );
    assert!(tick(&mut election, 4_000).is_empty());

    let again = next_request(&mut election, 5_020);
    assert_eq!(again.operation, LeaseOperation::Take { floor: 1 });
    election.answered(at(5_030), again.number, granted(2));
    save(&mut election, 5_030);
    assert!(is_acting(&election, 5_030));
}

#[test]
fn renewal_extends_the_lease_and_a_lost_lease_ends_leadership() {
    let mut election = leader();
    assert!(tick(&mut election, 1_400).is_empty());
    let request = next_request(&mut election, 1_500);
    assert_eq!(request.operation, LeaseOperation::Renew { epoch: 1 });

    election.answered(at(1_510), request.number, granted(1));
    assert!(is_acting(&election, 7_000));
    let request = next_request(&mut election, 3_000);
    election.answered(at(3_010), request.number, LeaseResponse::Lost);
    assert!(!is_acting(&election, 3_010));
    assert_eq!(
        next_request(&mut election, 3_010).operation,
        LeaseOperation::Take { floor: 1 },
        "the next lease needs a new epoch"
    );
}

#[test]
fn failed_renewal_is_retried_and_a_late_response_is_ignored() {
    let mut election = leader();
    let first = next_request(&mut election, 1_500);
    election.answered(
        at(1_600),
        first.number,
        LeaseResponse::Unreachable("no".into()),
    );
    assert!(tick(&mut election, 2_000).is_empty());

    let second = next_request(&mut election, 2_100);
    assert_eq!(second.operation, LeaseOperation::Renew { epoch: 1 });
    election.answered(at(2_200), first.number, granted(1));
    assert!(
        !is_acting(&election, 5_900),
        "the late response does not belong to the pending request"
    );
}

#[test]
fn draining_or_stopping_releases_the_lease_immediately() {
    let mut election = leader();
    let requests = election.tick(at(100), NodeState::Draining);
    assert_eq!(
        requests
            .iter()
            .map(|request| request.operation)
            .collect::<Vec<_>>(),
        [LeaseOperation::Release { epoch: 1 }]
    );
    assert_eq!(
        election.status(at(100)),
        ElectionStatus::Idle(IdleReason::NotInService(NodeState::Draining))
    );
    assert_eq!(
        (election.report(at(100)).lease, election.wake()),
        (None, None)
    );

    let mut election = leader();
    assert_eq!(
        election.stop(at(100))[0].operation,
        LeaseOperation::Release { epoch: 1 }
    );
    assert!(!is_acting(&election, 100) && tick(&mut election, 10_000).is_empty());
}

#[test]
fn term_granted_after_leaving_service_is_released_and_not_reused() {
    let mut election = election();
    let request = next_request(&mut election, 0);
    assert!(election.tick(at(5), NodeState::Draining).is_empty());
    election.answered(at(10), request.number, granted(4));
    let requests = election.tick(at(10), NodeState::Draining);
    assert_eq!(requests[0].operation, LeaseOperation::Release { epoch: 4 });
    assert_eq!(
        next_request(&mut election, 2_000).operation,
        LeaseOperation::Take { floor: 4 }
    );
}

#[test]
fn superseded_holder_releases_and_requests_a_higher_epoch() {
    for (heard, floor) in [(token(7, OTHER), 7), (token(1, OTHER), 1)] {
        let mut election = leader();
        let peer = id("a");
        let report = knows(heard.epoch, heard.run);
        election.observe(at(100), &[neighbour(&peer, &report)]);
        assert!(!is_acting(&election, 100), "{heard}");

        let asks: Vec<LeaseOperation> = tick(&mut election, 100)
            .iter()
            .map(|request| request.operation)
            .collect();
        assert_eq!(
            asks,
            [
                LeaseOperation::Release { epoch: 1 },
                LeaseOperation::Take { floor }
            ],
            "{heard}"
        );
    }
}

#[test]
fn only_the_first_run_of_the_highest_epoch_is_accepted() {
    let mut election = election();
    let peer = id("a");
    let report = knows(5, OTHER);
    election.observe(at(0), &[neighbour(&peer, &report)]);
    assert!(!election.accepts(ROLE, token(5, OTHER)), "not on disk yet");

    save(&mut election, 0);
    assert!(election.accepts(ROLE, token(5, OTHER)));
    for refused in [token(5, RunId(3)), token(4, OTHER)] {
        election.observe_token(ROLE, refused);
        save(&mut election, 0);
        assert!(!election.accepts(ROLE, refused), "{refused}");
    }

    election.observe_token(ROLE, token(6, RunId(3)));
    assert!(
        !election.accepts(ROLE, token(5, OTHER)),
        "a later term is known, although it is not on disk yet"
    );
}

#[test]
fn unreplicated_lease_is_released_and_unreplicated_renewal_adds_no_time() {
    let mut election = election();
    let request = next_request(&mut election, 0);
    election.answered(
        at(10),
        request.number,
        LeaseResponse::NotReplicated { epoch: 3 },
    );
    assert_eq!(
        next_request(&mut election, 10).operation,
        LeaseOperation::Release { epoch: 3 }
    );

    let request = next_request(&mut election, 600);
    assert_eq!(request.operation, LeaseOperation::Take { floor: 3 });
    election.answered(at(600), request.number, granted(4));
    save(&mut election, 600);

    let request = next_request(&mut election, 2_100);
    election.answered(
        at(2_110),
        request.number,
        LeaseResponse::NotReplicated { epoch: 4 },
    );
    assert!(is_acting(&election, 6_400) && !is_acting(&election, 6_480));
}

#[test]
fn holder_waits_one_ttl_after_redis_loses_data() {
    let mut election = election();
    let request = next_request(&mut election, 0);
    election.answered(
        at(10),
        request.number,
        LeaseResponse::Granted {
            epoch: 9,
            wait: Duration::from_secs(6),
        },
    );
    save(&mut election, 10);

    for ms in (1_500..6_000).step_by(1_500) {
        let renewal = next_request(&mut election, ms);
        election.answered(at(ms + 10), renewal.number, granted(9));
    }

    assert!(matches!(
        election.status(at(6_009)),
        ElectionStatus::Idle(IdleReason::WaitingOut { .. })
    ));
    assert!(is_acting(&election, 6_010));
}

#[test]
fn follower_requests_the_lease_on_expiry_or_gossiped_release() {
    let mut election = election();
    let by = LeaseHolder {
        node: id("a"),
        token: token(3, OTHER),
    };
    let request = next_request(&mut election, 0);
    election.answered(
        at(10),
        request.number,
        LeaseResponse::Held {
            by: by.clone(),
            left: Duration::from_millis(400),
        },
    );

    assert_eq!(
        election.status(at(10)),
        ElectionStatus::Following {
            leader: Some(by.clone())
        }
    );
    assert_eq!(election.wake(), Some(at(430)));

    let request = next_request(&mut election, 430);
    election.answered(
        at(440),
        request.number,
        LeaseResponse::Held {
            by: by.clone(),
            left: Duration::from_secs(6),
        },
    );
    assert_eq!(election.wake(), Some(at(940)));

    let peer = id("a");
    let mut report = knows(3, OTHER);
    election.observe(at(450), &[neighbour(&peer, &report)]);
    assert_eq!(
        election.wake(),
        Some(at(940)),
        "the holder never gossiped the lease, so its absence is not a release"
    );

    report.lease = Some(by);
    election.observe(at(460), &[neighbour(&peer, &report)]);
    report.lease = None;
    election.observe(at(470), &[neighbour(&peer, &report)]);
    assert_eq!(
        next_request(&mut election, 470).operation,
        LeaseOperation::Take { floor: 3 }
    );
}

#[test]
fn isolated_node_defers_its_lease_request() {
    let mut election = election();
    let peer = id("a");
    election.registered([peer.clone()].into_iter());
    election.observe(at(0), &[]);

    let by = LeaseHolder {
        node: id("a"),
        token: token(3, OTHER),
    };
    let request = next_request(&mut election, 0);
    election.answered(
        at(10),
        request.number,
        LeaseResponse::Held {
            by,
            left: Duration::from_millis(400),
        },
    );

    assert_eq!(
        (election.wake(), tick(&mut election, 430)),
        (Some(at(3_410)), vec![])
    );

    let report = knows(3, OTHER);
    election.observe(at(440), &[neighbour(&peer, &report)]);
    assert_eq!(
        election.wake(),
        Some(at(430)),
        "the peer is reachable again"
    );

    election.observe(at(450), &[]);
    assert_eq!(
        next_request(&mut election, 3_410).operation,
        LeaseOperation::Take { floor: 3 }
    );
}

/// Simulates Redis responding at time 0 and failing until `ms`, while `others` stay visible in
/// gossip. Returns the final status.
fn without_redis(election: &mut Election, ms: u64, others: &[Neighbour<'_>]) -> ElectionStatus {
    let request = next_request(election, 0);
    let by = LeaseHolder {
        node: id("z"),
        token: token(3, OTHER),
    };
    election.answered(
        at(0),
        request.number,
        LeaseResponse::Held {
            by,
            left: Duration::from_millis(100),
        },
    );

    election.registered(others.iter().map(|other| other.node.clone()));
    election.observe(at(0), others);
    for now in (0..=ms).step_by(100) {
        for request in tick(election, now) {
            election.answered(
                at(now),
                request.number,
                LeaseResponse::Unreachable("refused".into()),
            );
        }
        election.observe(at(now), others);
    }

    election.status(at(ms))
}

#[test]
fn without_redis_only_the_first_node_of_a_majority_may_grow() {
    let silent = TermsReport::default();
    let z = id("z");
    let alone = |alive| Neighbour {
        alive,
        ..neighbour(&z, &silent)
    };
    assert_eq!(
        without_redis(&mut election(), 20_000, &[alone(true)]),
        ElectionStatus::GrowOnly { token: None }
    );

    let no = |not| ElectionStatus::Idle(IdleReason::NoRedis(not));
    let half = GrowOnlyBlocker::NoMajority { alive: 1, known: 2 };
    assert_eq!(
        without_redis(&mut election(), 20_000, &[alone(false)]),
        no(half)
    );

    let a = id("a");
    let before = [neighbour(&a, &silent), alone(true)];
    assert_eq!(
        without_redis(&mut election(), 20_000, &before),
        no(GrowOnlyBlocker::NotTheFirst(id("a")))
    );

    // A node that restarted and has not read the registry cannot grow the cluster, so other nodes
    // must not defer to it.
    let unable = TermsReport {
        cannot_grow: true,
        ..TermsReport::default()
    };
    let restarted = [neighbour(&a, &unable), alone(true)];
    assert!(matches!(
        without_redis(&mut election(), 20_000, &restarted),
        ElectionStatus::GrowOnly { .. }
    ));

    let other_role = [
        Neighbour {
            role: Some(Role::Ingestion),
            ..neighbour(&a, &silent)
        },
        alone(true),
    ];
    assert!(matches!(
        without_redis(&mut election(), 20_000, &other_role),
        ElectionStatus::GrowOnly { .. }
    ));

    let sees = Neighbour {
        reaches_redis: true,
        ..neighbour(&z, &silent)
    };
    assert_eq!(
        without_redis(&mut election(), 20_000, &[sees]),
        no(GrowOnlyBlocker::AnotherReachesRedis(id("z")))
    );

    let soon = without_redis(&mut election(), 8_000, &[alone(true)]);
    assert!(
        matches!(
            soon,
            ElectionStatus::Idle(IdleReason::NoRedis(GrowOnlyBlocker::LeaseMayLive(_)))
        ),
        "{soon:?}"
    );
}

#[test]
fn agent_reports_cannot_grow_until_it_has_read_the_registry() {
    let mut election = election();
    assert!(election.report(at(0)).cannot_grow);
    without_redis(&mut election, 20_000, &[]);
    assert!(!election.report(at(20_000)).cannot_grow);
}

#[test]
fn minority_stays_a_minority_when_gossip_forgets_the_others() {
    let silent = TermsReport::default();
    let y = id("y");
    let z = id("z");
    let mut election = election();
    let lost = [
        Neighbour {
            alive: false,
            ..neighbour(&y, &silent)
        },
        Neighbour {
            alive: false,
            ..neighbour(&z, &silent)
        },
    ];

    without_redis(&mut election, 20_000, &lost);
    election.observe(at(20_000), &[]);
    let why = GrowOnlyBlocker::NoMajority { alive: 1, known: 3 };
    assert_eq!(
        election.status(at(20_000)),
        ElectionStatus::Idle(IdleReason::NoRedis(why))
    );
}

#[test]
fn paused_process_takes_fresh_samples_before_growing() {
    let mut fresh = election();
    fresh.quorum.reached(at(0));
    fresh.quorum.not_reached(at(0));
    let why = ElectionStatus::Idle(IdleReason::NoRedis(GrowOnlyBlocker::NeverReachedRedis));
    assert_eq!(fresh.status(at(20_000)), why, "the registry was not read");

    let mut election = election();
    without_redis(&mut election, 8_000, &[]);
    let thawed = election.status(at(40_000));
    assert_eq!(
        thawed,
        ElectionStatus::Idle(IdleReason::NoRedis(GrowOnlyBlocker::NotKnown))
    );
}

#[test]
fn non_candidate_sends_no_requests_but_tracks_terms() {
    let settings = ElectionSettings {
        candidate: false,
        ..ElectionSettings::default()
    };
    let mut election = Election::new(ROLE, id("me"), ME, settings, Terms::default());
    assert!(tick(&mut election, 0).is_empty() && election.wake().is_none());
    assert_eq!(
        election.status(at(0)),
        ElectionStatus::Idle(IdleReason::NotACandidate)
    );

    election.observe_token(ROLE, token(2, OTHER));
    save(&mut election, 0);
    assert!(election.accepts(ROLE, token(2, OTHER)));
}
