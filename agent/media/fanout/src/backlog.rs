//! What waits to be written to one reader: everything, or the newest frames.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use mtxfleet_ai_client::newest::{Kind, Newest};
use tokio::sync::mpsc;

use crate::channel::Counters;
use crate::writer::Outgoing;

#[derive(Debug)]
pub(crate) struct Backlog {
    queue: mpsc::Receiver<Outgoing>,
    counters: Arc<Counters>,
    /// `None` where every frame is written, however old.
    newest: Option<Newest<Outgoing>>,
    /// Answers, which are never left out, and go before frames.
    messages: VecDeque<Outgoing>,
}

impl Backlog {
    pub(crate) fn new(queue: mpsc::Receiver<Outgoing>, counters: Arc<Counters>, latest: Option<Duration>) -> Self {
        Self { queue, counters, newest: latest.map(Newest::new), messages: VecDeque::new() }
    }

    /// These come first.
    pub(crate) fn after(self, messages: VecDeque<Outgoing>) -> Self {
        Self { messages, ..self }
    }

    /// `None` when the queue is closed and nothing waits. Cancel-safe.
    pub(crate) async fn next(&mut self) -> Option<Outgoing> {
        loop {
            if let Some(next) = self.try_next() {
                return Some(next);
            }
            // It may be left out at once.
            let next = self.queue.recv().await?;
            self.put(next);
        }
    }

    /// What is there already.
    pub(crate) fn try_next(&mut self) -> Option<Outgoing> {
        if self.newest.is_none() {
            return self.messages.pop_front().or_else(|| self.queue.try_recv().ok());
        }
        while let Ok(next) = self.queue.try_recv() {
            self.put(next);
        }
        self.messages.pop_front().or_else(|| Some(self.newest.as_mut()?.pop()?.0))
    }

    fn put(&mut self, next: Outgoing) {
        let (Some(newest), Outgoing::Unit { unit, video, .. }) = (&mut self.newest, &next) else {
            return self.messages.push_back(next);
        };
        let kind = Kind { track: unit.track, video: *video, keyframe: unit.keyframe };
        for left_out in newest.push(unit.came.into_std(), kind, next) {
            if let Outgoing::Unit { unit, .. } = left_out {
                self.counters.queued.fetch_sub(unit.bytes.len(), Relaxed);
                self.counters.discarded.fetch_add(unit.packets, Relaxed);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::channel::Channel;
    use crate::channel::tests::{Seat, audio, video};

    #[tokio::test(start_paused = true)]
    async fn a_slow_reader_that_wants_the_newest_goes_on_at_keyframes_and_is_counted() {
        let channel = Channel::new("cam1", vec![video(), audio()]);
        let mut backlog = Seat::join(&channel, 2048).into_backlog(Some(Duration::from_secs(1)));
        assert!(matches!(backlog.next().await, Some(Outgoing::Message(_))));
        let mut written = Vec::new();
        for number in 0..100 {
            tokio::time::advance(Duration::from_millis(100)).await;
            channel.push_test_unit(0, number % 8 == 0, number, 100);
            // One of five is written.
            if number % 5 == 4
                && let Some(Outgoing::Unit { unit, .. }) = backlog.try_next()
            {
                assert!(number - unit.timestamp <= 10, "{} at {number}", unit.timestamp);
                written.push(unit.timestamp);
            }
        }
        assert!(written.len() > 10, "{written:?}");
        let goes_on = |pair: &[u32]| pair[1] == pair[0] + 1 || pair[1].is_multiple_of(8);
        assert!(written.windows(2).all(goes_on), "{written:?}");
        assert!(channel.totals().1 > 50);
        let left = std::iter::from_fn(|| backlog.try_next()).count();
        // With its headers. The writer takes off what it writes.
        assert_eq!(channel.queued(), [(written.len() + left) * 116], "bytes of what was left out are not queued");
    }

    #[tokio::test(start_paused = true)]
    async fn whoever_is_late_between_two_keyframes_waits_for_the_next_one() {
        let channel = Channel::new("cam1", vec![video()]);
        let mut backlog = Seat::join(&channel, 2048).into_backlog(Some(Duration::from_secs(1)));
        assert!(matches!(backlog.next().await, Some(Outgoing::Message(_))));
        channel.push_test_unit(0, true, 0, 100);
        tokio::time::advance(Duration::from_secs(2)).await;
        channel.push_test_unit(0, false, 1, 100);
        assert!(backlog.try_next().is_none(), "both are too old, or of no use without the other");
        let next = tokio::spawn(async move { backlog.next().await });
        for number in [2, 40] {
            tokio::task::yield_now().await;
            channel.push_test_unit(0, number == 40, number, 100);
        }
        let Some(Outgoing::Unit { unit, .. }) = next.await.expect("it waits") else { panic!("the reader is cut off") };
        assert_eq!(unit.timestamp, 40);
    }
}
