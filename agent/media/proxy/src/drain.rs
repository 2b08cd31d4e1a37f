//! Takes the balancer out of service while its [`DrainFile`] exists. The proxy process does this,
//! for HAProxy as well, because it keeps running when `mtxfleet balancer` is stopped.
//!
//! ```text
//!   Serving --> Announced: /readyz fails --> Closed: the ports refuse connections, --> Drained
//!      ^          but the ports are open       and clients are disconnected              |
//!      +------------------------ the file is removed, in any stage ----------------------+
//! ```

mod disconnect;
pub(crate) mod haproxy;

use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicUsize};
use std::time::Duration;

pub(crate) use disconnect::{Clients, MediaClient};
use mtxfleet_wire::BalancerState;
use serde::{Deserialize, Serialize};
use tokio::sync::watch;
use tokio::time::{Instant, sleep, sleep_until};

use crate::control_files::{DrainFile, Presence, is_announcing, set_announcing, set_drained};
use crate::relocation::Relocation;

/// How often the drain file and the other processes are checked.
const POLL_INTERVAL: Duration = Duration::from_millis(200);

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct DrainSettings {
    /// How long the ports stay open after the readiness check starts to fail.
    pub delay: Duration,
    /// Clients to disconnect per second. Greater than 0.
    pub rate: u32,
    /// An address that keepalived moves between the balancers' machines.
    #[serde(default)]
    pub floating_address: Option<IpAddr>,
}

