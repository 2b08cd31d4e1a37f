//! Reads the paginated lists of MediaMTX's API: paths, sessions and configured paths. Only the
//! fields that the agent needs are parsed.

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet, HashSet};

use mediamtx_config::FLEET_PATH_MARK;
use mediamtx_config::{Retention, overridden_stream};
use mtxfleet_node::server::sample::{
    AcceptedSources, OwnFile, PathSample, Protocol, Retentions, ServerProblem, SessionSample,
    SessionState,
};
use serde::Deserialize;
use serde::de::IgnoredAny;
use serde_json::error::Category;

use super::ClientSession;
use super::client::{Client, excerpt};
use super::closing::is_added;
use super::paths_by_file::Marks;
use super::rfc3339;

/// The page size for MediaMTX's list requests. It is large enough that most lists fit on one page,
/// because a single page is a consistent snapshot, whereas items can shift between pages. MediaMTX
/// accepts any page size (`internal/api/paginate.go`, v1.20.1).
const ITEMS_PER_PAGE: usize = 10_000;

/// A list with more pages than this is rejected.
const MAX_PAGES: usize = 10;

/// How many times a list is read if it keeps changing between pages.
const MAX_ATTEMPTS: usize = 3;

/// All protocols over which MediaMTX 1.20.1 accepts incoming publishers and readers.
pub(super) const PROTOCOLS: [Protocol; 8] = [
    Protocol::Rtsp,
    Protocol::Rtsps,
    Protocol::Hls,
    Protocol::WebRtc,
    Protocol::Rtmp,
    Protocol::Rtmps,
    Protocol::Srt,
    Protocol::Moq,
];

/// Returns the name of the protocol's session list in API URLs.
pub(super) const fn list(protocol: Protocol) -> &'static str {
    match protocol {
        Protocol::Rtsp => "rtspsessions",
        Protocol::Rtsps => "rtspssessions",
        Protocol::Hls => "hlssessions",
        Protocol::WebRtc => "webrtcsessions",
        Protocol::Rtmp => "rtmpconns",
        Protocol::Rtmps => "rtmpsconns",
        Protocol::Srt => "srtconns",
        Protocol::Moq => "moqsessions",
    }
}

/// Lists the active paths. Returns `None` if the endpoint does not exist.
pub(super) async fn paths(client: &mut Client) -> Result<Option<Vec<PathSample>>, ServerProblem> {
    read_all_pages(client, "paths", parse_paths, |path| &path.name).await
}

/// Lists the sessions of one protocol. Returns `None` if the protocol is disabled.
pub(super) async fn sessions(
    client: &mut Client,
    protocol: Protocol,
) -> Result<Option<Vec<SessionSample>>, ServerProblem> {
    read_all_pages(
        client,
        list(protocol),
        |body| parse_sessions(protocol, body),
        |session| &session.id,
    )
    .await
}

/// Lists the sessions of one protocol, each with its user name and query string. Returns `None` if
/// the protocol is disabled.
pub(super) async fn clients(
    client: &mut Client,
    protocol: Protocol,
) -> Result<Option<Vec<ClientSession>>, ServerProblem> {
    read_all_pages(
        client,
        list(protocol),
        |body| parse_clients(protocol, body),
        |session| &session.id,
    )
    .await
}

/// Returns the number of sessions by requesting a page with a single item. Returns `None` if the
/// protocol is disabled.
pub(super) async fn count(
    client: &mut Client,
    protocol: Protocol,
) -> Result<Option<usize>, ServerProblem> {
    let list = list(protocol);
    let Some(body) = client
        .get(&format!("/v3/{list}/list?itemsPerPage=1&page=0"))
        .await?
    else {
        return Ok(None);
    };

    let page = serde_json::from_slice::<Page<Option<IgnoredAny>>>(body);
    Ok(Some(
        page.map_err(|error| {
            ServerProblem::UnexpectedResponse(format!(
                "cannot parse the item count of {list}: {error}"
            ))
        })?
        .item_count,
    ))
}

/// The settings of one path, as returned by the API.
pub(super) type PathSettings = serde_json::Map<String, serde_json::Value>;

