//! Checks that memory stays bounded when input exceeds the limits in `docs/ref/limits.md`.

use std::convert::Infallible;
use std::time::Duration;

use axum::Router;
use axum::body::Body;
use mediamtx_config::{Action, User};
use mtxfleet_auth::settings::JwtSettings;
use mtxfleet_auth::{AuthRequest, Authenticator};
use mtxfleet_config::{Access, ClusterKey, password};
use mtxfleet_daemon::adapter::inventory::watch_file;
use mtxfleet_mediamtx::Credentials;
use mtxfleet_node::inventory::InventoryUpdate;
use mtxfleet_resolver::{Resolver, ResolverLimits, ResolverSettings};
use mtxfleet_sys::tls::install_crypto;
use mtxfleet_test_support::memory::{alone, peak_memory};
use tokio::io::AsyncWriteExt as _;
use tokio::net::{TcpListener, TcpStream};

const TIMEOUT: Duration = Duration::from_secs(60);

fn auth_request(password: &str) -> AuthRequest {
    let [action, path, user, ip] = ["read", "cam1", "anna", "10.0.0.9"].map(str::to_owned);
    AuthRequest {
        action,
        path,
        user,
        ip,
        password: password.to_owned(),
        token: password.to_owned(),
        ..AuthRequest::default()
    }
}

#[test]
fn endless_jwks_response_is_aborted() {
    alone(module_path!(), "endless_jwks_response_is_aborted", async {
        install_crypto();
        let endless = || {
            Body::from_stream(futures::stream::repeat_with(|| {
                Ok::<_, Infallible>(vec![b' '; 64 << 10])
            }))
        };
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
        let jwks = format!("http://{}/", listener.local_addr().expect("bound"))
            .parse()
            .expect("a URL");
        let router = Router::new().fallback(move || std::future::ready(endless()));
        tokio::spawn(async move { axum::serve(listener, router).await });

        let tokens = Some(JwtSettings {
            jwks,
            issuer: None,
            audience: None,
            claim: "may".to_owned(),
        });
        let access = Access {
            users: Vec::new(),
            tokens,
            ..Access::allow_all()
        };
        let authenticator =
            std::sync::Arc::new(Authenticator::new(Some(&access), Vec::new()).expect("made"));
        let finder = authenticator.finder("a".parse().expect("valid"));

        let before = peak_memory();
        // A token with an unknown key triggers a fetch of the key set.
        let allows = tokio::time::timeout(
            TIMEOUT,
            authenticator.allows(&auth_request("eyJhbGciOiJFZERTQSJ9.e30.AA")),
        )
        .await;
        assert!(!allows.expect("in time"));

        let taken = peak_memory() - before;
        assert!(taken < 32 << 20, "{taken} bytes");
        let found: String = finder()
            .into_iter()
            .map(|found| found.subject.why)
            .collect();
        assert!(
            found.contains("access.jwks: more than 262144 bytes"),
            "{found}"
        );
    });
}

#[test]
fn concurrent_password_checks_use_bounded_memory() {
    alone(
        module_path!(),
        "concurrent_password_checks_use_bounded_memory",
        async {
            install_crypto();
            let users = vec![User::named(
                "anna",
                password::hash("s3cret").expect("hashed"),
                [Action::Read],
            )];
            let authenticator = Authenticator::new(
                Some(&Access {
                    users,
                    ..Access::allow_all()
                }),
                Vec::new(),
            )
            .expect("made");

            let guess = auth_request("guessed");
            let before = peak_memory();
            let tried = futures::future::join_all((0..100).map(|_| authenticator.allows(&guess)));
            let allowed = tokio::time::timeout(TIMEOUT, tried).await.expect("in time");
            assert!(allowed.iter().all(|allowed| !allowed));

            // Each Argon2 check uses 4 MiB.
            let taken = peak_memory() - before;
            assert!(taken < 100 << 20, "{taken} bytes");
        },
    );
}

#[test]
fn oversized_inventory_is_rejected_without_reading_it_all() {
    alone(
        module_path!(),
        "oversized_inventory_is_rejected_without_reading_it_all",
        async {
            let folder = tempfile::tempdir().expect("a directory");
            let path = folder.path().join("cameras.toml");
            // The file is sparse, so it uses no disk space.
            std::fs::File::create(&path)
                .and_then(|file| file.set_len(1 << 30))
                .expect("made");

            let mut news = watch_file(path, ClusterKey::new([1; 32]));
            let before = peak_memory();
            let update = tokio::time::timeout(TIMEOUT, news.recv())
                .await
                .expect("in time");
            let Some(InventoryUpdate::Unavailable(why)) = update else {
                panic!("{update:?}")
            };

            assert!(why.ends_with("is larger than 16 MiB"), "{why}");
            let taken = peak_memory() - before;
            assert!(taken < 200 << 20, "{taken} bytes");
        },
    );
}

#[test]
fn endless_resolver_requests_use_bounded_memory() {
    alone(
        module_path!(),
        "endless_resolver_requests_use_bounded_memory",
        async {
            let resolver = Resolver::start(ResolverSettings {
                listen: ([127, 0, 0, 1], 0).into(),
                node: "d1".parse().expect("valid"),
                own_rtsp: "127.10.0.9:8554".to_owned(),
                credentials: Credentials {
                    user: "fleet".to_owned(),
                    password: "secret".to_owned(),
                },
                limits: ResolverLimits::default(),
            });
            let resolver = resolver.await.expect("it listens");
            let piece = vec![b'x'; 1 << 20];
            let before = peak_memory();
            let mut clients = Vec::new();

            for _ in 0..100 {
                let mut client = TcpStream::connect(resolver.local_addr())
                    .await
                    .expect("connects");
                client
                    .write_all(b"DESCRIBE rtsp://127.0.0.1/cam1 RTSP/1.0\r\nX-Long: ")
                    .await
                    .expect("sent");

                // The resolver may close the connection before the write completes.
                let _ = tokio::time::timeout(TIMEOUT, client.write_all(&piece))
                    .await
                    .expect("in time");
                clients.push(client);
            }

            let taken = peak_memory() - before;
            assert!(taken < 16 << 20, "{taken} bytes");
        },
    );
}
