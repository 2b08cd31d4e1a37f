//! Decides which open sessions have lost their access. The same rule applies at MediaMTX and at
//! balancers.
//!
//! A grant is one permission of one `[[access.user]]` entry. MediaMTX lists a session's user name
//! but not its password, so the [`Ledger`] remembers the grants that were withdrawn. A session is
//! revoked if a withdrawn grant may have admitted it, and no current grant is known to admit it.
//! Clients that were admitted by a token or an authentication server match no grant, and stay
//! connected.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::net::IpAddr;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use mediamtx_config::Network;
use mtxfleet_config_reader::FLEET_USER;
use mtxfleet_wire::{EndedSession, RevocationsView, UnixMillis, split_ticket_user};
use serde::{Deserialize, Serialize};

use super::Access;
use super::rules::path_matches;
use super::ticket::password_tag;

/// How long to wait for the new users to reach MediaMTX's configuration file. Revoked sessions are
/// normally ended only once MediaMTX refuses the old credentials, so that clients cannot reconnect.
/// After this time they are ended anyway.
const MAX_APPLY_WAIT: Duration = Duration::from_secs(3);

/// How much longer a node waits before it ends a revoked session that may belong to a balancer. In
/// that time the balancer disconnects the revoked client itself, and switches a shared stream to
/// another viewer's credentials.
pub const BALANCER_HEAD_START: Duration = Duration::from_millis(2500);

/// How much longer than this node the other nodes and `mtxfleet auth-fallback` may still accept
/// withdrawn credentials.
const PROPAGATION_MARGIN: Duration = Duration::from_secs(10);

/// How long the agent remembers that a user's permission was withdrawn. A balancer that reaches no
/// agent for less than this time still learns of it afterwards.
const RETENTION: Duration = Duration::from_secs(24 * 3600);

const ENDED_STREAM_RETENTION: Duration = Duration::from_secs(600);

const MAX_WITHDRAWN: usize = 10_000;
const MAX_ENDED: usize = 10_000;
const MAX_BALANCERS: usize = 64;

/// One permission of one `[[access.user]]` entry.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
struct Grant {
    /// The user's name, and a short tag that identifies which of the user's passwords this
    /// permission belongs to. `None` if clients are admitted by their address alone.
    user: Option<(String, String)>,
    networks: Vec<String>,
    action: String,
    /// A path in MediaMTX's syntax.
    path: String,
}

impl Grant {
    fn all_in(access: &Access) -> impl Iterator<Item = Self> {
        access.users.iter().flat_map(|user| {
            user.permissions.iter().map(|permission| Self {
                user: (!user.password.is_empty())
                    .then(|| (user.user.clone(), password_tag(&user.password))),
                networks: user.ips.clone(),
                action: permission.action.name().to_owned(),
                path: permission.path.clone(),
            })
        })
    }

    /// Returns whether this permission admits any client to any stream, as in a fleet without
    /// authentication.
    ///
    /// `mtxfleet require-auth` withdraws such permissions without disconnecting anyone.
    const fn is_open_access(&self) -> bool {
        self.user.is_none() && self.networks.is_empty() && self.path.is_empty()
    }

    /// Returns whether this permission may have admitted the session.
    ///
    /// The session's password is known only if a balancer replaced it with a ticket (a substitute
    /// credential). Any other session is assumed to have used the password of this permission.
    fn may_admit(&self, session: &Session<'_>) -> bool {
        let (name, tag) = split_ticket_user(session.user);
        let is_in = |address| {
            self.networks
                .iter()
                .any(|text| text.parse().is_ok_and(|net: Network| net.contains(address)))
        };
        self.user
            .as_ref()
            .is_none_or(|user| user.0 == name && tag.is_none_or(|tag| user.1 == tag))
            && self.action == if session.publishes { "publish" } else { "read" }
            && (self.networks.is_empty() || session.address.is_some_and(is_in))
            && path_matches(&self.path, session.stream)
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct Withdrawal {
    grant: Grant,
    noticed: UnixMillis,
    /// When this node's MediaMTX stopped admitting clients under the withdrawn permission. `None`
    /// while it still admits them.
    applied: Option<UnixMillis>,
}

impl Withdrawal {
    /// Returns the time from which sessions that relied on the withdrawn permission are
    /// disconnected.
    fn due(&self) -> UnixMillis {
        let latest = after(self.noticed, MAX_APPLY_WAIT);
        self.applied.map_or(latest, |applied| applied.min(latest))
    }
}

/// An open session.
#[derive(Debug, Clone, Copy)]
pub struct Session<'a> {
    /// The user name that MediaMTX accepted. For a client of a balancer, this may be the user name
    /// of a ticket (a substitute credential).
    pub user: &'a str,
    pub address: Option<IpAddr>,
    pub publishes: bool,
    pub stream: &'a str,
    pub started: UnixMillis,
}

/// Tracks the permissions (grants) that users currently have and those that were recently
/// withdrawn. The agent saves the ledger to disk, so it also notices a change that was made while
/// it was restarting.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Ledger {
    granted: BTreeSet<Grant>,
    /// The permissions that were recently withdrawn from users, oldest first.
    withdrawn: Vec<Withdrawal>,
    #[serde(skip)]
    ended_streams: BTreeMap<String, EndedStream>,
}