/// Lists every configured path with all of its settings.
pub(super) async fn settings(
    client: &mut Client,
) -> Result<Vec<(String, PathSettings)>, ServerProblem> {
    let named = |path: PathSettings| {
        Ok((
            path.get("name")
                .and_then(|name| name.as_str())
                .unwrap_or_default()
                .to_owned(),
            path,
        ))
    };
    Ok(read_all_pages(
        client,
        "config/paths",
        |body| parse(body, named),
        |(name, _)| name,
    )
    .await?
    .unwrap_or_default())
}

/// Maps each path to its value of [`super::MARK_KEY`], the setting that identifies paths added by
/// the agent.
///
/// Temporary paths that were added only to disconnect a publisher are excluded.
pub(super) fn marks(paths: Vec<ConfiguredPath>) -> Marks {
    paths
        .into_iter()
        .filter(|path| !is_added(&path.range_start))
        .map(|path| (path.name, path.mark))
        .collect()
}

/// Lists every configured path. Returns `None` if the endpoint does not exist.
pub(super) async fn configured(
    client: &mut Client,
) -> Result<Option<Vec<ConfiguredPath>>, ServerProblem> {
    let mut paths =
        read_all_pages(client, "config/paths", parse_configured, |path| &path.name).await?;
    // These only refuse publishers. They must not affect retentions, and a drain leaves them alone.
    if let Some(paths) = &mut paths {
        paths.retain(|path| !mediamtx_config::is_reservation(&path.name));
    }
    Ok(paths)
}

/// Fills `file` with the facts about MediaMTX's configuration that the fleet needs, and returns the
/// configured paths.
pub(super) async fn own_file(
    client: &mut Client,
    file: &mut OwnFile,
) -> Result<Marks, ServerProblem> {
    let RawInfo { version, started } = match client.get("/v3/info").await? {
        Some(body) => serde_json::from_slice(body).unwrap_or_default(),
        // The endpoint was added in v1.15.2.
        None => RawInfo {
            version: "v1.15.1 or older".to_owned(),
            ..RawInfo::default()
        },
    };
    let paths = configured(client).await?.unwrap_or_default();
    file.version = version;
    file.has_local_time = is_local(&started);

    // On-demand paths are always the operator's own, because the agent never configures a camera
    // from the inventory as on-demand.
    file.on_demand = paths
        .iter()
        .filter(|path| path.is_on_demand())
        .map(|path| path.name.clone())
        .collect();
    file.pinned = paths
        .iter()
        .filter(|path| path.is_pinned())
        .map(|path| path.name.clone())
        .collect();
    file.has_passwords_in_paths = paths.iter().any(ConfiguredPath::has_passwords);
    file.retentions = retentions(&paths);
    file.accepts = takes(&paths);
    file.recorded = recorded(&paths);

    let asks = paths
        .iter()
        .find(|path| is_wildcard(&path.name) && !path.source_fingerprint.is_empty());
    file.trusts = asks
        .map(|path| path.source_fingerprint.clone())
        .unwrap_or_default();
    Ok(marks(paths))
}

fn retentions(paths: &[ConfiguredPath]) -> Retentions {
    let mut default = None;
    let mut streams = BTreeMap::new();
    for path in paths.iter().filter(|path| path.record.is_some()) {
        let Some(retention) = Retention::of_mediamtx(&path.record_delete_after) else {
            continue;
        };
        match overridden_stream(&path.name) {
            // This path is a regular expression that overrides the recording settings of one
            // stream. A path with the stream's exact name takes precedence over it.
            Some(stream) => _ = streams.entry(stream).or_insert(retention),
            None if is_wildcard(&path.name) => default = default.max(Some(retention)),
            None => _ = streams.insert(path.name.clone(), retention),
        }
    }

    streams.retain(|_, retention| Some(*retention) != default);
    Retentions { default, streams }
}

fn recorded(paths: &[ConfiguredPath]) -> Option<BTreeSet<String>> {
    let is_reported = paths.iter().any(|path| path.record.is_some());
    // If the fleet settings turn recording off, that is no reason for a warning.
    let read = paths.iter().filter(|path| {
        (path.record == Some(true) || path.mark == FLEET_PATH_MARK)
            && path.record_format != "mpegts"
    });
    is_reported.then(|| read.map(|path| path.record_path.clone()).collect())
}

/// Whether an RFC 3339 timestamp has a zone offset other than `Z` (UTC).
fn is_local(time: &str) -> bool {
    !time.is_empty() && !time.ends_with('Z')
}

