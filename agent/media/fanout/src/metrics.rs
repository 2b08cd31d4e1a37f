//! Renders the Prometheus metrics of the relay and of the balancer's shared streams.

use mtxfleet_reader::Metrics;
use mtxfleet_wire::StreamName;
use prometheus::{IntCounter, IntGauge, IntGaugeVec, Opts, Registry, TextEncoder};

use crate::streams::{StreamStatus, Totals};

/// Renders every metric for an imaginary stream. The reference documentation is generated from
/// this.
pub fn example() -> String {
    let open = StreamName::new("stream").map(|stream| StreamStatus {
        stream,
        readers: Vec::new(),
    });
    page(&Totals::default(), open.ok().as_slice()) + &Metrics::default().render()
}

pub(crate) fn page(totals: &Totals, open: &[StreamStatus]) -> String {
    encode(totals, open).expect("the metric names are valid and distinct")
}

/// Encodes the metrics. The agent of a distribution node in relay mode exports metrics with the
/// same names.
fn encode(totals: &Totals, open: &[StreamStatus]) -> prometheus::Result<String> {
    let registry = Registry::new_custom(Some("mtxfleet_relay".to_owned()), None)?;
    for (name, help, value) in [
        (
            "not_opened_total",
            "Streams that could not be read from the fleet.",
            totals.not_opened,
        ),
        (
            "packets_total",
            "RTP packets sent to viewers.",
            totals.packets,
        ),
        (
            "discarded_packets_total",
            "RTP packets skipped because a viewer read too slowly.",
            totals.discarded_packets,
        ),
        (
            "lost_packets_total",
            "RTP packets that neither a node nor a recording supplied.",
            totals.lost_packets,
        ),
    ] {
        let counter = IntCounter::new(name, help)?;
        counter.inc_by(value);
        registry.register(Box::new(counter))?;
    }

    let streams = IntGauge::new("streams", "Streams that are currently open.")?;
    streams.set(totals.streams as i64);
    registry.register(Box::new(streams))?;
    let readers = IntGaugeVec::new(
        Opts::new("readers", "Viewers that are currently playing."),
        &["stream"],
    )?;
    for status in open {
        readers
            .with_label_values(&[status.stream.as_str()])
            .set(status.readers.len() as i64);
    }

    registry.register(Box::new(readers))?;
    TextEncoder::new().encode_to_string(&registry.gather())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn page_has_the_totals_and_the_viewers_of_each_stream() {
        let totals = Totals {
            streams: 1,
            packets: 70,
            discarded_packets: 7,
            lost_packets: 3,
            ..Totals::default()
        };
        let stream = StreamName::new("site/cam1").expect("a name");
        let open = [StreamStatus {
            stream,
            readers: vec![(60, 0), (10, 7)],
        }];
        let page = page(&totals, &open);

        for line in [
            "# TYPE mtxfleet_relay_streams gauge",
            "mtxfleet_relay_streams 1",
            "mtxfleet_relay_not_opened_total 0",
            "mtxfleet_relay_packets_total 70",
            "mtxfleet_relay_discarded_packets_total 7",
            "mtxfleet_relay_lost_packets_total 3",
            "mtxfleet_relay_readers{stream=\"site/cam1\"} 2",
        ] {
            assert!(
                page.lines().any(|found| found == line),
                "{line} is missing in:\n{page}"
            );
        }

        assert!(example().contains("# TYPE mtxfleet_worker_gap_seconds gauge"));
    }
}
