//! Tests the authenticator against mock authentication and key servers.

use std::sync::Arc;
use std::sync::atomic::AtomicU16;

use axum::extract::State;
use axum::http::StatusCode;
use axum::routing::{get, post};
use axum::{Json, Router};
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use mtxfleet_config_reader::section;
use mtxfleet_sys::tls::install_crypto;
use ring::signature::{Ed25519KeyPair, KeyPair as _};
use serde_json::{Value, json};
use tokio::sync::Mutex;

use super::*;

mod addresses;
mod grants;

const FLEET: &str = "0123456789abcdef0123456789abcdef";

fn authenticator(access: &str) -> Arc<Authenticator> {
    install_crypto();
    let text = format!("[access]\n{access}");
    let read = section::read(&text, "agent.toml", |root| {
        let external_networks = ExternalNetworks::read(&root.table("external_networks"));
        settings::access(&root.table("access"), false).map(|access| Access {
            external_networks,
            ..access
        })
    });
    let access = read.unwrap_or_else(|errors| panic!("{errors}"));
    let fleet = Credentials {
        user: "fleet".to_owned(),
        password: FLEET.to_owned(),
    };
    Arc::new(Authenticator::new(access.as_ref(), vec![fleet]).unwrap())
}

fn auth_request(action: &str, path: &str, ip: &str, user: &str, password: &str) -> AuthRequest {
    let [ip, user, password, path, action] = [ip, user, password, path, action].map(str::to_owned);
    AuthRequest {
        ip,
        user,
        token: password.clone(),
        password,
        action,
        path,
        ..AuthRequest::default()
    }
}

async fn serve(router: Router) -> String {
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("http://{}", listener.local_addr().unwrap());
    tokio::spawn(async move { axum::serve(listener, router).await });
    url
}

#[tokio::test]
async fn expired_user_loses_the_control_api() {
    let password = password::hash("s3cret").unwrap();
    let user = ApiUser {
        name: "anna".to_owned(),
        password: password.clone(),
        networks: Vec::new(),
    };
    let api = ApiAccess {
        users: vec![user],
        is_external: false,
    };
    for (year, expected) in [(2001, false), (2999, true)] {
        let authenticator = authenticator(&format!(
            "[[access.user]]\nname = 'anna'\npassword = '{password}'\nwatch = ['*']\n\
             until = '{year}-01-01T00:00:00Z'"
        ));
        let request = auth_request("api", "", "10.0.0.9", "anna", "s3cret");
        assert_eq!(authenticator.allows_api(&api, &request).await, expected);
    }
}

#[tokio::test]
async fn nodes_and_users_get_exactly_their_permissions() {
    let hashed = password::hash("s3cret").unwrap();
    let authenticator = authenticator(&format!(
        "balancers = []\nhttp = \"http://127.0.0.1:1/\"\n[[access.user]]\nname = \"gate\"\npassword = \"{hashed}\"\n\
         networks = [\"10.1.0.0/16\"]\npublish = [\"gate\"]\nwatch = [\"site/*\"]\n\
         [[access.user]]\nnetworks = [\"10.2.0.0/16\"]\nwatch = [\"lobby\"]\n"
    ));
    let cases = [
        (true, ("read", "any/where", "10.9.9.9", "fleet", FLEET)),
        (true, ("api", "", "127.0.0.1", "fleet", FLEET)),
        (true, ("playback", "x", "::1", "fleet", FLEET)),
        (false, ("api", "", "10.9.9.9", "fleet", FLEET)),
        (false, ("publish", "x", "127.0.0.1", "fleet", FLEET)),
        (false, ("read", "x", "127.0.0.1", "fleet", "wrong")),
        (false, ("api", "", "127.0.0.1", "", "")),
        (true, ("publish", "gate", "10.1.2.3", "gate", "s3cret")),
        (true, ("read", "site/cam1", "10.1.2.3", "gate", "s3cret")),
        (false, ("publish", "gate2", "10.1.2.3", "gate", "s3cret")),
        (false, ("publish", "gate", "10.3.2.3", "gate", "s3cret")),
        (false, ("publish", "gate", "10.1.2.3", "gate", "")),
        (
            false,
            ("playback", "site/cam1", "10.1.2.3", "gate", "s3cret"),
        ),
        (true, ("read", "lobby", "10.2.0.1", "", "")),
        (false, ("read", "lobby", "10.1.0.1", "", "")),
        (false, ("read", "lobby", "", "", "")),
    ];

    for (wanted, (action, path, ip, user, password)) in cases {
        let asked = auth_request(action, path, ip, user, password);
        assert_eq!(
            authenticator.allows(&asked).await,
            wanted,
            "{action} {path} from {ip} as {user:?}"
        );
    }
}

