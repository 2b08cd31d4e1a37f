//! An RTSP reader that keeps one stream open. It plays every track and discards the packets.

use std::io;
use std::sync::atomic::Ordering;
use std::task::{Poll, ready};
use std::time::Duration;

use anyhow::{Context as _, anyhow, ensure};
use mtxfleet_rtsp::Socket;
use mtxfleet_rtsp::client::{Client, ClientError};
use mtxfleet_rtsp::tls::Tls;
use mtxfleet_wire::StreamName;
use tokio::net::TcpStream;
use tokio::time::timeout;

use super::WarmerSettings;

/// The timeout for opening a stream. MediaMTX may keep a reader of an on-demand path waiting for
/// 10 s (`sourceOnDemandStartTimeout`), and the rest is a margin for the handshake.
const OPEN_TIMEOUT: Duration = Duration::from_secs(12);

/// The stream is reopened if no data arrives for this long.
const IDLE_TIMEOUT: Duration = Duration::from_secs(15);

/// Received packets are discarded at this interval. Waiting for each one would wake the agent
/// hundreds of times per second per stream. The kernel buffers at least 128 KiB, which is enough
/// for 20 Mbit/s.
const DISCARD_INTERVAL: Duration = Duration::from_millis(50);

/// Streams with more tracks than this are not opened.
const MAX_TRACKS: usize = 16;

/// An RTSP session in the PLAY state.
pub(super) struct WarmReader(Client);

impl WarmReader {
    pub(super) async fn open(
        settings: &WarmerSettings,
        stream: &StreamName,
    ) -> anyhow::Result<Self> {
        let opened = timeout(OPEN_TIMEOUT, Self::open_without_timeout(settings, stream)).await;
        opened.map_err(|_| anyhow!("the stream did not open within {OPEN_TIMEOUT:?}"))?
    }

    async fn open_without_timeout(
        settings: &WarmerSettings,
        stream: &StreamName,
    ) -> anyhow::Result<Self> {
        let WarmerSettings { rtsp, node, .. } = settings;
        let connection = connect(settings)
            .await
            .with_context(|| format!("cannot connect to {rtsp}"))?;
        connection.set_nodelay(true)?;

        let login = settings
            .credentials
            .clone()
            .map(|login| (login.user, login.password));
        let mut url = format!("rtsp://{rtsp}/{stream}?warm={node}");
        if let Some((_, password)) = &login {
            url += &format!("&{}", mtxfleet_tls::proof::own_connection(password));
        }
        let mut client = Client::new(Socket::Tcp(connection), &url, login, "mtxfleet");
        client.assume_basic_auth();

        let tracks = client.describe().await.map_err(with_advice)?.medias;
        ensure!(
            (1..=MAX_TRACKS).contains(&tracks.len()),
            "the SDP has no tracks or too many"
        );
        for (track, channel) in tracks.iter().zip((0..).step_by(2)) {
            client
                .setup(track.control.as_deref(), channel)
                .await
                .map_err(with_advice)?;
        }

        client.play().await.map_err(with_advice)?;
        Ok(Self(client))
    }

    /// Discards packets until `stop` completes or the stream fails.
    pub(super) async fn keep_open(mut self, stop: impl Future) -> anyhow::Result<()> {
        tokio::select! {
            biased;
            _ = stop => {}
            broke = self.discard_forever() => return broke,
        }

        self.0.teardown().await;
        Ok(())
    }

    async fn discard_forever(&mut self) -> anyhow::Result<()> {
        loop {
            let discard_received = std::future::poll_fn(|context| {
                let mut last = ready!(self.0.poll_packet(context));
                while matches!(last, Ok(Some(_)))
                    && let Poll::Ready(next) = self.0.poll_packet(context)
                {
                    last = next;
                }
                Poll::Ready(last)
            });
            let last = timeout(IDLE_TIMEOUT, discard_received)
                .await
                .map_err(|_| anyhow!("no media for {IDLE_TIMEOUT:?}"))??;
            ensure!(last.is_some(), "the server closed the connection");

            tokio::time::sleep(DISCARD_INTERVAL).await;
        }
    }
}

fn with_advice(error: ClientError) -> anyhow::Error {
    let advice = match error.status() {
        Some(401) => {
            "set the fleet's credentials, give that user `action: read`, and keep `basic` in \
             rtspAuthMethods"
        }
        Some(404) => "the stream has no publisher",
        Some(461) => "allow tcp in rtspTransports",
        _ => return error.into(),
    };
    anyhow!("{error}: {advice}")
}

/// Connects with TLS if the server currently requires it. This can change when MediaMTX restarts
/// with a different file.
async fn connect(
    WarmerSettings {
        rtsp, tls_only_at, ..
    }: &WarmerSettings,
) -> io::Result<TcpStream> {
    let port @ 1.. = tls_only_at.load(Ordering::Relaxed) else {
        return TcpStream::connect(rtsp).await;
    };
    let host = rtsp
        .rsplit_once(':')
        .map_or(rtsp.as_str(), |(host, _)| host);
    let tls = Tls::of_this_machine().map_err(io::Error::other)?;
    TcpStream::connect(tls.tunnel(host, port).await?).await
}
