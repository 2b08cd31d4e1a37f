//! Renders the Prometheus metrics of the relay, followed by the worker metrics of its upstreams.

use std::fmt::Write as _;

use mtxfleet_ai_client::Metrics;

use crate::streams::{StreamStatus, Totals};

type Metric = (&'static str, &'static str, &'static str, fn(&Totals) -> f64);

/// The agent of a relaying node exports the same names.
const METRICS: [Metric; 5] = [
    ("streams", "gauge", "Streams that are currently open.", |all| all.streams as f64),
    ("not_opened_total", "counter", "Streams that could not be read from the fleet.", |all| all.not_opened as f64),
    ("packets_total", "counter", "RTP packets sent to viewers.", |all| all.packets as f64),
    ("discarded_packets_total", "counter", "RTP packets skipped because a viewer read too slowly.", |all| {
        all.discarded_packets as f64
    }),
    ("lost_packets_total", "counter", "RTP packets that neither a node nor a recording supplied.", |all| {
        all.lost_packets as f64
    }),
];

const READERS: &str =
    "# HELP mtxfleet_relay_readers Viewers that are currently playing.\n# TYPE mtxfleet_relay_readers gauge\n";

/// Renders the metrics of a relay without streams, for the reference documentation.
pub fn empty() -> String {
    page(&Totals::default(), &[], &Metrics::default())
}

pub(crate) fn page(totals: &Totals, open: &[StreamStatus], upstreams: &Metrics) -> String {
    let mut text = String::new();
    for (name, kind, help, value) in METRICS {
        // Writing to a `String` cannot fail.
        let _ = writeln!(
            text,
            "# HELP mtxfleet_relay_{name} {help}\n# TYPE mtxfleet_relay_{name} {kind}\nmtxfleet_relay_{name} {}",
            value(totals)
        );
    }
    text.push_str(READERS);
    for status in open {
        // Stream names contain no characters that need escaping.
        let _ = writeln!(text, "mtxfleet_relay_readers{{stream=\"{}\"}} {}", status.stream, status.readers.len());
    }
    text + &upstreams.render()
}

#[cfg(test)]
mod tests {
    use mtxfleet_wire::StreamName;

    use super::*;

    #[test]
    fn page_has_the_totals_and_the_viewers_of_each_stream() {
        let totals = Totals { streams: 1, packets: 70, discarded_packets: 7, lost_packets: 3, ..Totals::default() };
        let stream = StreamName::new("site/cam1").expect("a name");
        let open = [StreamStatus { stream, readers: vec![(60, 0), (10, 7)] }];
        let page = page(&totals, &open, &Metrics::default());
        for line in [
            "# TYPE mtxfleet_relay_streams gauge",
            "mtxfleet_relay_streams 1",
            "mtxfleet_relay_not_opened_total 0",
            "mtxfleet_relay_packets_total 70",
            "mtxfleet_relay_discarded_packets_total 7",
            "mtxfleet_relay_lost_packets_total 3",
            "mtxfleet_relay_readers{stream=\"site/cam1\"} 2",
            "# TYPE mtxfleet_worker_frames_total counter",
        ] {
            assert!(page.lines().any(|found| found == line), "{line} is missing in:\n{page}");
        }
    }
}
