//! Tests RTSPS and digest authentication. These tests need the real MediaMTX, because the mock
//! server supports neither.

use std::net::SocketAddr;
use std::path::Path;
use std::process::Command;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use mtxfleet_ai_client::{Credentials, Stream, StreamConfig, Tls, Trust};
use mtxfleet_tests::cluster::address::Loopback;
use mtxfleet_tests::cluster::programs;
use mtxfleet_tests::cluster::wait::{TIMEOUT, wait_for};
use mtxfleet_tests::server_binary::{self, ServerBinary};
use mtxfleet_tests::stamped::StampedCamera;
use mtxfleet_wire::{
    Candidate, EventKind, LegId, LegNotice, MoveCommand, MoveReason, NodeId, StreamName, WorkerId,
    WorkerReport,
};
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use tokio::net::TcpListener;

use crate::faults::{CAMERA, WORKER};
use crate::reader::Worker;
use crate::support::{Agent, Server, TOKEN, camera};

const KEY: &str = "-newkey ec -pkeyopt ec_paramgen_curve:prime256v1 -nodes";

fn openssl(folder: &Path, command: &str) -> Result<String> {
    let output = Command::new(programs::find("openssl")?)
        .args(command.split(' '))
        .current_dir(folder)
        .output()?;
    ensure!(
        output.status.success(),
        "openssl {command}: {}",
        String::from_utf8_lossy(&output.stderr)
    );
    Ok(String::from_utf8(output.stdout)?)
}

/// Creates a CA and a server certificate for `address` in `folder`. Returns the certificate's
/// fingerprint.
fn certificate(folder: &Path, address: SocketAddr) -> Result<String> {
    std::fs::write(
        folder.join("names"),
        format!("subjectAltName=IP:{}", address.ip()),
    )?;
    openssl(
        folder,
        &format!("req -x509 {KEY} -keyout ca.key -out ca.crt -days 2 -subj /CN=authority"),
    )?;
    openssl(
        folder,
        &format!("req {KEY} -keyout server.key -out server.csr -subj /CN=server"),
    )?;

    let sign =
        "x509 -req -in server.csr -CA ca.crt -CAkey ca.key -CAcreateserial -out server.crt -days 2";
    openssl(folder, &format!("{sign} -extfile names"))?;
    let printed = openssl(folder, "x509 -in server.crt -noout -fingerprint -sha256")?;
    Ok(printed
        .trim()
        .rsplit('=')
        .next()
        .context("no fingerprint")?
        .to_owned())
}

/// A camera at an ingestion server, and two servers that serve it over TLS with password
/// authentication.
struct Scene {
    addresses: Loopback,
    ingestion: Server,
    /// The RTSPS addresses of the two distribution servers.
    nodes: [SocketAddr; 2],
    fingerprint: String,
    logs: tempfile::TempDir,
    _servers: Vec<Server>,
    _camera: StampedCamera,
}

impl Scene {
    async fn start(binary: &ServerBinary) -> Result<Self> {
        let _ = rustls::crypto::ring::default_provider().install_default();
        let mut addresses = Loopback::next();
        let logs = tempfile::tempdir()?;
        let start = |name: &str, more: &str, addresses: &mut Loopback| {
            Server::start(binary, name, more, addresses, logs.path())
        };
        let ingestion = start("ingestion", "paths:\n  all_others:\n", &mut addresses)?;
        let nodes = [addresses.port()?, addresses.port()?];
        let fingerprint = certificate(logs.path(), nodes[0])?;
        let file = |name: &str| logs.path().join(name).display().to_string();
        let mut servers = Vec::new();
        for (name, rtsps) in ["a", "b"].into_iter().zip(nodes) {
            let more = format!(
                "rtspEncryption: optional\nrtspsAddress: {rtsps}\nrtspServerKey: {}\nrtspServerCert: {}\n\
                 rtspAuthMethods: [digest]\nauthInternalUsers:\n- user: any\n  permissions:\n  - action: api\n\
                 - user: ann\n  pass: se+cret\n  permissions:\n  - action: read\n\
                 paths:\n  \"~^(.+)$\":\n    source: rtsp://{}/$G1\n    sourceOnDemand: yes\n    rtspTransport: tcp\n",
                file("server.key"),
                file("server.crt"),
                ingestion.rtsp,
            );
            servers.push(start(name, &more, &mut addresses)?);
        }

        for server in servers.iter().chain([&ingestion]) {
            wait_for("a media server's API", TIMEOUT, async || {
                server.readers().await.map(drop)
            })
            .await?;
        }

        let camera = camera(ingestion.rtsp, CAMERA).await?;
        Ok(Self {
            addresses,
            ingestion,
            nodes,
            fingerprint,
            logs,
            _servers: servers,
            _camera: camera,
        })
    }

