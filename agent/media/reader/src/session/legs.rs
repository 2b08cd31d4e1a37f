//! The part of the session that opens, reads and closes legs, and detects dead ones.

use std::sync::Arc;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use mtxfleet_rtsp::task;
use mtxfleet_wire::LegId;

use super::Session;
use crate::assembly::Assembly;
use crate::leg::{Described, Leg, LegItem};
use crate::leg_change::Input;
use crate::leg_error::LegError;
use crate::running::Running;
use crate::target::Target;
use crate::{Error, StreamConfig};

/// A leg counts as dead only after it has sent nothing for this many frame intervals. This matters
/// for slow cameras, such as those that send three frames per minute.
const SILENT_INTERVALS: u32 = 3;
/// Opening the stream fails after this many consecutive authentication failures. A single failure
/// is retried, because a server may not have received new credentials yet.
const REFUSALS: u32 = 2;
/// The maximum time for which a leg may send no data before it counts as dead. The timeout is
/// derived from frame timestamps, which can have any value, so it needs a limit.
const MAX_SILENCE: Duration = Duration::from_secs(120);

/// If a tick is this late, this process got no CPU time. A lack of packets during that time does
/// not mean that the legs have failed.
const MAX_TICK_DELAY: Duration = Duration::from_millis(500);

/// The maximum number of packets of one frame that are read before other events are handled.
const MAX_PACKET_BATCH: usize = 64;

impl Session {
    pub(super) fn open(&mut self, leg: LegId, target: Target) {
        tracing::debug!(%leg, %target, "opening a leg");
        let now = self.now();
        if let (Some(assembly), Some(_)) = (&mut self.assembly, self.leg_changes.current()) {
            assembly.begin_measuring_pause(now);
        }

        let wanted = self.described.clone().filter(|_| self.ready.is_none());
        let settings = self.settings.clone();
        let id = leg.clone();
        let to = target.clone();
        let opener = self.opening.spawn(async move {
            let result = Leg::open(&settings, &to, &id, wanted.as_ref()).await;
            (
                id,
                result.map(|(leg, described)| (Box::new(leg), described)),
            )
        });
        self.openers.insert(leg, (target, opener));
    }

    pub(super) fn close(&mut self, id: &LegId) {
        let now = self.now();
        if let Some(assembly) = &mut self.assembly {
            // If opening the leg timed out, the server may have been waiting for the camera, so the
            // camera may be off.
            assembly.record_failed_attempt(now, true);
        }
        if let Some((_, opener)) = self.openers.remove(id) {
            opener.abort();
        }
        if let Some(index) = self.legs.iter().position(|running| running.id == *id) {
            let leg = self.remove(index);
            self.closing.spawn(leg.close());
        }

        while let Some(closed) = self.closing.try_join_next() {
            task::output(closed);
        }
    }

    fn remove(&mut self, index: usize) -> Leg {
        let now = self.now();
        let Running { key, leg, .. } = self.legs.remove(index);
        if let Some(assembly) = &mut self.assembly {
            assembly.close_leg(now, key);
        }
        leg
    }

    pub(super) fn opened(&mut self, id: LegId, result: Result<(Box<Leg>, Described), LegError>) {
        let Some((target, _)) = self.openers.remove(&id) else {
            return;
        };
        let (leg, described) = match result {
            Ok(opened) => opened,
            Err(error) => {
                tracing::debug!(leg = %id, %target, %error, "a leg could not be opened");
                let now = self.now();
                if let Some(assembly) = &mut self.assembly {
                    assembly.record_failed_attempt(now, error.may_be_off());
                }
                if self.ready.is_some() && !std::mem::replace(&mut self.warned, true) {
                    let stream = &self.settings.stream;
                    let why = error.to_string();
                    tracing::warn!(%stream, %target, why, "cannot open the stream yet; retrying");
                }

                // An owner may have other users than the distribution node that admitted the
                // viewer.
                self.refusals = if error.is_refusal()
                    && (target.node().is_none() || self.settings.given.follow.is_some())
                {
                    self.refusals + 1
                } else {
                    0
                };
                if self.ready.is_some() && self.refusals >= REFUSALS {
                    self.fatal = Some(Error::open_refused(now, &error));
                }
                if let (LegError::OtherTracks(what), None) = (&error, self.leg_changes.current()) {
                    self.fatal = Some(Error::TracksChanged(what.clone()));
                }

                return match error {
                    // Nodes may serve TLS on a different port than they advertise, or only through
                    // the load balancer.
                    LegError::Unreachable { .. } | LegError::Tls { .. } => {
                        self.apply(Input::Unreachable(&id, error.to_string()));
                    }
                    _ => self.apply(Input::Refused(&id, error.to_string())),
                };
            }
        };

        let now = self.now();
        self.stalls.leg_opened(&target);
        if self.ready.is_some() {
            // No leg has delivered yet, so this leg defines the stream's tracks.
            self.assembly = None;
            self.described = Some(described.clone());
        }

        let StreamConfig {
            rtp_packets,
            transparent,
            ..
        } = self.settings.given;
        let recordings = self.settings.recordings;
        let ledger = self
            .resuming
            .as_ref()
            .map(|resuming| Arc::clone(&resuming.ledger));
        let tail = self
            .resuming
            .as_ref()
            .map(|resuming| resuming.tail.clone())
            .unwrap_or_default();
        let assembly = self.assembly.get_or_insert_with(|| {
            let mut new = Assembly::new(
                self.started,
                described.tracks.clone(),
                rtp_packets,
                recordings,
                ledger,
            );
            if transparent {
                new.make_transparent();
            }
            if !tail.is_empty() {
                new.resume(tail);
            }

            new
        });

        let key = assembly.open_leg(now, &described.tracks);
        self.legs.push(Running {
            id: id.clone(),
            key,
            leg: *leg,
            last_seen: now,
            flowing: false,
            first_video: None,
            last_video: now,
            probed: now,
            answered: now,
        });
        self.apply(Input::Opened(&id));
        if self.without_packets {
            self.signal_ready();
        }
    }

