//! Converts the totals of this node's drains into Prometheus metrics.

use mtxfleet_node::drain::totals::{PHASE_BUCKETS, PhaseTimes, Totals};
use mtxfleet_sys::metrics;
use mtxfleet_wire::Phase;
use prometheus::proto::{Bucket, Histogram, Metric as Point, MetricFamily, MetricType};

use super::metrics::{Sample, family, label};

metrics! {
    METRICS;
    counter DRAINS = "mtxfleet_drains_total",
        "Drains of this node that have ended since the agent started. Labels: `outcome` \
         (`completed`, `cancelled`).";
    counter CONNECTIONS = "mtxfleet_drain_connections_total",
        "Connections that ended during a drain. A `reader` is an RTSP client that does not use \
         the worker library. A worker counts as `left` if its connection ended together with \
         that of a publishing camera. Labels: `of` (`worker`, `reader`, `viewer`), `how` \
         (`moved`, `left`, `cut`).";
    counter LOST = "mtxfleet_drain_lost_packets_total",
        "RTP packets that workers reported as lost during drains of this node.";
    counter MISSED = "mtxfleet_drain_missed_frames_total",
        "Frames that workers missed during drains of this node, because a publishing camera was \
         reconnecting or the worker had not yet resumed reading.";
}
pub(super) fn samples(totals: &Totals) -> Vec<Sample> {
    let ended = |whose: &str, how: &str, count: u64| {
        CONNECTIONS.labelled(&[("of", whose), ("how", how)], count as f64)
    };
    vec![
        DRAINS.labelled(&[("outcome", "completed")], totals.completed as f64),
        DRAINS.labelled(&[("outcome", "cancelled")], totals.cancelled as f64),
        ended("worker", "moved", totals.legs_moved),
        ended("worker", "cut", totals.legs_cut),
        ended("worker", "left", totals.legs_left),
        ended("reader", "cut", totals.readers_cut),
        ended("viewer", "left", totals.viewers_left),
        ended("viewer", "cut", totals.viewers_cut),
        LOST.sample(totals.lost_packets as f64),
        MISSED.sample(totals.missed_frames as f64),
    ]
}

pub(super) fn phases(totals: &Totals) -> MetricFamily {
    let help = "Duration of each phase of this node's drains.";
    let mut family = family(
        "mtxfleet_drain_phase_duration_seconds",
        help,
        MetricType::HISTOGRAM,
    );
    for (phase, times) in Phase::ALL.iter().zip(&totals.phases) {
        let mut point = Point::from_label(vec![label((
            "phase",
            phase.name().replace([' ', '-'], "_"),
        ))]);
        point.set_histogram(histogram(times));
        family.mut_metric().push(point);
    }

    family
}

fn histogram(times: &PhaseTimes) -> Histogram {
    let bucket = |(bound, count): (&f64, &u64)| {
        let mut bucket = Bucket::default();
        bucket.set_upper_bound(*bound);
        bucket.set_cumulative_count(*count);
        bucket
    };
    let mut histogram = Histogram::default();
    histogram.set_bucket(
        PHASE_BUCKETS
            .iter()
            .zip(&times.buckets)
            .map(bucket)
            .collect(),
    );

    histogram.set_sample_count(times.count);
    histogram.set_sample_sum(times.seconds);
    histogram
}
