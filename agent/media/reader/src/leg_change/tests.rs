//! Tests of the state machine that opens and replaces legs.

use mtxfleet_wire::{
    Candidate, DrainNotice, EventId, MoveCommand, SCHEMA, StreamName, UnixMillis, WorkerId,
};

use super::*;

const LIMITS: Limits = Limits {
    via: Via::Direct,
    leg_timeout: Duration::from_secs(10),
    cover_timeout: Duration::from_secs(20),
};

const fn ms(n: u64) -> Duration {
    Duration::from_millis(n)
}

fn id<T: std::str::FromStr>(text: &str) -> T {
    text.parse().ok().expect("valid")
}

/// Drives a state machine whose legs are named 1, 2, 3 and so on.
struct Script {
    machine: LegChange,
    events: u32,
}

impl Script {
    fn new(limits: Limits) -> Self {
        let mut last = 0;
        let new_id = Box::new(move || {
            last += 1;
            id(&last.to_string())
        });
        Self {
            machine: LegChange::new(ms(0), limits, new_id),
            events: 0,
        }
    }

    /// Creates a state machine in which leg 1 has been delivering since time 0.
    fn live(limits: Limits) -> Self {
        let mut script = Self::new(limits);
        assert_eq!(script.take_actions(), ["open 1 stable URL"]);
        assert_eq!(script.on(0, Input::Opened(&id("1"))), [""; 0]);
        assert_eq!(script.on(0, Input::Packets(&id("1"))), [""; 0]);
        assert_eq!(script.machine.state(), State::Live);
        script
    }

    fn on(&mut self, at: u64, input: Input<'_>) -> Vec<String> {
        self.machine.apply(ms(at), input);
        self.take_actions()
    }

    fn take_actions(&mut self) -> Vec<String> {
        let describe = |action| match action {
            Action::Open { leg, target } => format!("open {leg} {target}"),
            Action::Close { leg } => format!("close {leg}"),
            Action::Acknowledge { drain, leg } => format!("acknowledge {drain} {leg}"),
            Action::Moved {
                drain,
                leg,
                new_leg,
                to,
            } => {
                format!(
                    "moved {drain} {leg} to {new_leg} at {}",
                    to.map_or("?".to_owned(), String::from)
                )
            }
            Action::Returned {
                drain,
                leg,
                new_leg,
            } => format!("returned {drain} {leg} as {new_leg}"),
            Action::Failed { drain, leg, why } => format!("failed {drain} {leg}: {why}"),
            Action::Replaced => "replaced".to_owned(),
        };

        self.machine.actions().into_iter().map(describe).collect()
    }

    fn event(&mut self, at: u64, what: EventKind) -> Vec<String> {
        self.events += 1;
        let event = FleetEvent {
            schema: SCHEMA,
            id: EventId::new(format!("e{}", self.events)).expect("valid"),
            at: UnixMillis(0),
            node: id("a"),
            what,
        };
        let actions = self.on(at, Input::Event(&event));
        assert_eq!(
            self.on(at, Input::Event(&event)),
            [""; 0],
            "the same event again must do nothing"
        );

        actions
    }

    /// Sends a move command for `leg` at time `at`, in milliseconds.
    fn order(
        &mut self,
        at: u64,
        drain: &str,
        leg: &str,
        candidates: &[(&str, bool)],
    ) -> Vec<String> {
        let legs = vec![named(leg, candidates)];
        self.event(
            at,
            EventKind::DrainMove(MoveCommand {
                drain: id(drain),
                node: id("a"),
                legs,
            }),
        )
    }

    fn notice(&mut self, at: u64, drain: &str, node: &str, leg: &str) -> Vec<String> {
        let legs = vec![named("other", &[]), named(leg, &[("b", true)])];
        let drain = id(drain);
        let node = id(node);
        self.event(
            at,
            EventKind::DrainNotice(DrainNotice {
                drain,
                node,
                deadline: UnixMillis(0),
                legs,
            }),
        )
    }

    fn refused(&mut self, at: u64, leg: &str) -> Vec<String> {
        self.on(at, Input::Refused(&id(leg), "no".into()))
    }

    fn ended(&mut self, at: u64, leg: &str) -> Vec<String> {
        self.on(at, Input::Ended(&id(leg), "gone".into()))
    }
}

