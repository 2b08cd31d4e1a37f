//! Sends readiness and watchdog notifications to systemd. The agent feeds the watchdog while its
//! event loop runs, and while it waits for instance metadata at startup.
//!
//! Each notification is a datagram of `KEY=VALUE` lines (see sd_notify(3)). Nothing is sent if
//! systemd did not start the process.

use std::io;
use std::os::linux::net::SocketAddrExt as _;
use std::os::unix::net::{SocketAddr, UnixDatagram};
use std::time::Duration;

use tokio::sync::watch;

/// An agent that is still waiting after this long reports readiness anyway, because systemd kills a
/// service that is not ready within 90 s.
const READY_DEADLINE: Duration = Duration::from_secs(10);

/// A connection to systemd's notification socket, with the unit's watchdog timeout.
#[derive(Debug)]
pub struct Systemd {
    socket: UnixDatagram,
    address: SocketAddr,
    watchdog: Option<Duration>,
}

impl Systemd {
    /// Reads the environment that systemd sets for a unit with `Type=notify` and `WatchdogSec=`.
    pub fn from_env() -> Option<Self> {
        let variable = |name| std::env::var(name).ok();
        let is_for_us =
            variable("WATCHDOG_PID").is_none_or(|pid| pid == std::process::id().to_string());
        let watchdog = variable("WATCHDOG_USEC")
            .filter(|_| is_for_us)
            .and_then(|micros| micros.parse().ok());
        let found = Self::at(
            &variable("NOTIFY_SOCKET")?,
            watchdog.map(Duration::from_micros),
        );
        found
            .inspect_err(
                |error| tracing::warn!(%error, "cannot connect to systemd's notification socket"),
            )
            .ok()
    }

    /// Opens a socket for sending notifications to systemd at `socket`. A name that starts with `@`
    /// is an abstract socket rather than a file.
    fn at(socket: &str, watchdog: Option<Duration>) -> io::Result<Self> {
        let address = match socket.strip_prefix('@') {
            Some(name) => SocketAddr::from_abstract_name(name)?,
            None => SocketAddr::from_pathname(socket)?,
        };
        Ok(Self {
            socket: UnixDatagram::unbound()?,
            address,
            watchdog,
        })
    }

    pub fn notify_ready(&self) {
        self.notify("READY=1");
    }

    /// Keeps sending notifications to systemd while `wait` runs, before the event loop starts. On
    /// an instance in an AWS warm pool, that wait can take days.
    pub async fn while_waiting<T>(&self, wait: impl Future<Output = T>) -> T {
        let mut wait = std::pin::pin!(wait);
        let mut message = "READY=1";
        let mut pause = READY_DEADLINE;
        loop {
            if let Ok(done) = tokio::time::timeout(pause, &mut wait).await {
                return done;
            }
            self.notify(message);
            let Some(watchdog) = self.watchdog else {
                return wait.await;
            };
            message = "WATCHDOG=1";
            pause = watchdog / 4;
        }
    }

    /// Reports readiness on the first change of `snapshots`, and feeds the watchdog on later
    /// changes. Returns when the event loop ends.
    pub async fn follow<T>(self, mut snapshots: watch::Receiver<T>) {
        let mut message = "READY=1";
        while snapshots.changed().await.is_ok() {
            self.notify(message);
            let Some(watchdog) = self.watchdog else {
                return;
            };
            message = "WATCHDOG=1";
            tokio::time::sleep(watchdog / 4).await;
        }
    }

    fn notify(&self, message: &str) {
        if let Err(error) = self.socket.send_to_addr(message.as_bytes(), &self.address) {
            tracing::warn!(%error, message, "cannot send a notification to systemd");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn watchdog_is_fed_only_while_the_event_loop_runs() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("notify");
        let systemd = tokio::net::UnixDatagram::bind(&path).unwrap();
        let receive = async || {
            let mut message = [0; 64];
            let length = tokio::time::timeout(Duration::from_secs(10), systemd.recv(&mut message))
                .await
                .unwrap()
                .unwrap();
            String::from_utf8_lossy(&message[..length]).into_owned()
        };
        let (loop_turns, snapshots) = watch::channel(());
        let notifier =
            Systemd::at(path.to_str().unwrap(), Some(Duration::from_millis(40))).unwrap();
        let following = tokio::spawn(notifier.follow(snapshots));

        loop_turns.send_replace(());
        assert_eq!(receive().await, "READY=1");
        for _ in 0..2 {
            loop_turns.send_replace(());
            assert_eq!(receive().await, "WATCHDOG=1");
        }

        // Stall the loop for three times the notification interval.
        let timed_out =
            tokio::time::timeout(Duration::from_millis(30), systemd.recv(&mut [0; 64])).await;
        assert!(
            timed_out.is_err(),
            "a stalled loop must not feed the watchdog"
        );
        drop(loop_turns);
        following.await.expect("the task ends with the event loop");
    }

    #[tokio::test(start_paused = true)]
    async fn watchdog_is_fed_while_waiting_for_instance_metadata() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("notify");
        let systemd = UnixDatagram::bind(&path).unwrap();
        systemd.set_nonblocking(true).unwrap();

        let notifier = Systemd::at(path.to_str().unwrap(), Some(Duration::from_secs(30))).unwrap();
        let receive = || {
            let mut message = [0; 64];
            let length = systemd.recv(&mut message).ok()?;
            Some(String::from_utf8_lossy(&message[..length]).into_owned())
        };
        notifier
            .while_waiting(tokio::time::sleep(Duration::from_secs(5)))
            .await;
        assert_eq!(
            receive(),
            None,
            "after a short wait, the event loop reports readiness"
        );

        notifier
            .while_waiting(tokio::time::sleep(Duration::from_secs(30)))
            .await;
        let messages: Vec<String> = std::iter::from_fn(receive).collect();
        assert_eq!(
            messages,
            ["READY=1", "WATCHDOG=1", "WATCHDOG=1"],
            "after 10, 17.5 and 25 s"
        );
    }
}
