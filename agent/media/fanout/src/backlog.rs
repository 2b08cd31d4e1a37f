//! The items that wait to be written to one viewer. If the viewer has asked for only the latest
//! frames, this queue drops old frames.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use mtxfleet_reader::newest::{Kind, Newest};
use tokio::sync::mpsc;

use crate::channel::Counters;
use crate::writer::Outgoing;

#[derive(Debug)]
pub(crate) struct Backlog {
    queue: mpsc::Receiver<Outgoing>,
    counters: Arc<Counters>,
    /// A queue that drops old frames, used if the viewer asked for only the latest ones. `None` if
    /// every frame is written, however old it is.
    newest: Option<Newest<Outgoing>>,
    /// Responses and other items that are never dropped. They are written before frames.
    messages: VecDeque<Outgoing>,
}

impl Backlog {
    pub(crate) fn new(
        queue: mpsc::Receiver<Outgoing>,
        counters: Arc<Counters>,
        latest: Option<Duration>,
    ) -> Self {
        Self {
            queue,
            counters,
            newest: latest.map(Newest::new),
            messages: VecDeque::new(),
        }
    }

    pub(crate) fn starting_with(self, messages: VecDeque<Outgoing>) -> Self {
        Self { messages, ..self }
    }

    /// Waits for the next item to write to the viewer. Returns `None` when the queue is closed and
    /// empty. Cancel-safe.
    pub(crate) async fn next(&mut self) -> Option<Outgoing> {
        loop {
            if let Some(next) = self.try_next() {
                return Some(next);
            }
            // `put` may drop this item immediately, so the loop checks again.
            let next = self.queue.recv().await?;
            self.put(next);
        }
    }

    /// Returns the next item without waiting.
    pub(crate) fn try_next(&mut self) -> Option<Outgoing> {
        if self.newest.is_none() {
            return self
                .messages
                .pop_front()
                .or_else(|| self.queue.try_recv().ok());
        }

        while let Ok(next) = self.queue.try_recv() {
            self.put(next);
        }
        self.messages
            .pop_front()
            .or_else(|| Some(self.newest.as_mut()?.pop()?.0))
    }

    fn put(&mut self, next: Outgoing) {
        let (Some(newest), Outgoing::Unit { unit, is_video, .. }) = (&mut self.newest, &next)
        else {
            return self.messages.push_back(next);
        };

        let kind = Kind {
            track: unit.track,
            video: *is_video,
            keyframe: unit.is_resume_point,
        };
        for dropped in newest.push(unit.received.into_std(), kind, next) {
            if let Outgoing::Unit { unit, .. } = dropped {
                self.counters.queued.fetch_sub(unit.bytes.len(), Relaxed);
                self.counters.discarded.fetch_add(unit.packets, Relaxed);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::channel::tests::{AUDIO, TestViewer, VIDEO, channel};

    #[tokio::test(start_paused = true)]
    async fn slow_viewer_of_the_latest_frames_resumes_at_keyframes_and_its_losses_are_counted() {
        let channel = channel(&[VIDEO, AUDIO]);
        let mut backlog =
            TestViewer::join(&channel, 2048).into_backlog(Some(Duration::from_secs(1)));
        assert!(matches!(backlog.next().await, Some(Outgoing::Message(_))));

        let mut written = Vec::new();
        for number in 0..100 {
            tokio::time::advance(Duration::from_millis(100)).await;
            channel.push_test_unit(0, number % 8 == 0, number, 100);
            // The viewer reads one frame in five.
            if number % 5 == 4
                && let Some(Outgoing::Unit { unit, .. }) = backlog.try_next()
            {
                assert!(
                    number - unit.timestamp <= 10,
                    "{} at {number}",
                    unit.timestamp
                );
                written.push(unit.timestamp);
            }
        }

        assert!(written.len() > 10, "{written:?}");
        let continues = |pair: &[u32]| pair[1] == pair[0] + 1 || pair[1].is_multiple_of(8);
        assert!(written.windows(2).all(continues), "{written:?}");
        assert!(channel.totals().1 > 50);

        let left = std::iter::from_fn(|| backlog.try_next()).count();
        // Each frame has 16 bytes of headers. The test has no writer, so the frames that were taken
        // from the backlog still count as queued.
        assert_eq!(
            channel.queued(),
            [(written.len() + left) * 116],
            "dropped frames do not count as queued"
        );
    }

    #[tokio::test(start_paused = true)]
    async fn viewer_that_falls_behind_between_keyframes_waits_for_the_next_one() {
        let channel = channel(&[VIDEO]);
        let mut backlog =
            TestViewer::join(&channel, 2048).into_backlog(Some(Duration::from_secs(1)));
        assert!(matches!(backlog.next().await, Some(Outgoing::Message(_))));

        channel.push_test_unit(0, true, 0, 100);
        tokio::time::advance(Duration::from_secs(2)).await;
        channel.push_test_unit(0, false, 1, 100);
        assert!(
            backlog.try_next().is_none(),
            "the keyframe is too old, and the next frame depends on it"
        );

        let next = tokio::spawn(async move { backlog.next().await });
        for number in [2, 40] {
            tokio::task::yield_now().await;
            channel.push_test_unit(0, number == 40, number, 100);
        }

        let Some(Outgoing::Unit { unit, .. }) = next.await.expect("the task finishes") else {
            panic!("the queue was closed")
        };
        assert_eq!(unit.timestamp, 40);
    }
}
