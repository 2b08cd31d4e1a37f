//! Probes whether an owner has a stream right now. Gossip takes up to a second, and a camera can
//! restart faster than that. A wrong redirect is costly, because MediaMTX then waits 5 s before it
//! retries (v1.20.1).

use std::io;
use std::sync::LazyLock;
use std::time::Duration;

use mtxfleet_config_reader::Credentials;
use mtxfleet_mediamtx::checks::speaks_tls;
use mtxfleet_mediamtx::rtsp::{Connection, RequestError};
use mtxfleet_node::effect::StreamOwner;
use mtxfleet_reader::{Tls, Trust};
use mtxfleet_wire::{NodeId, StreamName};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tokio::time::timeout;

use super::pinned::PinnedServer;

/// The timeout for one probe. A short timeout is enough, because a server that lacks the stream
/// responds immediately.
const PROBE_TIMEOUT: Duration = Duration::from_secs(1);

/// The errors that a client sees when the server dies. An untrusted certificate causes a different
/// error, so it is not mistaken for a dead server.
const DISCONNECT_ERRORS: [io::ErrorKind; 3] = [
    io::ErrorKind::UnexpectedEof,
    io::ErrorKind::ConnectionReset,
    io::ErrorKind::BrokenPipe,
];

/// Verifies certificates against the system's authorities, as MediaMTX does, so that credentials go
/// only to servers that MediaMTX would trust. `None` if the machine has no certificate authorities.
static TRUSTED: LazyLock<Option<Tls>> =
    LazyLock::new(|| Tls::new(&Trust::Machine, "localhost").ok());

/// Whether an owner has a stream, and how to connect to it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Presence {
    Lacks,
    /// The owner has the stream. This is also assumed if the owner responded too slowly or rejected
    /// the credentials.
    Has,
    /// The owner has the stream, or is assumed to, and accepts only TLS connections.
    HasThroughTls,
}

/// The DESCRIBE request of a probe.
struct Describe {
    url: String,
    headers: String,
}

pub(super) async fn probe(
    owner: &StreamOwner,
    stream: &StreamName,
    node: &NodeId,
    credentials: &Credentials,
) -> Presence {
    let describe = Describe {
        url: format!("rtsp://{}/{stream}?pull={node}", owner.rtsp),
        headers: format!(
            "Accept: application/sdp\r\nAuthorization: {}\r\n",
            credentials.basic()
        ),
    };
    let pinned = PinnedServer::from_owner(owner);
    let rtsp = pinned
        .as_ref()
        .map_or(&owner.rtsp, |pinned| &pinned.address);

    // Treat an unreachable owner as lacking the stream, because the local MediaMTX would be unable
    // to connect to it too.
    let Ok(Ok(server)) = timeout(PROBE_TIMEOUT, TcpStream::connect(rtsp)).await else {
        return Presence::Lacks;
    };
    if let Some(pinned) = &pinned {
        return probe_over_tls(server, rtsp, &describe, pinned.tls().ok().as_ref()).await;
    }
    if owner.tls {
        return probe_over_tls(server, rtsp, &describe, TRUSTED.as_ref()).await;
    }

    match timeout(PROBE_TIMEOUT, responds_not_found(server, rtsp, &describe)).await {
        Ok(Ok(true)) => Presence::Lacks,
        // Test for TLS directly, because agents of older releases do not report that their MediaMTX
        // requires TLS.
        Ok(Err(_)) if speaks_tls(rtsp).await => Presence::HasThroughTls,
        // The server died after the kernel had accepted the connection.
        Ok(Err(_)) => Presence::Lacks,
        Ok(Ok(false)) | Err(_) => Presence::Has,
    }
}

async fn probe_over_tls(
    server: TcpStream,
    rtsp: &str,
    describe: &Describe,
    trusted: Option<&Tls>,
) -> Presence {
    let host = rtsp.rsplit_once(':').map_or(rtsp, |(host, _)| host);
    let Some(tls) = trusted.and_then(|tls| tls.for_host(host).ok()) else {
        return Presence::HasThroughTls;
    };

    let asked = async { responds_not_found(tls.wrap(server).await?, rtsp, describe).await };
    match timeout(PROBE_TIMEOUT, asked).await {
        Ok(Ok(true)) => Presence::Lacks,
        Ok(Err(RequestError::Broken(error))) if DISCONNECT_ERRORS.contains(&error.kind()) => {
            Presence::Lacks
        }
        _ => Presence::HasThroughTls,
    }
}

async fn responds_not_found(
    server: impl AsyncRead + AsyncWrite + Unpin,
    rtsp: &str,
    describe: &Describe,
) -> Result<bool, RequestError> {
    let mut server = Connection::new(server);
    // Send OPTIONS first, so that a TLS-only server disconnects before the password is sent in
    // plain text.
    server
        .request("OPTIONS", &format!("rtsp://{rtsp}/"), "")
        .await?;

    let answer = server
        .request("DESCRIBE", &describe.url, &describe.headers)
        .await?;

    // MediaMTX returns 400 instead of 404 if no configured path matches the name. That happens if
    // the owner has a hand-written file without `all_others`, and the camera's path is temporarily
    // removed for a camera probe. A generated file redirects in that case.
    Ok(matches!(answer.status, 404 | 400 | 302))
}

#[cfg(test)]
mod tests {
    use mtxfleet_test_support::real_server::{RealServer, wait_for};

    use super::*;

    #[tokio::test]
    async fn owner_without_a_matching_path_lacks_the_stream() {
        let what = "an owner with a file that names its paths";
        let Some(server) = RealServer::start(what, "paths:\n  own:\n").await else {
            return;
        };

        let rtsp = server.rtsp.to_string();
        let describe = Describe {
            url: format!("rtsp://{rtsp}/cam1"),
            headers: String::new(),
        };
        let lacks = async || match TcpStream::connect(&rtsp).await {
            Ok(server) => responds_not_found(server, &rtsp, &describe)
                .await
                .is_ok_and(|lacks| lacks),
            Err(_) => false,
        };
        wait_for("an answer", lacks).await;
    }

    #[tokio::test]
    async fn tls_only_owner_is_probed_only_if_its_certificate_is_trusted() {
        let Some((_server, at)) = RealServer::with_tls("probing an owner over TLS").await else {
            return;
        };
        let rtsp = at.to_string();
        let describe = Describe {
            url: format!("rtsp://{rtsp}/cam1"),
            headers: String::new(),
        };
        let trusting = Tls::of_this_machine().expect("create a TLS client");
        let ask = async |trust: &Tls| {
            let server = TcpStream::connect(&rtsp)
                .await
                .expect("connect to the server");
            probe_over_tls(server, &rtsp, &describe, Some(trust)).await
        };
        let lacks = async || ask(&trusting).await == Presence::Lacks;

        // Retry, because a response may miss the timeout on a busy machine.
        wait_for("an answer", lacks).await;
        let other = Tls::new(&Trust::Certificate("00".repeat(32)), "localhost").expect("valid");
        assert_eq!(ask(&other).await, Presence::HasThroughTls);
    }
}
