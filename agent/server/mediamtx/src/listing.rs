//! The API's lists, page by page, with the fields that are needed and no others.

use std::borrow::Cow;
use std::collections::{BTreeSet, HashSet};

use mtxfleet_node::server::sample::{OwnFile, PathSample, Protocol, ServerProblem, SessionSample, SessionState, Takes};
use serde::Deserialize;
use serde::de::IgnoredAny;
use serde_json::error::Category;

use super::ClientSession;
use super::client::{Client, excerpt};
use super::closing::is_added;
use super::paths_by_file::Marks;
use super::rfc3339;

/// The server takes any number here (internal/api/paginate.go, v1.20.1), and one page is one consistent state, while
/// what comes or goes between two pages shifts the second. So pages are a bound, not a habit.
const ITEMS_PER_PAGE: usize = 10_000;

/// More than this in one list is refused.
const MAX_PAGES: usize = 10;

/// How often a list is begun anew when it changed between two of its pages.
const TRIES: usize = 3;

/// Everything by which MediaMTX 1.20.1 has publishers and readers that it connects to nobody for.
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

/// Their list, as the API's URLs call it.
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

/// `None`: there is no such list.
pub(super) async fn paths(client: &mut Client) -> Result<Option<Vec<PathSample>>, ServerProblem> {
    read_whole(client, "paths", parse_paths, |path| &path.name).await
}

/// `None`: this protocol is off.
pub(super) async fn sessions(
    client: &mut Client,
    protocol: Protocol,
) -> Result<Option<Vec<SessionSample>>, ServerProblem> {
    read_whole(client, list(protocol), |body| parse_sessions(protocol, body), |session| &session.id).await
}

/// With the login that each has shown. `None`: this protocol is off.
pub(super) async fn clients(
    client: &mut Client,
    protocol: Protocol,
) -> Result<Option<Vec<ClientSession>>, ServerProblem> {
    let session = |RawClient { id, created, state, path, query, user, remote_addr }| {
        let state = match state.as_deref() {
            Some("idle") => SessionState::Idle,
            Some("publish") => SessionState::Publish,
            _ => SessionState::Read,
        };
        let created = rfc3339::parse(&created).unwrap_or_default();
        Ok(ClientSession { protocol, id, created, state, stream: path, query, user, address: remote_addr })
    };
    read_whole(client, list(protocol), |body| parse(body, session), |session| &session.id).await
}

/// How many sessions there are; of one page with one of them on it. `None`: this protocol is off.
pub(super) async fn count(client: &mut Client, protocol: Protocol) -> Result<Option<usize>, ServerProblem> {
    let list = list(protocol);
    let Some(body) = client.get(&format!("/v3/{list}/list?itemsPerPage=1&page=0")).await? else { return Ok(None) };
    let page = serde_json::from_slice::<Page<Option<IgnoredAny>>>(body);
    Ok(Some(page.map_err(|error| ServerProblem::Odd(format!("no number of {list}: {error}")))?.item_count))
}

/// Of one path, as its API gives them.
pub(super) type PathSettings = serde_json::Map<String, serde_json::Value>;

/// Every path of the configuration, with all of its settings.
pub(super) async fn settings(client: &mut Client) -> Result<Vec<(String, PathSettings)>, ServerProblem> {
    let named =
        |path: PathSettings| Ok((path.get("name").and_then(|name| name.as_str()).unwrap_or_default().to_owned(), path));
    Ok(read_whole(client, "config/paths", |body| parse(body, named), |(name, _)| name).await?.unwrap_or_default())
}

/// Each with its [`super::MARK_KEY`], but for those that are there for a moment only.
pub(super) fn marks(paths: Vec<Configured>) -> Marks {
    paths.into_iter().filter(|path| !is_added(&path.range_start)).map(|path| (path.name, path.mark)).collect()
}

/// Every path of the configuration. `None`: there is no such list.
pub(super) async fn configured(client: &mut Client) -> Result<Option<Vec<Configured>>, ServerProblem> {
    read_whole(client, "config/paths", parse_configured, |path| &path.name).await
}

