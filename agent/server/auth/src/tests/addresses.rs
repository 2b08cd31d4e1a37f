//! Tests how external authentication uses the addresses of clients.

use mtxfleet_tls::proof;

use super::*;

/// The server admits 10.0.0.0/8, and insists on an empty query.
async fn with_server(more: &str) -> Arc<Authenticator> {
    let answer = async |Json(request): Json<AuthRequest>| match request.ip.starts_with("10.")
        && request.text("query").is_empty()
    {
        true => StatusCode::OK,
        false => StatusCode::UNAUTHORIZED,
    };
    let url = serve(Router::new().fallback(answer)).await;
    authenticator(&format!("http = '{url}'\nbalancers = ['10.0.0.3']\n{more}"))
}

#[tokio::test]
async fn srt_client_of_a_balancer_needs_a_signed_address() {
    let authenticator = with_server("").await;
    authenticator.set_balancer_tokens(vec!["token".to_owned()]);
    let signed = |token, address: &str| proof::client_address(token, address.parse().unwrap());
    for (from, query, expected) in [
        ("10.0.0.3", signed("token", "10.0.0.9"), true),
        ("10.0.0.3", signed("token", "192.0.2.1"), false),
        ("10.0.0.3", signed("guess", "10.0.0.9"), false),
        ("10.0.0.3", String::new(), false),
        ("192.0.2.1", signed("token", "10.0.0.9"), false),
        ("10.0.0.9", String::new(), true),
    ] {
        let request = auth_request("read", "cam1", from, "", "").with_details("srt", &query, "");
        assert_eq!(
            authenticator.allows(&request).await,
            expected,
            "{from} {query}"
        );
    }
}

#[tokio::test]
async fn networks_limit_each_service_separately() {
    let authenticator =
        with_server("[external_networks]\nplayback = []\nhls = ['10.1.0.0/16', '!10.1.0.2']").await;
    for (action, protocol, from, expected) in [
        ("read", "hls", "10.1.0.1", true),
        ("read", "hls", "10.1.0.2", false),
        ("read", "hls", "10.2.0.1", false),
        ("read", "rtsp", "10.2.0.1", true),
        ("playback", "", "10.1.0.1", false),
    ] {
        let request = auth_request(action, "cam1", from, "", "").with_details(protocol, "", "");
        assert_eq!(
            authenticator.allows(&request).await,
            expected,
            "{request:?}"
        );
        let listed = authenticator
            .watchable(&request, &["cam1".to_owned()])
            .await;
        assert_eq!(listed != Watchable::Refused, expected, "{request:?}");
    }
}

#[tokio::test]
async fn authentication_server_does_not_get_the_address_of_a_proxy() {
    let authenticator = with_server("").await;
    for is_proxied in [false, true] {
        let mut request = auth_request("playback", "cam1", "10.0.0.9", "", "");
        request.is_proxied = is_proxied;
        assert_eq!(authenticator.allows_local(&request).await, !is_proxied);
    }
}