#[tokio::test]
async fn playback_checks_neither_delay_mediamtx_nor_reveal_user_names() {
    let hashed = password::hash("s3cret").unwrap();
    let authenticator = authenticator(&format!(
        "http = \"http://127.0.0.1:1/\"\n[[access.user]]\nname = \"gate\"\npassword = \"{hashed}\"\nwatch = [\"*\"]\n\
         recordings = [\"*\"]\n"
    ));
    let request_as =
        |action: &str, user: &str| auth_request(action, "cam1", "10.0.0.9", user, "s3cret");
    let busy = authenticator
        .recordings_verifier
        .permits
        .acquire_many(MAX_CONCURRENT_LOCAL_CHECKS as u32)
        .await
        .unwrap();

    assert!(authenticator.allows(&request_as("read", "gate")).await);
    for user in ["gate", "nobody"] {
        let asked = request_as("playback", user);
        let answer = tokio::time::timeout(
            Duration::from_millis(50),
            authenticator.allows_local(&asked),
        )
        .await;
        assert!(
            answer.is_err(),
            "{user} got a response without a password check"
        );
    }

    drop(busy);
    assert!(
        authenticator
            .allows_local(&request_as("playback", "gate"))
            .await
    );
    assert!(
        !authenticator
            .allows_local(&request_as("playback", "nobody"))
            .await
    );
}

#[tokio::test]
async fn unknown_users_are_forwarded_to_the_auth_server_unchanged() {
    let received = Arc::<Mutex<Vec<Value>>>::default();
    let answer = async |State(received): State<Arc<Mutex<Vec<Value>>>>,
                        Json(question): Json<Value>| {
        let knows = question["password"] == "theirs";
        received.lock().await.push(question);
        if knows {
            StatusCode::NO_CONTENT
        } else {
            StatusCode::UNAUTHORIZED
        }
    };
    let server_url = serve(
        Router::new()
            .route("/mtx", post(answer))
            .with_state(Arc::clone(&received)),
    )
    .await;
    let authenticator = authenticator(&format!("http = \"{server_url}/mtx\"\n"));
    let server = AuthListener::start("127.0.0.1:0".parse().unwrap(), authenticator)
        .await
        .unwrap();
    let asked = json!({"ip": "10.0.0.1", "user": "anna", "password": "theirs", "token": "theirs", "action": "read", "path": "cam1",
                       "protocol": "rtsp", "id": null, "query": "a=b", "userAgent": "ffmpeg"});
    let ask = async |question: &Value| {
        let answer = reqwest::Client::new()
            .post(format!("http://{}/", server.address()))
            .json(question)
            .send()
            .await;
        answer.unwrap().status().as_u16()
    };

    assert_eq!(ask(&asked).await, 200);
    assert_eq!(
        received.lock().await.as_slice(),
        std::slice::from_ref(&asked),
        "nothing is added or lost"
    );
    assert_eq!(
        ask(&json!({"action": "read", "path": "cam1", "password": "other"})).await,
        401
    );
    assert_eq!(
        ask(&json!({"action": "api", "user": "fleet", "password": FLEET, "ip": "127.0.0.1"})).await,
        200
    );
    assert_eq!(
        ask(&json!({"action": "api", "password": "theirs", "ip": "127.0.0.1"})).await,
        401,
        "only the agent may use the API"
    );
    assert_eq!(
        received.lock().await.len(),
        2,
        "the fleet's internal credentials are never forwarded"
    );
}

