//! Opens RTMP connections to nodes, and replays to another node the bytes with which a publisher
//! started. A publisher with a session grant gets new commands that contain it.

use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use bytes::BytesMut;
use mtxfleet_connections::SessionGrant;
use mtxfleet_connections::node;
use mtxfleet_connections::node::Node;
use mtxfleet_rtmp::Commands;
use mtxfleet_rtmp::{ChunkError, ChunkReader, HANDSHAKE_BYTES, HELLO_BYTES, Message, Status};
use mtxfleet_rtsp::Socket;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::time::timeout;

use crate::Publishing;
use crate::handshake::Connection;
use crate::plan::{OpenError, PathState};

/// The timeout for a node's first RTMP handshake packet. It is needed because the kernel still
/// accepts connections for a frozen server.
const HELLO_TIMEOUT: Duration = Duration::from_secs(3);

/// The maximum bytes in each direction of a connection until the node responds to `publish`. Real
/// clients send less than 5 KiB.
pub(super) const MAX_SETUP_BYTES: usize = 64 * 1024;

/// Everything that has been received in one direction of a new connection.
#[derive(Debug)]
pub(super) struct Transcript {
    pub bytes: BytesMut,
    pub chunks: ChunkReader,
    /// The offset of the first chunk that has not been parsed.
    parsed: usize,
    pub forwarded: usize,
}

impl Transcript {
    pub(super) fn new(bytes: BytesMut, forwarded: usize) -> Self {
        Self {
            bytes,
            chunks: ChunkReader::default(),
            parsed: HANDSHAKE_BYTES,
            forwarded,
        }
    }

    /// Parses new messages until `wanted` returns a value.
    pub(super) fn find<T>(
        &mut self,
        mut wanted: impl FnMut(&Message) -> Option<T>,
    ) -> Result<Option<T>, ChunkError> {
        let Some(mut rest) = self.bytes.get(self.parsed..) else {
            return Ok(None);
        };
        let mut found = None;
        while found.is_none()
            && let Some(message) = self.chunks.read(&mut rest)?
        {
            found = wanted(&message);
        }
        self.parsed = self.bytes.len() - rest.len();
        Ok(found)
    }

    /// Forwards the handshake and the parsed chunks, so that the receiver is never left in the
    /// middle of a chunk.
    pub(super) async fn forward(&mut self, to: &mut Socket) -> io::Result<()> {
        let end = self.parsed.min(self.bytes.len());
        to.write_all(&self.bytes[self.forwarded..end]).await?;
        self.forwarded = end;
        to.flush().await
    }

    /// Treats the parsed chunks as forwarded.
    pub(super) const fn skip_parsed(&mut self) {
        self.forwarded = self.parsed;
    }

    /// Removes and returns the bytes that have not been forwarded.
    pub(super) fn take_rest(&mut self) -> BytesMut {
        self.bytes.split_off(self.forwarded)
    }
}

/// Connects to the node and sends the publisher's first handshake packet. The result contains the
/// node's own packet.
pub(super) async fn greet(
    publishing: &Publishing,
    node: &Node,
    client: SocketAddr,
    hello: &[u8],
) -> io::Result<Connection> {
    let (address, encryption) = node
        .rtmp
        .as_ref()
        .ok_or_else(|| io::Error::other("its RTMP address is unknown"))?;
    let socket = node::open(
        *address,
        encryption,
        publishing.settings.send_proxy.then_some(client),
    )
    .await?;
    let mut connection = publishing.connection(node.id.clone(), socket);
    connection.read.resize(HELLO_BYTES, 0);

    let exchange = async {
        connection.socket.write_all(hello).await?;
        connection.socket.flush().await?;
        connection.socket.read_exact(&mut connection.read).await
    };
    timeout(HELLO_TIMEOUT, exchange).await??;
    Ok(connection)
}

/// Prepares a connection on which the node has accepted `publish`, so that the publisher's buffered
/// messages can be sent on it.
pub(super) async fn start_publishing(
    connection: &mut Connection,
    mut from_node: Transcript,
) -> io::Result<()> {
    connection.read = from_node.bytes.split_off(from_node.parsed);
    connection.chunks = Some(from_node.chunks);
    connection
        .socket
        .write_all(&Message::max_chunk_size().encode())
        .await?;
    connection.socket.flush().await
}

/// Replays `setup`, which is everything that the publisher sent up to `publish`. The caller must
/// apply a timeout.
pub(crate) async fn replay(
    publishing: &Publishing,
    node: &Node,
    client: SocketAddr,
    setup: &[u8],
    grant: Option<&SessionGrant>,
) -> Result<Connection, OpenError> {
    let with_grant = async {
        let parameter = publishing.settings.tickets.renew_rtmp(node, grant?).await?;
        let mut commands = Commands::default();
        let request = Transcript::new(setup.into(), 0)
            .find(|message| commands.observe(message))
            .ok()??
            .ok()?;
        Some(request.publish_with(&parameter))
    };
    let commands = with_grant
        .await
        .unwrap_or_else(|| setup[HANDSHAKE_BYTES..].to_vec());

    let mut connection = greet(publishing, node, client, &setup[..HELLO_BYTES]).await?;
    match send_commands(&mut connection, &commands).await? {
        (from_node, Status::Accepted, _) => start_publishing(&mut connection, from_node).await?,
        (_, Status::Rejected(code), _) => return Err(OpenError::Refused(code)),
    }
    Ok(connection)
}

/// Continues after [`greet`], and returns the node's response to `publish`.
pub(super) async fn send_commands(
    connection: &mut Connection,
    commands: &[u8],
) -> Result<(Transcript, Status, Message), OpenError> {
    // The second handshake packet echoes the server's first.
    connection
        .socket
        .write_all(&[&connection.read[1..], commands].concat())
        .await?;
    connection.socket.flush().await?;

    let mut from_node = Transcript::new(connection.read.split(), 0);
    loop {
        let found =
            from_node.find(|message| Some((Status::from_message(message)?, message.clone())));
        if let Some((status, message)) = found.map_err(io::Error::from)? {
            return Ok((from_node, status, message));
        }

        from_node.bytes.reserve(4096);
        // MediaMTX sends no status if the path is not configured.
        if from_node.bytes.len() > MAX_SETUP_BYTES
            || connection.socket.read_buf(&mut from_node.bytes).await? == 0
        {
            return Err(OpenError::Refused("no response to publish".to_owned()));
        }
    }
}

/// Finds out why a node closed the publisher's connection. A node that is still running did so
/// deliberately: another publisher took the path, or MediaMTX does not support the stream.
/// Publishing again would repeat that forever.
pub(crate) async fn path_state(
    publishing: &Publishing,
    node: &Node,
    client: SocketAddr,
    setup: &[u8],
) -> PathState {
    greet(publishing, node, client, &setup[..HELLO_BYTES])
        .await
        .map_or(PathState::Gone, |_| PathState::Taken)
}
