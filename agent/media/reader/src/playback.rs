//! Reads recordings through the agents. One task runs for as long as frames are missing. [`log`]
//! decides what to request next, and [`crate::resume`] joins the frames to the live stream.

mod agents;
mod log;
mod piece;
mod samples;

use std::collections::BTreeSet;
use std::time::Duration;

use mtxfleet_stitch::{Codec, RtpPacket};
use mtxfleet_wire::with_causes;
use tokio::sync::{mpsc, watch};
use tokio::time::Instant;
use tokio_util::task::AbortOnDropHandle;

use crate::clock::wall_now;
use crate::config::CheckedConfig;

use crate::resume::alignment::FrameSignature;
use crate::resume::{Entry, Need, Recorded};
use crate::spawn;
use agents::{Agents, Answer, ReadError};
use log::{ReadFailure, ReadPlanner, Request};
use mtxfleet_mp4::fmp4::Sample;
use piece::{Cursor, Piece, PieceFrame};
use samples::Samples;

/// The interval between requests while the recording is still being written.
const POLL_INTERVAL: Duration = Duration::from_millis(120);

/// Polling slows down only after this long without a new frame. Recorders write with a delay, and
/// confirming a gap takes several attempts.
const IDLE_AFTER: Duration = Duration::from_secs(3);

/// Slows down polling of a recording while no live frames are waiting for it, because a camera may
/// be off for days.
///
/// The polling interval is the time since the last new frame divided by this value.
const IDLE_DIVISOR: u32 = 4;

/// The maximum polling interval. It is short compared with the minutes for which recordings are
/// kept.
const MAX_IDLE_INTERVAL: Duration = Duration::from_secs(10);

/// The delay before retrying after a failure, or while there is nothing to read.
const RETRY: Duration = Duration::from_millis(400);

/// The capacity of the event queue to the session.
const QUEUE: usize = 32;

/// A recorded frame in the form of RTP packets.
pub(crate) type Unit = Recorded<Vec<RtpPacket>>;

#[derive(Debug)]
pub(crate) enum Event {
    Begin(Entry),
    Unit(Unit),
    /// Everything recorded so far has been delivered.
    End,
    /// The download was interrupted and will be retried.
    BrokeOff(String),
    /// Reading failed and will be retried until the session gives up.
    Failed(String),
    /// Like `Failed`, but no agent knows of any recording of this stream.
    Unknown(String),
    /// The agents are serving other readers. The request will be retried.
    Busy(String),
    /// No recording exists or access is denied, so retrying will not help.
    Nothing(String),
}

/// A handle to the task that reads a recording. Dropping it stops the task.
#[derive(Debug)]
pub(crate) struct Reading {
    need: watch::Sender<Option<Need>>,
    live_waiting_sender: watch::Sender<bool>,
    events: mpsc::Receiver<Event>,
    _task: AbortOnDropHandle<()>,
}

/// The track to read from the recording, and how to read it.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Wanted {
    pub codec: Codec,
    pub clock_rate: u32,
    /// If true, large NAL units are fragmented into packets.
    pub cut: bool,
    /// True if the previous attempt to fill a gap found no recording. This attempt then does not
    /// wait for unresponsive nodes.
    pub found_none_before: bool,
}

impl Reading {
    pub(crate) fn start(
        settings: &CheckedConfig,
        http: reqwest::Client,
        wanted: Wanted,
        first: Need,
    ) -> Self {
        let (need, needs) = watch::channel(None);
        let (live_waiting_sender, live_waiting) = watch::channel(false);
        let (to_session, events) = mpsc::channel(QUEUE);
        let agents = Agents::new(
            settings,
            http,
            first.tail.last().map_or(Duration::ZERO, |last| last.wall),
        );
        let began = Instant::now();
        let mut log = ReadPlanner::new(
            settings.agents.len(),
            wanted.clock_rate,
            settings.given.recording_timeout / 2,
            first,
            Duration::ZERO,
        );

        log.has_viewers = settings.given.transparent;
        let reader = Reader {
            agents,
            wanted,
            needs,
            live_waiting,
            to_session,
            began,
            progress: began,
            refused: BTreeSet::new(),
            broke_off: None,
        };
        Self {
            need,
            live_waiting_sender,
            events,
            _task: AbortOnDropHandle::new(spawn(reader.run(log))),
        }
    }

