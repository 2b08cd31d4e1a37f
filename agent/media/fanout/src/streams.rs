//! Opens the upstream of a stream for its first reader, closes it some time after the last.

use std::collections::HashMap;
use std::pin::pin;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use mtxfleet_ai_client::{Item, Metrics, State, Status, StitchCounters, Stream, StreamConfig};
use mtxfleet_wire::StreamName;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
use tokio_util::task::{AbortOnDropHandle, TaskTracker};

use crate::channel::{self, Channel, Following};
use crate::metrics;

/// A frame that came longer ago was held back, as those that follow a recording are: more come at once.
const LATE: Duration = Duration::from_secs(1);

/// How often it is looked whether readers have room for what comes faster than a camera sends.
const LOOK_AGAIN: Duration = Duration::from_millis(10);

/// What one stream is doing.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StreamStatus {
    pub stream: StreamName,
    /// For each reader, the packets given to it and those discarded since it was too slow.
    pub readers: Vec<(u64, u64)>,
}

/// What all streams together did.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Totals {
    /// Open now.
    pub streams: usize,
    /// That could not be opened.
    pub not_opened: u64,
    /// Packets given to readers.
    pub packets: u64,
    /// Packets not given, since a reader took them too slowly.
    pub discarded_packets: u64,
    /// Times that a leg took over from another.
    pub handovers: u64,
    /// Of these, without proof that nothing is missing.
    pub unproven_handovers: u64,
    /// Packets that no leg brought.
    pub lost_packets: u64,
}

/// Why a stream cannot be read.
#[derive(Debug, Clone, thiserror::Error)]
pub enum JoinError {
    #[error("as many streams as are allowed are open")]
    TooMany,
    #[error("{0}")]
    NotOpened(String),
}

#[derive(Debug)]
pub(crate) struct Streams {
    pub settings: StreamsSettings,
    open: Mutex<Open>,
    /// Follows what is opened.
    upstreams: Metrics,
    /// Cancelled when the relay ends.
    pub shutdown: CancellationToken,
    pub tasks: TaskTracker,
}

pub type Upstream = dyn Fn(&StreamName) -> Option<StreamConfig> + Send + Sync;

pub(crate) struct StreamsSettings {
    /// How a stream is opened; `None` when it cannot be.
    pub upstream: Box<Upstream>,
    /// How long an upstream stays open without readers.
    pub linger: Duration,
    pub max_streams: usize,
    /// A reader that is further behind has frames left out.
    pub latest: Option<Duration>,
    /// Readers are told that the stream is alive while nobody delivers it, too, so that they wait for it.
    pub waits: bool,
}

impl std::fmt::Debug for StreamsSettings {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Settings").field("linger", &self.linger).finish_non_exhaustive()
    }
}

#[derive(Debug)]
struct Entry {
    state: watch::Receiver<Opening>,
    /// Connections that hold the stream.
    leases: watch::Sender<usize>,
}

#[derive(Debug, Clone)]
enum Opening {
    Busy,
    Open(Arc<Channel>, watch::Receiver<Status>),
    Failed(String),
}

/// What there is.
#[derive(Debug, Default)]
struct Open {
    streams: HashMap<StreamName, Entry>,
    /// Taken from `streams`, and not in `past` yet.
    closing: Vec<Entry>,
    /// Of streams that are closed.
    past: Totals,
}

