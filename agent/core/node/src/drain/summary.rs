//! Describes the result of a drain in plain sentences, for `mtxfleet drain` and the status page.

use std::collections::BTreeSet;

use mtxfleet_wire::{
    BalancerClients, BalancerRecord, CameraEnd, CameraOutcome, DrainRecord, LegEnd, LegOutcome,
    StreamName, counted,
};

/// Returns how many viewers share a load balancer's connection to a stream. If the balancer has
/// sent no status records, it is assumed to have one viewer.
pub fn viewers_behind(balancer: &str, stream: &StreamName, balancers: &[BalancerRecord]) -> u32 {
    BalancerClients::new(balancers, Some(stream))
        .viewers
        .get(balancer)
        .copied()
        .unwrap_or(0)
        .max(1)
}

/// Says which clients moved or were disconnected, and whether frames were lost.
pub fn clients(record: &DrainRecord, balancers: &[BalancerRecord]) -> String {
    let (workers_moved, viewers_moved) =
        count_legs(record, balancers, |end| matches!(end, LegEnd::Moved(_)));
    let (workers_cut, viewers_cut) =
        count_legs(record, balancers, |end| *end == LegEnd::Disconnected);
    let (workers_waiting, viewers_waiting) =
        count_legs(record, balancers, |end| *end == LegEnd::CameraLeft);
    let cameras = |end: fn(&CameraEnd) -> bool| {
        record
            .cameras
            .iter()
            .filter(|camera| end(&camera.how))
            .count() as u32
    };

    let has_reconnected = |camera: &&CameraOutcome| {
        matches!(camera.how, CameraEnd::At(_)) && camera.away_ms.is_some()
    };
    let reconnected = record.cameras.iter().filter(has_reconnected).count() as u32;
    let moved = [
        (
            cameras(|end| matches!(end, CameraEnd::At(_))) - reconnected,
            "camera",
        ),
        (viewers_moved, "viewer"),
        (workers_moved, "worker"),
    ];

    let disconnected = [
        (cameras(|end| *end == CameraEnd::NotSeenElsewhere), "camera"),
        (record.viewers_disconnected, "viewer"),
        (workers_cut, "worker"),
        (record.readers_disconnected, "other RTSP reader"),
    ];
    let is_one = disconnected
        .iter()
        .map(|(count, _)| u64::from(*count))
        .sum::<u64>()
        == 1;
    // These readers stay connected while their camera reconnects.
    let waiting = [(viewers_waiting, "viewer"), (workers_waiting, "worker")];
    // A balancer keeps its viewers when its own connection to a node is closed.
    let interrupted = [(viewers_cut, "viewer")];
    let any_disconnected = reconnected > 0
        || viewers_cut > 0
        || disconnected
            .iter()
            .chain(&waiting)
            .any(|(count, _)| *count > 0);
    // Relays follow a camera on their own, and report nothing to the drain.
    let has_reader =
        |camera: &CameraOutcome| record.legs.iter().any(|leg| leg.stream == camera.stream);
    let is_unmeasured = any_disconnected || !record.cameras.iter().all(has_reader);
    let losses = losses(&record.legs, is_unmeasured).or_else(|| {
        is_unmeasured.then(|| "Lost or repeated frames could not be measured.".to_owned())
    });

    let sentences = [
        sentence(&moved, "moved"),
        sentence(&[(reconnected, "camera")], "had to reconnect"),
        sentence(&waiting, "had to wait for a camera"),
        sentence(&interrupted, "had to wait for the balancer to reconnect"),
        sentence(
            &[(record.viewers_left, "viewer")],
            "left before the deadline",
        ),
        sentence(
            &disconnected,
            if is_one {
                "was disconnected"
            } else {
                "were disconnected"
            },
        ),
        losses,
    ];

    let text = sentences
        .into_iter()
        .flatten()
        .collect::<Vec<_>>()
        .join(" ");
    if text.is_empty() {
        "No clients were affected.".to_owned()
    } else {
        text
    }
}