fn named(leg: &str, candidates: &[(&str, bool)]) -> LegNotice {
    let candidate = |(node, warm): &(&str, bool)| Candidate {
        node: id(node),
        rtsp: format!("{node}:554"),
        warm: *warm,
    };
    LegNotice {
        leg: id(leg),
        worker: WorkerId::new("w").expect("valid"),
        stream: StreamName::new("cam1").expect("valid"),
        candidates: candidates.iter().map(candidate).collect(),
        reason: MoveReason::NodeLeaves,
    }
}

#[test]
fn notice_is_acknowledged_once_and_only_for_own_legs() {
    let mut script = Script::live(LIMITS);
    assert_eq!(script.notice(1, "d1", "a", "7"), [""; 0]);
    assert_eq!(script.notice(2, "d1", "a", "1"), ["acknowledge d1 1"]);
    assert_eq!(
        script.notice(3, "d1", "a", "1"),
        [""; 0],
        "the same notice under another id"
    );
    assert_eq!(
        script.machine.state(),
        State::Live,
        "a notice moves nothing"
    );
}

#[test]
fn closing_is_reported_only_for_a_working_leg_that_a_drain_waits_for() {
    let mut script = Script::live(LIMITS);
    assert_eq!(script.machine.closing_report(), None);
    script.notice(1, "d1", "a", "1");
    assert!(matches!(
        script.machine.closing_report(),
        Some(Action::Moved { to: None, .. })
    ));

    script.notice(2, "d2", "a", "1");
    script.ended(3, "1");
    assert_eq!(
        script.machine.closing_report(),
        None,
        "its losses are unknown"
    );
}

#[test]
fn move_is_make_before_break() {
    let mut script = Script::live(LIMITS);
    assert_eq!(
        script.order(10, "d1", "1", &[("b", true)]),
        ["open 2 b (b:554)"]
    );
    assert_eq!(
        script.order(11, "d1", "1", &[("b", true)]),
        [""; 0],
        "the same command with another ID"
    );
    assert_eq!(script.machine.state(), State::Moving);
    assert_eq!(script.on(40, Input::Opened(&id("2"))), [""; 0]);
    assert_eq!(
        script.on(50, Input::Packets(&id("2"))),
        [""; 0],
        "the old leg stays until it is covered"
    );
    assert_eq!(
        script.on(90, Input::Covered(&id("2"))),
        ["close 1", "moved d1 1 to 2 at b"]
    );
    assert_eq!(
        (script.machine.state(), script.machine.current()),
        (State::Live, Some(&id("2")))
    );
    assert_eq!(script.on(91, Input::Covered(&id("2"))), [""; 0]);
    assert_eq!(script.machine.deadline(), None);
}

#[test]
fn warm_nodes_come_first_and_draining_nodes_are_skipped() {
    let mut script = Script::live(LIMITS);
    script.notice(1, "d2", "c", "7");
    assert_eq!(
        script.order(10, "d1", "1", &[("c", true), ("d", false), ("b", true)]),
        ["open 2 b (b:554)"]
    );
    assert_eq!(script.refused(11, "2"), ["close 2", "open 3 d (d:554)"]);
    assert_eq!(script.refused(12, "3"), ["close 3", "open 4 stable URL"]);
}

#[test]
fn node_back_in_service_is_a_target_again() {
    let mut script = Script::live(LIMITS);
    script.notice(1, "d2", "a", "7");
    let from = NodeState::Offline;
    let to = NodeState::Active;
    assert_eq!(
        script.event(
            2,
            EventKind::NodeStateChanged {
                from,
                to,
                why: String::new()
            }
        ),
        [""; 0]
    );

    let order = MoveCommand {
        drain: id("d3"),
        node: id("b"),
        legs: vec![named("1", &[("a", true)])],
    };
    assert_eq!(
        script.event(3, EventKind::DrainMove(order)),
        ["open 2 a (a:554)"]
    );
}

#[test]
fn legs_spread_over_warm_nodes() {
    let nodes = ["b", "c", "d"];
    let candidates = nodes.map(|node| (node, true));
    let first = |leg: u32| {
        let notice = named(&format!("leg-{leg}"), &candidates);
        targets::in_order(Via::Direct, &notice, &std::collections::BTreeSet::new(), 0)[0]
            .to_string()
    };
    let firsts: Vec<String> = (0..90).map(first).collect();
    for node in nodes {
        let count = firsts
            .iter()
            .filter(|first| first.starts_with(node))
            .count();
        assert!(
            (15..=45).contains(&count),
            "{count} of 90 legs chose {node}"
        );
    }
}

