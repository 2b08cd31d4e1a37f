//! Renders the metrics of a worker's streams in Prometheus text format. Include them in your own
//! metrics page, or serve them on a separate port.

use std::net::SocketAddr;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use prometheus::TextEncoder;
use prometheus::proto::MetricType::{COUNTER, GAUGE};
use prometheus::proto::{Counter, Gauge, LabelPair, Metric, MetricFamily, MetricType};
use tokio::net::TcpListener;
use tokio::sync::{Semaphore, watch};
use tokio_util::task::AbortOnDropHandle;

use crate::status::backlog;
use crate::text_endpoint::{self, StatusCode};
use crate::{Lag, State, Status, Stream, lock};

/// The maximum number of concurrent connections to the listener. Prometheus needs only one.
const CONNECTIONS: usize = 16;

/// The timeout for reading a request and writing its response.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);

const CONTENT_TYPE: &str = "text/plain; version=0.0.4; charset=utf-8";

/// Collects the metrics of open streams. Clones share the same collection.
#[derive(Debug, Clone, Default)]
pub struct Metrics {
    streams: Arc<Mutex<Vec<Followed>>>,
}

#[derive(Debug)]
struct Followed {
    worker: String,
    stream: String,
    status: watch::Receiver<Status>,
    lag: watch::Receiver<Lag>,
}

/// An HTTP server for metrics. It stops when dropped.
#[derive(Debug)]
pub struct MetricsListener {
    address: SocketAddr,
    _task: AbortOnDropHandle<()>,
}

impl MetricsListener {
    /// Serves the output of `page` (Prometheus text format 0.0.4) for every request to `listen`, on
    /// the current Tokio runtime. Use this if the application has metrics of its own.
    ///
    /// # Errors
    /// Fails if the address cannot be bound.
    pub async fn start(
        listen: SocketAddr,
        page: impl Fn() -> String + Send + Sync + 'static,
    ) -> std::io::Result<Self> {
        let listener = TcpListener::bind(listen).await?;
        let address = listener.local_addr()?;
        let page = Arc::new(page);
        let free = Arc::new(Semaphore::new(CONNECTIONS));
        let task = tokio::spawn(async move {
            loop {
                let Ok(permit) = Arc::clone(&free).acquire_owned().await else {
                    return;
                };
                let Ok((stream, _)) = listener.accept().await else {
                    // Accepting most likely failed because the process is out of file descriptors.
                    // Pause before retrying.
                    tokio::time::sleep(Duration::from_millis(100)).await;
                    continue;
                };

                let page = Arc::clone(&page);
                tokio::spawn(async move {
                    let page = move |_| std::future::ready((StatusCode::OK, page()));
                    text_endpoint::answer(stream, CONTENT_TYPE, REQUEST_TIMEOUT, page).await;
                    drop(permit);
                });
            }
        });

        Ok(Self {
            address,
            _task: AbortOnDropHandle::new(task),
        })
    }

    /// Returns the address that the listener is bound to.
    #[must_use]
    pub const fn address(&self) -> SocketAddr {
        self.address
    }
}

/// A metric's name, type, help text and getter. The metric is omitted if the getter returns `None`.
type MetricDefinition = (
    &'static str,
    MetricType,
    &'static str,
    fn(&Status, &Lag) -> Option<f64>,
);

/// The number of entries at the end of `METRICS` whose values come from [`Lag`], which describes
/// how far the application is behind.
const LAG_METRICS: usize = 2;

const METRICS: [MetricDefinition; 14] = [
    (
        "frames_total",
        COUNTER,
        "Frames delivered, including frames from recordings.",
        |s, _| Some(s.counters.frames as f64),
    ),
    (
        "handovers_total",
        COUNTER,
        "Moves from one leg to another.",
        |s, _| Some(s.counters.handovers as f64),
    ),
    (
        "unproven_handovers_total",
        COUNTER,
        "Moves that may have lost or repeated frames.",
        |s, _| Some(s.counters.unproven_handovers as f64),
    ),
    (
        "lost_packets_total",
        COUNTER,
        "RTP packets known to be permanently lost.",
        |s, _| Some(s.counters.lost_packets as f64),
    ),
    (
        "missed_frames_total",
        COUNTER,
        "Frames missed while no leg was delivering and not recovered from a recording.",
        |s, _| Some(s.counters.missed_frames as f64),
    ),
    (
        "duplicates_dropped_total",
        COUNTER,
        "Frames dropped because another leg had already delivered them.",
        |s, _| Some(s.counters.duplicates_dropped as f64),
    ),
    (
        "replayed_frames_total",
        COUNTER,
        "Frames that came from recordings.",
        |s, _| Some(s.counters.replayed as f64),
    ),
    (
        "gap_seconds",
        GAUGE,
        "Longest pause between two frames in the last handover, minus the frame interval.",
        |s, _| s.last_pause.map(|pause| pause.as_secs_f64()),
    ),
    (
        "backlog_seconds",
        GAUGE,
        "How far the worker is behind its camera because of a replay or a slow application; \
         otherwise 0.",
        |s, lag| Some(backlog(s, lag).unwrap_or_default().as_secs_f64()),
    ),
    (
        "replay_rate",
        GAUGE,
        "Seconds of recording delivered per second during a replay; otherwise 0.",
        |s, _| s.replay.map_or(Some(0.0), |replay| replay.rate),
    ),
    (
        "legs",
        GAUGE,
        "RTSP connections that are delivering frames.",
        |s, _| Some(s.legs as f64),
    ),
    (
        "up",
        GAUGE,
        "1 while frames are arriving; otherwise 0.",
        |s, _| {
            Some(f64::from(u8::from(matches!(
                s.state,
                State::Live | State::Moving
            ))))
        },
    ),
    (
        "behind_seconds",
        GAUGE,
        "How long the oldest frame has waited for the application; 0 while it keeps up.",
        |_, lag| Some(lag.behind.as_secs_f64()),
    ),
    (
        "skipped_frames_total",
        COUNTER,
        "Frames skipped to keep the application up to date with its camera.",
        |_, lag| Some(lag.skipped as f64),
    ),
];

