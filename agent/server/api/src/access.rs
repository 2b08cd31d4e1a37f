//! The API routes for tickets, session grants and revocations.
//!
//! A balancer exchanges a user's password for a ticket, which is a substitute credential that
//! MediaMTX can verify cheaply. It also asks which of its sessions have lost their access.
//! `mtxfleet user` asks how many sessions a change of the users has ended.

use std::time::Duration;

use axum::extract::Query;
use axum::extract::rejection::QueryRejection;
use axum::{Extension, Json};
use mtxfleet_auth::revocation::Session;
use mtxfleet_config_reader::FLEET_USER;
use mtxfleet_sys::clock::Clock;
use mtxfleet_wire::{
    BalancerSession, BasicCredentials, EndedSession, GrantRequest, GrantView, RevocationsView,
    SessionCheck, SessionCheckResult, TicketView, UnixMillis, split_ticket_user,
};

use super::api::{RequiredAuth, Routes};
use super::commands::JsonBody;
use super::error::ApiError;
use super::routes::AppState;
use super::serve::Remote;
use schemars::JsonSchema;
use serde::Deserialize;

const MAX_CHECK_BYTES: usize = 256 * 1024;

/// The size limit of a request for a grant, which may contain a long token.
const MAX_GRANT_BYTES: usize = 16 * 1024;

/// The maximum length of a name in the record of a revoked session. Clients choose these names, so
/// longer ones are truncated.
const MAX_NAME_CHARS: usize = 200;

#[derive(Debug, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
struct SessionQuery {
    /// The session's stream. Omit it to fetch only `revision`.
    stream: Option<String>,
    /// The user name that the node accepted.
    user: Option<String>,
    /// The client's IP address, if the balancer forwards client addresses to the nodes.
    address: Option<String>,
    /// Whether the client publishes.
    publishes: Option<bool>,
    /// Milliseconds since the client authenticated.
    age_ms: Option<u64>,
}

pub(super) fn add_to(api: &mut Routes) {
    api.post("/v1/tickets", ticket)
        .summary(
            "Exchanges a user's password for a ticket, which this node's MediaMTX can verify \
             quickly.",
        )
        .details(
            "Balancers call this. A ticket has the permissions and networks of its user, and is \
             valid for as long as the password. A wrong password gets a ticket that MediaMTX \
             refuses.",
        )
        .needs(RequiredAuth::Worker)
        .body::<BasicCredentials>()
        .returns::<TicketView>();
    api.post("/v1/grants", grant)
        .summary(
            "Exchanges a client's external credentials for a session grant, or renews a grant.",
        )
        .details(
            "Balancers call this. A grant is valid for one user name, action and stream. MediaMTX \
     accepts it for one minute, and it can be renewed for 15 minutes.",
        )
        .needs(RequiredAuth::Worker)
        .body::<GrantRequest>()
        .returns::<GrantView>();

    api.post("/v1/revocations/check", check)
        .summary("Returns those of a balancer's sessions whose access has been revoked.")
        .details(
            "A balancer polls with an empty list, and sends its sessions when `revision` has \
             changed.",
        )
        .needs(RequiredAuth::Worker)
        .body::<SessionCheck>()
        .returns::<SessionCheckResult>();
    api.get("/v1/revocations/check", check_one)
        .summary(
            "Returns whether one session's access has been revoked, for a balancer that has no \
             worker token.",
        )
        .details("`revoked` is `[0]` or empty. The session is not recorded in `/v1/revocations`.")
        .query::<SessionQuery>()
        .returns::<SessionCheckResult>();

    api.get("/v1/revocations", ended)
        .summary("Lists the sessions that were disconnected because their access was revoked.")
        .details(
            "The list contains the sessions of this node, and those that balancers have checked \
             with this agent.",
        )
        .needs(RequiredAuth::Operator)
        .returns::<RevocationsView>();
}