/// Determines which kinds of stream the configuration accepts. A configuration without paths
/// accepts none.
fn takes(paths: &[ConfiguredPath]) -> Option<AcceptedSources> {
    let sources: Vec<(&ConfiguredPath, &str)> = paths
        .iter()
        .map(|path| Some((path, path.source.as_deref()?)))
        .collect::<Option<_>>()?;
    let asks = sources
        .iter()
        .filter(|(path, _)| is_wildcard(&path.name))
        .filter_map(|(_, source)| port(source));
    let asks: BTreeSet<u16> = asks.collect();
    Some(AcceptedSources {
        publishers: sources
            .iter()
            .any(|(path, source)| *source == "publisher" || path.mark == FLEET_PATH_MARK),
        resolver_ports: asks,
    })
}

/// Extracts the port from a source such as `rtsp://user:password@127.0.0.1:8700/$G1`. The source is
/// a template, so it may not be a valid URL.
fn port(source: &str) -> Option<u16> {
    let (_, rest) = source.split_once("://")?;
    let host = rest.split('/').next()?.rsplit('@').next()?;
    host.rsplit_once(':')?.1.parse().ok()
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
struct Page<Items> {
    item_count: usize,
    page_count: usize,
    items: Items,
}

type Parsed<T> = serde_json::Result<Page<Vec<T>>>;

async fn read_all_pages<T>(
    client: &mut Client,
    list: &str,
    parse: impl Fn(&[u8]) -> Parsed<T>,
    id: impl Fn(&T) -> &String,
) -> Result<Option<Vec<T>>, ServerProblem> {
    'again: for _ in 0..MAX_ATTEMPTS {
        let Some(first) = read_page(client, list, 0, &parse).await? else {
            return Ok(None);
        };
        if first.page_count > MAX_PAGES {
            return Err(ServerProblem::UnexpectedResponse(format!(
                "MediaMTX has {} {list}, which is more than this agent supports",
                first.item_count
            )));
        }

        let mut items = first.items;
        for number in 1..first.page_count {
            let page = read_page(client, list, number, &parse).await?;
            let Some(page) = page.filter(|page| page.item_count == first.item_count) else {
                continue 'again;
            };
            items.extend(page.items);
        }

        if items.len() != first.item_count
            || first.page_count > 1
                && items.iter().map(&id).collect::<HashSet<_>>().len() != items.len()
        {
            continue;
        }
        return Ok(Some(items));
    }

    Err(ServerProblem::UnexpectedResponse(format!(
        "the list of {list} was inconsistent in each of {MAX_ATTEMPTS} attempts"
    )))
}

async fn read_page<T>(
    client: &mut Client,
    list: &str,
    number: usize,
    parse: impl Fn(&[u8]) -> Parsed<T>,
) -> Result<Option<Page<Vec<T>>>, ServerProblem> {
    let path = format!("/v3/{list}/list?itemsPerPage={ITEMS_PER_PAGE}&page={number}");
    let Some(body) = client.get(&path).await? else {
        return Ok(None);
    };

    parse(body).map(Some).map_err(|e| {
        ServerProblem::UnexpectedResponse(match e.classify() {
            Category::Eof => format!(
                "truncated JSON in the list of {list} ({} bytes)",
                body.len()
            ),
            Category::Data => {
                format!(
                    "unexpected format in the list of {list} ({e}); this agent was tested with \
                     MediaMTX 1.20"
                )
            }
            Category::Syntax | Category::Io => format!(
                "invalid JSON in the list of {list} ({e}): {}",
                excerpt(body)
            ),
        })
    })
}

/// A path as listed by v1.20.1. `ready`, `readyTime`, `bytesReceived` and `bytesSent` are the field
/// names in older versions.
#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct RawPath<'a> {
    name: String,
    available: Option<bool>,
    ready: Option<bool>,
    #[serde(borrow)]
    available_time: Option<Cow<'a, str>>,
    #[serde(borrow)]
    ready_time: Option<Cow<'a, str>>,
    /// With `alwaysAvailable`, a path serves a placeholder video while its camera is disconnected.
    /// It is then available but not online.
    online: Option<bool>,
    #[serde(borrow)]
    online_time: Option<Cow<'a, str>>,
    #[serde(borrow)]
    source: Option<RawPeer<'a>>,
    #[serde(borrow)]
    readers: Option<Vec<RawPeer<'a>>>,
    inbound_bytes: Option<u64>,
    outbound_bytes: Option<u64>,
    bytes_received: Option<u64>,
    bytes_sent: Option<u64>,
}

