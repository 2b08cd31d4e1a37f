//! Tests of authentication, token rotation and the throttling of password guesses.

use axum::http::{HeaderMap, HeaderValue, header};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use mtxfleet_auth::Access;
use mtxfleet_auth::{AuthRequest, Authenticator};
use mtxfleet_config_reader::ClusterKey;

use super::*;

fn auth_header(credential: &str) -> HeaderMap {
    HeaderMap::from_iter([(
        header::AUTHORIZATION,
        HeaderValue::from_str(credential).expect("text"),
    )])
}

#[tokio::test(start_paused = true)]
async fn repeated_failures_from_one_address_are_throttled() {
    let hashed = mtxfleet_auth::password::hash("anna's").expect("hashed");
    let anna = format!(
        "[[access.user]]\nname = \"anna\"\npassword = \"{hashed}\"\nrecordings = [\"*\"]\n"
    );
    let auth = auth::Auth::new(Keys {
        authenticator: Some(authenticator(&anna)),
        ..keys()
    });
    let stream = StreamName::new("cam1").expect("name");
    let began = tokio::time::Instant::now();
    let ask = async |from: &str, password: &str| {
        let login = auth_header(&format!(
            "Basic {}",
            STANDARD.encode(format!("anna:{password}"))
        ));
        let allowed = auth
            .recordings(&login, "", Some(from.parse().expect("an address")), &stream)
            .await
            .is_ok();
        (allowed, began.elapsed().as_secs())
    };

    for _ in 0..4 {
        assert_eq!(ask("10.0.0.1", "guessed").await, (false, 0));
    }
    assert_eq!(
        ask("10.0.0.2", "anna's").await,
        (true, 0),
        "other addresses should not be throttled"
    );
    assert_eq!(ask("10.0.0.1", "guessed").await, (false, 2));
}

#[tokio::test(start_paused = true)]
async fn strict_mode_limits_workers_to_streams_their_credentials_may_read() {
    let hashed = mtxfleet_auth::password::hash("anna's").expect("hashed");
    let users = format!(
        "access.balancers = [\"10.0.0.3\"]\n[[access.user]]\nname = \"anna\"\npassword = \"{hashed}\"\nwatch = [\"cam1\"]\n\
         [[access.user]]\nnetworks = [\"10.9.0.0/16\"]\nwatch = [\"cam2\"]\n"
    );
    let lenient = Keys {
        authenticator: Some(authenticator(&users)),
        ..keys()
    };
    let auth = auth::Auth::new(Keys {
        strict: Some(vec!["10.0.0.3".parse().expect("valid")]),
        ..lenient.clone()
    });
    let allowed = async |stream: &str, from: &str, more: &[(&'static str, &str)]| {
        let mut headers = auth_header("Bearer worker");
        headers.extend(more.iter().map(|(name, value)| {
            (
                header::HeaderName::from_static(name),
                value.parse().expect("text"),
            )
        }));
        auth.recordings(
            &headers,
            "",
            from.parse().ok(),
            &StreamName::new(stream).expect("name"),
        )
        .await
        .is_ok()
    };

    let [right, wrong] =
        ["anna:anna's", "anna:guessed"].map(|login| format!("Basic {}", STANDARD.encode(login)));
    assert!(allowed("cam1", "10.0.0.1", &[("mtxfleet-login", &right)]).await);
    assert!(!allowed("cam2", "10.0.0.1", &[("mtxfleet-login", &right)]).await);
    assert!(
        !allowed("cam1", "10.0.0.1", &[("mtxfleet-login", &wrong)]).await
            && !allowed("cam1", "10.0.0.1", &[]).await
    );

    let elsewhere = [("x-forwarded-for", "10.9.0.1")];
    assert!(
        allowed("cam2", "10.9.0.1", &[]).await && allowed("cam2", "10.0.0.3", &elsewhere).await
    );
    assert!(
        !allowed("cam2", "10.0.0.1", &elsewhere).await,
        "X-Forwarded-For is trusted only from balancers"
    );

    auth.replace_tokens(lenient);
    assert!(
        allowed("cam2", "10.0.0.1", &[]).await,
        "without strict mode, the token alone is enough"
    );
}

#[test]
fn old_and_new_tokens_are_valid_during_rotation() {
    let auth = auth::Auth::new(Keys {
        operators: vec!["old".to_owned(), "new".to_owned()],
        ..keys()
    });
    let allowed = |token: &str| {
        auth.operator(&auth_header(&format!("Bearer {token}")))
            .is_ok()
    };
    assert!(allowed("old") && allowed("new"));

    auth.replace_tokens(Keys {
        operators: vec!["new".to_owned()],
        ..keys()
    });
    assert!(!allowed("old") && allowed("new"));
}

/// Follows the key rotation steps in `docs/operate/users.md`. They are applied node by node, so any
/// two nodes are at most one step apart.
#[tokio::test]
async fn agents_authenticate_each_other_during_key_rotation() {
    install_crypto();
    let [old, new] = [[0x0f; 32], [0x1e; 32]].map(ClusterKey::new);
    // Each step has an active key and, optionally, a second accepted key.
    let clusters = [(old, None), (old, Some(new)), (new, Some(old)), (new, None)];
    for steps in clusters.windows(2) {
        for (here, there) in [(&steps[0], &steps[1]), (&steps[1], &steps[0])] {
            let good = || std::iter::once(here.0).chain(here.1);
            let agents = good().map(|key| key.agent_token()).collect();
            let auth = auth::Auth::new(Keys {
                agents,
                ..Keys::default()
            });
            assert!(
                auth.worker(&auth_header(&format!("Bearer {}", there.0.agent_token())))
                    .is_ok()
            );

            let members = good().map(|key| key.fleet_credentials()).collect();
            let nobody_else = Access {
                users: Vec::new(),
                ..Access::allow_all()
            };
            let authenticator_under_test =
                Authenticator::new(Some(&nobody_else), members).expect("created");
            let Credentials { user, password } = there.0.fleet_credentials();
            let reads = AuthRequest {
                action: "read".to_owned(),
                user,
                password,
                ..AuthRequest::default()
            };

            assert!(authenticator_under_test.allows(&reads).await);
        }
    }
}
