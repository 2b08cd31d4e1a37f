//! The routes for tickets and revocations. Balancers exchange passwords for tickets and ask which of their sessions are revoked.
//! `mtxfleet user` asks how many sessions a change has ended.

use std::time::Duration;

use axum::{Extension, Json};
use mtxfleet_auth::revocation::Session;
use mtxfleet_sys::clock::Clock;
use mtxfleet_wire::{
    BasicCredentials, EndedSession, RevocationsView, SessionCheck, SessionCheckResult, TicketView, UnixMillis,
    split_ticket_user,
};

use super::api::{RequiredAuth, Routes};
use super::commands::JsonBody;
use super::routes::AppState;
use super::serve::Remote;

const MAX_CHECK_BYTES: usize = 256 * 1024;

/// Clients choose the names that are recorded, so longer ones are cut.
const MAX_NAME_CHARS: usize = 200;

pub(super) fn add_to(api: &mut Routes) {
    api.post("/v1/tickets", ticket)
        .summary("Exchanges a user's password for credentials that this node's MediaMTX verifies without Argon2.")
        .details(
            "Balancers call this. A ticket has the permissions and networks of its user, and is valid for as long as the \
             password. A wrong password gets a ticket that MediaMTX refuses.",
        )
        .needs(RequiredAuth::Worker)
        .body::<BasicCredentials>()
        .returns::<TicketView>();
    api.post("/v1/revocations/check", check)
        .summary("Tells a balancer which of its sessions have lost their access.")
        .details("A balancer polls with an empty list, and sends its sessions when `revision` has changed.")
        .needs(RequiredAuth::Worker)
        .body::<SessionCheck>()
        .returns::<SessionCheckResult>();
    api.get("/v1/revocations", ended)
        .summary("Lists the sessions that were disconnected because their access was revoked.")
        .details("It has the sessions of this node, and those of balancers that asked this agent.")
        .needs(RequiredAuth::Operator)
        .returns::<RevocationsView>();
}

async fn ticket(app: AppState, JsonBody(credentials): JsonBody<BasicCredentials>) -> Json<TicketView> {
    let settings = &app.settings;
    let ticket = match settings.authenticator.ticket(&settings.key, &credentials).await {
        // MediaMTX lacks the entry if its file is not written yet, is written by hand, or names an authentication server.
        Some(ticket) if settings.mediamtx.has_user(&ticket.user).await => Some(ticket),
        _ => None,
    };
    Json(TicketView { ticket })
}

async fn check(
    app: AppState,
    remote: Option<Extension<Remote>>,
    JsonBody(SessionCheck { balancer, sessions }): JsonBody<SessionCheck, MAX_CHECK_BYTES>,
) -> Json<SessionCheckResult> {
    let (revocations, now) = (&app.settings.revocations, Clock::wall());
    let balancer_address = remote.map(|Extension(Remote(address))| address.to_canonical());
    let short = |name: &str| name.chars().take(MAX_NAME_CHARS).collect::<String>();
    let mut result = SessionCheckResult { revision: revocations.ledger().revision(now), revoked: Vec::new() };
    for (index, reported) in sessions.iter().enumerate() {
        let session = Session {
            user: &reported.user,
            address: reported.address.parse().ok().or(balancer_address),
            publishes: reported.publishes,
            stream: &reported.stream,
            started: UnixMillis(now.0.saturating_sub(reported.age_ms)),
        };
        if revocations.ledger().is_revoked(&session, now, Duration::ZERO) {
            result.revoked.push(index);
            revocations.record_ended(EndedSession {
                at: now,
                user: short(split_ticket_user(session.user).0),
                stream: short(session.stream),
                publishes: session.publishes,
                balancer: Some(short(&balancer)),
                worker: None,
            });
        }
    }
    Json(result)
}

async fn ended(app: AppState) -> Json<RevocationsView> {
    Json(app.settings.revocations.view(Clock::wall()))
}