    /// Returns the next event. Cancel-safe. It never returns `None` while the task is running.
    pub(crate) async fn next(&mut self) -> Option<Event> {
        self.events.recv().await
    }

    /// Tells the task which frames are missing now. Call this after every [`Event::End`], even if
    /// `need` is unchanged.
    pub(crate) fn request(&self, need: Option<Need>) {
        self.need.send_replace(need);
    }

    /// Sets whether live frames are waiting for the recording, which disables the idle back-off.
    pub(crate) fn set_live_waiting(&self, waits: bool) {
        self.live_waiting_sender
            .send_if_modified(|last| std::mem::replace(last, waits) != waits);
    }
}

struct Reader {
    agents: Agents,
    wanted: Wanted,
    needs: watch::Receiver<Option<Need>>,
    live_waiting: watch::Receiver<bool>,
    to_session: mpsc::Sender<Event>,
    /// The instant from which the times passed to the `ReadPlanner` are measured.
    began: Instant,
    /// The arrival time of the last new frame.
    progress: Instant,
    /// The indices of agents that refused to serve recordings.
    refused: BTreeSet<usize>,
    /// The error that interrupted the last download. The recording cannot be reported as complete
    /// until a retry succeeds.
    broke_off: Option<String>,
}

/// The session has stopped receiving events.
struct SessionClosed;

impl Reader {
    async fn run(mut self, mut log: ReadPlanner) {
        self.agents.prefer_reachable().await;
        loop {
            let Ok((event, pause)) = self.read_to_the_end(&mut log).await else {
                return;
            };
            if self.to_session.send(event).await.is_err() || self.needs.changed().await.is_err() {
                return;
            }

            let need = self.needs.borrow_and_update().clone();
            if let Some(need) = need {
                log.needs(need, self.began.elapsed());
            }
            tokio::time::sleep(pause).await;

            let idle = (self.progress.elapsed().saturating_sub(IDLE_AFTER) / IDLE_DIVISOR)
                .min(MAX_IDLE_INTERVAL);
            let _ = tokio::time::timeout(
                idle.saturating_sub(pause),
                self.live_waiting.wait_for(|waits| *waits),
            )
            .await;
        }
    }