async fn ticket(
    app: AppState,
    JsonBody(credentials): JsonBody<BasicCredentials>,
) -> Json<TicketView> {
    let settings = &app.settings;
    let ticket = match settings
        .authenticator
        .ticket(&settings.key, &credentials)
        .await
    {
        // Return the ticket (a substitute credential) only if MediaMTX has the user entry that
        // accepts it. That entry is missing if MediaMTX's configuration file has not been written
        // yet, is maintained by hand, or uses an authentication server.
        Some(ticket) if settings.mediamtx.has_user(&ticket.user).await => Some(ticket),
        _ => None,
    };

    let grants = accepts_grants(&app).await;
    Json(TicketView {
        ticket,
        grants,
        rtmp_grants: grants,
    })
}

async fn grant(
    app: AppState,
    remote: Option<Extension<Remote>>,
    JsonBody(client): JsonBody<GrantRequest, MAX_GRANT_BYTES>,
) -> Json<GrantView> {
    if !accepts_grants(&app).await {
        return Json(GrantView::default());
    }

    let caller = remote.map(|Extension(Remote(address))| address);
    Json(
        app.settings
            .authenticator
            .grant(client, caller, Clock::wall())
            .await,
    )
}

/// MediaMTX accepts a grant only if it asks this agent to authenticate its clients.
async fn accepts_grants(app: &AppState) -> bool {
    match app.settings.authenticator.own_url() {
        Some(url) => app.settings.mediamtx.authenticates_at(&url).await,
        None => false,
    }
}

async fn check(
    app: AppState,
    remote: Option<Extension<Remote>>,
    JsonBody(SessionCheck { balancer, sessions }): JsonBody<SessionCheck, MAX_CHECK_BYTES>,
) -> Json<SessionCheckResult> {
    let began = Clock::wall();
    let result = find_revoked(&app, remote, &sessions);
    let short = |name: &str| name.chars().take(MAX_NAME_CHARS).collect::<String>();
    let revoked = result.revoked.iter().map(|index| &sessions[*index]);
    for session in revoked.filter(|it| it.user != FLEET_USER) {
        app.settings.revocations.record_ended(EndedSession {
            at: Clock::wall(),
            user: short(split_ticket_user(&session.user).0),
            stream: short(&session.stream),
            publishes: session.publishes,
            balancer: Some(short(&balancer)),
            worker: None,
        });
    }

    app.settings
        .revocations
        .record_balancer_check(short(&balancer), began);
    Json(result)
}

async fn check_one(
    app: AppState,
    remote: Option<Extension<Remote>>,
    query: Result<Query<SessionQuery>, QueryRejection>,
) -> Result<Json<SessionCheckResult>, ApiError> {
    let Query(query) = query.map_err(|_| {
        ApiError::bad("the parameters are `stream`, `user`, `address`, `publishes` and `age_ms`")
    })?;
    let session = query.stream.map(|stream| BalancerSession {
        stream,
        user: query.user.unwrap_or_default(),
        address: query.address.unwrap_or_default(),
        publishes: query.publishes.unwrap_or_default(),
        age_ms: query.age_ms.unwrap_or_default(),
    });
    Ok(Json(find_revoked(&app, remote, session.as_slice())))
}

fn find_revoked(
    app: &AppState,
    remote: Option<Extension<Remote>>,
    sessions: &[BalancerSession],
) -> SessionCheckResult {
    let ledger = app.settings.revocations.ledger();
    let now = Clock::wall();
    let balancer_address = remote.map(|Extension(Remote(address))| address.to_canonical());
    let is_revoked = |reported: &BalancerSession| {
        let session = Session {
            user: &reported.user,
            address: reported.address.parse().ok().or(balancer_address),
            publishes: reported.publishes,
            stream: &reported.stream,
            started: UnixMillis(now.0.saturating_sub(reported.age_ms)),
        };
        // A balancer lists its own upstreams under the fleet's user, which never loses its access.
        ledger.is_revoked(&session, now, Duration::ZERO)
            || ledger.has_ended(&session, now, Duration::ZERO)
    };

    let revoked = (0..sessions.len())
        .filter(|index| is_revoked(&sessions[*index]))
        .collect();
    SessionCheckResult {
        revision: ledger.revision(now),
        revoked,
    }
}

async fn ended(app: AppState) -> Json<RevocationsView> {
    Json(app.settings.revocations.view(Clock::wall()))
}