/// Counts the workers, and the viewers behind load balancers, whose connections ended in a certain
/// way.
fn count_legs(
    record: &DrainRecord,
    balancers: &[BalancerRecord],
    ended: fn(&LegEnd) -> bool,
) -> (u32, u32) {
    let mut workers = BTreeSet::new();
    let mut shared = BTreeSet::new();
    for leg in record.legs.iter().filter(|leg| ended(&leg.how)) {
        match leg.worker.balancer_among(balancers) {
            Some(balancer) => shared.insert((balancer, &leg.stream)),
            None => workers.insert((leg.worker.as_str(), &leg.stream)),
        };
    }

    let viewers = shared
        .into_iter()
        .map(|(balancer, stream)| viewers_behind(balancer, stream, balancers));
    (workers.len() as u32, viewers.fold(0, u32::saturating_add))
}

/// Builds a sentence such as "2 cameras and 1 viewer moved." Returns `None` if all counts are zero.
fn sentence(counts: &[(u32, &str)], verb: &str) -> Option<String> {
    let subjects: Vec<String> = counts
        .iter()
        .filter(|(count, _)| *count > 0)
        .map(|(count, noun)| counted(count, noun))
        .collect();
    Some(match subjects.split_last()? {
        (only, []) => format!("{only} {verb}."),
        (last, others) => format!("{} and {last} {verb}.", others.join(", ")),
    })
}

/// Describes how many frames the moved legs lost. Only workers and load balancers report losses, so
/// the text says nothing about clients that were disconnected.
fn losses(legs: &[LegOutcome], has_others: bool) -> Option<String> {
    let reported: Vec<(u64, u64)> = legs.iter().filter_map(|leg| lost_by(leg, legs)).collect();
    let packets: u64 = reported.iter().map(|(packets, _)| packets).sum();
    let frames: u64 = reported.iter().map(|(_, frames)| frames).sum();
    let unreported = legs.len() - reported.len();
    let lost = (packets > 0 || frames > 0)
        .then(|| format!("Readers lost {}.", describe_loss(frames, packets)));
    let unknown = (unreported > 0).then(|| {
        format!(
            "Losses are unknown for {}.",
            counted(unreported, "connection")
        )
    });

    match (lost, unknown) {
        (Some(lost), Some(unknown)) => Some(format!("{lost} {unknown}")),
        (None, None) if !legs.iter().any(|leg| matches!(leg.how, LegEnd::Moved(_))) => None,
        (None, None) if has_others => Some("The readers that moved lost no frames.".to_owned()),
        (None, None) => Some("No frames were lost.".to_owned()),
        (lost, unknown) => lost.or(unknown),
    }
}

/// Describes a reader's loss counters. A gap in the sequence numbers does not show how many frames
/// the packets belonged to.
pub fn describe_loss(frames: u64, packets: u64) -> String {
    match (frames, packets) {
        (_, 0) => counted(frames, "frame"),
        (0, _) => format!(
            "{} of an unknown number of frames",
            counted(packets, "packet")
        ),
        _ => format!(
            "{}, and {} of further frames",
            counted(frames, "frame"),
            counted(packets, "packet")
        ),
    }
}

