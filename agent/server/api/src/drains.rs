//! What drains came to, as metrics.

use mtxfleet_node::drain::totals::{PHASE_BUCKETS, PhaseTimes, Totals};
use mtxfleet_sys::figures;
use mtxfleet_wire::Phase;
use prometheus::proto::{Bucket, Histogram, Metric as Point, MetricFamily, MetricType};

use super::metrics::{Sample, family, label};

figures! {
    FIGURES;
    counter DRAINS = "mtxfleet_drains_total",
        "Drains of this node that are over, since its agent started. Labels: `outcome`: `completed`, `cancelled`.";
    counter CONNECTIONS = "mtxfleet_drain_connections_total",
        "Connections that ended in a drain; a `reader` is an RTSP reader without the library. A worker that \
         `left` went with a camera that publishes. Labels: `of`: `worker`, `reader`, `viewer`; `how`: `moved`, \
         `left`, `cut`.";
    counter LOST = "mtxfleet_drain_lost_packets_total",
        "RTP packets that workers lost by drains of this node, by their own word.";
    counter MISSED = "mtxfleet_drain_missed_frames_total",
        "Frames that workers missed by drains of this node. Of cameras that publish: not sent while they changed \
         nodes, or passed before a worker read again.";
}
pub(super) fn samples(totals: &Totals) -> Vec<Sample> {
    let ended = |whose: &str, how: &str, count: u64| CONNECTIONS.labelled(&[("of", whose), ("how", how)], count as f64);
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
    let help = "How long each phase of this node's drains took.";
    let mut family = family("mtxfleet_drain_phase_duration_seconds", help, MetricType::HISTOGRAM);
    for (phase, times) in Phase::ALL.iter().zip(&totals.phases) {
        let mut point = Point::from_label(vec![label(("phase", phase.name().replace([' ', '-'], "_")))]);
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
    histogram.set_bucket(PHASE_BUCKETS.iter().zip(&times.buckets).map(bucket).collect());
    histogram.set_sample_count(times.count);
    histogram.set_sample_sum(times.seconds);
    histogram
}
