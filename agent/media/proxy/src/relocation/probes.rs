//! Tries the RTSP port of the other machines. No client uses a standby, so a firewall there would
//! otherwise go unnoticed until the floating address arrives.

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

impl Relocation {
    pub(crate) async fn keep_probing(self: Arc<Self>) {
        let Some(&port) = self.media_ports.first() else {
            return;
        };
        loop {
            let is_all_open = self.probes.borrow().values().all(|is_open| *is_open);
            sleep(if is_all_open {
                INTERVAL
            } else {
                RETRY_INTERVAL
            })
            .await;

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
            self.probes
                .send_replace(results.into_iter().flatten().collect());
        }
    }
}