#[test]
fn failed_move_is_reported_and_can_be_retried() {
    let mut script = Script::live(LIMITS);
    script.order(10, "d1", "1", &[("b", true)]);
    assert_eq!(script.refused(20, "2"), ["close 2", "open 3 stable URL"]);

    let actions = script.refused(30, "3");
    assert_eq!(
        actions,
        ["close 3", "failed d1 1: b (b:554): no; stable URL: no"]
    );
    assert_eq!(
        (script.machine.state(), script.machine.current()),
        (State::Live, Some(&id("1")))
    );
    assert_eq!(
        script.order(40, "d1", "1", &[("d", true)]),
        ["open 4 d (d:554)"]
    );
}

#[test]
fn every_stage_has_a_timeout() {
    let mut script = Script::live(LIMITS);
    script.order(0, "d1", "1", &[("b", true), ("c", false)]);
    assert_eq!(script.on(9_999, Input::Tick), [""; 0]);
    assert_eq!(
        script.on(10_000, Input::Tick),
        ["close 2", "open 3 c (c:554)"]
    );

    script.on(10_001, Input::Opened(&id("3")));
    assert_eq!(
        script.on(20_000, Input::Tick),
        ["close 3", "open 4 stable URL"],
        "it plays, and no packet comes"
    );

    script.on(20_001, Input::Opened(&id("4")));
    script.on(20_002, Input::Packets(&id("4")));
    assert_eq!(script.on(40_001, Input::Tick), [""; 0]);

    let actions = script.on(40_002, Input::Tick);
    assert_eq!(actions[0], "close 4");
    assert!(
        actions[1].starts_with("failed d1 1: b (b:554): no answer"),
        "{actions:?}"
    );
    assert!(actions[1].contains("did not align"), "{actions:?}");
    assert_eq!(
        script.on(40_003, Input::Packets(&id("4"))),
        [""; 0],
        "late packets of a closed leg are ignored"
    );
}

#[test]
fn slow_server_gets_more_time_on_each_retry_until_a_leg_delivers() {
    let mut script = Script::new(LIMITS);
    let mut opened = ms(0);
    let mut allowed = Vec::new();
    for _ in 0..4 {
        let timed_out = script.machine.deadline().expect("a leg is opening");
        allowed.push((timed_out - opened).as_secs());
        script.machine.apply(timed_out, Input::Tick);
        opened = script.machine.deadline().expect("the back-off is running");
        script.machine.apply(opened, Input::Tick);
    }

    assert_eq!(allowed, [10, 20, 40, 40]);
    script.on(120_000, Input::Packets(&id("9")));
    assert_eq!(
        script.order(130_000, "d1", "9", &[("b", true)]),
        ["open 10 b (b:554)"]
    );
    assert_eq!(script.machine.deadline(), Some(ms(140_000)));
}

#[test]
fn slow_camera_extends_the_first_packet_timeout() {
    let mut script = Script::live(LIMITS);
    script.machine.set_longest_pause(ms(60_000));
    assert_eq!(script.ended(100_000, "1"), ["open 2 stable URL"]);
    script.on(100_010, Input::Opened(&id("2")));
    assert_eq!(script.on(160_009, Input::Tick), [""; 0]);
    assert_eq!(script.on(160_010, Input::Tick), ["close 2"]);
}

#[test]
fn commands_of_a_cancelled_drain_are_ignored() {
    let mut script = Script::live(LIMITS);
    script.notice(1, "d1", "b", "1");
    assert_eq!(
        script.event(
            2,
            EventKind::DrainCancelled {
                drain: id("d1"),
                why: String::new()
            }
        ),
        [""; 0]
    );

    assert_eq!(script.order(3, "d1", "1", &[("c", true)]), [""; 0]);
    assert_eq!(
        script.order(4, "d2", "1", &[("b", true)]),
        ["open 2 b (b:554)"],
        "the node is a valid target again"
    );
}

