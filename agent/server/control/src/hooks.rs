//! Tells `mtxfleet hook` and `mtxfleet client-hooks` which commands to run. `mtxfleet_paths::hooks`
//! explains the division.

use std::collections::BTreeMap;
use std::os::linux::net::SocketAddrExt as _;
use std::os::unix::net::{SocketAddr, UnixDatagram};
use std::time::Duration;

use axum::Json;
use axum::extract::State;
use axum::http::request::Parts;
use futures::future::join_all;
use mtxfleet_auth::password::constant_time_eq;
use mtxfleet_config_reader::ClusterKey;
use mtxfleet_node::inventory::path_name;
use mtxfleet_paths::hooks::STREAM_STARTS;
use mtxfleet_paths::{Fields, Paths, is_set};
use mtxfleet_wire::{MemberView, Role, StreamName, StreamReport, fnv1a, rendezvous_score};
use serde::{Deserialize, Serialize};

use crate::Control;
use crate::peers::Call;
use crate::reply::{Error, Query, elements, text};
use crate::server::Shared;
use crate::sessions::{KINDS, Place, Session};

pub const STREAM_PATH: &str = "/v1/control/stream-hook";
pub const CLIENTS_PATH: &str = "/v1/control/client-hooks";
/// The MediaMTX path whose `runOnInit` is `mtxfleet client-hooks`.
pub const RUNNER_PATH: &str = "mtxfleet-client-hooks";
pub const TOKEN_VARIABLE: &str = "MTXFLEET_HOOK_TOKEN";

/// The longest time for which a frozen node can delay the hook at the end of another node's stream.
const SEARCH_TIMEOUT: Duration = Duration::from_secs(1);

/// The commands for the start and the end of one session or connection.
#[derive(Serialize, Deserialize)]
pub struct ClientHook {
    pub start: String,
    pub restarts: bool,
    pub end: String,
    pub environment: BTreeMap<String, String>,
}

/// Returns the token for [`CLIENTS_PATH`], which is valid for nothing else.
pub fn token(key: &ClusterKey) -> String {
    key.grant_signature(RUNNER_PATH)
}

/// Returns the abstract socket that a stream's hook holds while it runs. `agent` tells the nodes of
/// one machine apart.
///
/// # Errors
/// Fails only on a system without abstract sockets.
pub fn running_marker(
    agent: std::net::SocketAddr,
    stream: &str,
    key: &str,
) -> std::io::Result<SocketAddr> {
    SocketAddr::from_abstract_name(format!(
        "mtxfleet-hook-{:x}",
        fnv1a(format!("{agent} {stream} {key}").as_bytes())
    ))
}

/// Answers whether a stream's hook must run. While another node has the stream, only a command that
/// still runs there does.
pub(crate) async fn of_stream(State(control): Shared, request: Parts) -> Result<Json<bool>, Error> {
    let query = Query::parse(request.uri.query());
    let stream = path_name(query.get("stream").unwrap_or_default()).map_err(Error::bad)?;
    let key = query.get("key").unwrap_or_default();

    let now = control.parts.host.now();
    let mut others = control.live(Some(Role::Ingestion));
    // The offline video of an `alwaysAvailable` path makes it available, but not online.
    let needs_camera = ["runOnOnline", "runOnOffline"].contains(&key);
    let has_stream =
        |report: &StreamReport| report.name == stream && (report.owned || !needs_camera);
    // A distribution node's own hooks are about its copy of the stream.
    others.retain(|member| {
        member.node != now.node.node && control.config().node.role == Role::Ingestion
    });
    let (holders, others): (Vec<_>, Vec<_>) = others.into_iter().partition(|member| {
        now.streams
            .iter()
            .any(|(node, reports)| *node == member.node && reports.iter().any(has_stream))
    });

    let is_start = STREAM_STARTS.contains(&key);
    let call = Call::Hook {
        stream: stream.clone(),
        key: key.to_owned(),
    };
    for member in &holders {
        if let Some(is_running) = control
            .ask(member, &call)
            .await
            .ok()
            .and_then(|answer| answer.as_bool())
        {
            return Ok(Json(is_running && is_start));
        }
    }

    // A node that has just received the stream has skipped its start hook, but gossip may not say
    // yet that it has the stream.
    let has_moved = !is_start && any_has_stream(&control, &others, stream, needs_camera).await;
    Ok(Json(!has_moved))
}

/// Whether one of the `nodes` answers within [`SEARCH_TIMEOUT`] that it has the stream.
async fn any_has_stream(
    control: &Control,
    nodes: &[MemberView],
    stream: StreamName,
    needs_camera: bool,
) -> bool {
    let call = Call::Streams(Some(stream));
    let questions = nodes
        .iter()
        .map(|node| tokio::time::timeout(SEARCH_TIMEOUT, control.ask(node, &call)));
    let answers = join_all(questions).await.into_iter().flatten().flatten();
    answers
        .flat_map(elements)
        .any(|path| !needs_camera || path["online"] == true)
}

