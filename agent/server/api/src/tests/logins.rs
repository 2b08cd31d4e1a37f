//! Tests of authentication, token rotation and the throttling of password guesses.

use axum::http::{HeaderMap, HeaderValue, header};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use mtxfleet_auth::Access;
use mtxfleet_auth::{Doorman, Question};
use mtxfleet_config_reader::ClusterKey;

use super::*;

fn shows(credential: &str) -> HeaderMap {
    HeaderMap::from_iter([(header::AUTHORIZATION, HeaderValue::from_str(credential).expect("text"))])
}

#[tokio::test(start_paused = true)]
async fn from_one_address_a_few_wrong_logins_are_tried_and_the_next_waits() {
    let hashed = mtxfleet_auth::password::hash("anna's").expect("hashed");
    let anna = format!("[[access.user]]\nname = \"anna\"\npassword = \"{hashed}\"\nrecordings = [\"*\"]\n");
    let auth = auth::Auth::new(Keys { doorman: Some(doorman(&anna)), ..keys() });
    let stream = StreamName::new("cam1").expect("name");
    let began = tokio::time::Instant::now();
    let ask = async |from: &str, password: &str| {
        let login = shows(&format!("Basic {}", STANDARD.encode(format!("anna:{password}"))));
        let opens = auth.recordings(&login, Some(from.parse().expect("an address")), &stream).await.is_ok();
        (opens, began.elapsed().as_secs())
    };
    for _ in 0..4 {
        assert_eq!(ask("10.0.0.1", "guessed").await, (false, 0));
    }
    assert_eq!(ask("10.0.0.2", "anna's").await, (true, 0), "other addresses should not be throttled");
    assert_eq!(ask("10.0.0.1", "guessed").await, (false, 2));
}

#[tokio::test(start_paused = true)]
async fn in_a_strict_fleet_a_workers_token_opens_what_its_login_may_watch() {
    let hashed = mtxfleet_auth::password::hash("anna's").expect("hashed");
    let users = format!(
        "access.balancers = [\"10.0.0.3\"]\n[[access.user]]\nname = \"anna\"\npassword = \"{hashed}\"\nwatch = [\"cam1\"]\n\
         [[access.user]]\nnetworks = [\"10.9.0.0/16\"]\nwatch = [\"cam2\"]\n"
    );
    let lenient = Keys { doorman: Some(doorman(&users)), ..keys() };
    let auth = auth::Auth::new(Keys { strict: Some(vec!["10.0.0.3".parse().expect("valid")]), ..lenient.clone() });
    let opens = async |stream: &str, from: &str, more: &[(&'static str, &str)]| {
        let mut headers = shows("Bearer worker");
        headers.extend(
            more.iter().map(|(name, value)| (header::HeaderName::from_static(name), value.parse().expect("text"))),
        );
        auth.recordings(&headers, from.parse().ok(), &StreamName::new(stream).expect("name")).await.is_ok()
    };
    let [right, wrong] = ["anna:anna's", "anna:guessed"].map(|login| format!("Basic {}", STANDARD.encode(login)));
    assert!(opens("cam1", "10.0.0.1", &[("mtxfleet-login", &right)]).await);
    assert!(!opens("cam2", "10.0.0.1", &[("mtxfleet-login", &right)]).await);
    assert!(!opens("cam1", "10.0.0.1", &[("mtxfleet-login", &wrong)]).await && !opens("cam1", "10.0.0.1", &[]).await);
    let elsewhere = [("x-forwarded-for", "10.9.0.1")];
    assert!(opens("cam2", "10.9.0.1", &[]).await && opens("cam2", "10.0.0.3", &elsewhere).await);
    assert!(!opens("cam2", "10.0.0.1", &elsewhere).await, "X-Forwarded-For is trusted only from balancers");
    auth.replace_tokens(lenient);
    assert!(opens("cam2", "10.0.0.1", &[]).await, "without strict mode, the token alone is enough");
}

#[test]
fn two_tokens_are_good_at_once_until_the_old_one_is_taken_away() {
    let auth = auth::Auth::new(Keys { operators: vec!["old".to_owned(), "new".to_owned()], ..keys() });
    let opens = |token: &str| auth.operator(&shows(&format!("Bearer {token}"))).is_ok();
    assert!(opens("old") && opens("new"));
    auth.replace_tokens(Keys { operators: vec!["new".to_owned()], ..keys() });
    assert!(!opens("old") && opens("new"));
}

/// Follows the key rotation steps in `docs/security.md`. They are applied node by node, so any two nodes are at most
/// one step apart.
#[tokio::test]
async fn agents_know_each_other_at_each_step_of_replacing_the_cluster_key() {
    install_crypto();
    let [old, new] = [[0x0f; 32], [0x1e; 32]].map(ClusterKey::new);
    // Each step has an active key and, optionally, a second accepted key.
    let clusters = [(old, None), (old, Some(new)), (new, Some(old)), (new, None)];
    for steps in clusters.windows(2) {
        for (here, there) in [(&steps[0], &steps[1]), (&steps[1], &steps[0])] {
            let good = || std::iter::once(here.0).chain(here.1);
            let agents = good().map(|key| key.agent_token()).collect();
            let auth = auth::Auth::new(Keys { agents, ..Keys::default() });
            assert!(auth.worker(&shows(&format!("Bearer {}", there.0.agent_token()))).is_ok());

            let members = good().map(|key| key.fleet_credentials()).collect();
            let nobody_else = Access { users: Vec::new(), ..Access::of_everybody() };
            let doorman = Doorman::new(Some(&nobody_else), members).expect("created");
            let Credentials { user, password } = there.0.fleet_credentials();
            let reads = Question { action: "read".to_owned(), user, password, ..Question::default() };
            assert!(doorman.allows(&reads).await);
        }
    }
}