    fn config(&self, trust: Trust) -> StreamConfig {
        StreamConfig {
            credentials: Some(Credentials {
                user: "ann".into(),
                password: "se+cret".into(),
            }),
            trust,
            ..StreamConfig::new(CAMERA, WORKER, format!("rtsps://{}", self.nodes[0]), "lab")
        }
    }

    fn authority(&self) -> Trust {
        Trust::Authorities(self.logs.path().join("ca.crt"))
    }

    /// Builds the command that moves `leg` from `a` to `b`.
    fn order(&self, leg: LegId) -> Result<MoveCommand> {
        let b = Candidate {
            node: NodeId::new("b")?,
            rtsp: self.nodes[1].to_string(),
            warm: false,
        };
        let legs = vec![LegNotice {
            leg,
            worker: WorkerId::new(WORKER)?,
            stream: StreamName::new(CAMERA)?,
            candidates: vec![b],
            reason: MoveReason::NodeLeaves,
        }];

        Ok(MoveCommand {
            drain: "d1".parse()?,
            node: NodeId::new("a")?,
            legs,
        })
    }
}

#[tokio::test]
async fn documented_self_signed_certificate_is_trusted_for_agents() -> Result<()> {
    if let Err(error) = programs::find("openssl") {
        mtxfleet_tests::notes::skipped(
            "worker library: an agent behind HTTPS",
            &format!("{error:#}"),
        );
        return Ok(());
    }

    let _ = rustls::crypto::ring::default_provider().install_default();
    let mut addresses = Loopback::next();
    let folder = tempfile::tempdir()?;
    let agent = TcpListener::bind(addresses.port()?).await?;
    let dead_address = addresses.port()?;
    let address = agent.local_addr()?;
    let marks = "-addext basicConstraints=critical,CA:FALSE -addext subjectAltName=IP";
    let names = format!("-days 2 -subj /CN=agent {marks}:{}", address.ip());
    openssl(
        folder.path(),
        &format!("req -x509 {KEY} -keyout own.key -out own.crt {names}"),
    )?;

    let file = |name: &str| folder.path().join(name);
    let chain = vec![CertificateDer::from_pem_file(file("own.crt"))?];
    let server = rustls::ServerConfig::builder().with_no_client_auth();
    let server = server.with_single_cert(chain, PrivateKeyDer::from_pem_file(file("own.key"))?)?;
    let acceptor = tokio_rustls::TlsAcceptor::from(Arc::new(server));

    let config = StreamConfig {
        agents: vec![format!("https://{address}")],
        trust: Trust::Authorities(file("own.crt")),
        ..StreamConfig::new(CAMERA, WORKER, format!("rtsp://{dead_address}"), "lab")
    };
    let worker = tokio::spawn(Stream::open(config));
    let trusted = async {
        while acceptor.accept(agent.accept().await?.0).await.is_err() {}
        anyhow::Ok(())
    };
    tokio::time::timeout(TIMEOUT, trusted)
        .await
        .context("the agent is not trusted")??;
    worker.abort();
    Ok(())
}

