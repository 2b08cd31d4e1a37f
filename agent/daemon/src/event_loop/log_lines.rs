//! Formats fleet events as lines for the agent's log.

use mtxfleet_wire::{EventKind, HealthFault, NodeId, Problem, StreamName, counted};

/// The maximum number of streams or subjects to name in one line.
const MAX_LISTED: usize = 3;

/// Describes an event of node `of`. Returns `None` for events that the node already logs itself,
/// with more detail.
pub(super) fn line(of: &NodeId, own: &NodeId, what: &EventKind) -> Option<String> {
    Some(match what {
        EventKind::NodeJoined { .. }
        | EventKind::DrainPhase { .. }
        | EventKind::DrainCancelled { .. }
        | EventKind::DrainEnded(_) => return None,
        EventKind::NodeStateChanged { .. } if of == own => return None,
        EventKind::NodeStateChanged { from, to, why } => {
            format!("node changed from {from} to {to}: {why}")
        }
        EventKind::NodeSuspected => {
            "node is not responding to any peer and receives no new connections".to_owned()
        }
        EventKind::NodeHealth(health) if health.faults.is_empty() => {
            "node is healthy again".to_owned()
        }
        EventKind::NodeHealth(health) => {
            let faults: Vec<&str> = health
                .faults
                .iter()
                .copied()
                .map(HealthFault::as_str)
                .collect();
            let end = if health.needs_replacement {
                "; it needs replacement"
            } else {
                ""
            };
            format!(
                "node is unhealthy: {}; MediaMTX restarts: {}{end}",
                faults.join(", "),
                health.restarts
            )
        }
        EventKind::NodeReplaced { instance, why } => {
            format!("replacing instance {instance}: {why}")
        }
        EventKind::DrainNotice(notice) => {
            format!(
                "drain {id}: announced the upcoming drain to {workers}",
                id = notice.drain,
                workers = counted(notice.legs.len(), "worker connection")
            )
        }
        EventKind::DrainMove(order) => {
            format!(
                "drain {id}: asked {workers} to move",
                id = order.drain,
                workers = counted(order.legs.len(), "worker connection")
            )
        }
        EventKind::CamerasTaken { streams, from } => {
            let from = from
                .as_ref()
                .map(|from| format!(", taken over from {from}"))
                .unwrap_or_default();
            format!("now pulling {}{from}", list_streams(streams.iter()))
        }
        EventKind::CamerasHandedOver { hand_over, record } => {
            let moved = record
                .as_ref()
                .map(|record| format!("cameras: {}", list_streams(record.moved.keys())))
                .unwrap_or_else(|| "clients".to_owned());
            format!("{hand_over}: handed over {moved}")
        }
        EventKind::CamerasUnreachable { streams, why } => {
            let why = why
                .iter()
                .next()
                .map(|(stream, why)| format!("; {stream}: {why}"))
                .unwrap_or_default();
            format!(
                "cameras are sending no data: {cameras}{why}",
                cameras = list_streams(streams.iter())
            )
        }
        EventKind::CamerasReachable { streams } => {
            format!(
                "cameras are sending data again: {cameras}",
                cameras = list_streams(streams.iter())
            )
        }
        EventKind::InventoryTaken {
            hash,
            cameras,
            wrong,
        } => {
            format!(
                "loaded inventory {hash} with {camera_count}; invalid entries skipped: {skipped}",
                camera_count = counted(cameras, "camera"),
                skipped = wrong.count
            )
        }
        EventKind::InventoryRefused { problems, first } => {
            format!(
                "rejected the new camera inventory because of {error_count}; the first error \
                 is: {first}",
                error_count = counted(problems, "error")
            )
        }
        EventKind::ProblemFound(problem) => {
            format!(
                "{}; {} -> {}",
                describe_problem(problem),
                problem.explanation,
                problem.remedy
            )
        }
        EventKind::ProblemSolved(problem) => format!("resolved: {}", describe_problem(problem)),
    })
}

fn describe_problem(problem: &Problem) -> String {
    let subjects: Vec<String> = problem
        .concerns
        .iter()
        .take(MAX_LISTED)
        .map(ToString::to_string)
        .collect();
    let more = problem.count() - subjects.len();
    let more = if more > 0 {
        format!(" and {more} more")
    } else {
        String::new()
    };

    format!(
        "{} {}: {}{more}",
        problem.severity,
        problem.problem,
        subjects.join(", ")
    )
}

fn list_streams<'a>(streams: impl ExactSizeIterator<Item = &'a StreamName>) -> String {
    let more = streams.len().saturating_sub(MAX_LISTED);
    let first: Vec<&str> = streams.take(MAX_LISTED).map(StreamName::as_str).collect();
    if more > 0 {
        format!("{} and {more} more", first.join(", "))
    } else {
        first.join(", ")
    }
}

#[cfg(test)]
mod tests {
    use mtxfleet_wire::{NodeState, Severity, Subject, UnixMillis};

    use super::*;

    #[test]
    fn lines_give_reasons_and_skip_own_state_changes() {
        let [me, other] = ["d1", "d2"].map(|name| NodeId::new(name).expect("valid"));
        let died = EventKind::NodeStateChanged {
            from: NodeState::Active,
            to: NodeState::Offline,
            why: "timed out".to_owned(),
        };
        assert_eq!(
            line(&other, &me, &died).as_deref(),
            Some("node changed from active to offline: timed out")
        );
        assert_eq!(line(&me, &me, &died), None);

        let streams: Vec<StreamName> = (1..6)
            .map(|n| StreamName::new(format!("cam{n}")).expect("valid"))
            .collect();
        let taken = EventKind::CamerasTaken {
            streams,
            from: Some(other.clone()),
        };
        assert_eq!(
            line(&me, &me, &taken).as_deref(),
            Some("now pulling cam1, cam2, cam3 and 2 more, taken over from d2")
        );

        let problem = Problem {
            problem: "node_dead".to_owned(),
            severity: Severity::Critical,
            concerns: vec![Subject {
                name: "d2".to_owned(),
                why: "gone".to_owned(),
            }],
            more: 4,
            explanation: "It is gone.".to_owned(),
            remedy: "check it".to_owned(),
            since: UnixMillis(1),
        };

        let found = line(&me, &me, &EventKind::ProblemFound(problem));
        assert_eq!(
            found.as_deref(),
            Some("critical node_dead: d2 (gone) and 4 more; It is gone. -> check it")
        );
    }
}