/// Notes in `file` what the fleet has to know of the operator's own configuration, and gives the paths in it.
pub(super) async fn own_file(client: &mut Client, file: &mut OwnFile) -> Result<Marks, ServerProblem> {
    let RawInfo { version, started } = match client.get("/v3/info").await? {
        Some(body) => serde_json::from_slice(body).unwrap_or_default(),
        // It came with v1.15.2.
        None => RawInfo { version: "v1.15.1 or older".to_owned(), ..RawInfo::default() },
    };
    let paths = configured(client).await?.unwrap_or_default();
    (file.version, file.has_local_time) = (version, is_local(&started));
    // Cameras of the inventory are pulled all the time.
    file.on_demand = paths.iter().filter(|path| path.is_on_demand()).map(|path| path.name.clone()).collect();
    file.has_passwords_in_paths = paths.iter().any(Configured::has_passwords);
    (file.takes, file.recorded) = (takes(&paths), recorded(&paths));
    let asks = paths.iter().find(|path| is_of_any_name(&path.name) && !path.source_fingerprint.is_empty());
    file.trusts = asks.map(|path| path.source_fingerprint.clone()).unwrap_or_default();
    Ok(marks(paths))
}

fn recorded(paths: &[Configured]) -> Option<BTreeSet<String>> {
    let is_said = paths.iter().any(|path| path.record.is_some());
    let read = paths.iter().filter(|path| path.record == Some(true) && path.record_format != "mpegts");
    is_said.then(|| read.map(|path| path.record_path.clone()).collect())
}

/// `Z` stands for UTC.
fn is_local(time: &str) -> bool {
    !time.is_empty() && !time.ends_with('Z')
}

/// A file without any path has a way for nothing.
fn takes(paths: &[Configured]) -> Option<Takes> {
    let sources: Vec<(&Configured, &str)> =
        paths.iter().map(|path| Some((path, path.source.as_deref()?))).collect::<Option<_>>()?;
    let asks = sources.iter().filter(|(path, _)| is_of_any_name(&path.name)).filter_map(|(_, source)| port(source));
    let asks: BTreeSet<u16> = asks.collect();
    Some(Takes { publishers: sources.iter().any(|(_, source)| *source == "publisher"), asks })
}

/// Of a source such as `rtsp://user:password@127.0.0.1:8700/$G1`, which is no URL yet.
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

async fn read_whole<T>(
    client: &mut Client,
    list: &str,
    parse: impl Fn(&[u8]) -> Parsed<T>,
    id: impl Fn(&T) -> &String,
) -> Result<Option<Vec<T>>, ServerProblem> {
    'again: for _ in 0..TRIES {
        let Some(first) = read_page(client, list, 0, &parse).await? else { return Ok(None) };
        if first.page_count > MAX_PAGES {
            return Err(ServerProblem::Odd(format!("{} {list}, of which this agent reads none", first.item_count)));
        }
        let mut items = first.items;
        for number in 1..first.page_count {
            let page = read_page(client, list, number, &parse).await?;
            let Some(page) = page.filter(|page| page.item_count == first.item_count) else { continue 'again };
            items.extend(page.items);
        }
        if items.len() != first.item_count
            || first.page_count > 1 && items.iter().map(&id).collect::<HashSet<_>>().len() != items.len()
        {
            continue;
        }
        return Ok(Some(items));
    }
    Err(ServerProblem::Odd(format!("the list of {list} was not whole in {TRIES} readings")))
}

async fn read_page<T>(
    client: &mut Client,
    list: &str,
    number: usize,
    parse: impl Fn(&[u8]) -> Parsed<T>,
) -> Result<Option<Page<Vec<T>>>, ServerProblem> {
    let path = format!("/v3/{list}/list?itemsPerPage={ITEMS_PER_PAGE}&page={number}");
    let Some(body) = client.get(&path).await? else { return Ok(None) };
    parse(body).map(Some).map_err(|e| {
        ServerProblem::Odd(match e.classify() {
            Category::Eof => format!("half a JSON for the list of {list} ({} bytes)", body.len()),
            Category::Data => format!("a list of {list} in a shape not known here ({e}); tried with MediaMTX 1.20"),
            Category::Syntax | Category::Io => format!("no JSON for the list of {list} ({e}): {}", excerpt(body)),
        })
    })
}

/// Fields as of v1.20.1; `ready`, `readyTime`, `bytesReceived` and `bytesSent` are their names before.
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
    /// With `alwaysAvailable` a path has a picture of its own while its camera is away: then it is available and offline.
    online: Option<bool>,
    #[serde(borrow)]
    online_time: Option<Cow<'a, str>>,
    source: Option<RawSource>,
    /// Only counted, which takes no memory.
    readers: Option<Vec<IgnoredAny>>,
    inbound_bytes: Option<u64>,
    outbound_bytes: Option<u64>,
    bytes_received: Option<u64>,
    bytes_sent: Option<u64>,
}