#[tokio::test]
async fn tls_moves_lose_nothing_and_failures_are_clear() -> Result<()> {
    const WHAT: &str = "worker library: RTSPS and digest authentication";
    let binary = match (server_binary::find_real()?, programs::find("openssl")) {
        (Ok(binary), Ok(_)) => binary,
        (found, openssl) => {
            let reasons = [
                found.err().map(|all| all.join("; ")),
                openssl.err().map(|error| format!("{error:#}")),
            ];
            mtxfleet_tests::notes::skipped(
                WHAT,
                &reasons.into_iter().flatten().collect::<Vec<_>>().join("; "),
            );
            return Ok(());
        }
    };

    mtxfleet_tests::notes::ran(&format!("{WHAT}, on {}", binary.kind));
    let mut scene = Scene::start(&binary).await?;

    let mut agent = Agent::start(&mut scene.addresses).await?;
    let config = StreamConfig {
        agents: vec![agent.url.clone()],
        worker_token: Some(TOKEN.into()),
        open_timeout: TIMEOUT,
        ..scene.config(scene.authority())
    };
    let mut worker =
        Worker::start(config, &format!("rtsp://{}/{CAMERA}", scene.ingestion.rtsp)).await?;
    agent.wait_for_listeners(1).await?;
    worker.wait_for_frames(25).await?;

    let leg = worker.leg().context("it reads")?;
    agent.send("a", EventKind::DrainMove(scene.order(leg.clone())?));
    worker.leg_after(&leg).await?;
    let report = agent.report().await?;
    assert!(
        matches!(&report, WorkerReport::Moved { to: Some(node), .. } if node.as_str() == "b"),
        "{report:?}"
    );

    worker.wait_for_frames(worker.frames() + 25).await?;

    // If a node advertises a plain RTSP port, the stable URL is tried before the next node.
    let plain = TcpListener::bind((scene.nodes[0].ip(), 0)).await?;
    let candidate = |node: &str, rtsp: SocketAddr| -> Result<Candidate> {
        Ok(Candidate {
            node: NodeId::new(node)?,
            rtsp: rtsp.to_string(),
            warm: false,
        })
    };
    let leg = worker.leg().context("it reads")?;
    let mut order = scene.order(leg.clone())?;
    (order.drain, order.node) = ("d2".parse()?, NodeId::new("b")?);
    order.legs[0].candidates = vec![
        candidate("c", plain.local_addr()?)?,
        candidate("d", scene.nodes[0])?,
    ];
    agent.send("b", EventKind::DrainMove(order));
    drop(tokio::time::timeout(TIMEOUT, plain.accept()).await??);
    worker.leg_after(&leg).await?;

    let report = agent.report().await?;
    assert!(
        matches!(&report, WorkerReport::Moved { to: None, .. }),
        "{report:?}"
    );

    worker.wait_for_frames(worker.frames() + 25).await?;
    let outcome = worker.finish().await?;
    assert!(outcome.comparison.is_perfect(), "{:?}", outcome.comparison);

    let pinned = scene.config(Trust::Certificate(scene.fingerprint.clone()));
    Stream::open(pinned.clone()).await?.close().await;

    let file = scene.logs.path().join("trusted.crt");
    let host = scene.nodes[0].ip().to_string();
    let trusted = |certificate: &str| std::fs::copy(scene.logs.path().join(certificate), &file);
    trusted("server.crt")?;

    let tls = Tls::new(&Trust::Authorities(file.clone()), &host).map_err(anyhow::Error::msg)?;
    ensure!(
        tls.tunnel(&host, scene.nodes[0].port()).await.is_err(),
        "the certificate must not be trusted without its CA"
    );

    trusted("ca.crt")?;
    tls.tunnel(&host, scene.nodes[0].port())
        .await
        .context("the updated CA file is used without a restart")?;

    // MediaMTX waits several seconds before it rejects a password.
    let refusal = async |config: StreamConfig| -> Result<String> {
        let config = StreamConfig {
            open_timeout: Duration::from_secs(20),
            ..config
        };
        Ok(Stream::open(config)
            .await
            .err()
            .context("it opened")?
            .to_string())
    };

    let other = scene
        .fingerprint
        .replace(|digit: char| digit.is_ascii_hexdigit(), "0");
    let wrong = Some(Credentials {
        user: "ann".into(),
        password: "wrong".into(),
    });
    let anonymous = StreamConfig {
        credentials: None,
        ..pinned.clone()
    };
    let plain_port = StreamConfig {
        url: format!("rtsps://{}", scene.ingestion.rtsp),
        ..pinned.clone()
    };
    let (untrusted, other, wrong, anonymous, plain_port) = tokio::try_join!(
        refusal(scene.config(Trust::Machine)),
        refusal(scene.config(Trust::Certificate(other))),
        refusal(StreamConfig {
            credentials: wrong,
            ..pinned.clone()
        }),
        refusal(anonymous),
        refusal(plain_port),
    )?;

    assert!(
        untrusted.contains("certificate") && untrusted.contains("UnknownIssuer"),
        "{untrusted}"
    );
    assert!(
        other.contains("does not match the pinned fingerprint"),
        "{other}"
    );
    assert!(wrong.contains("rejected the user and password"), "{wrong}");
    assert!(
        anonymous.contains("requires a user and password"),
        "{anonymous}"
    );
    assert!(
        plain_port.contains("did not respond to the TLS handshake"),
        "{plain_port}"
    );

    Ok(())
}
