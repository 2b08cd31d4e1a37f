//! Serves `/readyz` and `/livez` on `--health-bind`, for keepalived, a cloud load balancer or
//! Kubernetes.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use mtxfleet_reader::text_endpoint::{self, StatusCode};
use tokio::net::TcpListener;
use tokio::task::JoinSet;

use crate::drain::{Drain, Stage, haproxy};
use crate::listeners;
use crate::nodes::Nodes;

const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);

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

            let health = Arc::clone(&health);
            let page = move |path| Arc::clone(&health).respond(path);
            requests.spawn(text_endpoint::answer(
                client,
                "text/plain",
                REQUEST_TIMEOUT,
                page,
            ));
        }
    }

    /// Returns the reason why the balancer should get no new clients, if there is one.
    ///
    /// Failed nodes alone are no such reason. If they were, all balancers would fail their checks
    /// at the same time.
    pub(crate) async fn not_ready(&self) -> Option<&'static str> {
        let stage = *self.drain.stage.borrow();
        match stage {
            Stage::Announced | Stage::Closed => Some("draining"),
            Stage::Drained => Some("drained"),
            Stage::Serving if self.nodes.watch().borrow().is_empty() => {
                Some("no agent has responded yet")
            }
            Stage::Serving if self.is_cut_off() => Some("this machine receives no packets"),
            Stage::Serving
                if self.needs_haproxy && !haproxy::is_accepting(&self.drain.dir).await =>
            {
                Some("HAProxy is not running")
            }
            Stage::Serving | Stage::Relocating => None,
        }
    }

    /// Clients may just be idle, so another machine must have fallen silent too.
    fn is_cut_off(&self) -> bool {
        self.drain.is_isolated.load(Relaxed)
            && self
                .nodes
                .watch()
                .borrow()
                .iter()
                .any(|it| !it.is_responding)
    }

    async fn respond(self: Arc<Self>, path: String) -> (StatusCode, String) {
        let (status, text) = match path.as_str() {
            "/livez" => (StatusCode::OK, "ok"),
            "/readyz" => match self.not_ready().await {
                Some(why) => (StatusCode::SERVICE_UNAVAILABLE, why),
                None => (StatusCode::OK, "ok"),
            },
            _ => (
                StatusCode::NOT_FOUND,
                "the available paths are /readyz and /livez",
            ),
        };
        (status, format!("{text}\n"))
    }
}

#[cfg(test)]
mod tests {
    use std::io;

    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
    use tokio::net::TcpStream;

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
                response.starts_with(&format!("HTTP/1.0 {expected}")),
                "{stage:?} {path}: {response}"
            );
        }

        Ok(())
    }
}
