//! Manages each stream's connection to the fleet (its upstream). The upstream is opened for the
//! first viewer, feeds the stream's channel, and is closed some time after the last viewer has
//! left.

use std::collections::HashMap;
use std::pin::pin;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use mtxfleet_connections::KeyframeClock;
use mtxfleet_connections::http_tunnel::Tunnels;
use mtxfleet_connections::threads::MediaThread;
use mtxfleet_reader::{Item, Metrics, State, Status, StitchCounters, Stream, StreamConfig};
use mtxfleet_wire::StreamName;
use tokio::sync::watch;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tokio_util::task::{AbortOnDropHandle, TaskTracker};

use crate::channel::{Audience, Channel, KEEPALIVE_INTERVAL, NextFrame};
use crate::metrics;
use crate::packet::InputFrame;

/// A frame that was received longer ago than this was held back, for example while a recording
/// played. A burst of frames follows it, so viewers get time to empty their queues.
const BURST_AGE: Duration = Duration::from_secs(1);

/// How often the viewers' queues are checked for room while a burst of frames, such as from a
/// recording, waits to be sent.
const BACKPRESSURE_POLL_INTERVAL: Duration = Duration::from_millis(10);

/// The minimum interval between warnings about missing frames. It limits the log volume for a
/// camera that loses packets constantly.
const GAP_WARNING_INTERVAL: Duration = Duration::from_secs(5);

/// The state of one open stream.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StreamStatus {
    pub stream: StreamName,
    /// For each playing viewer, the packets sent to it and the packets skipped because it was too
    /// slow.
    pub readers: Vec<(u64, u64)>,
}

/// A stream that is being read from the fleet.
#[derive(Debug)]
pub struct OpenUpstream {
    pub stream: StreamName,
    pub age: Duration,
    /// Disconnects the viewers, and discards the frames that are kept for the next one.
    pub close: CancellationToken,
}

/// Totals over all streams since the start.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Totals {
    /// Streams that are currently open.
    pub streams: usize,
    /// Failed attempts to open a stream.
    pub not_opened: u64,
    /// Packets sent to viewers.
    pub packets: u64,
    /// Packets skipped because a viewer read too slowly.
    pub discarded_packets: u64,
    /// How often a stream switched from one connection to a node to another.
    pub handovers: u64,
    /// Switches between connections in which the packets of the two could not be matched, so that
    /// frames may have been lost.
    pub unproven_handovers: u64,
    /// Packets that were lost, because no connection to a node and no recording supplied them.
    pub lost_packets: u64,
}

/// Why a stream cannot be read.
#[derive(Debug, Clone, thiserror::Error)]
pub enum JoinError {
    #[error("the limit on open streams is reached")]
    TooMany,
    #[error("{0}")]
    NotOpened(String),
    #[error("the node describes other tracks than the open stream has")]
    TracksDiffer,
}

#[derive(Debug)]
pub(crate) struct Streams {
    pub settings: StreamsSettings,
    open: Mutex<Open>,
    /// The client library's metrics for the connections that read all streams from the fleet.
    upstreams: Metrics,
    /// Cancelled when the server stops.
    pub shutdown: CancellationToken,
    /// Closes the streams that have no viewers, without waiting for `linger`.
    pub close_unused: tokio::sync::Notify,
    pub tasks: TaskTracker,
    pub tunnels: Tunnels,
}

/// Returns the configuration for reading a stream, or `None` if the stream cannot be read.
pub type Upstream = dyn Fn(&StreamName) -> Option<StreamConfig> + Send + Sync;

pub(crate) struct StreamsSettings {
    pub upstream: Box<Upstream>,
    /// How long a stream is still read from the fleet after its last viewer has left.
    pub linger: Duration,
    pub max_streams: usize,
    /// Frames are skipped for viewers that fall further behind than this.
    pub latest: Option<Duration>,
    pub audience: Audience,
    /// Whether viewers are still sent keepalives while no node delivers the stream, so that they
    /// wait for the camera to return.
    pub waits_for_camera: bool,
}

impl std::fmt::Debug for StreamsSettings {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Settings")
            .field("linger", &self.linger)
            .finish_non_exhaustive()
    }
}

