//! Tells HAProxy whether the stream that an HLS or WebRTC viewer asks for is offline.

use std::io;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use mtxfleet_connections::presence::Location;
use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::{UnixListener, UnixStream};

use crate::nodes::Nodes;

/// HAProxy's side of the exchange. It finds the socket next to its own file.
pub const SCRIPT: &str = include_str!("offline.lua");
pub const SCRIPT_FILE: &str = "offline.lua";
const SOCKET_FILE: &str = "offline.sock";

const MAX_LINE_BYTES: u64 = 1024;
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(100);

/// Takes the socket from any previous process.
pub(crate) fn answer_haproxy(dir: &Path, nodes: Arc<Nodes>) -> io::Result<()> {
    _ = std::fs::remove_file(dir.join(SOCKET_FILE));
    let listener = UnixListener::bind(dir.join(SOCKET_FILE))?;
    tokio::spawn(async move {
        loop {
            match listener.accept().await {
                Ok((socket, _)) => _ = tokio::spawn(answer(socket, Arc::clone(&nodes))),
                Err(_) => tokio::time::sleep(ACCEPT_RETRY_DELAY).await,
            }
        }
    });
    Ok(())
}

async fn answer(mut socket: UnixStream, nodes: Arc<Nodes>) -> io::Result<()> {
    let mut stream = String::new();
    BufReader::new((&mut socket).take(MAX_LINE_BYTES))
        .read_line(&mut stream)
        .await?;
    let is_offline = nodes.locate(stream.trim_end()).await == Location::Nowhere;
    socket.write_all(format!("{is_offline}\n").as_bytes()).await
}