#[test]
fn lost_leg_is_replaced_immediately_then_with_backoff() {
    let mut script = Script::live(LIMITS);
    assert_eq!(script.ended(60_000, "1"), ["open 2 stable URL"]);
    assert_eq!(script.machine.state(), State::Reconnecting);

    let mut now = 60_000;
    let mut waits = Vec::new();
    for leg in 0..7 {
        assert_eq!(
            script.refused(now, &(2 * leg + 2).to_string()).len(),
            1,
            "closed, nothing opened yet"
        );

        let at = script.machine.deadline().expect("it waits").as_millis() as u64;
        waits.push(at - now);
        now = at;
        assert_eq!(
            script.on(now, Input::Tick),
            [format!("open {} stable URL", 2 * leg + 4)]
        );
    }

    assert_eq!(waits, [50, 100, 200, 400, 800, 1000, 1000]);
    script.on(now, Input::Opened(&id("16")));
    script.on(now, Input::Packets(&id("16")));
    assert_eq!(script.machine.state(), State::Live);
    assert_eq!(
        script.ended(now + 100, "16"),
        [""; 0],
        "a short-lived leg does not reset the back-off"
    );
    assert_eq!(script.machine.deadline(), Some(ms(now + 100 + 1000)));
}

#[test]
fn new_leg_takes_over_if_the_old_leg_dies() {
    let mut script = Script::live(LIMITS);
    script.order(10, "d1", "1", &[("b", true)]);
    assert_eq!(
        script.ended(20, "1"),
        [""; 0],
        "the new leg is on its way already"
    );

    script.on(30, Input::Opened(&id("2")));
    assert_eq!(
        script.on(40, Input::Packets(&id("2"))),
        ["moved d1 1 to 2 at b"]
    );

    let mut script = Script::live(LIMITS);
    script.order(10, "d1", "1", &[("b", true)]);
    script.on(20, Input::Opened(&id("2")));
    script.on(30, Input::Packets(&id("2")));
    assert_eq!(
        script.ended(40, "1"),
        ["moved d1 1 to 2 at b"],
        "the joining leg is the only one left"
    );
}

#[test]
fn reconnects_through_the_stable_url_if_both_legs_die() {
    let mut script = Script::live(LIMITS);
    script.order(10_000, "d1", "1", &[]);
    script.ended(10_001, "1");
    let actions = script.ended(10_002, "2");
    assert_eq!(actions[..2], ["close 2", "failed d1 1: stable URL: gone"]);
    let wait = script.machine.deadline().expect("it waits");
    assert_eq!(wait, ms(10_052));
    assert_eq!(script.on(10_052, Input::Tick), ["open 4 stable URL"]);
}

#[test]
fn command_for_a_pending_leg_is_deferred() {
    let mut script = Script::live(LIMITS);
    script.order(10, "d1", "1", &[("b", true)]);
    script.on(20, Input::Opened(&id("2")));
    assert_eq!(script.notice(21, "d2", "b", "2"), ["acknowledge d2 2"]);
    assert_eq!(script.order(22, "d2", "2", &[("c", true)]), [""; 0]);

    script.on(23, Input::Packets(&id("2")));
    let actions = script.on(30, Input::Covered(&id("2")));
    assert_eq!(
        actions,
        ["close 1", "moved d1 1 to 2 at b", "open 3 c (c:554)"]
    );
}

#[test]
fn via_stable_url_never_connects_directly() {
    let mut script = Script::live(Limits {
        via: Via::StableUrl,
        ..LIMITS
    });
    assert_eq!(
        script.order(10, "d1", "1", &[("b", true)]),
        ["open 2 stable URL"]
    );

    script.on(20, Input::Opened(&id("2")));
    script.on(30, Input::Packets(&id("2")));
    assert_eq!(
        script.on(40, Input::Covered(&id("2"))),
        ["close 1", "moved d1 1 to 2 at ?"]
    );
}

#[test]
fn first_open_is_retried() {
    let mut script = Script::new(LIMITS);
    assert_eq!(script.take_actions(), ["open 1 stable URL"]);
    assert_eq!(script.refused(5, "1"), ["close 1"]);
    assert_eq!(script.machine.state(), State::Opening);
    assert_eq!(script.on(55, Input::Tick), ["open 3 stable URL"]);
    assert_eq!(script.machine.last_errors(), "stable URL: no");
}

#[test]
fn infinite_timeouts_do_not_overflow() {
    let limits = Limits {
        leg_timeout: Duration::MAX,
        cover_timeout: Duration::MAX,
        ..LIMITS
    };
    let mut script = Script::new(limits);
    script.take_actions();
    script.on(5, Input::Opened(&id("1")));
    script.on(10, Input::Packets(&id("1")));
    assert_eq!(script.machine.state(), State::Live);
}