#[derive(Debug)]
struct Entry {
    state: watch::Receiver<Opening>,
    /// The number of viewer connections that are keeping the stream open.
    leases: watch::Sender<usize>,
    opened: Instant,
}

#[derive(Debug, Clone)]
enum Opening {
    InProgress,
    Open(Arc<Channel>, watch::Receiver<Status>),
    Failed(String),
}

#[derive(Debug, Default)]
struct Open {
    streams: HashMap<StreamName, Entry>,
    /// Streams that are closing. They are kept here until their packet counts have been added to
    /// the totals of closed streams (`past`).
    closing: Vec<Entry>,
    /// The totals of closed streams.
    past: Totals,
}

impl Open {
    /// Marks the stream as closed, so that the next viewer opens it again. The old entry still
    /// counts towards the totals.
    fn close(&mut self, stream: &StreamName) {
        self.closing.extend(self.streams.remove(stream));
    }
}

impl Totals {
    fn add(&mut self, channel: &Channel, counted: &StitchCounters) {
        let (packets, discarded) = channel.totals();
        self.packets += packets;
        self.discarded_packets += discarded;
        self.handovers += counted.handovers;
        self.unproven_handovers += counted.unproven_handovers;
        self.lost_packets += counted.lost_packets;
    }
}

/// Keeps a stream's connection to the fleet open until this value is dropped.
#[derive(Debug)]
pub(crate) struct Lease {
    pub stream: StreamName,
    pub channel: Arc<Channel>,
    _held: LeaseCount,
}

#[derive(Debug)]
struct LeaseCount(watch::Sender<usize>);

impl LeaseCount {
    fn new(leases: &watch::Sender<usize>) -> Self {
        leases.send_modify(|count| *count += 1);
        Self(leases.clone())
    }
}

impl Drop for LeaseCount {
    fn drop(&mut self) {
        self.0.send_modify(|count| *count -= 1);
    }
}

impl Streams {
    pub(crate) fn new(settings: StreamsSettings) -> Arc<Self> {
        let (open, upstreams, shutdown, tasks, tunnels) = Default::default();
        Arc::new(Self {
            settings,
            open,
            upstreams,
            shutdown,
            close_unused: Default::default(),
            tasks,
            tunnels,
        })
    }

    /// Waits until the stream is open, and opens it if necessary. Cancel-safe.
    pub(crate) async fn join(self: &Arc<Self>, stream: &StreamName) -> Result<Lease, JoinError> {
        let (mut state, held) = self.entry(stream)?;
        // The final state is always sent before the sender is dropped.
        let state = state
            .wait_for(|state| !matches!(state, Opening::InProgress))
            .await
            .map(|state| state.clone());
        match state {
            Ok(Opening::Open(channel, _)) => Ok(Lease {
                stream: stream.clone(),
                channel,
                _held: held,
            }),
            Ok(Opening::Failed(why)) => Err(JoinError::NotOpened(why)),
            Ok(Opening::InProgress) | Err(_) => {
                Err(JoinError::NotOpened("the server is stopping".to_owned()))
            }
        }
    }

    pub(crate) fn status(&self) -> Vec<StreamStatus> {
        let of = |(stream, entry): (&StreamName, &Entry)| match &*entry.state.borrow() {
            Opening::Open(channel, _) => Some(StreamStatus {
                stream: stream.clone(),
                readers: channel.viewers(),
            }),
            _ => None,
        };
        let mut all: Vec<_> = self.lock().streams.iter().filter_map(of).collect();
        all.sort_by(|a, b| a.stream.cmp(&b.stream));
        all
    }

    pub(crate) fn upstreams(&self) -> Vec<OpenUpstream> {
        let open = self.lock();
        let upstreams =
            open.streams
                .iter()
                .filter_map(|(stream, entry)| match &*entry.state.borrow() {
                    Opening::Open(channel, _) => Some(OpenUpstream {
                        stream: stream.clone(),
                        age: entry.opened.elapsed(),
                        close: channel.closed.clone(),
                    }),
                    _ => None,
                });
        upstreams.collect()
    }

    pub(crate) fn keyframes(&self, stream: &StreamName) -> Option<KeyframeClock> {
        match &*self.lock().streams.get(stream)?.state.borrow() {
            Opening::Open(channel, _) => Some(channel.keyframes.clone()),
            _ => None,
        }
    }

