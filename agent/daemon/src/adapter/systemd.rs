//! Sends readiness and watchdog notifications to systemd. The agent feeds the watchdog while its
//! event loop runs, and while it waits for instance metadata at startup.
//!
//! Nothing is sent if systemd did not start the process.

use std::io;
use std::time::Duration;

use sd_notify::NotifyState;
use tokio::sync::watch;

/// An agent that is still waiting after this long reports readiness anyway, because systemd kills a
/// service that is not ready within 90 s.
const READY_DEADLINE: Duration = Duration::from_secs(10);

#[derive(Debug)]
pub struct Systemd {
    send: fn(&[NotifyState<'_>]) -> io::Result<()>,
    /// The unit's watchdog timeout.
    watchdog: Option<Duration>,
}

impl Systemd {
    /// Reads the environment that systemd sets for a unit with `Type=notify` and `WatchdogSec=`.
    pub fn from_env() -> Option<Self> {
        std::env::var_os("NOTIFY_SOCKET").map(|_| Self {
            send: sd_notify::notify,
            watchdog: sd_notify::watchdog_enabled(),
        })
    }

    pub fn notify_ready(&self) {
        self.notify(NotifyState::Ready);
    }

    /// Keeps sending notifications to systemd while `wait` runs, before the event loop starts. On
    /// an instance in an AWS warm pool, that wait can take days.
    pub async fn while_waiting<T>(&self, wait: impl Future<Output = T>) -> T {
        let mut wait = std::pin::pin!(wait);
        let mut message = NotifyState::Ready;
        let mut pause = READY_DEADLINE;
        loop {
            if let Ok(done) = tokio::time::timeout(pause, &mut wait).await {
                return done;
            }
            self.notify(message);
            let Some(watchdog) = self.watchdog else {
                return wait.await;
            };
            message = NotifyState::Watchdog;
            pause = watchdog / 4;
        }
    }

    /// Reports readiness on the first change of `snapshots`, and feeds the watchdog on later
    /// changes. Returns when the event loop ends.
    pub async fn follow<T>(self, mut snapshots: watch::Receiver<T>) {
        let mut message = NotifyState::Ready;
        while snapshots.changed().await.is_ok() {
            self.notify(message);
            let Some(watchdog) = self.watchdog else {
                return;
            };
            message = NotifyState::Watchdog;
            tokio::time::sleep(watchdog / 4).await;
        }
    }

    fn notify(&self, message: NotifyState<'_>) {
        if let Err(error) = (self.send)(&[message]) {
            tracing::warn!(%error, "cannot send a notification to systemd");
        }
    }
}

#[cfg(test)]
mod tests {
    use std::cell::RefCell;

    use tokio::time::sleep;

    use super::*;

    const WATCHDOG: Duration = Duration::from_secs(30);

    thread_local! {
        static SENT: RefCell<Vec<String>> = RefCell::default();
    }

    fn notifier() -> Systemd {
        Systemd {
            send: |states| {
                SENT.with_borrow_mut(|sent| sent.extend(states.iter().map(ToString::to_string)));
                Ok(())
            },
            watchdog: Some(WATCHDOG),
        }
    }

    #[tokio::test(start_paused = true)]
    async fn watchdog_is_fed_only_while_the_event_loop_runs() {
        let (loop_turns, snapshots) = watch::channel(());
        let following = tokio::spawn(notifier().follow(snapshots));

        for expected in ["READY=1", "WATCHDOG=1", "WATCHDOG=1"] {
            loop_turns.send_replace(());
            sleep(WATCHDOG).await;
            assert_eq!(
                SENT.take(),
                [expected],
                "a stalled loop must not feed the watchdog"
            );
        }
        drop(loop_turns);
        following.await.expect("the task ends with the event loop");
    }

    #[tokio::test(start_paused = true)]
    async fn watchdog_is_fed_while_waiting_for_instance_metadata() {
        notifier()
            .while_waiting(sleep(Duration::from_secs(5)))
            .await;
        assert!(
            SENT.take().is_empty(),
            "after a short wait, the event loop reports readiness"
        );

        notifier().while_waiting(sleep(WATCHDOG)).await;
        assert_eq!(
            SENT.take(),
            ["READY=1", "WATCHDOG=1", "WATCHDOG=1"],
            "after 10, 17.5 and 25 s"
        );
    }
}
