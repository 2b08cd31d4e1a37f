//! Finds the clients that are connected to this node's MediaMTX but would be rejected if they
//! reconnected.

use mtxfleet_auth::{AuthRequest, Authenticator};
use mtxfleet_config_reader::FLEET_USER;
use mtxfleet_mediamtx::{ClientSession, MediaMtx};
use mtxfleet_node::server::sample::{Protocol, ServerProblem, SessionState};
use mtxfleet_tls::proof::is_proof;
use mtxfleet_wire::{UnauthenticatedClientView, split_ticket_user};

/// Lists the currently connected clients that lack valid credentials.
///
/// # Errors
/// Fails if MediaMTX's client list cannot be fetched.
pub async fn list(
    mediamtx: &MediaMtx,
    authenticator: &Authenticator,
) -> Result<Vec<UnauthenticatedClientView>, ServerProblem> {
    Ok(mediamtx
        .clients()
        .await?
        .into_iter()
        .filter_map(|session| without_credentials(session, authenticator))
        .collect())
}

/// Describes the client if it lacks valid credentials.
pub fn without_credentials(
    session: ClientSession,
    authenticator: &Authenticator,
) -> Option<UnauthenticatedClientView> {
    let publishes = session.state == SessionState::Publish;
    // MediaMTX's session list shows neither the `Authorization: Bearer` header of an HLS or WebRTC
    // client, nor the session grant with which a balancer reads for its viewers.
    let may_have_token = matches!(session.protocol, Protocol::Hls | Protocol::WebRtc)
        || !publishes && session.query.split('&').any(is_proof);
    let unlisted_token = may_have_token.then(|| "unlisted".to_owned());
    let question = AuthRequest {
        ip: session.ip().map(|ip| ip.to_string()).unwrap_or_default(),
        user: split_ticket_user(&session.user).0.to_owned(),
        token: session
            .parameter("token")
            .or_else(|| session.parameter("jwt"))
            .or(unlisted_token)
            .unwrap_or_default(),
        action: if publishes { "publish" } else { "read" }.to_owned(),
        path: session.stream,
        rest: [("query".to_owned(), session.query.into())]
            .into_iter()
            .collect(),
        ..AuthRequest::default()
    };

    if session.state == SessionState::Idle
        || session.user == FLEET_USER
        || session.is_cdn
        || authenticator.knows(&question)
    {
        return None;
    }

    let protocol = session.protocol.to_string();
    let address = session.address;
    Some(UnauthenticatedClientView {
        stream: question.path,
        publishes,
        protocol,
        address,
        user: question.user,
    })
}

#[cfg(test)]
mod tests {
    use mtxfleet_auth::Access;
    use mtxfleet_wire::UnixMillis;

    use super::*;

    #[test]
    fn client_with_a_token_is_reported_only_where_tokens_are_not_accepted() {
        mtxfleet_sys::tls::install_crypto();
        let closed = Access {
            users: Vec::new(),
            ..Access::allow_all()
        };
        let external = Access {
            http: Some("http://127.0.0.1:1/".parse().unwrap()),
            ..closed.clone()
        };
        let tokens = Access {
            tokens: Some(mtxfleet_auth::JwtSettings {
                jwks: "http://127.0.0.1:1/".parse().unwrap(),
                claim: "permissions".to_owned(),
                issuer: None,
                audience: None,
            }),
            ..closed.clone()
        };
        let [closed, external, tokens] = [closed, external, tokens]
            .map(|access| Authenticator::new(Some(&access), Vec::new()).unwrap());
        let is_reported = |authenticator: &Authenticator, protocol, query: &str| {
            let session = ClientSession {
                protocol,
                id: "1".to_owned(),
                created: UnixMillis(0),
                state: SessionState::Read,
                stream: "cam1".to_owned(),
                query: query.to_owned(),
                user: String::new(),
                address: "10.0.0.9:5000".to_owned(),
                is_cdn: query == "cdn",
            };
            without_credentials(session, authenticator).is_some()
        };

        for (protocol, query) in [
            (Protocol::Rtsp, "worker=a&token=x"),
            (Protocol::Rtmp, "jwt=x"),
            (Protocol::Hls, ""),
            (Protocol::Rtsp, "balancer=m1&mtxfleet-own=0f"),
        ] {
            assert!(!is_reported(&tokens, protocol, query), "{query}");
            assert!(
                !is_reported(&external, protocol, query) && is_reported(&closed, protocol, query),
                "{query}"
            );
        }
        assert!(is_reported(&tokens, Protocol::Rtsp, "worker=token"));
        assert!(!is_reported(&external, Protocol::Rtmp, "key=x"));
        assert!(is_reported(&external, Protocol::Rtmp, ""));
        assert!(!is_reported(&closed, Protocol::Hls, "cdn"));
    }
}
