//! A frame queue that skips old frames when its reader is slower than the camera. It does no I/O.
//!
//! When the lag exceeds the limit, video resumes at the newest queued keyframe, or at the next one
//! to arrive, because the frames in between cannot be decoded. Independent frames, such as audio,
//! are skipped one by one.
//!
//! A reader that decodes every frame but uses only the newest does not have to wait for a keyframe.
//! It receives everything since the last keyframe.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

/// The maximum backlog for a reader that decodes every frame but uses only the newest. Decoding a
/// longer backlog would take as long as waiting for the next keyframe.
const MAX_DECODE_BACKLOG: Duration = Duration::from_secs(20);

/// The queued frames of one stream. `T` is a frame with any data that belongs to it.
#[derive(Debug)]
pub struct Newest<T> {
    latest: Duration,
    /// True if the reader decodes every frame but uses only the newest one.
    decodes: bool,
    waiting: VecDeque<Waiting<T>>,
    tracks: Vec<Track>,
}

/// The properties of a frame that determine whether it can be skipped.
#[derive(Debug, Clone, Copy)]
pub struct Kind {
    /// The index of the frame's track among the stream's tracks.
    pub track: usize,
    /// True if the frame belongs to a video track.
    pub video: bool,
    /// True if decoding can start at this frame.
    pub keyframe: bool,
}

#[derive(Debug)]
struct Waiting<T> {
    arrived: Instant,
    kind: Kind,
    item: T,
}

#[derive(Debug, Default)]
struct Track {
    /// If true, frames are skipped until the next keyframe.
    waits_for_keyframe: bool,
    /// The number of frames skipped since a frame was last returned.
    skipped: u64,
}

impl<T> Newest<T> {
    /// Creates a queue that returns frames at most `latest` older than the newest frame.
    #[must_use]
    pub const fn new(latest: Duration) -> Self {
        Self {
            latest,
            decodes: false,
            waiting: VecDeque::new(),
            tracks: Vec::new(),
        }
    }

    /// Sets whether the reader decodes every frame but uses only the newest one. Returns the frames
    /// that are skipped as a result of the change.
    pub fn set_decodes(&mut self, decodes: bool) -> Vec<T> {
        let mut left_out = Vec::new();
        let did = std::mem::replace(&mut self.decodes, decodes);
        if let Some(now) = self
            .waiting
            .back()
            .filter(|_| did && !decodes)
            .map(|newest| newest.arrived)
        {
            for track in 0..self.tracks.len() {
                self.trim(now, track, &mut left_out);
            }
        }

        left_out
    }

    /// Adds a frame and returns the frames skipped as a result.
    pub fn push(&mut self, arrived: Instant, kind: Kind, item: T) -> Vec<T> {
        if self.tracks.len() <= kind.track {
            self.tracks.resize_with(kind.track + 1, Track::default);
        }
        let of = &mut self.tracks[kind.track];
        of.waits_for_keyframe &= !kind.keyframe;

        if of.waits_for_keyframe {
            of.skipped += 1;
            return vec![item];
        }

        self.waiting.push_back(Waiting {
            arrived,
            kind,
            item,
        });

        let mut left_out = Vec::new();
        for track in 0..self.tracks.len() {
            self.trim(arrived, track, &mut left_out);
        }
        left_out
    }

    /// Returns the next frame and the number of frames on its track that were skipped directly
    /// before it.
    pub fn pop(&mut self) -> Option<(T, u64)> {
        let Waiting { kind, item, .. } = self.waiting.pop_front()?;
        let skipped = self
            .tracks
            .get_mut(kind.track)
            .map_or(0, |track| std::mem::take(&mut track.skipped));
        Some((item, skipped))
    }