/// A stream whose name no longer means the same camera.
#[derive(Debug, Clone, PartialEq, Eq)]
struct EndedStream {
    at: UnixMillis,
    noticed: UnixMillis,
}

impl Ledger {
    /// Compares `access` with the previous permissions and records those that were withdrawn.
    /// `access` is `None` if the fleet requires no authentication.
    pub fn update(&mut self, access: Option<&Access>, now: UnixMillis) {
        if access.is_some_and(|access| access.is_provisional) {
            return;
        }
        let granted: BTreeSet<Grant> =
            Grant::all_in(access.unwrap_or(&Access::allow_all())).collect();
        self.withdrawn
            .retain(|old| !granted.contains(&old.grant) && now.since(old.noticed) < RETENTION);

        let withdrawn = self
            .granted
            .difference(&granted)
            .filter(|grant| !grant.is_open_access());
        self.withdrawn.extend(withdrawn.map(|grant| Withdrawal {
            grant: grant.clone(),
            noticed: now,
            applied: None,
        }));
        self.withdrawn
            .drain(..self.withdrawn.len().saturating_sub(MAX_WITHDRAWN));
        self.granted = granted;
    }

    /// Records that MediaMTX now has the current users.
    pub fn mark_applied(&mut self, now: UnixMillis) {
        for withdrawal in &mut self.withdrawn {
            withdrawal.applied.get_or_insert(now);
        }
    }

    /// Returns a revision number that tells balancers when to check their sessions again. It is
    /// zero if no permission was withdrawn.
    ///
    /// The number keeps changing for as long as [`Self::is_revoked`] may find more revoked
    /// sessions.
    pub fn revision(&self, now: UnixMillis) -> u64 {
        let settled = |withdrawal: &Withdrawal| {
            withdrawal
                .applied
                .map_or(now, |at| after(at, PROPAGATION_MARGIN).min(now))
        };
        self.withdrawn
            .iter()
            .map(settled)
            .chain(
                self.ended_streams
                    .values()
                    .map(|it| after(it.noticed, PROPAGATION_MARGIN).min(now)),
            )
            .max()
            .map_or(0, |at| at.0)
    }

    /// Returns whether the session began when its stream's name meant another camera.
    pub fn has_ended(&self, session: &Session<'_>, now: UnixMillis, delay: Duration) -> bool {
        self.ended_streams
            .get(session.stream)
            .is_some_and(|it| session.started <= it.at && after(it.noticed, delay) <= now)
    }

    /// Returns when this agent last learned that the stream has ended.
    pub fn end_noticed(&self, stream: &str) -> Option<UnixMillis> {
        Some(self.ended_streams.get(stream)?.noticed)
    }

    /// Returns the streams that have ended since the `earlier` ledger, each with its time.
    pub fn ended_since(&self, earlier: &Self) -> impl Iterator<Item = (&str, UnixMillis)> {
        self.ended_streams
            .iter()
            .filter(|(name, end)| earlier.ended_streams.get(*name) != Some(end))
            .map(|(name, end)| (name.as_str(), end.at))
    }