impl Open {
    /// Who comes now opens it anew; it still counts.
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

/// Keeps an upstream open. Dropped, it counts no more.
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
        let (open, upstreams, shutdown, tasks) = Default::default();
        Arc::new(Self { settings, open, upstreams, shutdown, tasks })
    }

    /// A stream's channel, as soon as its upstream delivers. May be dropped while it waits.
    pub(crate) async fn join(self: &Arc<Self>, stream: &StreamName) -> Result<Lease, JoinError> {
        let (mut state, held) = self.entry(stream)?;
        // The state is told before its sender is gone.
        let state = state.wait_for(|state| !matches!(state, Opening::Busy)).await.map(|state| state.clone());
        match state {
            Ok(Opening::Open(channel, _)) => Ok(Lease { stream: stream.clone(), channel, _held: held }),
            Ok(Opening::Failed(why)) => Err(JoinError::NotOpened(why)),
            Ok(Opening::Busy) | Err(_) => Err(JoinError::NotOpened("the relay is ending".to_owned())),
        }
    }

    pub(crate) fn status(&self) -> Vec<StreamStatus> {
        let of = |(stream, entry): (&StreamName, &Entry)| match &*entry.state.borrow() {
            Opening::Open(channel, _) => Some(StreamStatus { stream: stream.clone(), readers: channel.readers() }),
            _ => None,
        };
        let mut all: Vec<_> = self.lock().streams.iter().filter_map(of).collect();
        all.sort_by(|a, b| a.stream.cmp(&b.stream));
        all
    }

    /// For Prometheus.
    pub(crate) fn metrics(&self) -> String {
        metrics::page(&self.totals(), &self.status(), &self.upstreams)
    }

    pub(crate) fn totals(&self) -> Totals {
        let open = self.lock();
        let mut totals = open.past;
        totals.streams =
            open.streams.values().filter(|entry| matches!(&*entry.state.borrow(), Opening::Open(..))).count();
        for entry in open.streams.values().chain(&open.closing) {
            if let Opening::Open(channel, status) = &*entry.state.borrow() {
                totals.add(channel, &status.borrow().counters);
            }
        }
        totals
    }

    fn entry(self: &Arc<Self>, stream: &StreamName) -> Result<(watch::Receiver<Opening>, LeaseCount), JoinError> {
        let mut open = self.lock();
        if let Some(entry) = open.streams.get(stream) {
            return Ok((entry.state.clone(), LeaseCount::new(&entry.leases)));
        }
        if open.streams.len() >= self.settings.max_streams {
            return Err(JoinError::TooMany);
        }
        let (sender, state) = watch::channel(Opening::Busy);
        let leases = watch::Sender::new(0);
        let held = LeaseCount::new(&leases);
        open.streams.insert(stream.clone(), Entry { state: state.clone(), leases: leases.clone() });
        self.tasks.spawn(Arc::clone(self).run(stream.clone(), sender, leases));
        Ok((state, held))
    }

    /// Owns one upstream from its opening to its end.
    async fn run(self: Arc<Self>, name: StreamName, state: watch::Sender<Opening>, leases: watch::Sender<usize>) {
        tracing::info!(stream = %name, "opening");
        let opening = async {
            let config = (self.settings.upstream)(&name).ok_or("nobody is known to own it")?;
            // VLC waits 5 s for an answer. MediaMTX waits as long for an answer as for packets, and is told why there are none.
            let opened = match config.follow {
                None => Stream::open_without_packets(config).await,
                Some(_) => Stream::open(config).await,
            };
            opened.map_err(|error| error.to_string())
        };
        let opened = tokio::select! {
            opened = opening => opened,
            () = self.shutdown.cancelled() => Err("the relay is ending".to_owned()),
        };
        let mut upstream = match opened {
            Ok(upstream) => upstream,
            Err(why) => {
                tracing::warn!(
                    stream = %name, why,
                    "cannot be opened; the next reader tries again: see whether `mtxfleet streams` has it"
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
        let channel = Arc::new(Channel::new(name.as_str(), upstream.tracks().to_vec()));
        let tracks: Vec<String> = upstream.tracks().iter().map(ToString::to_string).collect();
        tracing::info!(stream = %name, ?tracks, "open");
        state.send_replace(Opening::Open(Arc::clone(&channel), upstream.watch()));
        // In a task of its own, so that a frame does not have it looked at.
        let tending = Arc::clone(&self).tend(name.clone(), Arc::clone(&channel), upstream.watch(), leases.clone());
        let why = tokio::select! {
            why = forward(&name, &mut upstream, &channel) => why,
            Ok(why) = AbortOnDropHandle::new(tokio::spawn(tending)) => why.to_owned(),
        };
        // Who comes now opens it anew; after `tend` ended for want of readers it is gone already.
        self.forget(&name, &leases);
        channel.closed.cancel();
        let counted = upstream.close().await;
        {
            // In one step: a sum that falls for a moment is read as a counter that began anew.
            let mut open = self.lock();
            open.closing.retain(|entry| !entry.leases.same_channel(&leases));
            open.past.add(&channel, &counted);
        }
        tracing::info!(stream = %name, why, frames = counted.frames, handovers = counted.handovers,
            lost_packets = counted.lost_packets, "closed");
    }

    /// Keeps readers who get nothing, until the stream is needed no more.
    async fn tend(
        self: Arc<Self>,
        name: StreamName,
        channel: Arc<Channel>,
        upstream: watch::Receiver<Status>,
        leases: watch::Sender<usize>,
    ) -> &'static str {
        let mut unused = pin!(unused(leases.subscribe(), self.settings.linger));
        let mut look = tokio::time::interval(channel::LOOK_EVERY);
        loop {
            tokio::select! {
                () = &mut unused => {
                    if self.forget_unused(&name, &leases) {
                        return "nobody reads it any more";
                    }
                    unused.set(self::unused(leases.subscribe(), self.settings.linger));
                }
                _ = look.tick() => {
                    let delivers = matches!(upstream.borrow().state, State::Live | State::Moving);
                    channel.keep_alive(self.settings.waits || delivers);
                }
                () = self.shutdown.cancelled() => return "the relay is ending",
            }
        }
    }

    /// False when somebody came just now.
    fn forget_unused(&self, stream: &StreamName, leases: &watch::Sender<usize>) -> bool {
        let mut open = self.lock();
        let unused = *leases.borrow() == 0;
        if unused {
            open.close(stream);
        }
        unused
    }

    /// Without effect where the stream was opened anew meanwhile.
    fn forget(&self, stream: &StreamName, leases: &watch::Sender<usize>) {
        let mut open = self.lock();
        if open.streams.get(stream).is_some_and(|entry| entry.leases.same_channel(leases)) {
            open.close(stream);
        }
    }

    fn lock(&self) -> MutexGuard<'_, Open> {
        self.open.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// A stream that is open without an upstream.
    #[cfg(test)]
    pub(crate) fn adopt(&self, stream: &StreamName, channel: Arc<Channel>) {
        let (_, status) = watch::channel(Status::opening());
        let (_, state) = watch::channel(Opening::Open(channel, status));
        self.lock().streams.insert(stream.clone(), Entry { state, leases: watch::Sender::new(0) });
    }

    /// Connections that hold a stream.
    #[cfg(test)]
    pub(crate) fn leases(&self, stream: &StreamName) -> Option<watch::Receiver<usize>> {
        self.lock().streams.get(stream).map(|entry| entry.leases.subscribe())
    }
}

/// Frames from the upstream to the channel, until the upstream ends.
pub(crate) async fn forward(name: &StreamName, upstream: &mut Stream, channel: &Channel) -> String {
    loop {
        match upstream.next().await {
            Some(Ok(Item::Frame(frame))) => {
                if frame.recorded || frame.received.elapsed() >= LATE {
                    wait_for_room(channel).await;
                }
                channel.push(&frame, if upstream.has_more() { Following::AtOnce } else { Following::Later });
            }
            Some(Ok(Item::Discontinuity(gap))) => {
                tracing::warn!(stream = %name, track = gap.track, lost_packets = gap.lost_packets,
                    after = gap.after, before = gap.before, kind = ?gap.kind, "frames are missing here");
                channel.gap(gap.track);
            }
            Some(Err(error)) => return error.to_string(),
            None => return "the upstream ended".to_owned(),
        }
    }
}

/// Frames of a recording come as fast as it can be read. Bounded by what the readers may hold up.
async fn wait_for_room(channel: &Channel) {
    while channel.should_wait(LOOK_AGAIN) {
        tokio::time::sleep(LOOK_AGAIN).await;
    }
}

/// Ends when nobody has held the stream for `linger`.
async fn unused(mut leases: watch::Receiver<usize>, linger: Duration) {
    loop {
        // The sender lives as long as the task that waits here.
        let _ = leases.wait_for(|count| *count == 0).await;
        if tokio::time::timeout(linger, leases.wait_for(|count| *count > 0)).await.is_err() {
            return;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::channel::tests::{Seat, video};

    /// A recording is read far faster than its camera sent.
    #[tokio::test(start_paused = true)]
    async fn frames_that_come_in_a_burst_wait_for_who_takes_them_and_no_longer_than_a_while_for_who_does_not() {
        const FRAMES: u32 = 500;
        let channel = Channel::new("cam1", vec![video()]);
        let (mut reads, stalled) = (Seat::join(&channel, 64), Seat::join(&channel, 64));
        let began = tokio::time::Instant::now();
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
        assert!(stalled.discarded() > 0 && passed < Duration::from_secs(10), "{passed:?}");
    }

    #[test]
    fn totals_do_not_fall_while_an_upstream_closes() {
        let settings = StreamsSettings {
            upstream: Box::new(|_| None),
            linger: Duration::ZERO,
            max_streams: 1,
            latest: None,
            waits: false,
        };
        let streams = Streams::new(settings);
        let (name, channel) = (StreamName::new("cam1").expect("valid"), Arc::new(Channel::new("cam1", vec![video()])));
        let _seats = [Seat::join(&channel, 64), Seat::join(&channel, 64)];
        (0..3).for_each(|number| channel.push_test_unit(0, true, number, 100));
        // What a reader got who has left counts, too.
        channel.leave(0);
        channel.push_test_unit(0, true, 3, 100);
        streams.adopt(&name, channel);
        assert_eq!((streams.totals().streams, streams.totals().packets), (1, 7));
        let leases = streams.lock().streams[&name].leases.clone();
        assert!(streams.forget_unused(&name, &leases));
        assert_eq!((streams.totals().streams, streams.totals().packets), (0, 7), "it closes");
    }

    #[tokio::test(start_paused = true)]
    async fn a_stream_is_unused_only_after_nobody_came_back_for_the_whole_time() {
        let leases = watch::Sender::new(1);
        let mut unused = pin!(unused(leases.subscribe(), Duration::from_secs(10)));
        let mut waits = async |seconds| tokio::time::timeout(Duration::from_secs(seconds), &mut unused).await.is_err();
        assert!(waits(60).await, "one holds it");
        leases.send_replace(0);
        assert!(waits(9).await);
        leases.send_replace(1);
        assert!(waits(60).await, "one came back");
        leases.send_replace(0);
        assert!(waits(9).await);
        assert!(!waits(2).await);
    }
}