#[tokio::test]
async fn redirect_to_a_sign_in_page_is_a_rejection() {
    let page = Router::new().route("/page", get(async || "please log in"));
    let server_url =
        serve(page.route("/mtx", post(async || axum::response::Redirect::to("/page")))).await;
    let authenticator = authenticator(&format!("http = \"{server_url}/mtx\"\n"));
    assert!(
        !authenticator
            .allows(&auth_request("publish", "cam1", "10.0.0.1", "", ""))
            .await
    );
}

#[test]
fn proxy_environment_variables_are_ignored() {
    let authenticator = authenticator("http = \"http://127.0.0.1:1/\"\n");
    let has_proxies = |client: &reqwest::Client| format!("{client:?}").contains("proxies");
    let direct = mtxfleet_sys::agent_credentials::direct().build().unwrap();
    assert!(has_proxies(&reqwest::Client::new()));
    assert!(!has_proxies(&authenticator.client) && !has_proxies(&direct));
}

#[tokio::test]
async fn key_set_is_refreshed_for_a_new_key() {
    let pair = |seed: u8| Ed25519KeyPair::from_seed_unchecked(&[seed; 32]).unwrap();
    let id = |seed: u8| (seed % 10).to_string();
    let set = |seed: u8| {
        let x = URL_SAFE_NO_PAD.encode(pair(seed).public_key());
        json!({"keys": [{"kty": "OKP", "crv": "Ed25519", "kid": id(seed), "x": x}]})
    };
    let token = |seed: u8| {
        let claims = json!({"mediamtx_permissions": [{"action": "read", "path": "cam1"}]});
        let parts = [json!({"alg": "EdDSA", "kid": id(seed)}), claims];
        let text = parts
            .map(|part| URL_SAFE_NO_PAD.encode(part.to_string()))
            .join(".");
        format!(
            "{text}.{}",
            URL_SAFE_NO_PAD.encode(pair(seed).sign(text.as_bytes()))
        )
    };

    let published = Arc::new(Mutex::new(set(1)));
    let jwks =
        async |State(published): State<Arc<Mutex<Value>>>| Json(published.lock().await.clone());
    let url = serve(
        Router::new()
            .route("/jwks", get(jwks))
            .with_state(Arc::clone(&published)),
    )
    .await;
    let authenticator = authenticator(&format!("jwks = \"{url}/jwks\"\n"));
    let allows = async |action: &str, path: &str, seed: u8| {
        authenticator
            .allows(&auth_request(
                action,
                path,
                "10.0.0.1",
                "anybody",
                &token(seed),
            ))
            .await
    };

    assert!(allows("read", "cam1", 1).await);
    assert!(!allows("read", "cam2", 1).await && !allows("publish", "cam1", 1).await);
    *published.lock().await = set(2);
    assert!(
        !allows("read", "cam1", 2).await,
        "unknown keys do not trigger a fetch every time"
    );

    let pass = async |seconds| {
        tokio::time::pause();
        tokio::time::advance(Duration::from_secs(seconds)).await;
        tokio::time::resume();
    };
    pass(11).await;
    assert!(allows("read", "cam1", 2).await && !allows("read", "cam1", 1).await);

    // The provider replaces the key twice, and keeps its ID.
    for (new, old) in [(12, 2), (2, 12)] {
        *published.lock().await = set(new);
        pass(3).await;
        assert!(allows("read", "cam1", new).await && !allows("read", "cam1", old).await);
    }

    // A key is removed, and the client that triggers the refresh disconnects before it completes.
    let mut answer = published.lock().await;
    *answer = set(3);
    pass(301).await;
    assert!(
        tokio::time::timeout(Duration::from_millis(10), allows("read", "cam1", 2))
            .await
            .is_err()
    );

    drop(answer);
    pass(11).await;
    assert!(!allows("read", "cam1", 2).await);
}

