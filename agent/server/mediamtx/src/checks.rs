//! Health checks of RTSP ports and agents, for this node and a few peers. This module also runs the
//! command that restarts MediaMTX.

use std::time::Duration;

use mtxfleet_node::effect::{CheckList, PeerToCheck};
use mtxfleet_node::event::Checked;
use mtxfleet_rtsp::tls::{Tls, Trust};
use mtxfleet_wire::NodeId;
use tokio::net::TcpStream;

use crate::rtsp::Connection;

/// The timeout for one check. A server that takes longer is of no use to clients.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(2);
/// The timeout for the command that restarts MediaMTX.
const RESTART_TIMEOUT: Duration = Duration::from_secs(25);

/// Runs all checks concurrently. This takes at most 6 s.
pub async fn check(list: CheckList, client: &reqwest::Client) -> Checked {
    let own = async {
        match &list.own {
            Some(address) => Some(rtsp_responds(address).await),
            None => None,
        }
    };
    let peer = async |peer: &PeerToCheck| {
        let answers = rtsp_responds(&peer.rtsp).await;
        (answers || agent_responds(client, &peer.http).await).then(|| (peer.node.clone(), answers))
    };
    let silent = async |(node, rtsp): &(NodeId, String)| (node.clone(), rtsp_responds(rtsp).await);
    let peers = futures::future::join_all(list.peers.iter().map(peer));
    let (own, peers, silent) = tokio::join!(
        own,
        peers,
        futures::future::join_all(list.silent.iter().map(silent))
    );

    Checked {
        own,
        peers: peers.into_iter().flatten().collect(),
        silent,
    }
}

/// Whether the RTSP server responds to `OPTIONS` with any status (RFC 2326, section 10.1), or
/// accepts only TLS.
pub async fn rtsp_responds(address: &str) -> bool {
    plain_rtsp_responds(address).await || speaks_tls(address).await
}

/// Whether the server presents any TLS certificate. The handshake is expected to fail verification,
/// and no secrets are sent.
pub async fn speaks_tls(address: &str) -> bool {
    let Some((host, _)) = address.rsplit_once(':') else {
        return false;
    };
    let unmatchable = Trust::Certificate("00".repeat(32));
    let ask = async {
        let tls = Tls::new(&unmatchable, host).ok()?;
        let refused = tls
            .wrap(TcpStream::connect(address).await.ok()?)
            .await
            .err()?;
        refused.get_ref()?.downcast_ref::<rustls::Error>().cloned()
    };

    let refused = tokio::time::timeout(RESPONSE_TIMEOUT, ask)
        .await
        .ok()
        .flatten();
    matches!(
        refused,
        Some(rustls::Error::General(_) | rustls::Error::InvalidCertificate(_))
    )
}

async fn plain_rtsp_responds(address: &str) -> bool {
    let ask = async {
        let mut server = Connection::new(TcpStream::connect(address).await?);
        server
            .request("OPTIONS", &format!("rtsp://{address}/"), "")
            .await
    };
    matches!(tokio::time::timeout(RESPONSE_TIMEOUT, ask).await, Ok(Ok(_)))
}

async fn agent_responds(client: &reqwest::Client, http: &str) -> bool {
    let url = format!("{}/livez", http.trim_end_matches('/'));
    client
        .get(url)
        .timeout(RESPONSE_TIMEOUT)
        .send()
        .await
        .is_ok_and(|answer| answer.status().is_success())
}

/// Restarts an unhealthy MediaMTX.
pub async fn restart_server(command: Vec<String>) {
    tracing::warn!(
        command = command.join(" "),
        "MediaMTX is unhealthy, restarting it"
    );
    run_restart_command(&command).await;
}

