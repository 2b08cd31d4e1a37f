//! Tries the RTSP and handover ports of the other machines. No client uses a standby, so a firewall
//! there would otherwise go unnoticed until the floating address arrives.

use std::collections::BTreeMap;
use std::io::ErrorKind;
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use mtxfleet_wire::Role;
use tokio::net::TcpStream;
use tokio::time::{sleep, timeout};

use super::Relocation;

const INTERVAL: Duration = Duration::from_secs(30);
const RETRY_INTERVAL: Duration = Duration::from_secs(2);
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);

#[derive(Clone, Default)]
pub(crate) struct Probes {
    /// Whether each other machine lets packets through to its RTSP port.
    pub rtsp: BTreeMap<String, bool>,
    pub blocked_handover_ports: BTreeMap<String, u16>,
}

impl Relocation {
    pub(crate) async fn keep_probing(self: Arc<Self>) {
        let Some(&port) = self.media_ports.first() else {
            return;
        };
        let handover_port = self.settings.bind.port();
        let mut is_all_open = true;
        loop {
            sleep(if is_all_open {
                INTERVAL
            } else {
                RETRY_INTERVAL
            })
            .await;
            let (rtsp, handover) = tokio::join!(self.probe(port), self.probe(handover_port));
            is_all_open = rtsp
                .values()
                .chain(handover.values())
                .all(|is_open| *is_open);
            let blocked = handover.into_iter().filter(|(_, is_open)| !is_open);
            self.probes.send_replace(Probes {
                rtsp,
                blocked_handover_ports: blocked.map(|(name, _)| (name, handover_port)).collect(),
            });
        }
    }

    /// Returns whether each other machine lets packets through to the port.
    async fn probe(&self, port: u16) -> BTreeMap<String, bool> {
        let nodes = Arc::clone(&self.nodes.watch().borrow());
        let others = nodes.iter().filter(|node| {
            node.role == Role::Ingestion
                && node.is_responding
                && node.rtsp.ip() != self.settings.bind.ip()
        });
        let results = join_all(
            others
                .map(async |node| {
                    let connecting = TcpStream::connect((node.rtsp.ip(), port));
                    match timeout(CONNECT_TIMEOUT, connecting).await {
                        // That balancer may be drained, or listen on another address.
                        Ok(Err(error)) if error.kind() == ErrorKind::ConnectionRefused => None,
                        result => Some((node.id.to_string(), matches!(result, Ok(Ok(_))))),
                    }
                })
                .collect::<Vec<_>>(),
        )
        .await;
        results.into_iter().flatten().collect()
    }
}
