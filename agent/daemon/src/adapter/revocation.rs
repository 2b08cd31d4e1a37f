//! Disconnects the sessions at this node's MediaMTX whose access was revoked, for every protocol.
//! The rule is in [`mtxfleet_auth::revocation`]. The task polls MediaMTX only for a short time
//! after a change of the users or the deletion of a path.

use std::sync::Arc;
use std::time::Duration;

use mtxfleet_auth::revocation::{BALANCER_HEAD_START, Ledger, Revocations, Session};
use mtxfleet_config::Access;
use mtxfleet_mediamtx::{ClientSession, MediaMtx};
use mtxfleet_node::server::sample::{ServerProblem, SessionState};
use mtxfleet_state_dir::state_file::StateFile;
use mtxfleet_sys::clock::Clock;
use mtxfleet_wire::{EndedSession, StreamName, UnixMillis, split_ticket_user};
use tokio::sync::watch;

/// The file in `node.state_dir` that records the users' current and recently withdrawn permissions.
pub const FILE: &str = "access.json";

const POLL_INTERVAL: Duration = Duration::from_millis(500);

pub struct Revoker {
    pub revocations: Arc<Revocations>,
    pub mediamtx: Arc<MediaMtx>,
    pub resolver: Option<Arc<mtxfleet_resolver::Resolver>>,
    pub file: StateFile<Ledger>,
    pub access: watch::Receiver<Option<Access>>,
    /// True while `mediamtx.yml` lacks the current users.
    pub unwritten: watch::Receiver<bool>,
}

impl Revoker {
    /// Runs until the agent stops.
    pub async fn run(mut self) {
        let mut saved = self.revocations.ledger().clone();
        let mut checked_revision = 0;
        loop {
            let now = Clock::wall();
            let ledger = {
                let mut ledger = self.revocations.ledger();
                ledger.update(self.access.borrow_and_update().as_ref(), now);
                if !*self.unwritten.borrow() {
                    ledger.mark_applied(now);
                }
                ledger.clone()
            };
            if let Some(resolver) = &self.resolver {
                for (stream, at) in ledger.ended_since(&saved) {
                    resolver.end_stream(stream, now.since(at));
                }
            }

            let revision = ledger.revision(now);
            let is_settled = revision == checked_revision;
            if !is_settled {
                match self.end_revoked_sessions(&ledger).await {
                    Ok(()) => checked_revision = revision,
                    Err(error) => {
                        tracing::debug!(%error, "cannot disconnect revoked sessions; retrying")
                    }
                }
            }

            if ledger != saved {
                // A disk that hangs must not delay the next check for long.
                if let Ok(Err(error)) =
                    tokio::time::timeout(POLL_INTERVAL, self.file.save(Some(ledger.clone()))).await
                {
                    tracing::warn!(%error, "cannot save the list of revoked user permissions in node.state_dir");
                }
                saved = ledger;
            }

            tokio::select! {
                changed = self.access.changed() => if changed.is_err() { return },
                () = self.revocations.stream_ended.notified() => {}
                () = tokio::time::sleep(POLL_INTERVAL), if !is_settled => {}
            }
        }
    }

    async fn end_revoked_sessions(&self, ledger: &Ledger) -> Result<(), ServerProblem> {
        let mut sessions = self.mediamtx.clients().await?;
        // Viewers go first, because disconnecting a publisher takes two changes of MediaMTX's
        // configuration.
        sessions.sort_by_key(|session| session.state == SessionState::Publish);

        let now = Clock::wall();
        let mut result = Ok(());
        for session in sessions
            .iter()
            .filter(|session| is_revoked(ledger, session, now))
        {
            result = result.and(self.end(session).await);
        }
        result.map(|()| self.revocations.record_check(now))
    }

    async fn end(&self, session: &ClientSession) -> Result<(), ServerProblem> {
        let ClientSession {
            protocol,
            id,
            stream,
            address,
            ..
        } = session;
        let publishes = session.state == SessionState::Publish;
        match StreamName::new(stream.as_str()) {
            Ok(stream) if publishes => {
                self.mediamtx
                    .disconnect_publisher(&stream, *protocol, id)
                    .await?
            }
            _ => self.mediamtx.disconnect(*protocol, id).await?,
        }

        let (user, ticket) = split_ticket_user(&session.user);
        tracing::info!(user, stream, address, %protocol, "disconnected a session whose access was revoked");
        // Do not record sessions that used a ticket (a substitute credential). Only balancers use
        // tickets, and they report their own disconnected clients.
        if ticket.is_none() {
            self.revocations.record_ended(EndedSession {
                at: Clock::wall(),
                user: user.to_owned(),
                stream: stream.clone(),
                publishes,
                balancer: None,
                worker: session.parameter("worker"),
            });
        }

        Ok(())
    }
}

fn is_revoked(ledger: &Ledger, client: &ClientSession, now: UnixMillis) -> bool {
    // A session may belong to a balancer if it uses a ticket (a balancer's substitute credential)
    // or has a `worker` parameter. A balancer sets that parameter when it reads a stream for
    // several viewers.
    let may_be_balancer =
        split_ticket_user(&client.user).1.is_some() || client.parameter("worker").is_some();
    let delay = if may_be_balancer {
        BALANCER_HEAD_START
    } else {
        Duration::ZERO
    };
    let is_revoked = |publishes| {
        let user = &client.user;
        let stream = &client.stream;
        ledger.is_revoked(
            &Session {
                user,
                address: client.ip(),
                publishes,
                stream,
                started: client.created,
            },
            now,
            delay,
        )
    };

    match client.state {
        SessionState::Publish => is_revoked(true),
        SessionState::Read => is_revoked(false),
        // An idle session could later start publishing or reading without authenticating again, so
        // check both permissions.
        SessionState::Idle => is_revoked(true) || is_revoked(false),
    }
}

#[cfg(test)]
mod tests {
    use mtxfleet_state_dir::state_dir;

    use super::*;

    #[test]
    fn released_ledger_still_revokes_the_removed_user() {
        let state = concat!(
            env!("CARGO_MANIFEST_DIR"),
            "/../../tests/data/released/machine-version-2/state"
        );
        let content = std::fs::read(format!("{state}/{FILE}")).expect("a sample");
        let ledger: Ledger = state_dir::state(&content).expect("readable");
        let is_revoked = |user: &str| {
            let session = Session {
                user,
                address: None,
                publishes: false,
                stream: "site/gate",
                started: UnixMillis(0),
            };
            ledger.is_revoked(&session, UnixMillis(1 << 50), Duration::ZERO)
        };

        assert!(is_revoked("anna") && !is_revoked("guard"));
    }
}