/// Lists the hooks of the clients for which this node is responsible, by a unique key.
pub(crate) async fn of_clients(
    State(control): Shared,
    request: Parts,
) -> Result<Json<BTreeMap<String, ClientHook>>, Error> {
    let config = control.config();
    let sent = request
        .headers
        .get("authorization")
        .and_then(|value| value.as_bytes().strip_prefix(b"Bearer "))
        .unwrap_or_default();
    if !config
        .cluster
        .accepted_keys()
        .any(|key| constant_time_eq(token(key).as_bytes(), sent))
    {
        return Err(Error::unauthorized());
    }
    // Until the balancers have reported, their clients would seem to have left.
    let started = control
        .parts
        .host
        .now()
        .node
        .facts
        .as_ref()
        .map(|facts| facts.started);
    if started.is_none_or(|started| mtxfleet_sys::clock::Clock::wall().since(started).as_secs() < 3)
    {
        return Err(Error::unavailable("the agent is starting"));
    }

    let own = control
        .local_sessions(&KINDS.map(|kind| kind.protocol))
        .await?;
    let sessions = control
        .with_balancers(&KINDS, vec![(config.node.id.clone(), own)])
        .await?;
    let nodes = control.live(Some(Role::Ingestion));
    let is_responsible = |session: &&Session| match &session.place {
        Place::Node(_) => true,
        // The ingestion node on the balancer's machine, or else one that all agents agree on.
        Place::Balancer(name) => {
            nodes
                .iter()
                .map(|member| member.node.as_str())
                .max_by_key(|node| (node == name, rendezvous_score(name, node, 1.0).to_bits()))
                == Some(config.node.id.as_str())
        }
    };

    let paths = control.local_paths()?;
    Ok(Json(
        sessions
            .iter()
            .filter(is_responsible)
            .flat_map(|session| hooks_of(session, &paths))
            .flatten()
            .collect(),
    ))
}

fn hooks_of(session: &Session, paths: &Paths) -> [Option<(String, ClientHook)>; 2] {
    let id = text(&session.item, "id");
    let found = paths.find(session.stream());
    let fields: Fields = paths.effective(found.as_ref().map_or("", |found| found.name));
    let hook = |start: &str, end: &str, variables: &[(&str, &str)]| {
        let command = |key: &str| {
            fields
                .get(key)
                .and_then(|value| value.as_str())
                .unwrap_or_default()
                .to_owned()
        };
        let groups = found
            .iter()
            .flat_map(|found| &found.groups)
            .zip(1..)
            .map(|(group, number)| (format!("G{number}"), group.clone()));
        let environment = variables
            .iter()
            .map(|(name, value)| ((*name).to_owned(), (*value).to_owned()))
            .chain(groups)
            .collect();
        let hook = ClientHook {
            start: command(start),
            restarts: is_set(&fields, &format!("{start}Restart")),
            end: command(end),
            environment,
        };
        (is_set(&fields, start) || is_set(&fields, end)).then(|| (format!("{start} {id}"), hook))
    };

    let query: String =
        url::form_urlencoded::byte_serialize(text(&session.item, "query").as_bytes()).collect();
    let protocol = session.kind.protocol.to_string();
    [
        hook(
            "runOnConnect",
            "runOnDisconnect",
            &[
                ("MTX_CONN_TYPE", &format!("{protocol}Conn")),
                ("MTX_CONN_ID", session.connection_id()),
            ],
        )
        .filter(|_| {
            ["rtsp", "rtmp", "srt"]
                .iter()
                .any(|start| protocol.starts_with(start))
        }),
        hook(
            "runOnRead",
            "runOnUnread",
            &[
                ("MTX_PATH", session.stream()),
                ("RTSP_PATH", session.stream()),
                ("MTX_QUERY", &query),
                ("MTX_READER_TYPE", session.kind.name),
                ("MTX_READER_ID", id),
            ],
        )
        .filter(|_| !session.publishes()),
    ]
}

impl Control {
    /// Returns whether the hook is running, or `None` if this node does not have the stream.
    pub(crate) async fn hook_state(
        &self,
        stream: StreamName,
        key: &str,
    ) -> Result<Option<bool>, Error> {
        let marker = running_marker(self.config().http.listen, stream.as_str(), key)
            .map_err(Error::unavailable)?;
        let is_running = UnixDatagram::unbound()
            .and_then(|socket| socket.connect_addr(&marker))
            .is_ok();
        Ok(self
            .local_streams(Some(stream))
            .await?
            .first()
            .map(|_| is_running))
    }
}
