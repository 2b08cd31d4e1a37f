//! Authenticates the visitors of the camera pages. A balancer forwards their requests from its
//! public ports, so only users' credentials count, and never the fleet's tokens.

use std::net::IpAddr;
use std::sync::Arc;

use axum::extract::FromRequestParts;
use axum::http::request::Parts;
use axum::http::{StatusCode, header};
use mtxfleet_auth::{AuthRequest, Authenticator, Watchable};
use mtxfleet_wire::StreamName;

use super::{Auth, credential, playback_request};
use crate::error::ApiError;
use crate::routes::App;
use crate::serve::Remote;

pub(crate) struct Visitor {
    auth: Arc<Auth>,
    authenticator: Arc<Authenticator>,
    /// A request for playback that does not name a stream yet.
    request: AuthRequest,
    /// The address under which password guesses are counted.
    client: Option<IpAddr>,
    /// The balancer's ports and the protocol of this one, as a query string.
    pub ports: String,
}

impl FromRequestParts<Arc<App>> for Visitor {
    type Rejection = ApiError;

    async fn from_request_parts(head: &mut Parts, app: &Arc<App>) -> Result<Self, ApiError> {
        let authenticator = app
            .auth
            .authenticator
            .clone()
            .ok_or_else(|| ApiError::forbidden("this agent cannot authenticate users"))?;
        let text = |name: &str| head.headers.get(name).and_then(|value| value.to_str().ok());

        let peer = head
            .extensions
            .get()
            .map(|Remote(address)| address.to_canonical());
        let address = app.auth.forwarded(&head.headers, peer).or(peer);
        let client = app.auth.guesses.client(&head.headers, address);
        if app.auth.guesses.has_long_queue(client) {
            return Err(ApiError::new(
                StatusCode::TOO_MANY_REQUESTS,
                "too many sign-ins from your address are waiting; try again in a minute",
            ));
        }

        let request = playback_request(
            credential(&head.headers, header::AUTHORIZATION.as_str()),
            address,
            "",
        )
        .with_details(
            "",
            head.uri.query().unwrap_or_default(),
            text("user-agent").unwrap_or_default(),
        );

        Ok(Self {
            auth: Arc::clone(&app.auth),
            authenticator,
            request,
            client,
            ports: text("mtxfleet-ports").unwrap_or_default().to_owned(),
        })
    }
}

impl Visitor {
    pub(crate) fn has_credentials(&self) -> bool {
        !self.request.token.is_empty()
    }

    pub(crate) fn name(&self) -> &str {
        &self.request.user
    }

    /// Makes the browser ask for a password. With MediaMTX's realm, it uses the same one for the
    /// video.
    pub(crate) fn challenge() -> ApiError {
        ApiError::unauthorised("sign in as a user that may watch streams")
            .with_header("www-authenticate", "Basic realm=\"mediamtx\"")
    }

    /// Returns those of `streams` that the visitor may watch.
    pub(crate) async fn watchable(&self, streams: &[String]) -> Result<Vec<String>, ApiError> {
        let mut request = AuthRequest {
            action: "read".to_owned(),
            ..self.request.clone()
        };
        let protocol = if self.ports.starts_with("kind=whep") {
            "webrtc"
        } else {
            "hls"
        };
        request.rest.insert("protocol".to_owned(), protocol.into());

        let mut found = Watchable::Refused;
        let check = async {
            found = self.authenticator.watchable(&request, streams).await;
            found != Watchable::Refused || !self.has_credentials()
        };
        self.auth.guesses.check(self.client, check).await;

        match found {
            Watchable::Streams(streams) => Ok(streams),
            Watchable::Refused => Err(Self::challenge()),
            Watchable::Unknown => Err(ApiError::new(
                StatusCode::BAD_GATEWAY,
                "the authentication server is not responding",
            )),
        }
    }

    /// Checks the permission for recordings. The refusal is a 403, so that the browser does not ask
    /// for another password.
    pub(crate) async fn may_play(&self, stream: &StreamName) -> Result<(), ApiError> {
        let request = AuthRequest {
            path: stream.to_string(),
            // A local reverse proxy for HLS must not reach recordings that are limited to loopback.
            is_proxied: self
                .request
                .ip
                .parse()
                .is_ok_and(|ip: IpAddr| ip.is_loopback()),
            ..self.request.clone()
        };
        if self.authenticator.has_access_section()
            && self
                .auth
                .guesses
                .check(self.client, self.authenticator.allows_local(&request))
                .await
        {
            return Ok(());
        }
        Err(ApiError::forbidden(
            "this user may not play the stream's recordings",
        ))
    }
}
