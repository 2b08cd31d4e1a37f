//! Checks that memory stays bounded when input exceeds the limits in `docs/ref/limits.md`.

use std::convert::Infallible;
use std::time::Duration;

use axum::Router;
use axum::body::Body;
use mediamtx_config::{Action, User};
use mtxfleet_auth::settings::Tokens;
use mtxfleet_test_support::memory::{alone, most_memory};
use tokio::io::AsyncWriteExt as _;
use tokio::net::{TcpListener, TcpStream};

use crate::config::{Access, ClusterKey, password};
use crate::edge::access::{Doorman, Question};
use crate::edge::inventory::watch_file;
use crate::edge::mediamtx::Credentials;
use crate::edge::resolver::{Resolver, ResolverLimits, ResolverSettings};
use crate::edge::tls::install_crypto;
use crate::node::cameras::InventoryNews;

const LIMIT: Duration = Duration::from_secs(60);

fn question(password: &str) -> Question {
    let [action, path, user, ip] = ["read", "cam1", "anna", "10.0.0.9"].map(str::to_owned);
    Question {
        action,
        path,
        user,
        ip,
        password: password.to_owned(),
        token: password.to_owned(),
        ..Question::default()
    }
}

#[test]
fn keys_without_an_end_are_given_up() {
    alone(module_path!(), "endless_jwks_response_is_aborted", async {
        install_crypto();
        let endless = || Body::from_stream(futures::stream::repeat_with(|| Ok::<_, Infallible>(vec![b' '; 64 << 10])));
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
        let jwks = format!("http://{}/", listener.local_addr().expect("bound")).parse().expect("a URL");
        let router = Router::new().fallback(move || std::future::ready(endless()));
        tokio::spawn(async move { axum::serve(listener, router).await });
        let tokens = Some(Tokens { jwks, issuer: None, audience: None, claim: "may".to_owned() });
        let access = Access { users: Vec::new(), tokens, ..Access::of_everybody() };
        let doorman = std::sync::Arc::new(Doorman::new(Some(&access), Vec::new()).expect("made"));
        let finder = doorman.finder("a".parse().expect("valid"));

        let before = most_memory();
        // A token with an unknown key triggers a fetch of the key set.
        let allows = tokio::time::timeout(LIMIT, doorman.allows(&question("eyJhbGciOiJFZERTQSJ9.e30.AA"))).await;
        assert!(!allows.expect("in time"));
        let taken = most_memory() - before;
        assert!(taken < 32 << 20, "{taken} bytes");
        let found: String = finder().into_iter().map(|found| found.concerned.why).collect();
        assert!(found.contains("access.jwks: more than 262144 bytes"), "{found}");
    });
}

#[test]
fn many_passwords_at_a_time_take_the_memory_of_a_few() {
    alone(module_path!(), "concurrent_password_checks_use_bounded_memory", async {
        install_crypto();
        let users = vec![User::named("anna", password::hash("s3cret").expect("hashed"), [Action::Read])];
        let doorman = Doorman::new(Some(&Access { users, ..Access::of_everybody() }), Vec::new()).expect("made");
        let (guess, before) = (question("guessed"), most_memory());
        let tried = futures::future::join_all((0..100).map(|_| doorman.allows(&guess)));
        let allowed = tokio::time::timeout(LIMIT, tried).await.expect("in time");
        assert!(allowed.iter().all(|allowed| !allowed));
        // Each Argon2 check uses 4 MiB.
        let taken = most_memory() - before;
        assert!(taken < 100 << 20, "{taken} bytes");
    });
}

#[test]
fn a_file_that_is_too_long_for_an_inventory_is_refused_and_not_read() {
    alone(module_path!(), "oversized_inventory_is_rejected_without_reading_it_all", async {
        let folder = tempfile::tempdir().expect("a directory");
        let path = folder.path().join("cameras.toml");
        // The file is sparse, so it uses no disk space.
        std::fs::File::create(&path).and_then(|file| file.set_len(1 << 30)).expect("made");
        let (mut news, before) = (watch_file(path, ClusterKey::new([1; 32])), most_memory());
        let told = tokio::time::timeout(LIMIT, news.recv()).await.expect("in time");
        let Some(InventoryNews::Unavailable(why)) = told else { panic!("{told:?}") };
        assert!(why.ends_with("is larger than 16 MiB"), "{why}");
        let taken = most_memory() - before;
        assert!(taken < 200 << 20, "{taken} bytes");
    });
}

#[test]
fn questions_without_an_end_take_the_resolver_no_memory() {
    alone(module_path!(), "endless_resolver_requests_use_bounded_memory", async {
        let resolver = Resolver::start(ResolverSettings {
            listen: ([127, 0, 0, 1], 0).into(),
            node: "d1".parse().expect("valid"),
            own_rtsp: "127.10.0.9:8554".to_owned(),
            login: Credentials { user: "fleet".to_owned(), password: "secret".to_owned() },
            limits: ResolverLimits::default(),
        });
        let (resolver, piece) = (resolver.await.expect("it listens"), vec![b'x'; 1 << 20]);
        let before = most_memory();
        let mut clients = Vec::new();
        for _ in 0..100 {
            let mut client = TcpStream::connect(resolver.local_addr()).await.expect("connects");
            client.write_all(b"DESCRIBE rtsp://127.0.0.1/cam1 RTSP/1.0\r\nX-Long: ").await.expect("sent");
            // The resolver may close the connection before the write completes.
            let _ = tokio::time::timeout(LIMIT, client.write_all(&piece)).await.expect("in time");
            clients.push(client);
        }
        let taken = most_memory() - before;
        assert!(taken < 16 << 20, "{taken} bytes");
    });
}