#[derive(Deserialize)]
struct RawSource {
    #[serde(rename = "type")]
    kind: String,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct RawClient {
    id: String,
    #[serde(default)]
    created: String,
    #[serde(default)]
    query: String,
    /// HLS sessions have none: they only read.
    state: Option<String>,
    #[serde(default)]
    path: String,
    #[serde(default)]
    user: String,
    #[serde(default)]
    remote_addr: String,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct RawSession<'a> {
    id: String,
    /// HLS sessions have none: they only read.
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
    /// RTSP.
    #[serde(rename = "outboundRTPPacketsDiscarded")]
    packets_discarded: Option<u64>,
    /// WebRTC counts whole frames.
    #[serde(rename = "outboundFramesDiscarded")]
    frames_discarded: Option<u64>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct RawInfo {
    version: String,
    /// When, in the zone of the server.
    started: String,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Configured {
    pub(super) name: String,
    /// Agents write this and the next.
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
    record: Option<bool>,
    #[serde(default)]
    record_path: String,
    #[serde(default)]
    record_format: String,
    #[serde(default)]
    pub(super) record_delete_after: String,
    publish_user: Option<IgnoredAny>,
    publish_pass: Option<IgnoredAny>,
    #[serde(rename = "publishIPs")]
    publish_ips: Option<IgnoredAny>,
    read_user: Option<IgnoredAny>,
    read_pass: Option<IgnoredAny>,
    #[serde(rename = "readIPs")]
    read_ips: Option<IgnoredAny>,
}

impl Configured {
    const fn is_on_demand(&self) -> bool {
        self.source_on_demand || !self.run_on_demand.is_empty()
    }

    fn has_passwords(&self) -> bool {
        let publish = [&self.publish_user, &self.publish_pass, &self.publish_ips];
        let read = [&self.read_user, &self.read_pass, &self.read_ips];
        publish.into_iter().chain(read).any(Option::is_some)
    }
}

/// Whether a configured path is for streams of other names than its own.
pub(super) fn is_of_any_name(path: &str) -> bool {
    path.starts_with('~') || matches!(path, "all" | "all_others")
}

/// A page, with what `item` makes of each of its items.
fn parse<'a, R: Deserialize<'a>, T>(body: &'a [u8], item: impl FnMut(R) -> serde_json::Result<T>) -> Parsed<T> {
    // The text is checked as a whole, which takes less time than string by string.
    let text = std::str::from_utf8(body).map_err(<serde_json::Error as serde::de::Error>::custom)?;
    // `items` may be `null` when there are none, as Go writes an empty slice.
    let Page::<Option<Vec<R>>> { item_count, page_count, items } = serde_json::from_str(text)?;
    let items = items.unwrap_or_default().into_iter().map(item).collect::<Result<_, _>>()?;
    Ok(Page { item_count, page_count, items })
}

fn parse_configured(body: &[u8]) -> Parsed<Configured> {
    parse(body, Ok)
}

fn parse_paths(body: &[u8]) -> Parsed<PathSample> {
    parse(body, |path: RawPath<'_>| {
        let time = path.available_time.or(path.ready_time).unwrap_or_default();
        let since = rfc3339::parse(&time);
        let online_since = path.online_time.and_then(|time| rfc3339::parse(&time));
        Ok(PathSample {
            available: said(path.available.or(path.ready), "available", "ready")? && path.online != Some(false),
            available_since: since.max(online_since),
            has_local_time: is_local(&time),
            source: path.source.map(|source| source.kind).unwrap_or_default(),
            inbound_bytes: said(path.inbound_bytes.or(path.bytes_received), "inboundBytes", "bytesReceived")?,
            outbound_bytes: said(path.outbound_bytes.or(path.bytes_sent), "outboundBytes", "bytesSent")?,
            readers: path.readers.map_or(0, |readers| readers.len() as u32),
            name: path.name,
        })
    })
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
            inbound_bytes: session.inbound_bytes.or(session.bytes_received).unwrap_or_default(),
            outbound_bytes: said(session.outbound_bytes.or(session.bytes_sent), "outboundBytes", "bytesSent")?,
            discarded_packets: session.packets_discarded.or(session.frames_discarded).unwrap_or_default(),
        })
    })
}

/// A figure that must be there, by one of its names.
fn said<T>(figure: Option<T>, name: &str, name_before: &str) -> serde_json::Result<T> {
    figure.ok_or_else(|| serde::de::Error::custom(format!("neither `{name}` nor `{name_before}`")))
}

#[cfg(test)]
#[path = "tests/listing.rs"]
mod tests;