    /// Completes [`crate::Stream::open`] with the tracks. Only the first call has an effect.
    fn signal_ready(&mut self) {
        if let (Some(ready), Some(described)) = (self.ready.take(), &self.described) {
            let _ = ready.send(Ok(described.clone()));
        }
    }

    /// Handles `item` and any further packets of the same frame that have already arrived.
    pub(super) fn packets(&mut self, index: usize, mut item: Option<Result<LegItem, LegError>>) {
        for _ in 1..MAX_PACKET_BATCH {
            let frame_continues =
                matches!(&item, Some(Ok(LegItem::Rtp { packet, .. })) if !packet.marker);
            self.packet(index, item);
            if !frame_continues || !self.may_read() {
                return;
            }

            match self.legs[index]
                .leg
                .poll_item(&mut Context::from_waker(Waker::noop()))
            {
                Poll::Ready(next) => item = next,
                Poll::Pending => return,
            }
        }

        self.packet(index, item);
    }

    fn packet(&mut self, index: usize, item: Option<Result<LegItem, LegError>>) {
        let now = self.now();
        let Some(running) = self.legs.get_mut(index) else {
            return;
        };

        let item = match item {
            Some(Ok(item)) => item,
            Some(Err(error)) => return self.lost(index, error.to_string()),
            None => return self.lost(index, "the server ended the session".to_owned()),
        };

        // Sender reports also show that the leg is alive. The server sends them even while the
        // camera is idle.
        running.last_seen = now;
        let is_media = matches!(item, LegItem::Rtp { .. });
        if is_media {
            self.outage.record_packet(now);
        }
        if let Some(assembly) = &mut self.assembly {
            if matches!(item, LegItem::Rtp { track, .. } if track == assembly.main_track()) {
                self.stalls.video_received(now, running);
            }
            assembly.push(now, running.key, item);
        }
        if is_media && !std::mem::replace(&mut running.flowing, true) {
            let id = running.id.clone();
            self.apply(Input::Packets(&id));
            self.signal_ready();
        }
    }

    pub(super) fn lost(&mut self, index: usize, why: String) {
        let id = self.legs[index].id.clone();
        tracing::info!(leg = %id, why, "a leg has ended");
        let now = self.now();
        if let (Some(assembly), true) =
            (&mut self.assembly, self.leg_changes.current() == Some(&id))
        {
            assembly.begin_measuring_pause(now);
        }

        drop(self.remove(index));
        self.apply(Input::Ended(&id, why));
        if let (None, Some(assembly)) = (self.leg_changes.current(), &mut self.assembly) {
            assembly.splice.lost_legs();
        }
    }

    pub(super) fn tick(&mut self) {
        let now = self.now();
        let since = now.saturating_sub(std::mem::replace(&mut self.ticked, now));
        let is_read = self.may_read();
        if !is_read {
            // Reading is paused, so a lack of packets does not mean that a leg is dead.
            self.legs
                .iter_mut()
                .for_each(|running| running.last_seen = now);
            self.outage.record_packet(now);
        }
        if let Some(assembly) = &mut self.assembly {
            if !is_read {
                assembly.not_read_for(since);
            }
            assembly.tick(now);
        }

        let interval = self
            .assembly
            .as_ref()
            .map_or(Duration::ZERO, Assembly::interval);
        let longest_pause = (interval * SILENT_INTERVALS).min(MAX_SILENCE);
        self.leg_changes.set_longest_pause(longest_pause);

        let limit = self.settings.given.silence_timeout.max(longest_pause);
        // The frame interval is unknown before the second frame.
        self.longest_pause = if interval.is_zero() {
            limit
        } else {
            longest_pause
        };

        while let Some(index) = self
            .legs
            .iter_mut()
            .position(|leg| leg.flowing && leg.is_dead(now, limit))
        {
            self.lost(index, format!("no data received for {limit:?}"));
        }

        if self.settings.given.transparent {
            self.frame_interval = interval.min(MAX_SILENCE);
            self.check_stalls(now, is_read && since < MAX_TICK_DELAY);
        }
        self.apply(Input::Tick);

        // While a recording is catching up, it delivers frames as fast as the application reads
        // them. A full queue then does not mean that the application is too slow.
        let excused = self
            .assembly
            .as_ref()
            .is_some_and(|assembly| assembly.splice.wants_recording())
            && self.replay.gains();
        self.unread
            .update(now, super::waiting_in(&self.to_app), excused);
    }
}