/// Returns every metric that has a value, by its Prometheus name without the `mtxfleet_worker_`
/// prefix.
pub fn figures(status: &Status, lag: &Lag) -> impl Iterator<Item = (&'static str, f64)> {
    METRICS
        .iter()
        .filter_map(move |(name, _, _, value_of)| Some((*name, value_of(status, lag)?)))
}

impl Status {
    /// Returns the name and value of each status metric. Unlike [`figures`], this omits the metrics
    /// from [`Lag`].
    pub fn figures(&self) -> impl Iterator<Item = (&'static str, f64)> {
        METRICS[..METRICS.len() - LAG_METRICS]
            .iter()
            .filter_map(move |(name, _, _, value_of)| {
                Some((*name, value_of(self, &Lag::default())?))
            })
    }
}

impl Lag {
    /// Returns the name and value of each lag metric. Unlike [`figures`], this omits the status
    /// metrics.
    pub fn figures(&self) -> impl Iterator<Item = (&'static str, f64)> {
        METRICS[METRICS.len() - LAG_METRICS..]
            .iter()
            .filter_map(move |(name, _, _, value_of)| {
                Some((*name, value_of(&Status::opening(), self)?))
            })
    }
}

impl Metrics {
    /// Adds a stream. It is removed when it closes or when another stream with the same worker and
    /// stream name is added.
    pub fn add(&self, stream: &Stream) {
        let (worker, name) = stream.names();
        let status = stream.watch();
        let lag = stream.watch_lag();
        let followed = Followed {
            worker: worker.to_owned(),
            stream: name.to_owned(),
            status,
            lag,
        };
        let mut streams = lock(&self.streams);

        // Prune closed streams here too, in case `render` is never called. Streams with identical
        // labels would produce duplicate series.
        let is_other = |other: &Followed| {
            (&other.worker, &other.stream) != (&followed.worker, &followed.stream)
        };
        streams.retain(|other| other.status.borrow().state != State::Closed && is_other(other));
        streams.push(followed);
    }

    /// Renders `mtxfleet_worker_...{worker="...",stream="..."} VALUE` lines in Prometheus text
    /// format 0.0.4.
    #[must_use]
    pub fn render(&self) -> String {
        let mut streams = lock(&self.streams);
        streams.retain(|followed| followed.status.borrow().state != State::Closed);
        METRICS
            .into_iter()
            .map(|definition| encode(&family(definition, &streams)))
            .collect()
    }

    /// Serves [`Metrics::render`] for every request to `listen`, on the current Tokio runtime.
    ///
    /// # Errors
    /// Fails if the address cannot be bound.
    pub async fn serve(&self, listen: SocketAddr) -> std::io::Result<MetricsListener> {
        let metrics = self.clone();
        MetricsListener::start(listen, move || metrics.render()).await
    }
}

fn encode(family: &MetricFamily) -> String {
    // The encoder rejects a family without samples, but the page lists every metric even before a
    // stream is open.
    TextEncoder::new()
        .encode_to_string(std::slice::from_ref(family))
        .unwrap_or_else(|_| {
            let kind = if family.get_field_type() == COUNTER {
                "counter"
            } else {
                "gauge"
            };
            format!(
                "# HELP {0} {1}\n# TYPE {0} {kind}\n",
                family.name(),
                family.help()
            )
        })
}