impl Script {
    /// Sends a command to open a bridge (a temporary leg to the camera's new owner), or to leave
    /// that bridge.
    fn owner(
        &mut self,
        at: u64,
        reason: MoveReason,
        leg: &str,
        candidates: &[(&str, bool)],
    ) -> Vec<String> {
        let legs = vec![LegNotice {
            reason,
            ..named(leg, candidates)
        }];
        self.event(
            at,
            EventKind::DrainMove(MoveCommand {
                drain: id("d1"),
                node: id("a"),
                legs,
            }),
        )
    }

    /// Simulates a successful takeover: the pending leg opens, delivers packets and is aligned with
    /// the current leg.
    fn takes_over(&mut self, at: u64, leg: &str) -> Vec<String> {
        assert_eq!(self.on(at, Input::Opened(&id(leg))), [""; 0]);
        assert_eq!(self.on(at, Input::Packets(&id(leg))), [""; 0]);
        self.on(at, Input::Covered(&id(leg)))
    }

    /// Creates a state machine in which leg 2 reads directly from the camera's new owner, node `b`.
    fn bridged() -> Self {
        let mut script = Self::live(LIMITS);
        assert_eq!(
            script.owner(10, MoveReason::OwnerChanges, "1", &[("b", true)]),
            ["open 2 b (b:554)"]
        );
        assert_eq!(
            script.takes_over(20, "2"),
            ["close 1", "moved d1 1 to 2 at b"]
        );
        script
    }

    fn cancelled(&mut self, at: u64) -> Vec<String> {
        self.event(
            at,
            EventKind::DrainCancelled {
                drain: id("d1"),
                why: String::new(),
            },
        )
    }
}

#[test]
fn bridge_falls_back_to_another_node_through_the_balancer() {
    let mut script = Script::live(LIMITS);
    assert_eq!(
        script.owner(10, MoveReason::OwnerChanges, "1", &[("b", true)]),
        ["open 2 b (b:554)"]
    );

    let silent = script.on(20, Input::Unreachable(&id("2"), "no answer".into()));
    assert_eq!(silent, ["close 2", "open 3 stable URL, apart"]);
    assert_eq!(
        script.takes_over(30, "3"),
        ["close 1", "moved d1 1 to 3 at ?"]
    );
    assert_eq!(script.cancelled(40), [""; 0]);
    assert_eq!(
        script.on(50, Input::Tick),
        ["open 4 stable URL"],
        "the worker returns to the usual node"
    );
}

#[test]
fn apart_moves_per_drain_are_limited() {
    let mut script = Script::live(Limits {
        via: Via::StableUrl,
        ..LIMITS
    });
    let last = u64::from(targets::MOVES_APART) + 1;
    for leg in 1..last {
        let old = leg.to_string();
        let new = (leg + 1).to_string();
        let actions = script.owner(10 * leg, MoveReason::OwnerChanges, &old, &[("b", true)]);
        assert_eq!(actions, [format!("open {new} stable URL, apart")]);

        let actions = script.takes_over(10 * leg + 5, &new);
        assert_eq!(
            actions,
            [
                format!("close {old}"),
                format!("moved d1 {old} to {new} at ?")
            ]
        );
    }

    let actions = script.owner(
        10 * last,
        MoveReason::OwnerChanges,
        &last.to_string(),
        &[("b", true)],
    );
    assert_eq!(
        actions,
        [format!(
            "failed d1 {last}: the camera's new owner cannot be reached through the stable URL"
        )]
    );
    assert_eq!(script.machine.state(), State::Live);
}

#[test]
fn bridge_ends_on_command() {
    let mut script = Script::bridged();
    let back = script.owner(
        30,
        MoveReason::OwnerChanged,
        "2",
        &[("c", false), ("d", false)],
    );
    assert_eq!(back, ["open 3 c (c:554)"]);
    assert_eq!(
        script.takes_over(40, "3"),
        ["close 2", "moved d1 2 to 3 at c"]
    );
    assert_eq!(script.cancelled(50), [""; 0]);
    assert_eq!(script.on(400_000, Input::Tick), [""; 0]);
}

#[test]
fn bridge_ends_with_its_drain_or_after_a_timeout() {
    let mut script = Script::bridged();
    assert_eq!(script.on(30_000, Input::Tick), [""; 0]);
    assert_eq!(script.cancelled(31_000), [""; 0]);
    assert_eq!(script.on(31_100, Input::Tick), ["open 3 stable URL"]);
    assert_eq!(script.refused(31_200, "3"), ["close 3"]);
    assert_eq!(
        script.on(31_300, Input::Tick),
        [""; 0],
        "the retry is delayed"
    );
    assert_eq!(script.on(42_000, Input::Tick), ["open 4 stable URL"]);
    assert_eq!(script.takes_over(42_100, "4"), ["close 2"]);
    assert_eq!(script.on(400_000, Input::Tick), [""; 0]);

    let mut forgotten = Script::bridged();
    assert_eq!(forgotten.on(200_000, Input::Tick), ["open 3 stable URL"]);
}