#[tokio::test]
async fn two_listeners_share_an_address_and_either_can_stop() {
    let authenticator = authenticator("http = \"http://127.0.0.1:1/\"\n");
    let first = AuthListener::start("127.0.0.1:0".parse().unwrap(), Arc::clone(&authenticator))
        .await
        .unwrap();
    let address = first.address();
    let second = AuthListener::start(address, authenticator).await.unwrap();
    assert!(!first.is_shared && second.is_shared);

    let asked = json!({"action": "read", "user": "fleet", "password": FLEET});
    let ask = async || {
        let answer = reqwest::Client::new()
            .post(format!("http://{address}/"))
            .json(&asked)
            .send()
            .await;
        answer.is_ok_and(|answer| answer.status() == 200)
    };
    assert!(ask().await);

    first.shutdown().await;
    for _ in 0..20 {
        assert!(ask().await, "the other one answers");
    }
}

#[tokio::test]
async fn auth_server_failure_is_reported_until_it_recovers_or_expires() {
    let status = Arc::new(AtomicU16::new(502));
    let answer = async |State(status): State<Arc<AtomicU16>>| {
        StatusCode::from_u16(status.load(Ordering::Relaxed)).unwrap()
    };
    let server_url = serve(
        Router::new()
            .route("/mtx", post(answer))
            .with_state(Arc::clone(&status)),
    )
    .await;
    let authenticator = authenticator(&format!(
        "http = \"{server_url}/mtx\"\njwks = \"http://127.0.0.1:1/\"\n"
    ));
    let finder = authenticator.finder("a".parse().unwrap());
    let found = || {
        finder()
            .into_iter()
            .map(|found| found.subject.why)
            .collect::<String>()
    };

    // A token with an unknown key triggers a fetch of the key set.
    let token = "eyJhbGciOiJFZERTQSJ9.e30.AA";
    let ask = async || {
        authenticator
            .allows(&auth_request("read", "cam1", "10.0.0.1", "anna", token))
            .await
    };
    assert_eq!(found(), "");
    assert!(!ask().await);

    let both = found();
    assert!(
        both.contains("access.http: ") && both.contains("502") && both.contains("access.jwks: "),
        "{both}"
    );

    status.store(401, Ordering::Relaxed);
    assert!(!ask().await);
    assert!(found().starts_with("access.jwks: "), "{}", found());

    tokio::time::pause();
    tokio::time::advance(Duration::from_secs(301)).await;
    assert_eq!(found(), "");
}

#[tokio::test]
async fn cached_password_grants_no_other_path_action_or_address_and_ends_with_its_user() {
    let hash = password::hash("s3cret").unwrap();
    let checker = authenticator(&format!(
        "balancers = []\n[[access.user]]\nname = \"anna\"\npassword = \"{hash}\"\n\
         networks = [\"10.1.0.0/16\"]\nwatch = [\"gate\"]\n"
    ));
    let allows = async |action, path, ip| {
        checker
            .allows(&auth_request(action, path, ip, "anna", "s3cret"))
            .await
    };
    assert!(allows("read", "gate", "10.1.0.1").await);
    assert!(!allows("read", "yard", "10.1.0.1").await);
    assert!(!allows("publish", "gate", "10.1.0.1").await);
    assert!(!allows("read", "gate", "10.2.0.1").await);

    let key = ClusterKey::new([1; 32]);
    let ticket = async |password: &str| {
        checker
            .ticket(
                &key,
                &BasicCredentials {
                    user: "anna".to_owned(),
                    password: password.to_owned(),
                },
            )
            .await
    };

    assert_eq!(
        ticket("s3cret").await,
        Some(ticket::issue(&key, "anna", &hash))
    );
    assert_eq!(
        ticket("guess").await,
        Some(ticket::for_wrong_password("anna", &hash))
    );

    checker.reconfigure(Some(&Access::deny_all()), Vec::new());
    assert!(!allows("read", "gate", "10.1.0.1").await);
    assert_eq!(ticket("s3cret").await, None);
}