/// The source or a reader of a path.
#[derive(Deserialize)]
struct RawPeer<'a> {
    #[serde(rename = "type", borrow)]
    kind: Cow<'a, str>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct RawClient {
    id: String,
    #[serde(default)]
    created: String,
    #[serde(default)]
    query: String,
    /// Absent for HLS sessions, which can only read.
    state: Option<String>,
    #[serde(default)]
    path: String,
    #[serde(default)]
    user: String,
    #[serde(default)]
    remote_addr: String,
    /// Present only for WebRTC sessions.
    peer_connection_established: Option<bool>,
    #[serde(default, rename = "isCDN")]
    is_cdn: bool,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct RawSession<'a> {
    id: String,
    /// Absent for HLS sessions, which can only read.
    #[serde(borrow)]
    state: Option<Cow<'a, str>>,
    #[serde(default)]
    path: String,
    #[serde(default)]
    query: String,
    #[serde(default)]
    remote_addr: String,
    inbound_bytes: Option<u64>,
    outbound_bytes: Option<u64>,
    bytes_received: Option<u64>,
    bytes_sent: Option<u64>,
    /// Reported for RTSP sessions.
    #[serde(rename = "outboundRTPPacketsDiscarded")]
    packets_discarded: Option<u64>,
    /// Reported for WebRTC sessions, which count whole frames.
    #[serde(rename = "outboundFramesDiscarded")]
    frames_discarded: Option<u64>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct RawInfo {
    version: String,
    /// The server's start time, in its own time zone.
    started: String,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct ConfiguredPath {
    pub(super) name: String,
    /// The value of `rpiCameraTextOverlay`, a setting that RTSP sources ignore. The agent uses it
    /// to label the camera paths that it has added.
    ///
    /// The next field, `range_start`, is the setting that the agent changes to make MediaMTX close
    /// a path.
    #[serde(rename = "rpiCameraTextOverlay", default)]
    mark: String,
    #[serde(rename = "rtspRangeStart", default)]
    pub(super) range_start: String,
    #[serde(default)]
    source_on_demand: bool,
    #[serde(default)]
    run_on_demand: String,
    source: Option<String>,
    #[serde(default)]
    source_fingerprint: String,
    pub(super) record: Option<bool>,
    #[serde(default)]
    pub(super) record_path: String,
    #[serde(default)]
    record_format: String,
    #[serde(default)]
    pub(super) record_delete_after: String,
    #[serde(default)]
    pub(super) record_segment_duration: String,
    #[serde(default)]
    pub(super) use_absolute_timestamp: bool,
    publish_user: Option<IgnoredAny>,
    publish_pass: Option<IgnoredAny>,
    #[serde(rename = "publishIPs")]
    publish_ips: Option<IgnoredAny>,
    read_user: Option<IgnoredAny>,
    read_pass: Option<IgnoredAny>,
    #[serde(rename = "readIPs")]
    read_ips: Option<IgnoredAny>,
}

impl ConfiguredPath {
    /// The fleet settings give a permanent source to one node's file only if no other node can pull
    /// it.
    fn is_pinned(&self) -> bool {
        match self.source.as_deref().unwrap_or("publisher") {
            "publisher" | "redirect" => false,
            "rpiCamera" => true,
            _ => self.mark == mediamtx_config::FLEET_PATH_MARK && !self.source_on_demand,
        }
    }

    const fn is_on_demand(&self) -> bool {
        self.source_on_demand || !self.run_on_demand.is_empty()
    }

    fn has_passwords(&self) -> bool {
        let publish = [&self.publish_user, &self.publish_pass, &self.publish_ips];
        let read = [&self.read_user, &self.read_pass, &self.read_ips];
        publish.into_iter().chain(read).any(Option::is_some)
    }
}

/// Whether a configured path is a regular expression or a catch-all.
pub(super) fn is_wildcard(path: &str) -> bool {
    path.starts_with('~') || matches!(path, "all" | "all_others")
}

/// Parses a page and converts each of its items with `item`.
fn parse<'a, R: Deserialize<'a>, T>(
    body: &'a [u8],
    item: impl FnMut(R) -> serde_json::Result<T>,
) -> Parsed<T> {
    // Validating UTF-8 once for the whole body is faster than validating each string.
    let text =
        std::str::from_utf8(body).map_err(<serde_json::Error as serde::de::Error>::custom)?;

    // Go serializes an empty slice as `null`.
    let Page::<Option<Vec<R>>> {
        item_count,
        page_count,
        items,
    } = serde_json::from_str(text)?;
    let items = items
        .unwrap_or_default()
        .into_iter()
        .map(item)
        .collect::<Result<_, _>>()?;
    Ok(Page {
        item_count,
        page_count,
        items,
    })
}

fn parse_configured(body: &[u8]) -> Parsed<ConfiguredPath> {
    parse(body, Ok)
}

fn parse_paths(body: &[u8]) -> Parsed<PathSample> {
    parse(body, |path: RawPath<'_>| {
        let time = path.available_time.or(path.ready_time).unwrap_or_default();
        let since = rfc3339::parse(&time);
        let online_since = path.online_time.and_then(|time| rfc3339::parse(&time));
        let readers = path.readers.unwrap_or_default();
        Ok(PathSample {
            available: required(path.available.or(path.ready), "available", "ready")?
                && path.online != Some(false),
            available_since: since.max(online_since),
            has_local_time: is_local(&time),
            source: path.source.map(|it| it.kind.into()).unwrap_or_default(),
            inbound_bytes: required(
                path.inbound_bytes.or(path.bytes_received),
                "inboundBytes",
                "bytesReceived",
            )?,
            outbound_bytes: required(
                path.outbound_bytes.or(path.bytes_sent),
                "outboundBytes",
                "bytesSent",
            )?,
            readers: readers.len() as u32,
            has_hls_readers: readers.iter().any(|reader| reader.kind.starts_with("hls")),
            name: path.name,
        })
    })
}