#[test]
fn bridge_survives_a_second_move_and_ends_after_handover() {
    let mut script = Script::bridged();
    let leaves = vec![LegNotice {
        reason: MoveReason::NodeLeaves,
        ..named("2", &[("c", true)])
    }];
    let order = MoveCommand {
        drain: id("d2"),
        node: id("b"),
        legs: leaves,
    };
    assert_eq!(
        script.event(30, EventKind::DrainMove(order)),
        ["open 3 c (c:554)"]
    );
    assert_eq!(
        script.takes_over(40, "3"),
        ["close 2", "moved d2 2 to 3 at c"]
    );

    let over = EventKind::CamerasHandedOver {
        hand_over: id("d1"),
        record: None,
    };
    assert_eq!(script.event(50, over), [""; 0]);
    assert_eq!(
        script.on(60, Input::Tick),
        ["open 4 stable URL"],
        "the worker returns to a distribution node"
    );
}

#[test]
fn camera_can_return_to_a_previous_owner() {
    let mut script = Script::bridged();
    assert_eq!(
        script.owner(30, MoveReason::OwnerChanged, "2", &[("c", true)]),
        ["open 3 c (c:554)"]
    );

    script.takes_over(40, "3");
    // The event that ended the handover from `a` never arrived.
    let legs = vec![LegNotice {
        reason: MoveReason::OwnerChanges,
        ..named("3", &[("a", true)])
    }];
    let order = MoveCommand {
        drain: id("d2"),
        node: id("b"),
        legs,
    };
    assert_eq!(
        script.event(50, EventKind::DrainMove(order)),
        ["open 4 a (a:554)"]
    );
}

#[test]
fn disconnected_camera_is_reported_when_it_returns() {
    let mut script = Script::live(LIMITS);
    let legs = vec![LegNotice {
        reason: MoveReason::CameraLeaves,
        ..named("1", &[])
    }];
    let notice = DrainNotice {
        drain: id("d1"),
        node: id("a"),
        deadline: UnixMillis(0),
        legs,
    };
    assert_eq!(
        script.event(10, EventKind::DrainNotice(notice)),
        ["acknowledge d1 1"]
    );
    assert_eq!(script.ended(9_000, "1"), ["open 2 stable URL"]);
    assert_eq!(script.on(9_100, Input::Opened(&id("2"))), [""; 0]);
    assert_eq!(
        script.on(9_200, Input::Packets(&id("2"))),
        ["returned d1 1 as 2"]
    );
    assert_eq!(script.ended(20_000, "2"), ["open 3 stable URL"]);

    script.on(20_100, Input::Opened(&id("3")));
    assert_eq!(
        script.on(20_200, Input::Packets(&id("3"))),
        ["replaced"],
        "the second loss is unrelated to the drain"
    );
}

#[test]
fn unreachable_node_makes_the_stable_url_the_next_target() {
    let mut script = Script::live(LIMITS);
    assert_eq!(
        script.order(
            0,
            "d1",
            "1",
            &[("b", true), ("c", false), ("d", false), ("e", false)]
        ),
        ["open 2 b (b:554)"]
    );

    let silent = script.on(2_500, Input::Unreachable(&id("2"), "no answer".into()));
    assert_eq!(silent, ["close 2", "open 3 stable URL"]);
    // The remaining nodes are still tried, because some of them may be reachable.
    assert_eq!(script.refused(2_600, "3"), ["close 3", "open 4 d (d:554)"]);
}

#[test]
fn leg_that_follows_the_owner_before_the_command_reports_its_move() {
    let mut script = Script::live(LIMITS);
    script.notice(1, "d1", "a", "1");
    script.machine.follow(
        ms(2),
        Target::Node {
            node: id("b"),
            rtsp: "b:554".to_owned(),
        },
    );
    script.on(3, Input::Opened(&id("2")));
    script.on(3, Input::Packets(&id("2")));
    assert_eq!(
        script.on(4, Input::Covered(&id("2"))),
        ["close 1", "moved d1 1 to 2 at b"]
    );
}
