//! Decides when the agent stops: on a signal, after a drain that SIGTERM started, or to restart
//! with a new configuration.

use std::path::Path;
use std::pin::pin;
use std::time::Duration;

use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio::sync::mpsc;

use crate::stop_order::announce_drain;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Stop {
    Exit,
    Restart,
}

pub(super) struct StopSignals {
    terminate: Signal,
    interrupt: Signal,
    /// The time limit for the drain that SIGTERM starts (`--drain-on-sigterm`). If it is `None`,
    /// SIGTERM stops the agent without a drain.
    drain_timeout: Option<Duration>,
}

impl StopSignals {
    /// Installs the signal handlers. Call this early, because the first process of a container
    /// ignores a signal for which it has no handler.
    pub(super) fn install(drain_timeout: Option<Duration>) -> std::io::Result<Self> {
        Ok(Self {
            terminate: signal(SignalKind::terminate())?,
            interrupt: signal(SignalKind::interrupt())?,
            drain_timeout,
        })
    }

    /// Waits for SIGTERM or SIGINT.
    pub(super) async fn any(&mut self) {
        tokio::select! {
            _ = self.terminate.recv() => {}
            _ = self.interrupt.recv() => {}
        }
    }

    /// Waits until the event loop must stop, and runs the future `reloading` in the meantime. That
    /// future completes when the agent must restart.
    ///
    /// If SIGTERM starts a drain, the node ends the event loop itself when the drain is done. Only
    /// SIGINT stops it sooner. The containers that share one of `shared_dirs` wait for that drain.
    pub(super) async fn wait(
        mut self,
        node: mpsc::Sender<Duration>,
        shared_dirs: &[&Path],
        reloading: impl Future<Output = ()>,
    ) -> Stop {
        let mut reloading = pin!(reloading);
        tokio::select! {
            _ = self.terminate.recv() => {}
            _ = self.interrupt.recv() => return Stop::Exit,
            () = &mut reloading => return Stop::Restart,
        }

        let Some(timeout) = self.drain_timeout else {
            return Stop::Exit;
        };
        tracing::info!(
            ?timeout,
            "received SIGTERM; draining the node before the agent exits"
        );
        let _locks = Vec::from_iter(shared_dirs.iter().copied().filter_map(announce_drain));
        _ = node.send(timeout).await;

        // Keep handling reloads during the drain, but do not restart the agent. A restart would
        // return the node to service.
        let reloading_without_restart = async {
            reloading.await;
            std::future::pending().await
        };
        tokio::select! {
            _ = self.interrupt.recv() => {}
            () = reloading_without_restart => {}
        }
        Stop::Exit
    }
}
