//! The relay's own figures in Prometheus's text format, in front of those of its upstreams.

use std::fmt::Write as _;

use mtxfleet_ai_client::Metrics;

use crate::streams::{StreamStatus, Totals};

type Figure = (&'static str, &'static str, &'static str, fn(&Totals) -> f64);

/// Named as the agent's own where it relays to its MediaMTX.
const FIGURES: [Figure; 5] = [
    ("streams", "gauge", "Streams open now.", |all| all.streams as f64),
    ("not_opened_total", "counter", "Streams that could not be read from the fleet.", |all| all.not_opened as f64),
    ("packets_total", "counter", "RTP packets given to readers.", |all| all.packets as f64),
    ("discarded_packets_total", "counter", "RTP packets not given: a reader took them too slowly.", |all| {
        all.discarded_packets as f64
    }),
    ("lost_packets_total", "counter", "RTP packets that no leg and no recording brought.", |all| {
        all.lost_packets as f64
    }),
];

const READERS: &str = "# HELP mtxfleet_relay_readers Readers connected now.\n# TYPE mtxfleet_relay_readers gauge\n";

/// What a relay without streams shows, for the reference.
pub fn empty() -> String {
    page(&Totals::default(), &[], &Metrics::default())
}

/// Of all streams that there were, of those that are open, and of their upstreams as workers.
pub(crate) fn page(totals: &Totals, open: &[StreamStatus], upstreams: &Metrics) -> String {
    let mut text = String::new();
    for (name, kind, help, figure) in FIGURES {
        // Writing to a `String` does not fail.
        let _ = writeln!(
            text,
            "# HELP mtxfleet_relay_{name} {help}\n# TYPE mtxfleet_relay_{name} {kind}\nmtxfleet_relay_{name} {}",
            figure(totals)
        );
    }
    text.push_str(READERS);
    for status in open {
        // Names of streams hold nothing that would have to be escaped.
        let _ = writeln!(text, "mtxfleet_relay_readers{{stream=\"{}\"}} {}", status.stream, status.readers.len());
    }
    text + &upstreams.render()
}

#[cfg(test)]
mod tests {
    use mtxfleet_wire::StreamName;

    use super::*;

    #[test]
    fn the_page_has_the_sums_and_each_streams_readers() {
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
