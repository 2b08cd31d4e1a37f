//! Diagnoses a pulled camera that sends no data, because MediaMTX's API does not report the reason.
//! The probe makes the same requests as MediaMTX, but stops before PLAY.
//!
//! **The probe must never run while MediaMTX is also connecting**, because some cameras accept only
//! one connection. [`mtxfleet_node::cameras`] therefore removes the camera's path from MediaMTX
//! before the probe starts. The probe connects once and tries the credentials once.

mod challenge;
mod conversation;

use std::io;
use std::time::Duration;

use mtxfleet_node::inventory::Camera;
use mtxfleet_rtsp::tls::{Tls, Trust};
use mtxfleet_wire::CameraFault;
use tokio::net::TcpStream;
use tokio::time::timeout;

pub(crate) use self::conversation::track_of_response;
use self::conversation::{Conversation, Transport};
use crate::version::Version;

/// The timeout for a camera's response. It is the same as MediaMTX's default `readTimeout`
/// (v1.20.1).
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(10);
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

/// Probes the camera as the given version of MediaMTX would connect to it.
///
/// # Errors
/// Returns the reason why MediaMTX would receive no data from the camera.
pub async fn probe(camera: &Camera, mediamtx: Option<Version>) -> Result<(), CameraFault> {
    let url = camera.url();
    let host = url.host_str().unwrap_or_default();
    if !matches!(url.scheme(), "rtsp" | "rtsps") {
        // For other protocols, only the TCP port can be checked.
        let port = url
            .port_or_known_default()
            .filter(|_| !matches!(url.scheme(), "srt" | "moqt"));
        return match port {
            Some(port) => connect(host.trim_matches(['[', ']']), port).await.map(drop),
            None => Ok(()),
        };
    }

    let is_tls = url.scheme() == "rtsps";
    let port = url.port().unwrap_or(if is_tls { 322 } else { 554 });
    let stream = connect(host.trim_matches(['[', ']']), port).await?;
    let transport = if camera.uses_udp() {
        Transport::Udp
    } else {
        Transport::Tcp
    };
    // A build without a version is probably a recent one.
    let knows_qop = mediamtx.is_none_or(Version::knows_qop);
    let talk = async {
        if is_tls {
            let trust = camera
                .fingerprint()
                .map_or(Trust::Machine, |print| Trust::Certificate(print.to_owned()));
            let tls = Tls::new(&trust, host).map_err(|_| CameraFault::Certificate)?;
            let stream = tls
                .wrap(stream)
                .await
                .map_err(|error| handshake_fault(&error))?;
            let conversation = Conversation::new(stream, url, camera.credentials(), knows_qop);
            match conversation.try_stream(transport).await {
                // With TLS, UDP needs SRTP, which MediaMTX offers but this probe does not.
                Err(CameraFault::NoUdp) => Ok(()),
                answer => answer,
            }
        } else {
            Conversation::new(stream, url, camera.credentials(), knows_qop)
                .try_stream(transport)
                .await
        }
    };

    timeout(RESPONSE_TIMEOUT, talk)
        .await
        .unwrap_or(Err(CameraFault::NoAnswer))
}

async fn connect(host: &str, port: u16) -> Result<TcpStream, CameraFault> {
    let connected = async {
        let found = tokio::net::lookup_host((host, port))
            .await
            .map_err(|_| CameraFault::UnknownHost)?;
        let addresses: Vec<_> = found.collect();
        TcpStream::connect(&addresses[..])
            .await
            .map_err(|error| match error.kind() {
                io::ErrorKind::ConnectionRefused => CameraFault::Refused,
                _ => CameraFault::Unreachable,
            })
    };

    timeout(CONNECT_TIMEOUT, connected)
        .await
        .unwrap_or(Err(CameraFault::Unreachable))
}

fn handshake_fault(error: &io::Error) -> CameraFault {
    let cause = error
        .get_ref()
        .and_then(|cause| cause.downcast_ref::<rustls::Error>());
    match cause {
        Some(rustls::Error::InvalidCertificate(_) | rustls::Error::General(_)) => {
            CameraFault::Certificate
        }
        _ => CameraFault::NotRtsp,
    }
}

#[cfg(test)]
mod tests;