    /// Performs the requests that the `ReadPlanner` asks for, until no more frames are available.
    /// Returns the event to report and the pause before the next call.
    async fn read_to_the_end(
        &mut self,
        log: &mut ReadPlanner,
    ) -> Result<(Event, Duration), SessionClosed> {
        let busy = || {
            Event::Busy(
                "the agents are at their limit of concurrent recording downloads".to_owned(),
            )
        };
        let mut last_error = None;
        let mut has_answered = false;
        let mut held_up = None;
        loop {
            let ask = log.next(self.began.elapsed());
            let (agent, done) = match &ask {
                Request::Rest => break,
                Request::List(agent) => {
                    let asked = wall_now();
                    let view = self
                        .agents
                        .list(*agent, asked.saturating_sub(log.place()))
                        .await;
                    has_answered |= view.is_ok();
                    (
                        *agent,
                        view.map(|view| log.listed(*agent, &view, asked, wall_now())),
                    )
                }
                Request::Probe(agent, piece) => {
                    let seen = self
                        .fetch_index(*agent, piece, piece.to_node_time(log.place()))
                        .await;
                    (
                        *agent,
                        seen.map(|(seen, written)| {
                            // Older agents and time spans do not say when the frames were written.
                            let written = written.unwrap_or_else(|| piece.to_node_time(wall_now()));
                            log.on_index(*agent, piece, &seen, written);
                        }),
                    )
                }
                Request::Read(cursor, entry) => {
                    if let Some(entry) = entry {
                        self.send(Event::Begin(*entry)).await?;
                    }
                    (cursor.agent, self.follow(log, cursor.clone()).await?)
                }
            };

            if matches!(ask, Request::Read(..)) {
                self.broke_off = done.as_ref().err().map(|error| with_causes(error));
            }
            match done {
                Ok(()) if matches!(ask, Request::Read(..)) => last_error = None,
                Ok(()) => {}
                Err(error) => {
                    let busy_for = if let ReadError::Busy(_, pause) = &error {
                        Some(*pause)
                    } else {
                        None
                    };
                    held_up = busy_for.or(held_up);

                    let failure = match &error {
                        ReadError::Busy(..) => ReadFailure::Busy,
                        ReadError::Slow(_) => ReadFailure::Slow,
                        error if error.is_nothing() => ReadFailure::Gone,
                        error if error.is_of_recording() => ReadFailure::Recording,
                        _ => ReadFailure::Transport,
                    };
                    if log.failed(&ask, failure) {
                        return Ok((busy(), held_up.unwrap_or(RETRY)));
                    }

                    // Another agent may have capacity.
                    if busy_for.is_some() && matches!(ask, Request::Probe(..)) {
                        continue;
                    }

                    if error.is_refusal() {
                        self.refused.insert(agent);
                    }
                    last_error = Some(error);
                }
            }
        }

        let settings = &self.agents.settings;
        let failed = |why| {
            if log.knows_none() {
                Event::Unknown(why)
            } else {
                Event::Failed(why)
            }
        };
        let nothing = || Event::Nothing(format!("nothing of {} is recorded", settings.stream));
        Ok(match last_error {
            Some(error) if self.refused.len() >= settings.agents.len() => {
                (Event::Nothing(with_causes(&error)), RETRY)
            }
            Some(_) if let Some(pause) = held_up => (busy(), pause),
            _ if self.wanted.found_none_before && has_answered && log.knows_none() => {
                (nothing(), RETRY)
            }
            Some(error) if !log.is_reading() => (failed(with_causes(&error)), RETRY),
            _ if let Some(why) = self.broke_off.clone() => (Event::BrokeOff(why), RETRY),
            _ if log.is_reading() => (Event::End, POLL_INTERVAL),
            _ if log.is_sure_of_none(self.began.elapsed()) => (nothing(), RETRY),
            _ => (
                failed("no reachable recording continues from the last frame".to_owned()),
                RETRY,
            ),
        })
    }

    async fn send(&self, event: Event) -> Result<(), SessionClosed> {
        self.to_session.send(event).await.map_err(|_| SessionClosed)
    }

    /// Fetches the index of the frames around `time` in one piece of a recording (a segment file or
    /// a time span). Also returns when the last of them was written, if the agent reports that.
    async fn fetch_index(
        &self,
        agent: usize,
        piece: &Piece,
        time: Duration,
    ) -> Result<(Vec<PieceFrame>, Option<Duration>), ReadError> {
        if let Some(segment) = &piece.segment {
            let index = self.agents.index(agent, piece, segment, time).await?;
            let seen = |frame: &mtxfleet_mp4::segment::Indexed| PieceFrame {
                mark: FrameSignature {
                    hash: frame.hash,
                    time: frame.ticks,
                },
                keyframe: frame.keyframe,
                wall: Duration::from_millis(frame.wall.0),
                at: frame.at,
            };
            let written = index.written.map(|time| Duration::from_millis(time.0));
            return Ok((index.frames.iter().map(seen).collect(), written));
        }

        let mut answer = self.agents.around(agent, piece, time).await?;
        let mut samples = Samples::of_span(answer.began);
        let mut seen = Vec::new();
        while self.more(&mut answer, &mut samples).await? {
            while let Some(sample) = samples.next() {
                let unit = self.unit(&samples, sample);
                let mark = FrameSignature {
                    hash: unit.hash,
                    time: unit.ticks,
                };
                seen.push(PieceFrame {
                    mark,
                    keyframe: unit.keyframe,
                    wall: unit.wall,
                    at: 0,
                });
            }
        }

        Ok((seen, None))
    }

