//! Serves web players on the agent-check port. The balancer forwards their requests here, because
//! it already knows this port of every node.
//!
//! | Path | Response |
//! |---|---|
//! | `/mtxfleet/leaving` | `true` if all players should move to another node, or the name hashes of those that should, or `false` |
//! | `/mtxfleet/player.js` | The player script, which polls the path above |

use std::collections::BTreeSet;
use std::convert::Infallible;
use std::future::ready;
use std::io::Cursor;
use std::net::IpAddr;

use bytes::Bytes;
use http_body_util::Full;
use hyper::body::Incoming;
use hyper::header::{ACCESS_CONTROL_ALLOW_ORIGIN, CACHE_CONTROL, CONTENT_TYPE};
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper::{Request, Response, StatusCode};
use hyper_util::rt::TokioIo;
use mtxfleet_node::effect::BackendState;
use mtxfleet_node::stable_names::Page;
use tokio::io::AsyncReadExt as _;
use tokio::net::TcpStream;

/// The address from which a balancer connected, and the player page that it announced. If the page
/// listens on a wildcard address, the balancer's address is used as the page's host.
pub type AnnouncedPage = (IpAddr, Page);

const PLAYER: &str = include_str!("../../../../players/mtxfleet.js");

/// Returns true if these bytes start an HTTP request rather than an agent check.
pub(super) fn is_http_request(sent: &[u8]) -> bool {
    sent.starts_with(b"GET /")
}

/// Extracts the player page address from the `?page=` parameter of a balancer's health check.
pub(super) fn page(sent: &[u8], from: IpAddr) -> Option<AnnouncedPage> {
    let line = std::str::from_utf8(sent).ok()?.lines().next()?;
    let (_, page) = line.split(' ').nth(1)?.split_once("?page=")?;
    let (scheme, at) = page.split_once("://")?;
    let is_tls = match scheme {
        "https" => true,
        "http" => false,
        _ => return None,
    };
    Some((
        from,
        Page {
            is_tls,
            at: at.parse().ok()?,
        },
    ))
}

/// Serves one HTTP request, whose first bytes are already in `sent`.
///
/// # Errors
/// Fails if the connection breaks or the request is not valid HTTP.
pub(super) async fn answer(sent: Vec<u8>, stream: TcpStream, leaving: String) -> hyper::Result<()> {
    let (read, write) = stream.into_split();
    let io = TokioIo::new(tokio::io::join(Cursor::new(sent).chain(read), write));
    let service = service_fn(|request: Request<Incoming>| {
        ready(Ok::<_, Infallible>(respond(request.uri().path(), &leaving)))
    });
    http1::Builder::new()
        .keep_alive(false)
        .serve_connection(io, service)
        .await
}

/// Returns the response to `/mtxfleet/leaving`. A player of an earlier release ignores a list.
pub(super) fn leaving(state: Option<BackendState>, players: &BTreeSet<u32>) -> String {
    match state {
        Some(BackendState::Drain | BackendState::Down) => "true".to_owned(),
        _ if players.is_empty() => "false".to_owned(),
        _ => format!("{:?}", Vec::from_iter(players)),
    }
}

fn respond(path: &str, leaving: &str) -> Response<Full<Bytes>> {
    let (status, kind, text) = match path {
        "/mtxfleet/leaving" => (StatusCode::OK, "application/json", leaving),
        "/mtxfleet/player.js" => (StatusCode::OK, "text/javascript; charset=utf-8", PLAYER),
        _ => (
            StatusCode::NOT_FOUND,
            "text/plain",
            "not found; the available paths are /mtxfleet/leaving and /mtxfleet/player.js",
        ),
    };

    let answer = Response::builder()
        .status(status)
        .header(CONTENT_TYPE, kind)
        .header(CACHE_CONTROL, "max-age=1");
    let answer = answer
        .header(ACCESS_CONTROL_ALLOW_ORIGIN, "*")
        .body(Full::from(text.to_owned()));
    answer.expect("the static headers are valid")
}