    pub(crate) fn metrics(&self) -> String {
        metrics::page(&self.totals(), &self.status()) + &self.upstreams.render()
    }

    pub(crate) fn totals(&self) -> Totals {
        let open = self.lock();
        let mut totals = open.past;
        totals.streams = open
            .streams
            .values()
            .filter(|entry| matches!(&*entry.state.borrow(), Opening::Open(..)))
            .count();

        for entry in open.streams.values().chain(&open.closing) {
            if let Opening::Open(channel, status) = &*entry.state.borrow() {
                totals.add(channel, &status.borrow().counters);
            }
        }
        totals
    }

    fn entry(
        self: &Arc<Self>,
        stream: &StreamName,
    ) -> Result<(watch::Receiver<Opening>, LeaseCount), JoinError> {
        let mut open = self.lock();
        if let Some(entry) = open.streams.get(stream) {
            return Ok((entry.state.clone(), LeaseCount::new(&entry.leases)));
        }
        if open.streams.len() >= self.settings.max_streams {
            return Err(JoinError::TooMany);
        }

        let (sender, state) = watch::channel(Opening::InProgress);
        let leases = watch::Sender::new(0);
        let held = LeaseCount::new(&leases);
        open.streams.insert(
            stream.clone(),
            Entry {
                state: state.clone(),
                leases: leases.clone(),
                opened: Instant::now(),
            },
        );

        let upstream = Arc::clone(self).run(stream.clone(), sender, leases);
        self.tasks
            .spawn(MediaThread::of_stream(stream.as_str()).run(upstream));
        Ok((state, held))
    }

    /// Reads one stream from the fleet and forwards it to the viewers, from opening the connection
    /// until it ends.
    async fn run(
        self: Arc<Self>,
        name: StreamName,
        state: watch::Sender<Opening>,
        leases: watch::Sender<usize>,
    ) {
        tracing::info!(stream = %name, "opening the upstream");
        let opening = async {
            let config =
                (self.settings.upstream)(&name).ok_or("no owner of the stream is known")?;
            let config = StreamConfig {
                rtp_packets: true,
                transparent: true,
                ..config
            };

            // Answer before the first packet arrives, as MediaMTX does. The camera may be silent
            // for a while, and VLC waits only 5 s for a response.
            Stream::open_without_packets(config)
                .await
                .map_err(|error| error.to_string())
        };

        let opened = tokio::select! {
            opened = opening => opened,
            () = self.shutdown.cancelled() => Err("the server is stopping".to_owned()),
        };
        let mut upstream = match opened {
            Ok(upstream) => upstream,
            Err(why) => {
                tracing::warn!(
                    stream = %name, why,
                    "cannot open the stream; check that `mtxfleet streams` lists it"
                );
                let mut open = self.lock();
                open.past.not_opened += 1;
                open.streams.remove(&name);
                drop(open);
                state.send_replace(Opening::Failed(why));
                return;
            }
        };

        self.upstreams.add(&upstream);
        let channel = Arc::new(Channel::new(upstream.sdp().clone(), self.settings.audience));
        let tracks: Vec<String> = upstream.tracks().iter().map(ToString::to_string).collect();
        tracing::info!(stream = %name, ?tracks, "the upstream is open");
        state.send_replace(Opening::Open(Arc::clone(&channel), upstream.watch()));

        // Supervise in a separate task, so that the supervisor's timers are not polled for every
        // frame.
        let supervising = Arc::clone(&self).supervise(
            name.clone(),
            Arc::clone(&channel),
            upstream.watch(),
            leases.clone(),
        );
        let why = tokio::select! {
            why = forward(&name, &mut upstream, &channel) => why,
            ended = AbortOnDropHandle::new(tokio::spawn(supervising)) => match ended {
                Ok(why) => why.to_owned(),
                Err(error) => format!("its supervisor failed: {error}"),
            },
        };

        // From here on, a new viewer opens the stream again.
        self.forget(&name, &leases);
        channel.closed.cancel();
        let counted = upstream.close().await;
        {
            // Remove the entry and add its counts to `past` under one lock. Otherwise the totals
            // could dip briefly, which Prometheus would read as a counter reset.
            let mut open = self.lock();
            open.closing
                .retain(|entry| !entry.leases.same_channel(&leases));
            open.past.add(&channel, &counted);
        }

        tracing::info!(stream = %name, why, frames = counted.frames, handovers = counted.handovers,
            lost_packets = counted.lost_packets, "the upstream is closed");
    }