fn parse_clients(protocol: Protocol, body: &[u8]) -> Parsed<ClientSession> {
    parse(body, |client: RawClient| Ok(client.into_session(protocol)))
}

impl ClientSession {
    /// Reads one item of a list of MediaMTX's control API.
    pub fn from_item(protocol: Protocol, item: &serde_json::Value) -> Option<Self> {
        Some(RawClient::deserialize(item).ok()?.into_session(protocol))
    }
}

impl RawClient {
    fn into_session(self, protocol: Protocol) -> ClientSession {
        let state = match self.state.as_deref() {
            // MediaMTX lists a WebRTC client as reading or publishing even while it refuses it.
            _ if self.peer_connection_established == Some(false) => SessionState::Idle,
            Some("idle") => SessionState::Idle,
            Some("publish") => SessionState::Publish,
            _ => SessionState::Read,
        };
        ClientSession {
            protocol,
            id: self.id,
            created: rfc3339::parse(&self.created).unwrap_or_default(),
            state,
            stream: self.path,
            query: self.query,
            user: self.user,
            address: self.remote_addr,
            is_cdn: self.is_cdn,
        }
    }
}

fn parse_sessions(protocol: Protocol, body: &[u8]) -> Parsed<SessionSample> {
    parse(body, |session: RawSession<'_>| {
        let state = match session.state.as_deref() {
            Some("read") => SessionState::Read,
            Some("publish") => SessionState::Publish,
            None if protocol == Protocol::Hls => SessionState::Read,
            _ => SessionState::Idle,
        };
        Ok(SessionSample {
            protocol,
            id: session.id,
            state,
            path: session.path,
            query: session.query,
            remote: session.remote_addr,
            inbound_bytes: session
                .inbound_bytes
                .or(session.bytes_received)
                .unwrap_or_default(),
            outbound_bytes: required(
                session.outbound_bytes.or(session.bytes_sent),
                "outboundBytes",
                "bytesSent",
            )?,
            discarded_packets: session
                .packets_discarded
                .or(session.frames_discarded)
                .unwrap_or_default(),
        })
    })
}

/// Returns the value of a required field that has a current and a deprecated name.
fn required<T>(value: Option<T>, name: &str, old_name: &str) -> serde_json::Result<T> {
    value.ok_or_else(|| {
        serde::de::Error::custom(format!("missing field `{name}` (formerly `{old_name}`)"))
    })
}

#[cfg(test)]
#[path = "tests/listing.rs"]
mod tests;