impl Default for DrainSettings {
    fn default() -> Self {
        Self {
            delay: Duration::from_secs(10),
            rate: 20,
            floating_address: None,
        }
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Stage {
    Serving,
    /// Clients prepare to follow the floating address. The balancer stays ready, so that it keeps
    /// the address.
    Relocating,
    Announced,
    Closed,
    Drained,
}

impl Stage {
    pub(crate) const fn accepts_connections(self) -> bool {
        matches!(self, Self::Serving | Self::Announced | Self::Relocating)
    }
}

#[derive(Debug)]
pub(crate) struct Drain {
    pub dir: PathBuf,
    settings: DrainSettings,
    pub stage: watch::Sender<Stage>,
    /// Set once a newer proxy process has taken over. In a drain, this process then disconnects
    /// only its own clients.
    pub is_retired: AtomicBool,
    /// Set while nothing arrives on the network of the floating address, although it has clients.
    pub is_isolated: AtomicBool,
    pub disconnected: AtomicUsize,
    pub haproxy_sessions: AtomicUsize,
}

impl Drain {
    pub(crate) fn new(dir: &Path, settings: DrainSettings) -> Self {
        // A new process resumes the step that was interrupted. The load balancer in front may not
        // have noticed the drain yet, and ports that the drain has closed must stay closed.
        let stage = watch::Sender::new(
            match DrainFile::read(dir).filter(|file| !file.only_address) {
                None => Stage::Serving,
                Some(_) if is_announcing(dir) => Stage::Announced,
                Some(_) => Stage::Closed,
            },
        );
        let (is_retired, is_isolated, disconnected, haproxy_sessions) = Default::default();
        Self {
            dir: dir.to_owned(),
            settings,
            stage,
            is_retired,
            is_isolated,
            disconnected,
            haproxy_sessions,
        }
    }

    pub(crate) fn state(&self) -> BalancerState {
        match *self.stage.borrow() {
            Stage::Serving if Presence::Supervisor.is_running(&self.dir) => BalancerState::Serving,
            Stage::Serving => BalancerState::Stopped,
            Stage::Relocating | Stage::Announced | Stage::Closed => BalancerState::Draining,
            Stage::Drained => BalancerState::Drained,
        }
    }

    /// Returns when the balancer is drained and its parent process, `mtxfleet balancer`, has
    /// stopped. This process must then exit.
    pub(crate) async fn wait_until_drained_and_stopped(&self) {
        while *self.stage.borrow() != Stage::Drained || Presence::Supervisor.is_running(&self.dir) {
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Starts or cancels the drain as the drain file appears or disappears. Never returns.
    pub(crate) async fn run(&self, clients: &impl Clients, relocation: Option<&Relocation>) {
        let mut closes = (!self.stage.borrow().accepts_connections()).then(Instant::now);
        let mut deadline: Option<Instant> = None;
        loop {
            let Some(file) = DrainFile::read(&self.dir) else {
                if self.stage.send_replace(Stage::Serving) != Stage::Serving {
                    tracing::info!("the balancer is back in service");
                }
                set_announcing(&self.dir, false);
                set_drained(&self.dir, false);
                DrainFile::reserve(&self.dir);
                closes = None;
                deadline = None;
                [&self.disconnected, &self.haproxy_sessions]
                    .iter()
                    .for_each(|count| count.store(0, Relaxed));
                self.wait_for_change(None).await;
                continue;
            };

            tracing::info!(reason = file.reason, within = ?file.within, "draining the balancer");
            if let Some(relocation) = relocation.filter(|_| closes.is_none()) {
                relocation.finish_receiving(self).await;
            }
            if file.only_address {
                self.hand_over_address(&file, clients, relocation).await;
                continue;
            }
            let has_floating_address = self.has_floating_address();
            if has_floating_address
                && closes.is_none()
                && !self.is_retired.load(Relaxed)
                && let Some(relocation) = relocation
            {
                relocation.send(self, clients.connections()).await;
                if DrainFile::read(&self.dir).is_none() {
                    continue;
                }
            }

            let now = Instant::now();
            let within = if has_floating_address {
                Some(Duration::ZERO)
            } else {
                file.within
            };
            let delay = within.map_or(self.settings.delay, |within| {
                self.settings.delay.min(within / 3)
            });
            let closes =
                *closes.insert(closes.map_or(now + delay, |earlier| earlier.min(now + delay)));
            deadline = within
                .and_then(|within| now.checked_add(within))
                .into_iter()
                .chain(deadline)
                .min();

            tokio::select! {
                () = self.drain(clients, closes, deadline) => {}
                () = self.wait_for_change(Some(&file)) => {}
            }
        }
    }

    async fn hand_over_address(
        &self,
        file: &DrainFile,
        clients: &impl Clients,
        relocation: Option<&Relocation>,
    ) {
        if !self.is_retired.load(Relaxed) {
            if let Some(relocation) = relocation
                && relocation
                    .predict()
                    .await
                    .is_ok_and(|report| report.moved > 0)
                && self.has_floating_address()
            {
                relocation.send(self, clients.connections()).await;
            }
            // An operator may have started a real drain in the meantime.
            if DrainFile::read(&self.dir).as_ref() == Some(file) {
                _ = DrainFile::remove(&self.dir);
            }
        }
        self.wait_for_change(Some(file)).await;
    }

    /// Whether this machine has the floating address. The clients that cannot follow it are then
    /// all disconnected immediately. They cannot reconnect until the address has moved, and
    /// afterwards this machine could no longer close their connections.
    fn has_floating_address(&self) -> bool {
        self.settings
            .floating_address
            .is_some_and(mtxfleet_sys::network::has_address)
    }

    async fn wait_for_change(&self, known: Option<&DrainFile>) {
        while DrainFile::read(&self.dir).as_ref() == known {
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Carries out the balancer's drain. It keeps running after the clients are gone, because
    /// `mtxfleet balancer` may have started HAProxy just before the drain began.
    async fn drain(&self, clients: &impl Clients, closes: Instant, deadline: Option<Instant>) {
        if Instant::now() < closes {
            set_announcing(&self.dir, true);
            self.stage.send_replace(Stage::Announced);
            sleep_until(closes).await;
        }
        set_announcing(&self.dir, false);
        self.stage.send_replace(Stage::Closed);

        loop {
            let has_haproxy =
                !self.is_retired.load(Relaxed) && haproxy::stop_gracefully(&self.dir).await;
            if has_haproxy || clients.connections().count() > 0 {
                self.disconnect_all(clients, has_haproxy, deadline).await;
            } else if !Presence::RetiredProxy.is_running(&self.dir)
                && self.stage.send_if_modified(|stage| {
                    std::mem::replace(stage, Stage::Drained) != Stage::Drained
                })
            {
                set_drained(&self.dir, true);
                clients.close_streams();
                self.haproxy_sessions.store(0, Relaxed);
                tracing::info!(
                    disconnected = self.disconnected.load(Relaxed),
                    "the balancer is drained"
                );
            }

            sleep(POLL_INTERVAL).await;
        }
    }
}

#[cfg(test)]
mod tests;
