//! Adds recorded frames to a `Splice`, which fills gaps in live video. It places the frames on the
//! output timeline, drops those already delivered, and detects gaps between them.

use std::time::Duration;

use super::steps::Steps;
use super::{DeliveredFrame, Entry, Located, Out, Recorded, Splice, shifted};

#[derive(Debug)]
pub(super) struct RecordingCursor {
    entry: Entry,
    steps: Steps,
    /// True once a keyframe has been seen, so that a fresh decoder can start.
    decodable: bool,
    /// The delivered frame that the last recorded frame repeated.
    repeated: Option<DeliveredFrame>,
}

impl<T> Splice<T> {
    /// Starts reading a recording at `entry`. The call is ignored if the gap that `entry` was meant
    /// to fill has already been closed.
    pub(crate) fn begin(&mut self, entry: Entry) {
        if let Some(filling) = &mut self.filling {
            let wanted = filling.number == entry.filling;
            filling.by_clock |= wanted && entry.by_clock;
            filling.promised |= wanted;
            filling.at_end = None;
            filling.is_current = false;
            filling.cursor = wanted.then(|| RecordingCursor {
                entry,
                steps: Steps::default(),
                decodable: false,
                repeated: None,
            });
        }
    }

    /// Adds the next frame from the recording.
    pub(crate) fn recorded(&mut self, unit: Recorded<T>) {
        let tolerance = self.timestamp_tolerance();
        let Some(filling) = self
            .filling
            .as_mut()
            .filter(|filling| !filling.abandoned && !filling.is_aligned)
        else {
            return;
        };
        let Some(cursor) = &mut filling.cursor else {
            return;
        };

        if unit.lasts > 0 {
            cursor.steps.push(unit.decoded, unit.lasts);
        }
        let wall = shifted(unit.wall, -cursor.entry.clock_ahead);
        let time = unit.ticks + cursor.entry.offset;
        let known = DeliveredFrame {
            hash: unit.hash,
            time,
            wall,
        };
        let same = |other: &DeliveredFrame| {
            other.hash == known.hash && other.time.abs_diff(known.time) <= tolerance
        };

        let delivered = || {
            self.tail
                .iter()
                .chain(filling.ahead.iter().map(|ahead| &ahead.known))
                .copied()
        };
        // The recording may lag behind the delivered frames. If the camera stamps frames for each
        // connection separately, they match only by content and order.
        let successor = delivered()
            .skip_while(|frame| Some(*frame) != cursor.repeated)
            .nth(1);
        cursor.repeated = delivered()
            .find(same)
            .or(successor.filter(|frame| frame.hash == known.hash));

        if unit.lead || cursor.repeated.is_some() {
            cursor.decodable |= unit.keyframe;
            if filling.fresh_decoder && cursor.decodable {
                self.out.push_back(Out::Recorded {
                    known,
                    wall: unit.wall,
                    decode_only: true,
                    frame: unit.frame,
                });
            }
            return;
        }

        let missing =
            std::mem::take(&mut cursor.entry.after_hole) || cursor.steps.show_hole(&self.tail);
        filling.fresh_decoder = false;
        filling.is_current = false;
        filling.ahead.push_back(Located {
            known,
            missing,
            wall: unit.wall,
            frame: unit.frame,
        });
        self.advance();
    }
}

pub(super) fn ticks(time: Duration, clock_rate: f64) -> i64 {
    (time.as_secs_f64() * clock_rate) as i64
}