    fn trim(&mut self, now: Instant, track: usize, left_out: &mut Vec<T>) {
        let age = |waiting: &Waiting<T>| now.saturating_duration_since(waiting.arrived);
        let mut own = self
            .waiting
            .iter()
            .enumerate()
            .filter(|(_, waiting)| waiting.kind.track == track);
        let Some((_, oldest)) = own.next().filter(|(_, oldest)| age(oldest) > self.latest) else {
            return;
        };

        let video = oldest.kind.video;
        let latest = if video && self.decodes {
            self.latest.max(MAX_DECODE_BACKLOG)
        } else {
            self.latest
        };
        let good =
            |(_, waiting): &(usize, &Waiting<T>)| waiting.kind.keyframe && age(waiting) <= latest;
        let resume_at = if video {
            own.rfind(good)
        } else {
            own.find(good)
        }
        .map(|(index, _)| index);

        if resume_at.is_none() && age(oldest) <= latest {
            return;
        }
        let before = left_out.len();
        let kept = resume_at.unwrap_or(usize::MAX);
        for (index, waiting) in std::mem::take(&mut self.waiting).into_iter().enumerate() {
            if waiting.kind.track == track && index < kept {
                left_out.push(waiting.item);
            } else {
                self.waiting.push_back(waiting);
            }
        }

        let of = &mut self.tracks[track];
        of.waits_for_keyframe = video && resume_at.is_none();
        of.skipped += (left_out.len() - before) as u64;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const VIDEO: usize = 0;
    const AUDIO: usize = 1;
    const GOP: u64 = 10;

    /// A 10 fps camera with a keyframe every [`GOP`] frames. Each frame number produces one video
    /// and one audio frame.
    struct Camera(Instant, Newest<(usize, u64)>);

    impl Camera {
        fn new(latest_ms: u64) -> Self {
            Self(
                Instant::now(),
                Newest::new(Duration::from_millis(latest_ms)),
            )
        }

        fn sends(&mut self, numbers: impl Iterator<Item = u64>) {
            for number in numbers {
                let arrived = self.0 + Duration::from_millis(100 * number);
                for track in [VIDEO, AUDIO] {
                    let kind = Kind {
                        track,
                        video: track == VIDEO,
                        keyframe: track == AUDIO || number.is_multiple_of(GOP),
                    };
                    self.1.push(arrived, kind, (track, number));
                }
            }
        }

        /// Returns the number of the next frame on `track`, and how many frames were skipped before
        /// it.
        fn gives(&mut self, track: usize) -> Option<(u64, u64)> {
            loop {
                let ((of, number), skipped) = self.1.pop()?;
                if of == track {
                    return Some((number, skipped));
                }
            }
        }
    }

    #[test]
    fn fast_reader_gets_every_frame() {
        let mut camera = Camera::new(300);
        for number in 0..25 {
            camera.sends(number..number + 1);
            assert_eq!(camera.gives(VIDEO), Some((number, 0)));
            assert_eq!(camera.gives(AUDIO), Some((number, 0)));
        }
    }

    #[test]
    fn slow_reader_resumes_at_the_newest_keyframe() {
        let mut camera = Camera::new(1_500);
        camera.sends(0..37);
        assert_eq!(camera.gives(VIDEO), Some((30, 30)));
        assert_eq!(camera.gives(VIDEO), Some((31, 0)));
    }

    #[test]
    fn waits_for_the_next_keyframe_if_none_is_recent() {
        let mut camera = Camera::new(300);
        camera.sends(0..5);
        assert_eq!(camera.gives(VIDEO), None, "a decoder cannot begin at 2");
        camera.sends(5..11);
        assert_eq!(camera.gives(VIDEO), Some((10, 10)));
    }

    #[test]
    fn decoding_reader_gets_all_frames_since_the_last_keyframe() {
        let mut camera = Camera::new(300);
        assert!(camera.1.set_decodes(true).is_empty());
        camera.sends(0..9);
        assert_eq!(camera.gives(VIDEO), Some((0, 0)));
        assert_eq!(
            camera.gives(VIDEO),
            Some((1, 0)),
            "and so on, up to the newest"
        );

        camera.sends(9..28);
        assert_eq!(camera.gives(VIDEO), Some((20, 18)));
        // Once the reader stops decoding every frame, the normal age limit applies again and the
        // old frames are skipped.
        assert_eq!(camera.1.set_decodes(false).len(), 7);
        assert_eq!(camera.gives(VIDEO), None);
        camera.sends(28..31);
        assert_eq!(camera.gives(VIDEO), Some((30, 9)));
    }

    #[test]
    fn decode_backlog_is_bounded() {
        let mut newest = Newest::new(Duration::from_secs(1));
        let began = Instant::now();
        newest.set_decodes(true);
        for second in 0..100 {
            let kind = Kind {
                track: VIDEO,
                video: true,
                keyframe: second == 0,
            };
            newest.push(began + Duration::from_secs(second), kind, second);
            assert!(newest.waiting.len() as u64 <= MAX_DECODE_BACKLOG.as_secs() + 1);
        }

        assert_eq!(newest.pop(), None);
    }

    #[test]
    fn audio_is_skipped_frame_by_frame() {
        let mut camera = Camera::new(300);
        camera.sends(0..5);
        assert_eq!(camera.gives(AUDIO), Some((1, 1)));
        assert_eq!(camera.gives(AUDIO), Some((2, 0)));
    }

    #[test]
    fn lag_stays_bounded_for_an_occasional_reader() {
        let mut camera = Camera::new(1_000);
        let mut behind = Vec::new();
        for number in 0..500 {
            camera.sends(number..number + 1);
            assert!(camera.1.waiting.len() <= 2 * 11);
            if number % 7 == 0
                && let Some((given, _)) = camera.gives(VIDEO)
            {
                behind.push(number - given);
            }
        }

        assert!(
            behind.len() > 30 && behind.iter().all(|behind| *behind <= 10),
            "{behind:?}"
        );
    }
}