/// Returns the packets and frames that one move lost, if that is known.
fn lost_by(leg: &LegOutcome, legs: &[LegOutcome]) -> Option<(u64, u64)> {
    if leg.unproven {
        return None;
    }
    if let Some(packets) = leg.lost_packets {
        return Some((packets, leg.missed_frames.unwrap_or(0)));
    }

    // When a camera changes owner, each of its readers moves twice. The second leg has no loss
    // counters from before its move, so use the reader's counters from the end of its first move.
    let after = leg.counters?;
    let same_reader = legs
        .iter()
        .filter(|other| other.worker == leg.worker && other.stream == leg.stream);
    let earlier = same_reader
        .filter_map(|other| other.counters)
        .filter(|before| before.handovers < after.handovers);
    let before = earlier
        .max_by_key(|before| before.handovers)
        .filter(|before| before.unproven_handovers == after.unproven_handovers)?;
    Some((
        after.lost_packets.saturating_sub(before.lost_packets),
        after.missed_frames.saturating_sub(before.missed_frames),
    ))
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    const BALANCER: &str = "lb-1-77~balancer.cam1";

    fn moved(worker: &str, lost_packets: Option<u64>) -> Value {
        json!({
            "leg": "a", "worker": worker, "stream": "cam1", "acknowledged": true, "how": { "moved": null },
            "lost_packets": lost_packets,
        })
    }

    fn summary(legs: &[Value], viewers_disconnected: u32, viewers_at_balancer: u32) -> String {
        let record = json!({
            "schema": 1, "drain": "d1.1", "node": "d1", "reason": "", "forced": false, "outcome": "completed",
            "started": 1, "ended": 2, "phases": [], "legs": legs, "readers_disconnected": 0, "viewers_left": 0,
            "viewers_disconnected": viewers_disconnected,
        });
        let balancer = json!({
            "balancer": "lb-1", "process": 77, "viewers": { "cam1": viewers_at_balancer }, "cameras": [], "refused": [],
            "updated": 1,
        });
        clients(
            &serde_json::from_value(record).expect("valid"),
            &[serde_json::from_value(balancer).expect("valid")],
        )
    }

    #[test]
    fn viewers_behind_a_balancer_are_reported_as_viewers() {
        assert_eq!(
            summary(&[moved(BALANCER, Some(0))], 0, 1),
            "1 viewer moved. No frames were lost."
        );
        let both = [moved(BALANCER, Some(0)), moved("plates", Some(0))];
        assert_eq!(
            summary(&both, 0, 3),
            "3 viewers and 1 worker moved. No frames were lost."
        );
    }

    #[test]
    fn viewers_of_a_reconnecting_camera_are_not_reported_as_disconnected() {
        let mut leg = moved(BALANCER, None);
        leg["how"] = json!(LegEnd::CameraLeft);
        assert_eq!(
            summary(&[leg], 0, 2),
            "2 viewers had to wait for a camera. Losses are unknown for 1 connection."
        );
    }

    #[test]
    fn viewers_of_a_disconnected_balancer_are_not_reported_as_disconnected() {
        let mut leg = moved(BALANCER, None);
        leg["how"] = json!(LegEnd::Disconnected);
        assert_eq!(
            summary(&[leg], 0, 2),
            "2 viewers had to wait for the balancer to reconnect. Losses are unknown for 1 connection."
        );
    }

    #[test]
    fn second_move_of_a_reader_is_measured_from_its_first() {
        let with = |baseline, handovers, lost_packets| {
            let mut leg = moved("plates", baseline);
            leg["counters"] = json!(mtxfleet_wire::StitchCounters {
                handovers,
                lost_packets,
                ..Default::default()
            });
            leg
        };
        assert_eq!(
            summary(&[with(None, 2, 9), with(Some(0), 1, 9)], 0, 0),
            "1 worker moved. No frames were lost."
        );

        let lossy = summary(&[with(None, 2, 12), with(Some(0), 1, 9)], 0, 0);
        assert_eq!(
            lossy,
            "1 worker moved. Readers lost 3 packets of an unknown number of frames."
        );
    }

    #[test]
    fn losslessness_is_claimed_only_where_it_was_reported() {
        let mut unproven = moved("plates", Some(0));
        unproven["unproven"] = json!(true);
        assert_eq!(
            summary(&[unproven], 0, 0),
            "1 worker moved. Losses are unknown for 1 connection."
        );
        assert_eq!(summary(&[], 0, 0), "No clients were affected.");
        assert_eq!(
            summary(&[], 2, 0),
            "2 viewers were disconnected. Lost or repeated frames could not be measured."
        );
        assert_eq!(
            summary(&[moved("plates", None)], 0, 0),
            "1 worker moved. Losses are unknown for 1 connection."
        );
        assert_eq!(
            summary(&[moved("plates", Some(4))], 0, 0),
            "1 worker moved. Readers lost 4 packets of an unknown number of frames."
        );
        assert_eq!(
            summary(&[moved("plates", Some(0))], 1, 0),
            "1 worker moved. 1 viewer was disconnected. The readers that moved lost no frames."
        );
    }
}
