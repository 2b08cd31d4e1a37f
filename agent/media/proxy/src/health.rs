//! Serves `/readyz` and `/livez` on `--health-bind`, for keepalived, a cloud load balancer or
//! Kubernetes.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinSet;

use crate::drain::{Drain, Stage, haproxy};
use crate::listeners;
use crate::nodes::Nodes;

const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);
const MAX_REQUEST_BYTES: usize = 8 * 1024;
const MAX_CONNECTIONS: usize = 256;

#[derive(Debug)]
pub(crate) struct Health {
    pub drain: Arc<Drain>,
    pub nodes: Arc<Nodes>,
    /// Whether HAProxy has ports for clients.
    pub needs_haproxy: bool,
}

impl Health {
    /// Serves the health endpoints. Never returns.
    pub(crate) async fn serve(self, listener: TcpListener) {
        let health = Arc::new(self);
        let mut requests = JoinSet::new();
        loop {
            let (client, _) = listeners::accept(&listener).await;
            while requests.try_join_next().is_some() {}
            if requests.len() >= MAX_CONNECTIONS {
                requests.join_next().await;
            }
            requests.spawn(tokio::time::timeout(
                REQUEST_TIMEOUT,
                Arc::clone(&health).respond(client),
            ));
        }
    }

    /// Returns the reason why the balancer should get no new clients, if there is one.
    ///
    /// The state of the nodes is deliberately ignored. If it counted, all balancers would fail
    /// their checks at the same time.
    async fn not_ready(&self) -> Option<&'static str> {
        let stage = *self.drain.stage.borrow();
        match stage {
            Stage::Announced | Stage::Closed => Some("draining"),
            Stage::Drained => Some("drained"),
            Stage::Serving if self.nodes.watch().borrow().is_empty() => {
                Some("no agent has responded yet")
            }
            Stage::Serving
                if self.needs_haproxy && !haproxy::is_accepting(&self.drain.dir).await =>
            {
                Some("HAProxy is not running")
            }
            Stage::Serving => None,
        }
    }

    async fn respond(self: Arc<Self>, mut client: TcpStream) -> io::Result<()> {
        let mut request = Vec::with_capacity(1024);
        while !request.windows(4).any(|bytes| bytes == b"\r\n\r\n") {
            if request.len() > MAX_REQUEST_BYTES || client.read_buf(&mut request).await? == 0 {
                return Ok(());
            }
        }

        let (status, text) = match request
            .split(|byte| matches!(byte, b' ' | b'?'))
            .nth(1)
            .unwrap_or_default()
        {
            b"/livez" => ("200 OK", "ok"),
            b"/readyz" => self
                .not_ready()
                .await
                .map_or(("200 OK", "ok"), |why| ("503 Service Unavailable", why)),
            _ => (
                "404 Not Found",
                "the available paths are /readyz and /livez",
            ),
        };

        let length = text.len() + 1;
        let body = if request.starts_with(b"HEAD ") {
            String::new()
        } else {
            format!("{text}\n")
        };
        let response = format!(
            "HTTP/1.1 {status}\r\nContent-Type: text/plain\r\nContent-Length: {length}\r\n\
             Connection: close\r\n\r\n{body}"
        );
        client.write_all(response.as_bytes()).await
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::drain::DrainSettings;

    #[tokio::test]
    async fn only_a_serving_balancer_with_nodes_and_haproxy_is_ready() -> io::Result<()> {
        let dir = tempfile::tempdir()?;
        let with_node = || Nodes::with_node(([127, 0, 0, 1], 1).into());
        for (nodes, needs_haproxy, stage, path, expected) in [
            (
                with_node(),
                false,
                Stage::Serving,
                "/readyz?from=front",
                "200 OK",
            ),
            (with_node(), true, Stage::Serving, "/readyz", "503 "),
            (
                Arc::new(Nodes::new("lb-1", false)),
                false,
                Stage::Serving,
                "/readyz",
                "503 ",
            ),
            (with_node(), false, Stage::Announced, "/readyz", "503 "),
            (with_node(), false, Stage::Drained, "/livez", "200 OK"),
            (with_node(), false, Stage::Serving, "/", "404 "),
        ] {
            let drain = Arc::new(Drain::new(dir.path(), DrainSettings::default()));
            drain.stage.send_replace(stage);
            let listener = TcpListener::bind("127.0.0.1:0").await?;
            let mut client = TcpStream::connect(listener.local_addr()?).await?;
            client
                .write_all(format!("GET {path} HTTP/1.0\r\n\r\n").as_bytes())
                .await?;
            tokio::spawn(
                Health {
                    drain,
                    nodes,
                    needs_haproxy,
                }
                .serve(listener),
            );

            let mut response = String::new();
            tokio::time::timeout(
                Duration::from_secs(10),
                client.read_to_string(&mut response),
            )
            .await??;
            assert!(
                response.starts_with(&format!("HTTP/1.1 {expected}")),
                "{stage:?} {path}: {response}"
            );
        }

        Ok(())
    }
}