    /// Sends keepalives to idle viewers, and returns the reason when the stream is no longer
    /// needed.
    async fn supervise(
        self: Arc<Self>,
        name: StreamName,
        channel: Arc<Channel>,
        upstream: watch::Receiver<Status>,
        leases: watch::Sender<usize>,
    ) -> &'static str {
        let mut unused = pin!(unused(leases.subscribe(), self.settings.linger));
        let mut keepalive = tokio::time::interval(KEEPALIVE_INTERVAL);
        loop {
            tokio::select! {
                () = &mut unused => {
                    if self.forget_unused(&name, &leases) {
                        return "the stream has no viewers";
                    }
                    unused.set(self::unused(leases.subscribe(), self.settings.linger));
                }
                () = self.close_unused.notified() => {
                    unused.set(self::unused(leases.subscribe(), Duration::ZERO));
                }
                _ = keepalive.tick() => {
                    let has_node = matches!(upstream.borrow().state, State::Opening | State::Live | State::Moving);
                    channel.keep_alive(self.settings.waits_for_camera || has_node);
                }
                () = channel.closed.cancelled() => return "its path was deleted or has another source",
                () = self.shutdown.cancelled() => return "the server is stopping",
            }
        }
    }

    /// Removes the stream from the open streams if it has no viewers. Returns false if a viewer has
    /// just joined.
    fn forget_unused(&self, stream: &StreamName, leases: &watch::Sender<usize>) -> bool {
        let mut open = self.lock();
        let unused = *leases.borrow() == 0;
        if unused {
            open.close(stream);
        }
        unused
    }

    /// Removes the stream from the open streams, unless it has been opened again in the meantime.
    fn forget(&self, stream: &StreamName, leases: &watch::Sender<usize>) {
        let mut open = self.lock();
        if open
            .streams
            .get(stream)
            .is_some_and(|entry| entry.leases.same_channel(leases))
        {
            open.close(stream);
        }
    }

    fn lock(&self) -> MutexGuard<'_, Open> {
        self.open.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Adds an open stream that is not read from the fleet, so that a test can supply its frames.
    #[cfg(test)]
    pub(crate) fn adopt(&self, stream: &StreamName, channel: Arc<Channel>) {
        let (_, status) = watch::channel(Status::opening());
        let (_, state) = watch::channel(Opening::Open(channel, status));
        self.lock().streams.insert(
            stream.clone(),
            Entry {
                state,
                leases: watch::Sender::new(0),
                opened: Instant::now(),
            },
        );
    }

    #[cfg(test)]
    pub(crate) fn leases(&self, stream: &StreamName) -> Option<watch::Receiver<usize>> {
        self.lock()
            .streams
            .get(stream)
            .map(|entry| entry.leases.subscribe())
    }
}

/// Forwards frames from the fleet to the stream's viewers until the stream ends, and returns the
/// reason why it ended.
pub(crate) async fn forward(name: &StreamName, upstream: &mut Stream, channel: &Channel) -> String {
    let mut last_warning = None;
    loop {
        match upstream.next().await {
            Some(Ok(Item::Frame(frame))) => {
                if frame.recorded || frame.received.elapsed() >= BURST_AGE {
                    wait_for_room(channel).await;
                }
                if let gap @ 1.. = frame.unreported_gap() {
                    channel.skip_sequence_numbers(frame.track, gap);
                }

                let (packets, leg) = frame.raw_packets();
                let track = frame.track;
                let is_keyframe = frame.keyframe;

                // RTP timestamps wrap at 32 bits.
                let input = InputFrame {
                    track,
                    packets,
                    leg,
                    timestamp: frame.rtp_time as u32,
                    is_keyframe,
                    wall: frame.wall,
                };
                let next = if upstream.has_more() {
                    NextFrame::Ready
                } else {
                    NextFrame::Later
                };

                channel.push(input, frame.parameter_sets.as_ref(), next);
            }
            Some(Ok(Item::Discontinuity(gap))) => {
                if last_warning
                    .is_none_or(|logged: Instant| logged.elapsed() >= GAP_WARNING_INTERVAL)
                {
                    last_warning = Some(Instant::now());
                    tracing::warn!(stream = %name, track = gap.track, lost_packets = gap.lost_packets,
                        after = gap.after, before = gap.before, kind = ?gap.kind, "frames are missing here");
                }
                channel.gap(gap.track, gap.lost_packets);
            }
            Some(Err(error)) => return error.to_string(),
            None => return "the upstream ended".to_owned(),
        }
    }
}

