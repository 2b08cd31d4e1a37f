//! Web viewers for tests: a minimal HLS client, and a real Chromium that plays WebRTC on MediaMTX's
//! own page.

use std::collections::HashSet;
use std::net::SocketAddr;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, Result, bail};
use reqwest::Url;
use tokio::sync::watch;
use tokio::task::JoinHandle;

use super::agent::client;
use super::browser::chromium;
use super::process::Process;

/// How often the playlist is fetched. A segment lasts at least 1 s.
const POLL_INTERVAL: Duration = Duration::from_millis(300);

/// The timeout for one HTTP request. It is long because the server sends the first playlist only
/// when it has segments.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);

/// An HLS client that plays one session and never reconnects. Dropping it stops it.
#[derive(Debug)]
pub struct HlsViewer {
    progress: watch::Receiver<HlsProgress>,
    task: JoinHandle<()>,
}

#[derive(Debug, Clone, Default)]
pub struct HlsProgress {
    /// The number of complete, non-empty segments fetched.
    pub segments: usize,
    /// Why playback ended, or `None` while it continues.
    pub ended: Option<String>,
}

impl HlsViewer {
    /// Starts playing. Must be called within a tokio runtime.
    #[must_use]
    pub fn start(server: SocketAddr, stream: &str) -> Self {
        Self::at(
            format!("http://{server}/{stream}/index.m3u8"),
            client().clone(),
        )
    }

    /// Starts playing as [`Self::start`] does, but from the full URL of the stream's playlist,
    /// which may use `https://`.
    #[must_use]
    pub fn at(url: String, client: reqwest::Client) -> Self {
        let (updates, progress) = watch::channel(HlsProgress::default());
        let task = tokio::spawn(async move {
            let why = match watch_stream(&client, &url, &updates).await {
                Ok(()) => "the viewer was dropped".to_owned(),
                Err(error) => format!("{error:#}"),
            };
            updates.send_modify(|progress| progress.ended = Some(why));
        });
        Self { progress, task }
    }

    #[must_use]
    pub fn progress(&self) -> HlsProgress {
        self.progress.borrow().clone()
    }

    /// Waits for the first segment.
    ///
    /// # Errors
    /// Fails with the reason if playback ends first.
    pub async fn first(&mut self) -> Result<()> {
        let seen = self
            .progress
            .wait_for(|progress| progress.segments > 0 || progress.ended.is_some())
            .await?;
        if seen.segments > 0 {
            Ok(())
        } else {
            bail!("{}", seen.ended.as_deref().unwrap_or_default())
        }
    }
}

impl Drop for HlsViewer {
    fn drop(&mut self) {
        self.task.abort();
    }
}

async fn watch_stream(
    client: &reqwest::Client,
    url: &str,
    updates: &watch::Sender<HlsProgress>,
) -> Result<()> {
    let master = Url::parse(url)?;
    let media = {
        let text = get(client, master.clone()).await?;
        let media = text
            .lines()
            .find(|line| !line.is_empty() && !line.starts_with('#'))
            .context("no playlist")?;
        // The media playlist's query string carries the session ID.
        master.join(media)?
    };
    let mut known = HashSet::new();
    while !updates.is_closed() {
        let text = get(client, media.clone()).await?;
        // `gap.mp4` is an EXT-X-GAP placeholder for the time before the first segment, and cannot
        // be fetched.
        let is_segment =
            |line: &&str| !line.is_empty() && !line.starts_with(['#']) && !line.starts_with("gap.");
        for segment in text.lines().filter(is_segment) {
            if known.insert(segment.to_owned()) {
                if get_bytes(client, media.join(segment)?).await? == 0 {
                    bail!("{segment} is empty");
                }
                updates.send_modify(|progress| progress.segments += 1);
            }
        }

        tokio::time::sleep(POLL_INTERVAL).await;
    }

    Ok(())
}

async fn get(client: &reqwest::Client, url: Url) -> Result<String> {
    Ok(client
        .get(url)
        .timeout(REQUEST_TIMEOUT)
        .send()
        .await?
        .error_for_status()?
        .text()
        .await?)
}

async fn get_bytes(client: &reqwest::Client, url: Url) -> Result<usize> {
    Ok(client
        .get(url)
        .timeout(REQUEST_TIMEOUT)
        .send()
        .await?
        .error_for_status()?
        .bytes()
        .await?
        .len())
}

/// Starts Chromium on MediaMTX's page for a stream, which plays it over WHEP.
///
/// # Errors
/// Fails if Chromium is not installed or cannot be started.
pub fn browser(server: SocketAddr, stream: &str, directory: &Path, logs: &Path) -> Result<Process> {
    let page = format!("http://{server}/{stream}/");
    chromium("whep", &directory.join("chromium"))?
        .args([page])
        .start(logs)
}

/// A session listed by the server's API, with its ID and the number of bytes sent.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct WebSession {
    pub id: String,
    pub sent: u64,
}

/// Lists the sessions that read this stream. `kind` is `webrtcsessions`, `hlssessions` or
/// `rtspsessions`.
///
/// # Errors
/// Fails if the server does not respond.
pub async fn sessions(api: SocketAddr, kind: &str, stream: &str) -> Result<Vec<WebSession>> {
    let url = format!("http://{api}/v3/{kind}/list?itemsPerPage=1000");
    let list: serde_json::Value = client()
        .get(url)
        .send()
        .await?
        .error_for_status()?
        .json()
        .await?;
    let of_stream =
        |item: &&serde_json::Value| item["path"] == stream && item["state"] != "publish";
    let items = list["items"]
        .as_array()
        .context("no items")?
        .iter()
        .filter(of_stream);
    let session = |item: &serde_json::Value| {
        let id = item["id"].as_str().unwrap_or_default().to_owned();
        WebSession {
            id,
            sent: item["outboundBytes"].as_u64().unwrap_or(0),
        }
    };

    Ok(items.map(session).collect())
}
