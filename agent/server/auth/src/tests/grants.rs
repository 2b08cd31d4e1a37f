//! Tests session grants, and what the authentication server gets to see.

use axum::response::Redirect;
use mtxfleet_sys::clock::Clock;
use mtxfleet_wire::GRANT_PREFIX;
use mtxfleet_wire::{GrantRequest, GrantView, UnixMillis};

use super::*;

const BALANCER: &str = "10.0.0.1";

/// Returns an authenticator whose server admits the token `good`, and the requests that the server
/// receives.
async fn delegating() -> (Arc<Authenticator>, Arc<Mutex<Vec<Value>>>) {
    let received = Arc::<Mutex<Vec<Value>>>::default();
    let answer = async |State(received): State<Arc<Mutex<Vec<Value>>>>,
                        Json(question): Json<Value>| {
        let is_good = question["token"] == "good";
        received.lock().await.push(question);
        if is_good {
            StatusCode::OK
        } else {
            StatusCode::UNAUTHORIZED
        }
    };
    let router = Router::new()
        .route("/auth", post(async || Redirect::temporary("/auth/")))
        .route("/auth/", post(answer));
    let url = serve(router.with_state(Arc::clone(&received))).await;

    let hash = password::hash("s3cret").unwrap();
    let authenticator = authenticator(&format!(
        "http = '{url}/auth'\nbalancers = ['{BALANCER}/32']\n\
         [[access.user]]\nname = 'anna'\npassword = '{hash}'\nwatch = ['cam1']\n"
    ));
    authenticator.set_grant_keys(vec![ClusterKey::from_hex(&FLEET.repeat(2)).unwrap()]);
    (authenticator, received)
}

fn viewer(user: &str, password: &str) -> GrantRequest {
    GrantRequest {
        user: user.to_owned(),
        password: password.to_owned(),
        stream: "cam1".to_owned(),
        address: "10.9.9.9".to_owned(),
        ..GrantRequest::default()
    }
}

async fn issued_ago(authenticator: &Authenticator, seconds: u64) -> String {
    let at = UnixMillis(Clock::wall().0 - seconds * 1000);
    authenticator
        .grant(viewer("guest", "good"), None, at)
        .await
        .grant
        .unwrap()
        .password
}

#[tokio::test]
async fn grant_covers_one_user_action_stream_and_server() {
    let (authenticator, received) = delegating().await;
    let grant = issued_ago(&authenticator, 0).await;
    let request = |action, path, user| auth_request(action, path, "", user, &grant);

    assert!(
        authenticator
            .allows(&request("read", "cam1", "guest"))
            .await
    );
    for other in [
        request("read", "cam2", "guest"),
        request("read", "cam1", "anna"),
        request("publish", "cam1", "guest"),
        request("playback", "cam1", "guest"),
    ] {
        assert!(!authenticator.allows(&other).await, "{other:?}");
    }
    assert_eq!(received.lock().await.len(), 1);

    for (action, is_allowed) in [("read", true), ("playback", false)] {
        let download = auth_request(action, "cam1", "", "guest", "expired").with_details(
            "",
            &format!("mtxfleet-grant={grant}"),
            "",
        );
        assert_eq!(authenticator.allows_local(&download).await, is_allowed);
    }

    let (with_other_server, _) = delegating().await;
    assert!(
        !with_other_server
            .allows(&request("read", "cam1", "guest"))
            .await
    );
}

#[tokio::test]
async fn grant_expires_unless_it_is_renewed() {
    let (authenticator, _) = delegating().await;
    for (age, is_renewable) in [(61, true), (901, false)] {
        let grant = issued_ago(&authenticator, age).await;
        assert!(
            !authenticator
                .allows(&auth_request("read", "cam1", "", "guest", &grant))
                .await
        );

        let renewed = authenticator
            .grant(viewer("guest", &grant), None, Clock::wall())
            .await;
        assert_eq!(renewed.grant.is_some(), is_renewable);
    }
}

#[tokio::test]
async fn grant_needs_external_credentials_that_mediamtx_would_accept() {
    let (authenticator, _) = delegating().await;
    let grant = async |client| authenticator.grant(client, None, Clock::wall()).await;

    assert_eq!(grant(viewer("anna", "s3cret")).await, GrantView::default());
    assert!(
        grant(viewer(
            "guest",
            &format!("{GRANT_PREFIX}{}.00", Clock::wall().0)
        ))
        .await
        .refused
    );
    for (query, is_granted) in [
        ("", false),
        ("token=good", true),
        ("a=b&jwt=g%6Fod", true),
        ("token=good&token=good", false),
        ("token=good&a=%zz", false),
        ("token=good&a;b", false),
    ] {
        let view = grant(GrantRequest {
            query: query.to_owned(),
            ..viewer("", "")
        })
        .await;
        assert_eq!(view.grant.is_some(), is_granted, "{query}");
    }
}

#[tokio::test]
async fn only_a_listed_balancer_can_state_a_client_address() {
    let (authenticator, received) = delegating().await;
    for (caller, seen) in [(BALANCER, "10.9.9.9"), ("10.0.0.2", "10.0.0.2")] {
        authenticator
            .grant(viewer("guest", "good"), caller.parse().ok(), Clock::wall())
            .await;
        assert_eq!(received.lock().await.pop().unwrap()["ip"], seen);
    }
}

#[tokio::test]
async fn server_never_sees_a_password_of_the_fleet() {
    let (authenticator, received) = delegating().await;
    let hash = |text| crate::password::hash(text).unwrap();
    authenticator.set_balancer_tokens(vec!["operator-token".to_owned()]);
    authenticator.set_api_users(vec![crate::ApiUser {
        name: "backend".to_owned(),
        password: hash("of-the-api"),
        networks: Vec::new(),
    }]);
    Arc::get_mut(&mut authenticator.rules.write().unwrap())
        .unwrap()
        .expired_logins = vec![("guest".to_owned(), hash("expired"))];
    for (user, password) in [
        ("anna", "s3cret"),
        ("fleet", FLEET),
        ("backend", "of-the-api"),
        ("guest", "expired"),
        ("anyone", "operator-token"),
    ] {
        assert!(
            !authenticator
                .allows(&auth_request("publish", "cam2", "", user, password))
                .await
        );
    }
    assert!(received.lock().await.is_empty());

    assert!(
        authenticator
            .allows(&auth_request("read", "cam2", "", "anna", "good"))
            .await
    );
}

#[tokio::test]
async fn temporary_redirect_to_another_page_is_refused_and_reported() {
    let router = Router::new()
        .route("/auth", post(async || Redirect::temporary("/sign-in")))
        .route("/sign-in", post(async || "please sign in"));
    let authenticator = authenticator(&format!("http = '{}/auth'\n", serve(router).await));

    assert!(
        !authenticator
            .allows(&auth_request("read", "cam1", "", "", ""))
            .await
    );
    let problems = authenticator.finder(NodeId::new("a").unwrap())();
    assert!(
        format!("{problems:?}").contains("redirects with status 307"),
        "{problems:?}"
    );
}