    /// Returns whether the session has lost its permission and must be disconnected. `delay`
    /// postpones the effect of each withdrawn permission.
    pub fn is_revoked(&self, session: &Session<'_>, now: UnixMillis, delay: Duration) -> bool {
        if session.user == FLEET_USER {
            return false;
        }
        if self.has_ended(session, now, delay) {
            return true;
        }
        let has_ticket = split_ticket_user(session.user).1.is_some();
        let mut due = self
            .withdrawn
            .iter()
            .filter(|withdrawal| after(withdrawal.due(), delay) <= now);
        due.any(
            |Withdrawal {
                 grant: old,
                 applied,
                 ..
             }| {
                if !old.may_admit(session) {
                    return false;
                }
                let current: Vec<&Grant> = self
                    .granted
                    .iter()
                    .filter(|grant| grant.may_admit(session))
                    .collect();
                if current
                    .iter()
                    .any(|grant| has_ticket || grant.user.is_none() || grant.user == old.user)
                {
                    return false;
                }

                // If the user still has another valid password, only the session's start time tells
                // which password it used. No margin is added in that case.
                let margin = if current.is_empty() {
                    PROPAGATION_MARGIN
                } else {
                    Duration::ZERO
                };

                // A start in the future means that the clock was set back.
                session.started > now
                    || applied.is_none_or(|applied| session.started <= after(applied, margin))
            },
        )
    }
}

const fn after(at: UnixMillis, duration: Duration) -> UnixMillis {
    UnixMillis(at.0.saturating_add(duration.as_millis() as u64))
}

/// The record of withdrawn permissions and of the sessions that were disconnected as a result. The
/// task that disconnects sessions shares it with the HTTP API.
#[derive(Debug, Default)]
pub struct Revocations {
    ledger: Mutex<Ledger>,
    progress: Mutex<Progress>,
    pub stream_ended: tokio::sync::Notify,
}

#[derive(Debug, Default)]
struct Progress {
    /// When the last complete check of MediaMTX's sessions began.
    checked: UnixMillis,
    ended: VecDeque<EndedSession>,
    /// When each balancer last checked its sessions, oldest first.
    balancers: VecDeque<(String, UnixMillis)>,
}

impl Revocations {
    pub fn ledger(&self) -> MutexGuard<'_, Ledger> {
        self.ledger.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Revokes the stream's sessions that had started by `at`.
    pub fn end_stream(&self, stream: &str, at: UnixMillis) {
        let noticed = mtxfleet_sys::clock::Clock::wall();
        let ended = &mut self.ledger().ended_streams;
        ended.retain(|_, it| noticed.since(it.noticed) < ENDED_STREAM_RETENTION);
        let at = ended.get(stream).map_or(at, |known| known.at.max(at));
        ended.insert(stream.to_owned(), EndedStream { at, noticed });
        self.stream_ended.notify_one();
    }

    pub fn record_ended(&self, session: EndedSession) {
        let ended = &mut self.progress().ended;
        if ended.len() == MAX_ENDED {
            ended.pop_front();
        }
        ended.push_back(session);
    }

    /// Records a completed check of MediaMTX's sessions. Every session that was already revoked at
    /// `began`, the start of the check, has now been ended.
    pub fn record_check(&self, began: UnixMillis) {
        self.progress().checked = began;
    }

    pub fn record_balancer_check(&self, balancer: String, began: UnixMillis) {
        let balancers = &mut self.progress().balancers;
        balancers.retain(|(name, _)| *name != balancer);
        if balancers.len() == MAX_BALANCERS {
            balancers.pop_front();
        }
        balancers.push_back((balancer, began));
    }

    pub fn view(&self, now: UnixMillis) -> RevocationsView {
        let last_due = self.ledger().withdrawn.iter().map(Withdrawal::due).max();
        let withdrawn = self.ledger().withdrawn.last().map(|last| last.noticed);
        let progress = self.progress();
        let confirmed = progress
            .balancers
            .iter()
            .filter(|(_, at)| Some(*at) >= last_due);
        let in_progress =
            last_due.is_some_and(|due| progress.checked < after(due, BALANCER_HEAD_START));
        RevocationsView {
            at: now,
            in_progress,
            withdrawn,
            confirmed_by: confirmed.map(|(name, _)| name.clone()).collect(),
            ended: progress.ended.iter().cloned().collect(),
        }
    }

    fn progress(&self) -> MutexGuard<'_, Progress> {
        self.progress.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[cfg(test)]
mod tests;
