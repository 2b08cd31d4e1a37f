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

const FLEET: &str = "0123456789abcdef0123456789abcdef";

fn doorman(access: &str) -> Arc<Doorman> {
    install_crypto();
    let text = format!("[access]\n{access}");
    let read = section::read(&text, "agent.toml", |root| settings::access(&root.table("access"), false));
    let access = read.unwrap_or_else(|errors| panic!("{errors}"));
    let fleet = Credentials { user: "fleet".to_owned(), password: FLEET.to_owned() };
    Arc::new(Doorman::new(access.as_ref(), vec![fleet]).unwrap())
}

fn question(action: &str, path: &str, ip: &str, user: &str, password: &str) -> Question {
    let [ip, user, password, path, action] = [ip, user, password, path, action].map(str::to_owned);
    Question { ip, user, token: password.clone(), password, action, path, ..Question::default() }
}

async fn serve(router: Router) -> String {
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("http://{}", listener.local_addr().unwrap());
    tokio::spawn(async move { axum::serve(listener, router).await });
    url
}

#[tokio::test]
async fn members_do_what_members_do_and_users_what_they_may() {
    let hashed = password::hash("s3cret").unwrap();
    let doorman = doorman(&format!(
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
        (false, ("playback", "site/cam1", "10.1.2.3", "gate", "s3cret")),
        (true, ("read", "lobby", "10.2.0.1", "", "")),
        (false, ("read", "lobby", "10.1.0.1", "", "")),
        (false, ("read", "lobby", "", "", "")),
    ];
    for (wanted, (action, path, ip, user, password)) in cases {
        let asked = question(action, path, ip, user, password);
        assert_eq!(doorman.allows(&asked).await, wanted, "{action} {path} from {ip} as {user:?}");
    }
}

#[tokio::test]
async fn passwords_tried_for_recordings_hold_up_nobody_at_mediamtx_and_tell_no_names() {
    let hashed = password::hash("s3cret").unwrap();
    let doorman = doorman(&format!(
        "http = \"http://127.0.0.1:1/\"\n[[access.user]]\nname = \"gate\"\npassword = \"{hashed}\"\nwatch = [\"*\"]\n\
         recordings = [\"*\"]\n"
    ));
    let login = |action: &str, user: &str| question(action, "cam1", "10.0.0.9", user, "s3cret");
    let busy = doorman.recordings_verifier.permits.acquire_many(TRIED_HERE as u32).await.unwrap();
    assert!(doorman.allows(&login("read", "gate")).await);
    for user in ["gate", "nobody"] {
        let asked = login("playback", user);
        let answer = tokio::time::timeout(Duration::from_millis(50), doorman.allows_here(&asked)).await;
        assert!(answer.is_err(), "{user} got a response without a password check");
    }
    drop(busy);
    assert!(doorman.allows_here(&login("playback", "gate")).await);
    assert!(!doorman.allows_here(&login("playback", "nobody")).await);
}

#[tokio::test]
async fn whoever_is_no_user_is_asked_for_at_the_login_server_as_mediamtx_asks() {
    let heard = Arc::<Mutex<Vec<Value>>>::default();
    let answer = async |State(heard): State<Arc<Mutex<Vec<Value>>>>, Json(question): Json<Value>| {
        let knows = question["password"] == "theirs";
        heard.lock().await.push(question);
        if knows { StatusCode::NO_CONTENT } else { StatusCode::UNAUTHORIZED }
    };
    let login = serve(Router::new().route("/mtx", post(answer)).with_state(Arc::clone(&heard))).await;
    let doorman = doorman(&format!("http = \"{login}/mtx\"\n"));
    let server = DoormanServer::start("127.0.0.1:0".parse().unwrap(), doorman).await.unwrap();
    let asked = json!({"ip": "10.0.0.1", "user": "anna", "password": "theirs", "token": "theirs", "action": "read", "path": "cam1",
                       "protocol": "rtsp", "id": null, "query": "a=b", "userAgent": "ffmpeg"});
    let ask = async |question: &Value| {
        let answer = reqwest::Client::new().post(format!("http://{}/", server.address())).json(question).send().await;
        answer.unwrap().status().as_u16()
    };
    assert_eq!(ask(&asked).await, 200);
    assert_eq!(heard.lock().await.as_slice(), std::slice::from_ref(&asked), "nothing is added or lost");
    assert_eq!(ask(&json!({"action": "read", "path": "cam1", "password": "other"})).await, 401);
    assert_eq!(ask(&json!({"action": "api", "user": "fleet", "password": FLEET, "ip": "127.0.0.1"})).await, 200);
    assert_eq!(
        ask(&json!({"action": "api", "password": "theirs", "ip": "127.0.0.1"})).await,
        401,
        "only the agent may use the API"
    );
    assert_eq!(heard.lock().await.len(), 2, "the fleet's internal credentials are never forwarded");
}

#[tokio::test]
async fn a_login_server_that_sends_strangers_to_its_page_lets_nobody_in() {
    let page = Router::new().route("/page", get(async || "please log in"));
    let login = serve(page.route("/mtx", post(async || axum::response::Redirect::to("/page")))).await;
    let doorman = doorman(&format!("http = \"{login}/mtx\"\n"));
    assert!(!doorman.allows(&question("publish", "cam1", "10.0.0.1", "", "")).await);
}

#[test]
fn no_proxy_of_the_environment_is_told_passwords() {
    let doorman = doorman("http = \"http://127.0.0.1:1/\"\n");
    let has_proxies = |client: &reqwest::Client| format!("{client:?}").contains("proxies");
    let direct = mtxfleet_sys::agent_login::direct().build().unwrap();
    assert!(has_proxies(&reqwest::Client::new()));
    assert!(!has_proxies(&doorman.client) && !has_proxies(&direct));
}

#[tokio::test]
async fn tokens_are_good_by_a_set_that_is_read_again_for_a_new_key() {
    let pair = |seed: u8| Ed25519KeyPair::from_seed_unchecked(&[seed; 32]).unwrap();
    let set = |seed: u8| {
        let x = URL_SAFE_NO_PAD.encode(pair(seed).public_key());
        json!({"keys": [{"kty": "OKP", "crv": "Ed25519", "kid": seed.to_string(), "x": x}]})
    };
    let token = |seed: u8| {
        let claims = json!({"mediamtx_permissions": [{"action": "read", "path": "cam1"}]});
        let parts = [json!({"alg": "EdDSA", "kid": seed.to_string()}), claims];
        let text = parts.map(|part| URL_SAFE_NO_PAD.encode(part.to_string())).join(".");
        format!("{text}.{}", URL_SAFE_NO_PAD.encode(pair(seed).sign(text.as_bytes())))
    };
    let published = Arc::new(Mutex::new(set(1)));
    let jwks = async |State(published): State<Arc<Mutex<Value>>>| Json(published.lock().await.clone());
    let url = serve(Router::new().route("/jwks", get(jwks)).with_state(Arc::clone(&published))).await;
    let doorman = doorman(&format!("jwks = \"{url}/jwks\"\n"));
    let allows = async |action: &str, path: &str, seed: u8| {
        doorman.allows(&question(action, path, "10.0.0.1", "anybody", &token(seed))).await
    };
    assert!(allows("read", "cam1", 1).await);
    assert!(!allows("read", "cam2", 1).await && !allows("publish", "cam1", 1).await);
    *published.lock().await = set(2);
    assert!(!allows("read", "cam1", 2).await, "unknown keys do not trigger a fetch every time");
    let pass = async |seconds| {
        tokio::time::pause();
        tokio::time::advance(Duration::from_secs(seconds)).await;
        tokio::time::resume();
    };
    pass(11).await;
    assert!(allows("read", "cam1", 2).await && !allows("read", "cam1", 1).await);

    // A key is removed, and the client that triggers the refresh disconnects before it completes.
    let mut answer = published.lock().await;
    *answer = set(3);
    pass(301).await;
    assert!(tokio::time::timeout(Duration::from_millis(10), allows("read", "cam1", 2)).await.is_err());
    drop(answer);
    pass(11).await;
    assert!(!allows("read", "cam1", 2).await);
}

#[tokio::test]
async fn two_answer_at_one_address_and_either_may_go() {
    let doorman = doorman("http = \"http://127.0.0.1:1/\"\n");
    let first = DoormanServer::start("127.0.0.1:0".parse().unwrap(), Arc::clone(&doorman)).await.unwrap();
    let address = first.address();
    let second = DoormanServer::start(address, doorman).await.unwrap();
    assert!(!first.has_company && second.has_company);
    let asked = json!({"action": "read", "user": "fleet", "password": FLEET});
    let ask = async || {
        let answer = reqwest::Client::new().post(format!("http://{address}/")).json(&asked).send().await;
        answer.is_ok_and(|answer| answer.status() == 200)
    };
    assert!(ask().await);
    first.leave().await;
    for _ in 0..20 {
        assert!(ask().await, "the other one answers");
    }
}

#[tokio::test]
async fn a_login_server_that_is_away_is_found_until_it_answers_or_nobody_asks_for_it() {
    let says = Arc::new(AtomicU16::new(502));
    let answer = async |State(says): State<Arc<AtomicU16>>| StatusCode::from_u16(says.load(Ordering::Relaxed)).unwrap();
    let login = serve(Router::new().route("/mtx", post(answer)).with_state(Arc::clone(&says))).await;
    let doorman = doorman(&format!("http = \"{login}/mtx\"\njwks = \"http://127.0.0.1:1/\"\n"));
    let finder = doorman.finder("a".parse().unwrap());
    let found = || finder().into_iter().map(|found| found.concerned.why).collect::<String>();
    // A token with an unknown key triggers a fetch of the key set.
    let token = "eyJhbGciOiJFZERTQSJ9.e30.AA";
    let ask = async || doorman.allows(&question("read", "cam1", "10.0.0.1", "anna", token)).await;
    assert_eq!(found(), "");
    assert!(!ask().await);
    let both = found();
    assert!(both.contains("access.http: ") && both.contains("502") && both.contains("access.jwks: "), "{both}");
    says.store(401, Ordering::Relaxed);
    assert!(!ask().await);
    assert!(found().starts_with("access.jwks: "), "{}", found());
    tokio::time::pause();
    tokio::time::advance(Duration::from_secs(301)).await;
    assert_eq!(found(), "");
}

#[tokio::test]
async fn cached_password_grants_no_other_path_action_or_address_and_ends_with_its_user() {
    let hash = password::hash("s3cret").unwrap();
    let doorman = doorman(&format!(
        "balancers = []\n[[access.user]]\nname = \"anna\"\npassword = \"{hash}\"\nnetworks = [\"10.1.0.0/16\"]\nwatch = [\"gate\"]\n"
    ));
    let allows = async |action, path, ip| doorman.allows(&question(action, path, ip, "anna", "s3cret")).await;
    assert!(allows("read", "gate", "10.1.0.1").await);
    assert!(!allows("read", "yard", "10.1.0.1").await);
    assert!(!allows("publish", "gate", "10.1.0.1").await);
    assert!(!allows("read", "gate", "10.2.0.1").await);

    let key = ClusterKey::new([1; 32]);
    let ticket = async |password: &str| {
        doorman.ticket(&key, &BasicCredentials { user: "anna".to_owned(), password: password.to_owned() }).await
    };
    assert_eq!(ticket("s3cret").await, Some(ticket::issue(&key, "anna", &hash)));
    assert_eq!(ticket("guess").await, Some(ticket::for_wrong_password("anna", &hash)));

    doorman.follow(Some(&Access::of_nobody()), Vec::new());
    assert!(!allows("read", "gate", "10.1.0.1").await);
    assert_eq!(ticket("s3cret").await, None);
}