/// Waits until the viewers' queues have room. This slows down frames from a recording, which arrive
/// as fast as the recording can be read. Each viewer can delay the stream only for a limited time.
async fn wait_for_room(channel: &Channel) {
    while channel.should_wait(BACKPRESSURE_POLL_INTERVAL) {
        tokio::time::sleep(BACKPRESSURE_POLL_INTERVAL).await;
    }
}

/// Returns when no connection has used the stream for the whole of `linger`.
async fn unused(mut leases: watch::Receiver<usize>, linger: Duration) {
    loop {
        // The caller holds a sender, so this cannot fail.
        let _ = leases.wait_for(|count| *count == 0).await;
        if tokio::time::timeout(linger, leases.wait_for(|count| *count > 0))
            .await
            .is_err()
        {
            return;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::channel::tests::{TestViewer, VIDEO, channel};

    #[tokio::test(start_paused = true)]
    async fn burst_waits_for_a_slow_viewer_but_only_briefly_for_a_stalled_one() {
        const FRAMES: u32 = 500;
        let channel = channel(&[VIDEO]);
        let mut reads = TestViewer::join(&channel, 64);
        let stalled = TestViewer::join(&channel, 64);
        let began = Instant::now();
        let pushing = async {
            for number in 0..FRAMES {
                wait_for_room(&channel).await;
                channel.push_test_unit(0, number % 10 == 0, number, 100);
            }
            began.elapsed()
        };

        let reading = async {
            let mut read = 0;
            while read < FRAMES {
                tokio::time::sleep(Duration::from_millis(100)).await;
                read += reads.take().len() as u32;
            }
        };
        let (passed, ()) = tokio::join!(pushing, reading);
        assert_eq!(reads.discarded(), 0);
        assert!(
            stalled.discarded() > 0 && passed < Duration::from_secs(10),
            "{passed:?}"
        );
    }

    #[test]
    fn totals_do_not_fall_while_an_upstream_closes() {
        let settings = StreamsSettings {
            upstream: Box::new(|_| None),
            linger: Duration::ZERO,
            max_streams: 1,
            latest: None,
            audience: Audience::Viewers,
            waits_for_camera: false,
        };
        let streams = Streams::new(settings);
        let name = StreamName::new("cam1").expect("valid");
        let channel = Arc::new(channel(&[VIDEO]));
        let _viewers = [
            TestViewer::join(&channel, 64),
            TestViewer::join(&channel, 64),
        ];

        (0..3).for_each(|number| channel.push_test_unit(0, true, number, 100));
        // Packets sent to a viewer that has left still count.
        channel.leave(0);
        channel.push_test_unit(0, true, 3, 100);
        streams.adopt(&name, channel);
        assert_eq!((streams.totals().streams, streams.totals().packets), (1, 7));

        let leases = streams.lock().streams[&name].leases.clone();
        assert!(streams.forget_unused(&name, &leases));
        assert_eq!(
            (streams.totals().streams, streams.totals().packets),
            (0, 7),
            "the stream is closing"
        );
    }

    #[tokio::test(start_paused = true)]
    async fn stream_is_unused_only_after_a_full_linger_time_without_viewers() {
        let leases = watch::Sender::new(1);
        let mut unused = pin!(unused(leases.subscribe(), Duration::from_secs(10)));
        let mut waits = async |seconds| {
            tokio::time::timeout(Duration::from_secs(seconds), &mut unused)
                .await
                .is_err()
        };
        assert!(waits(60).await, "a viewer holds a lease");

        leases.send_replace(0);
        assert!(waits(9).await);
        leases.send_replace(1);
        assert!(waits(60).await, "a viewer returned");

        leases.send_replace(0);
        assert!(waits(9).await);
        assert!(!waits(2).await);
    }
}