/// Runs `mediamtx.restart_command` with a timeout and logs the result.
pub async fn run_restart_command(command: &[String]) {
    let Some((program, arguments)) = command.split_first() else {
        return;
    };

    let mut run = tokio::process::Command::new(program);
    run.args(arguments)
        .stdin(std::process::Stdio::null())
        .kill_on_drop(true);

    match tokio::time::timeout(RESTART_TIMEOUT, run.output()).await {
        Ok(Ok(done)) if done.status.success() => {
            tracing::info!("mediamtx.restart_command succeeded")
        }
        Ok(Ok(done)) => {
            let stderr = String::from_utf8_lossy(&done.stderr);
            let stderr: String = stderr.trim().chars().take(300).collect();
            tracing::error!(status = %done.status, stderr, "mediamtx.restart_command failed, run it manually to see why");
        }
        Ok(Err(error)) => {
            tracing::error!(%error, "cannot run mediamtx.restart_command, check the setting")
        }
        Err(_) => {
            tracing::error!("mediamtx.restart_command did not finish within 25 s and was killed")
        }
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
    use tokio::net::TcpListener;

    use super::*;

    /// Starts a server that sends `response` for any request, and returns its address.
    async fn serve_fixed(response: &'static str) -> String {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap().to_string();
        tokio::spawn(async move {
            while let Ok((mut stream, _)) = listener.accept().await {
                let mut asked = [0; 512];
                let _ = stream.read(&mut asked).await;
                let _ = stream.write_all(response.as_bytes()).await;
            }
        });
        address
    }

    #[tokio::test]
    async fn only_an_rtsp_server_passes_the_check() {
        assert!(rtsp_responds(&serve_fixed("RTSP/1.0 401 Unauthorized\r\n\r\n").await).await);
        assert!(!rtsp_responds(&serve_fixed("HTTP/1.1 200 OK\r\n\r\n").await).await);
        assert!(!rtsp_responds(&serve_fixed("").await).await);
        assert!(!rtsp_responds("127.0.0.1:1").await);
        assert!(!rtsp_responds("no such address").await);
    }

    /// Tests against MediaMTX with `rtspEncryption: strict`.
    #[tokio::test]
    async fn tls_only_server_passes_the_check() {
        use mtxfleet_test_support::real_server::RealServer;
        let Some((server, address)) = RealServer::with_tls("a server that speaks TLS only").await
        else {
            return;
        };
        assert!(
            !plain_rtsp_responds(&address.to_string()).await
                && rtsp_responds(&address.to_string()).await
        );
        assert!(!speaks_tls(&server.rtsp.to_string()).await);
    }

    #[tokio::test]
    async fn broken_server_is_distinguished_from_an_unreachable_node() {
        mtxfleet_sys::tls::install_crypto();
        let client = reqwest::Client::new();
        let agent = format!(
            "http://{}",
            serve_fixed("HTTP/1.1 200 OK\r\ncontent-length: 0\r\n\r\n").await
        );
        let server = serve_fixed("RTSP/1.0 200 OK\r\n\r\n").await;
        let nothing = "127.0.0.1:1".to_owned();
        let peer = |name: &str, rtsp: &String, http: &str| PeerToCheck {
            node: NodeId::new(name).unwrap(),
            rtsp: rtsp.clone(),
            http: http.to_owned(),
        };
        let peers = vec![
            peer("well", &server, &agent),
            peer("broken", &nothing, &agent),
            peer("cut-off", &nothing, "http://127.0.0.1:1"),
        ];
        let silent = vec![
            (NodeId::new("alone").unwrap(), server.clone()),
            (NodeId::new("dead").unwrap(), nothing),
        ];
        let seen = check(
            CheckList {
                own: Some(server),
                peers,
                silent,
            },
            &client,
        )
        .await;

        assert_eq!(seen.own, Some(true));
        let silent: Vec<bool> = seen.silent.iter().map(|(_, answers)| *answers).collect();
        let seen: Vec<(&str, bool)> = seen
            .peers
            .iter()
            .map(|(node, answers)| (node.as_str(), *answers))
            .collect();
        assert_eq!(seen, [("well", true), ("broken", false)]);
        assert_eq!(silent, [true, false]);
    }

    #[tokio::test]
    async fn restart_command_runs_and_failures_are_tolerated() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("ran");
        restart_server(vec!["touch".into(), file.display().to_string()]).await;
        assert!(file.exists());
        restart_server(vec!["/no/such/program".into()]).await;
        restart_server(vec!["false".into()]).await;
        restart_server(Vec::new()).await;
    }
}
