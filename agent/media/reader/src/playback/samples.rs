//! Parses a playback response into samples with consistent timestamps. It does no I/O.

use std::collections::VecDeque;
use std::time::Duration;

use bytes::Bytes;

use mtxfleet_mp4::fmp4::{Fmp4Error, Parser, Sample};

#[derive(Debug, Default)]
pub(super) struct Samples {
    parser: Parser,
    /// If the response is a time span, its requested start time by the node's clock. `None` if the
    /// response is a segment file.
    span: Option<Duration>,
    /// Pre-roll samples. MediaMTX starts a playback response at the keyframe before the requested
    /// time, and sends the samples up to that time without timestamps.
    untimed: Vec<Sample>,
    ready: VecDeque<Sample>,
}

impl Samples {
    pub(super) fn of_span(began: Duration) -> Self {
        Self {
            span: Some(began),
            ..Self::default()
        }
    }

    /// Creates a parser for segment `number` from file offset `from`. A later segment is parsed
    /// from its beginning.
    pub(super) fn of_segment(number: u64, from: u64) -> Self {
        Self {
            parser: Parser::resuming(number, from),
            ..Self::default()
        }
    }

    pub(super) fn push(&mut self, bytes: &Bytes) -> Result<(), Fmp4Error> {
        self.parser.push(bytes)
    }

    pub(super) const fn parser(&self) -> &Parser {
        &self.parser
    }

    /// Returns the time from which the timestamps in a time-span response are counted.
    ///
    /// This is the requested start time, unless the response states a different start, as responses
    /// from the archive do.
    fn began(&self) -> Option<Duration> {
        let asked = self.span?;
        let own = self
            .parser
            .segment()
            .and_then(|own| u64::try_from(own.ntp).ok());
        Some(own.map_or(asked, Duration::from_nanos))
    }

    /// Returns the offset in ticks from this response's timestamps to the recording's timeline.
    /// When a time span is requested, timestamps restart in each response.
    pub(super) fn zero(&self, clock_rate: u32) -> i64 {
        let began =
            self.began().unwrap_or_default().as_nanos() * u128::from(clock_rate) / 1_000_000_000;
        i64::try_from(began).unwrap_or_default()
    }

    /// Returns a sample's capture time, by the node's clock.
    pub(super) fn wall(&self, sample: &Sample, timescale: u32) -> Duration {
        match (self.began(), self.parser.segment()) {
            (None, Some(segment)) => segment.wall(sample.dts, timescale),
            (began, _) => {
                let since = Duration::from_secs_f64(
                    sample.dts.unsigned_abs() as f64 / f64::from(timescale.max(1)),
                );
                let began = began.unwrap_or_default();
                if sample.dts < 0 {
                    began.saturating_sub(since)
                } else {
                    began + since
                }
            }
        }
    }

    /// Returns the next sample. Pre-roll samples are spaced one frame apart, counting back from the
    /// first timed sample.
    pub(super) fn next(&mut self) -> Option<Sample> {
        loop {
            if let Some(ready) = self.ready.pop_front() {
                return Some(ready);
            }
            let sample = self.parser.next()?;
            if self.span.is_some() && sample.duration == 0 {
                self.untimed.push(sample);
                continue;
            }

            let lasts = i64::from(sample.duration);
            let count = self.untimed.len() as i64;
            for (at, before) in (0..).zip(self.untimed.drain(..)) {
                let back = (count - at) * lasts;
                let dts = sample.dts - back;
                let pts = sample.pts - back;
                self.ready.push_back(Sample {
                    dts,
                    pts,
                    duration: sample.duration,
                    ..before
                });
            }

            self.ready.push_back(sample);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use mtxfleet_mp4::fixtures::{cut, run};

    #[test]
    fn archive_frame_time_is_independent_of_the_request() {
        let places = [1_000_500, 1_001_500].map(|asked| {
            let mut samples = Samples::of_span(Duration::from_millis(asked));
            samples
                .push(&cut(&run(), asked, 1_003_900, 1000).into())
                .expect("a file");
            let last = std::iter::from_fn(|| samples.next())
                .last()
                .expect("it has frames");
            (samples.zero(90_000) + last.pts, samples.wall(&last, 90_000))
        });
        assert_eq!(places[0], places[1]);
    }

    #[test]
    fn span_frame_time_is_independent_of_the_request() {
        let asked_at =
            |ms: u64| Samples::of_span(Duration::from_millis(1_797_770_051_573 + ms)).zero(90_000);
        // The same frame is 15 s into the first response and 0.2 s into the second.
        assert_eq!(asked_at(0) + 15 * 90_000, asked_at(14_800) + 18_000);
        assert_eq!(
            Samples::of_segment(3, 100).zero(90_000),
            0,
            "a segment has its own timeline"
        );
    }
}