fn family((name, kind, help, value_of): MetricDefinition, streams: &[Followed]) -> MetricFamily {
    let mut family = MetricFamily::default();
    family.set_name(format!("mtxfleet_worker_{name}"));
    family.set_help(help.to_owned());
    family.set_field_type(kind);

    for Followed {
        worker,
        stream,
        status,
        lag,
    } in streams
    {
        let Some(value) = value_of(&status.borrow(), &lag.borrow()) else {
            continue;
        };
        let mut sample = Metric::from_label(vec![label("worker", worker), label("stream", stream)]);
        if kind == COUNTER {
            let mut counter = Counter::default();
            counter.set_value(value);
            sample.set_counter(counter);
        } else {
            let mut gauge = Gauge::default();
            gauge.set_value(value);
            sample.set_gauge(gauge);
        }

        family.mut_metric().push(sample);
    }

    family
}

fn label(name: &str, value: &str) -> LabelPair {
    let mut label = LabelPair::default();
    label.set_name(name.to_owned());
    label.set_value(value.to_owned());
    label
}

#[cfg(test)]
mod tests {
    use mtxfleet_wire::StitchCounters;
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
    use tokio::net::TcpStream;

    use super::*;
    use crate::ReplayStatus;

    fn followed(metrics: &Metrics, stream: &str, state: State) -> watch::Sender<Status> {
        let counters = StitchCounters {
            frames: 70,
            replayed: 7,
            ..StitchCounters::default()
        };
        let replay = Some(ReplayStatus {
            backlog: Duration::from_millis(2500),
            rate: Some(8.5),
        });
        let last_pause = Some(Duration::from_millis(40));
        let (sender, status) = watch::channel(Status {
            state,
            leg: None,
            legs: 1,
            counters,
            replay,
            last_pause,
        });

        let (_, lag) = watch::channel(Lag::default());
        let followed = Followed {
            worker: "w".to_owned(),
            stream: stream.to_owned(),
            status,
            lag,
        };
        metrics.streams.lock().expect("not poisoned").push(followed);
        sender
    }

    #[tokio::test]
    async fn only_open_streams_are_served() {
        let metrics = Metrics::default();
        let _open = followed(&metrics, "site/cam1", State::Live);
        let _closed = followed(&metrics, "cam2", State::Closed);
        let listener = metrics
            .serve(([127, 0, 0, 1], 0).into())
            .await
            .expect("a port");
        let mut client = TcpStream::connect(listener.address())
            .await
            .expect("it listens");
        client
            .write_all(b"GET /metrics HTTP/1.1\r\nHost: x\r\n\r\n")
            .await
            .expect("sent");

        let mut text = String::new();
        client.read_to_string(&mut text).await.expect("text");
        for line in [
            "HTTP/1.1 200 OK",
            "# TYPE mtxfleet_worker_frames_total counter",
            "mtxfleet_worker_frames_total{worker=\"w\",stream=\"site/cam1\"} 70",
            "mtxfleet_worker_replayed_frames_total{worker=\"w\",stream=\"site/cam1\"} 7",
            "mtxfleet_worker_gap_seconds{worker=\"w\",stream=\"site/cam1\"} 0.04",
            "mtxfleet_worker_backlog_seconds{worker=\"w\",stream=\"site/cam1\"} 2.5",
            "mtxfleet_worker_replay_rate{worker=\"w\",stream=\"site/cam1\"} 8.5",
            "mtxfleet_worker_up{worker=\"w\",stream=\"site/cam1\"} 1",
        ] {
            assert!(
                text.lines().any(|found| found == line),
                "{line} is missing in:\n{text}"
            );
        }

        assert!(!text.contains("cam2"), "{text}");
    }

    #[test]
    fn unknown_values_are_omitted() {
        let status = Status {
            replay: Some(ReplayStatus::default()),
            ..Status::opening()
        };
        let names: Vec<_> = status.figures().map(|(name, _)| name).collect();
        assert!(
            !names.contains(&"gap_seconds") && !names.contains(&"replay_rate"),
            "{names:?}"
        );
        assert_eq!(names.len(), METRICS.len() - LAG_METRICS - 2);

        let metrics = Metrics::default();
        let sender = followed(&metrics, "cam1", State::Live);
        sender.send_modify(|status| status.last_pause = None);
        assert!(
            !metrics.render().contains("gap_seconds{"),
            "{}",
            metrics.render()
        );
    }

    #[test]
    fn backlog_covers_replay_and_slow_application() {
        let recording = ReplayStatus {
            backlog: Duration::from_secs(2),
            rate: None,
        };
        let none = Lag::default();
        let slow = Lag {
            behind: Duration::from_secs(275),
            ..none
        };
        for (replay, lag, expected) in [
            (None, none, 0.0),
            (Some(recording), none, 2.0),
            (Some(recording), slow, 275.0),
        ] {
            let status = Status {
                replay,
                ..Status::opening()
            };
            let found = figures(&status, &lag).find(|(name, _)| *name == "backlog_seconds");
            assert_eq!(found, Some(("backlog_seconds", expected)));
        }
    }
}
