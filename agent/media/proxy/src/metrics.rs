//! Renders the proxy's own metrics in the Prometheus text format.

use mtxfleet_ingest::Status;
use prometheus::{IntCounter, IntGauge, Registry, TextEncoder};

/// The current values of the proxy's metrics.
#[derive(Debug, Default)]
pub struct Metrics {
    pub shared: u64,
    pub passed: u64,
    pub cameras: Status,
    pub connections: usize,
    pub is_draining: bool,
}

impl Metrics {
    pub fn render(&self) -> String {
        self.encode()
            .expect("the metric names are valid and distinct")
    }

    fn encode(&self) -> prometheus::Result<String> {
        let registry = Registry::new_custom(Some("mtxfleet_balancer".to_owned()), None)?;
        let Status {
            cameras,
            moved,
            rescued,
            passed_on,
            refused,
            lost_bytes,
        } = &self.cameras;
        for (name, help, value) in [
            (
                "shared_total",
                "Viewer connections served from a shared stream.",
                self.shared,
            ),
            (
                "passed_total",
                "Connections forwarded to a node: workers, and viewers of streams that cannot \
                 be shared.",
                self.passed,
            ),
            (
                "cameras_moved_total",
                "Moves of a held camera to another node.",
                *moved,
            ),
            (
                "cameras_rescued_total",
                "Moves of a held camera that were caused by a node failure.",
                *rescued,
            ),
            (
                "cameras_passed_total",
                "Camera connections that could not be held and were forwarded to a single node.",
                *passed_on,
            ),
            (
                "cameras_refused_total",
                "Camera connections rejected because of the connection limit.",
                *refused,
            ),
            (
                "cameras_lost_bytes_total",
                "Bytes from held cameras that were dropped because no node accepted them in time.",
                *lost_bytes,
            ),
        ] {
            let counter = IntCounter::new(name, help)?;
            counter.inc_by(value);
            registry.register(Box::new(counter))?;
        }

        for (name, help, value) in [
            (
                "cameras",
                "Publishing cameras whose connections the balancer currently holds.",
                cameras.len(),
            ),
            (
                "connections",
                "Open RTSP connections of cameras, viewers and workers.",
                self.connections,
            ),
            (
                "draining",
                "1 while the balancer is draining or drained; otherwise 0.",
                self.is_draining.into(),
            ),
        ] {
            let gauge = IntGauge::new(name, help)?;
            gauge.set(value as i64);
            registry.register(Box::new(gauge))?;
        }

        TextEncoder::new().encode_to_string(&registry.gather())
    }
}