    /// Downloads from `cursor` onwards and sends the frames to the session. The outer error means
    /// that the session has ended.
    async fn follow(
        &mut self,
        log: &mut ReadPlanner,
        mut cursor: Cursor,
    ) -> Result<Result<(), ReadError>, SessionClosed> {
        let mut answer = match self.agents.follow(&cursor).await {
            Ok(answer) => answer,
            Err(error) if error.is_nothing() && cursor.piece.segment.is_none() => {
                log.read(cursor, self.began.elapsed(), true);
                return Ok(Ok(()));
            }
            Err(error) => return Ok(Err(error)),
        };
        let mut samples = match &cursor.piece.segment {
            Some((_, number)) => Samples::of_segment(*number, cursor.from),
            None => Samples::of_span(answer.began),
        };
        let ended = loop {
            let more = self.more(&mut answer, &mut samples).await;
            if let (Some((_, number)), Some(segment)) =
                (&mut cursor.piece.segment, samples.parser().segment())
                && *number != segment.number
            {
                // The previous segment file had no more data, so the agent continued with the next
                // one. Move the cursor to that segment.
                *number = segment.number;
                cursor.lead = 0;
            }

            while let Some(sample) = samples.next() {
                let mut unit = self.unit(&samples, sample);
                // Timestamps in a span (a time range from MediaMTX's playback server) are not
                // exact, so allow half a frame of tolerance.
                let half = Duration::from_secs_f64(
                    unit.lasts as f64 / 2.0 / f64::from(self.wanted.clock_rate.max(1)),
                );
                unit.lead = match cursor.piece.segment {
                    Some(_) => cursor.lead > 0,
                    None => unit.wall <= cursor.after + half,
                };
                if unit.lead {
                    cursor.lead = cursor.lead.saturating_sub(1);
                } else {
                    cursor.after = unit.wall;
                    self.progress = Instant::now();
                    log.passed(
                        FrameSignature {
                            hash: unit.hash,
                            time: unit.ticks,
                        },
                        unit.wall,
                    );
                }

                self.send(Event::Unit(unit)).await?;
            }

            // Check for errors last, so that frames before a damaged part are still delivered.
            match more {
                Ok(true) => {}
                Ok(false) => break Ok(()),
                Err(error) => break Err(error),
            }
        };

        if samples.parser().is_described() {
            cursor.from = samples.parser().whole();
        }
        log.read(cursor, self.began.elapsed(), ended.is_ok());
        Ok(ended)
    }

    /// Parses the next chunk of the response. Returns false at the end.
    async fn more(&self, answer: &mut Answer, samples: &mut Samples) -> Result<bool, ReadError> {
        let Some(bytes) = answer.chunk().await? else {
            return Ok(false);
        };
        samples.push(&bytes)?;

        let parser = samples.parser();
        if parser.is_described()
            && parser
                .video()
                .is_none_or(|video| video.codec != self.wanted.codec)
        {
            return Err(ReadError::OtherTrack);
        }
        Ok(true)
    }

    fn unit(&self, samples: &Samples, sample: Sample) -> Unit {
        let timescale = samples.parser().video().map_or(1, |video| video.timescale);
        let ticks = |time: i64| match timescale == self.wanted.clock_rate {
            true => time,
            false => {
                (i128::from(time) * i128::from(self.wanted.clock_rate)
                    / i128::from(timescale.max(1))) as i64
            }
        };
        let zero = samples.zero(self.wanted.clock_rate);
        let wall = samples.wall(&sample, timescale);
        let frame = mtxfleet_codec::packetize(
            self.wanted.codec,
            &sample.nals,
            ticks(sample.pts) as u32,
            !self.wanted.cut,
        );

        Recorded {
            hash: mtxfleet_stitch::content_hash(self.wanted.codec, &frame),
            ticks: zero + ticks(sample.pts),
            decoded: zero + ticks(sample.dts),
            lasts: ticks(i64::from(sample.duration)),
            keyframe: sample.keyframe,
            lead: false,
            wall,
            frame,
        }
    }
}

#[cfg(test)]
mod tests;
