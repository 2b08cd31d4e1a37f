//! Renders the frontends and backends of [`Haproxy`] for each protocol.

use std::fmt::Write;
use std::net::SocketAddr;

use super::server::{Kind, servers};
use super::{DistributionFrontends, Frontend, Haproxy, Tls};

/// The name of the ingestion backend. Nodes refer to backends by name in their `expected_pollers`
/// setting.
///
/// Each frontend is named `to_` plus its backend's name, because HAProxy 3.3 and later forbid
/// sections with the same name.
pub(super) const INGESTION: &str = "ingestion";
pub(super) const RTSP: &str = "distribution_rtsp";
pub(super) const HLS: &str = "distribution_hls";
pub(super) const WHEP: &str = "distribution_whep";
pub(super) const PLAYERS: &str = "distribution_players";
pub(super) const WHIP: &str = "ingestion_whip";
pub(super) const PAGES: &str = "distribution_pages";
pub(super) const INGESTION_RTMP: &str = "ingestion_rtmp";
pub(super) const RTMP: &str = "distribution_rtmp";
pub(super) const AGENTS: &str = "agents";

/// The HAProxy rules for one HTTP player protocol: how a new session is recognized, and how a
/// session stays on its server.
struct Players {
    backend: &'static str,
    /// The protocol's name, as passed to the JavaScript function `mtxfleet.page` in
    /// `players/mtxfleet.js`.
    kind: &'static str,
    /// The expression for the stream's hash key. It yields the same key as for RTSP, so all readers
    /// of a stream reach the same node.
    stream: &'static str,
    /// The condition that matches a request that opens a session.
    opens: &'static str,
    /// The condition that matches pages and scripts. Any node can serve those, so they are not
    /// pinned to a server.
    page: &'static str,
    cookie: &'static str,
    /// The HAProxy rules that keep a session on one backend server by adding that server's name to
    /// the session's URLs. Cross-site pages and most apps need this, because they keep no cookies.
    address: &'static str,
}

/// The rules for HLS.
///
/// MediaMTX answers a new session with a redirect, and repeats that redirect's query in all of the
/// session's URLs (v1.20.1). HAProxy therefore adds the server's name to the redirect's URL. Some
/// players reuse that URL to open their next session, when the server may have been drained. The
/// URL is therefore valid only once and for ten seconds, and afterwards redirects to the plain URL.
/// It contains the time and HAProxy's request counter (`%rt`). The time alone is not unique, because
/// HAProxy reads the clock once for all the requests that it handles together.
///
/// MediaMTX also ties a session to the client address that opened it. If MediaMTX trusts all
/// proxies, it uses the first address in `X-Forwarded-For` (gin's `ClientIP`). HAProxy puts the
/// original address there, so the session survives a change of balancer or network. If MediaMTX
/// trusts only some proxies, it uses the last address, which is the client's current one.
const HLS_PLAYERS: Players = Players {
    backend: HLS,
    kind: "hls",
    stream: r#"path,regsub("^/+",""),regsub("/[^/]*$","")"#,
    opens: "path,url_dec -m end /index.m3u8",
    page: "path_end / .js",
    cookie: "MTXFLEET_HLS",
    address: r#"
    http-request set-timeout server 1s if opens !{ url_param(cookieCheck) -m found }
    http-request disable-l7-retry if !page !opens or { url_param(cookieCheck) -m found }
    http-response replace-header Location '(.*[?&]cookieCheck=1.*)' '\1&mtxfleet=%s&mtxfleet_at=%[date(0,us)].%rt'
    stick-table type integer size 100k expire 20s store gpc0
    # A client such as ffmpeg repeats the request with credentials after a 401, so the address works once with and once without them.
    http-request set-var(txn.signed) req.hdr_cnt(Authorization) if opens named
    http-request track-sc1 url_param(mtxfleet_at),concat(/,txn.signed),crc32 if opens named
    http-request sc-inc-gpc0(1) if opens named
    http-request set-var(txn.at) url_param(mtxfleet_at),add(0)
    http-request set-var(txn.plain) 'url,regsub("&?(cookieCheck|mtxfleet|mtxfleet_at|mtxfleet_from)=[^&]*","",g),regsub("^[^?]*/","")'
    http-request set-var-fmt(txn.plain) /%[var(txn.stream)]/%[var(txn.plain)] if { var(txn.apache) -m found }
    http-request return status 302 hdr Location %[var(txn.plain)] hdr Cache-Control no-cache hdr Access-Control-Allow-Origin * if opens named { date(0,us),sub(txn.at) gt 10000000 } or opens named { sc1_get_gpc0 gt 1 }
    # Put the address that opened the session before the client's current address.
    http-request set-query %[query]&mtxfleet_from=%[src] if opens named
    http-request set-var(txn.from) url_param(mtxfleet_from),url_dec,ipmask(32,128) if named !opens
    http-request set-header X-Forwarded-For "%[var(txn.from)], %[src]" if { var(txn.from) -m found }
    # MediaMTX's page retries a rejected playlist three times, but opens a new session immediately after an invalid one.
    http-request set-var(txn.playlist) bool(true) if !opens { path_end .m3u8 } { url_param(page) mediamtx }
    http-response return status 200 content-type text/plain string "This session has ended." hdr Cache-Control no-cache hdr Access-Control-Allow-Origin * if { status 401 } { var(txn.playlist) -m found }
    # A player has two sessions while it changes nodes, but MediaMTX's cookie names only one. Without it, MediaMTX uses the URL.
    http-request del-header Cookie if opens or named { url_param(session) -m found }"#,
};

/// The rules for WHEP. The response to a session's first request contains the session's URL.
///
/// That first request may take seconds and must not be sent twice, so HAProxy opens a new
/// connection for each request. A dead machine then fails while connecting, before the request is
/// sent, and that is safe to retry.
const WHEP_PLAYERS: Players = Players {
    backend: WHEP,
    kind: "whep",
    stream: r#"path,regsub("^/+",""),regsub("/whep(/.*)?$",""),regsub("/+$","")"#,
    opens: "method POST",
    page: "method GET",
    cookie: "MTXFLEET_WHEP",
    address: r"
    http-request disable-l7-retry if !page
    option http-server-close
    timeout connect 1s
    http-response replace-header Location '^([^?]*/whep/[^?]*[?].*)$' '\1&mtxfleet=%s'
    http-response replace-header Location '^([^?]*/whep/[^?]*)$' '\1?mtxfleet=%s'
    http-response replace-header Location '^/[^?]*/(whep/[^/?]*([?].*)?)$' './\1' unless { var(txn.apache) -m found }",
};

/// Spreads a popular stream's players over several nodes. `hash-balance-factor` cannot do this,
/// because it counts requests in progress and HTTP requests are much shorter than sessions (HAProxy
/// Configuration Manual, section 4.2). These rules count the sessions opened in the last hour
/// instead, over both protocols.
const SPREAD: &str = r#"
    # A stream's players use the same node as its RTSP readers. For every 50 sessions opened in the last hour, the stream gets
    # one more node, and each group of 50 goes to the next node. Failed requests are not counted.
    http-request track-sc0 var(txn.stream),crc32 table distribution_players if opens !{ url_param(warm) -m found }
    http-request sc-inc-gpc0(0) if opens !named
    http-request set-var(txn.failed) sc0_http_fail_rate if opens !named
    http-request set-var(txn.vain) sc0_http_err_rate,add(txn.failed) if opens !named
    http-request set-var(txn.nodes) sc0_gpc0_rate,sub(txn.vain),div(50),add(1) if opens !named
    http-request set-var(txn.part) sc0_get_gpc0,div(50),mod(txn.nodes) if opens !named
    http-request set-var(txn.key) 'var(txn.stream),concat(" ",txn.part)' if { var(txn.part) -m int gt 0 }"#;

/// The HAProxy stick table that counts each stream's recent sessions, which [`SPREAD`] uses to
/// spread popular streams. It is declared in the backend that HLS and WHEP share.
const VIEWERS: &str = "stick-table type integer size 100k expire 1h store \
     gpc0,gpc0_rate(1h),http_err_rate(1h),http_fail_rate(1h)";

/// Makes redirects relative, because a reverse proxy in front of the balancer may serve streams
/// under a path prefix. Apache is the exception, because its rule in MediaMTX's manual puts the
/// prefix before any `Location`.
const RELATIVE: &str = r"
    http-response replace-header Location '^/([^?]*/)?([^/?]+/?([?].*)?)$' './\2' unless { var(txn.apache) -m found }";

/// Answers 404 for a stream that no node has. The request becomes one for the stream's page, for
/// which MediaMTX checks the same credentials but starts no source.
const OFFLINE: &str = r#"
    acl offline var(txn.offline) -m found
    http-request lua.check_offline if opens !named
    http-request set-method GET if offline
    http-request set-path /%[var(txn.stream)]/ if offline
    http-request allow if offline
    http-response set-var(txn.origin) res.fhdr(Access-Control-Allow-Origin) if offline
    http-response return status 404 content-type "application/json; charset=utf-8" lf-string "{\"status\":\"error\",\"error\":\"no stream is available on path '%[var(txn.stream),json]'\"}" hdr Access-Control-Allow-Origin %[var(txn.origin)] hdr Server mediamtx if offline { status 200 }"#;

/// Replaces MediaMTX's stream page with the mtxfleet player. HAProxy still requests the original
/// page, so that MediaMTX checks the credentials. The new page falls back to MediaMTX's page if the
/// player script is unavailable, or comes from an older release that cannot render a page.
const PAGE: &str = r#"
    # Authorized viewers get the mtxfleet player, or MediaMTX's own player with `?page=mediamtx`.
    http-request set-var(txn.shown) bool(true) if page { path_end / } !{ url_param(page) mediamtx }
    http-response return status 200 content-type "text/html; charset=utf-8" string "<!doctype html><meta name=viewport content='width=device-width'><body><script src=mtxfleet/player.js></script><script>window.mtxfleet&&mtxfleet.page?mtxfleet.page('KIND'):location.search='page=mediamtx&'+location.search.slice(1)</script>" hdr Cache-Control no-cache if { var(txn.shown) -m found } { status 200 } { res.hdr(Content-Type) -m beg text/html }"#;

/// Pins sessions with a cookie. HAProxy's `cookie` directive is not used, because version 2.6 does
/// not support it for servers added at runtime.
const COOKIE: &str = r#"
    http-request set-var(txn.held) req.cook(COOKIE) if !opens !page
    http-request set-var(txn.held) url_param(mtxfleet),url_dec if named
    http-response add-header Set-Cookie "COOKIE=%[srv_name]" if { var(txn.part) -m found }
    http-response add-header Cache-Control private if { var(txn.part) -m found }
    use-server %[var(txn.held)] if { var(txn.held) -m found }"#;

/// The HAProxy condition that matches the web player's own requests (`players/mtxfleet.js`), under
/// a stream's URL or at the root.
///
/// The agent serves them on its agent-check port, so HAProxy caches responses for one second to
/// protect that port. The health check's URL tells the agent where this balancer serves pages.
const PLAYER_REQUESTS: &str = "{ path_end /mtxfleet/leaving /mtxfleet/player.js }";
const PLAYERS_RULES: &str = r"
    http-request replace-path .*(/mtxfleet/[^/]*) \1
    http-request set-query mtxfleet=%[url_param(mtxfleet)]
    http-request cache-use players
    http-response cache-store players
    use-server %[url_param(mtxfleet),url_dec] if { url_param(mtxfleet) -m found }
    option persist
    option httpchk
    http-check send meth GET uri /mtxfleet/leaving?page=PAGE
    http-check expect status 200";

/// The RTSP health check. Accepting a connection is not enough: the server must respond to OPTIONS,
/// over TLS if it uses TLS.
const RTSP_HEALTH: &str = r#"
    option tcp-check
    tcp-check connect default
    tcp-check send "OPTIONS rtsp://health/ RTSP/1.0\r\nCSeq: 1\r\n\r\n"
    tcp-check expect string "RTSP/1.0 ""#;

/// Extracts the stream's hash key from the RTSP request line: the path without `rtsp://host/`, the
/// query and a trailing slash. `payload(0,0)` means all data received so far. With an explicit
/// length, the variable would stay empty.
///
/// The URL is tested through a variable, because a false condition on the payload would delay the
/// connection for the whole `inspect-delay`.
const RTSP_STREAM: &str = r#"
    # Wait for the first request line, and reject clients that do not send one.
    tcp-request inspect-delay 3s
    tcp-request content set-var(sess.stream) 'req.payload(0,0),word(2," "),regsub("^[a-z]+://[^/]*/*",""),field(1,?),regsub("/+$","")'
    # A worker that needs a different node than the stream's usual one is hashed by its whole URL.
    tcp-request content set-var(sess.url) 'req.payload(0,0),word(2," ")'
    tcp-request content set-var(sess.stream) var(sess.url) if { var(sess.url) -m end &apart }
    tcp-request content accept if { req.payload(0,0) -m sub " RTSP/1.0" }
    tcp-request content reject"#;

pub(super) fn ingestion(haproxy: &Haproxy, frontend: &Frontend, out: &mut String) {
    rtsp_frontend(haproxy, INGESTION, frontend, |tls| tls.ingestion, "", out);
    _ = writeln!(
        out,
        "\nbackend {INGESTION}\n    mode tcp\n    balance leastconn{RTSP_HEALTH}"
    );
    servers(haproxy, INGESTION, &frontend.servers, Kind::Rtsp, out);
}

pub(super) fn distribution(haproxy: &Haproxy, frontends: &DistributionFrontends, out: &mut String) {
    rtsp_frontend(
        haproxy,
        RTSP,
        &frontends.rtsp,
        |tls| tls.distribution,
        RTSP_STREAM,
        out,
    );

    let by_stream = by_stream("sess.stream", frontends.balance_factor);
    _ = writeln!(
        out,
        "\nbackend {RTSP}\n    mode tcp\n    {by_stream}{RTSP_HEALTH}"
    );
    servers(haproxy, RTSP, &frontends.rtsp.servers, Kind::Rtsp, out);

    for (frontend, players) in [
        (&frontends.hls, HLS_PLAYERS),
        (&frontends.whep, WHEP_PLAYERS),
    ] {
        if let Some(frontend) = frontend {
            http(haproxy, frontend, &players, frontends, out);
        }
    }

    if let Some((agents, bind)) = frontends.agents().zip(frontends.page()) {
        let page = format!(
            "{}://{bind}",
            if haproxy.tls.is_some() {
                "https"
            } else {
                "http"
            }
        );
        let rules = PLAYERS_RULES.replace("PAGE", &page);
        _ = writeln!(
            out,
            "\ncache players\n    total-max-size 1\n    max-object-size 100000\n    max-age 1"
        );
        _ = writeln!(
            out,
            "\n\
             backend {PLAYERS}\n    mode http\n    # Counts the sessions opened per stream, over HLS and WHEP.\n    {VIEWERS}{rules}"
        );
        servers(haproxy, PLAYERS, &agents, Kind::Agent, out);
    }

    if let Some(nodes) = &frontends.whip {
        _ = writeln!(out, "\nbackend {WHIP}{WHIP_RULES}");
        servers(haproxy, WHIP, nodes, Kind::Http, out);
    }
    if let Some(agents) = &frontends.camera_pages {
        _ = writeln!(out, "\nbackend {PAGES}{PAGES_RULES}");
        servers(haproxy, PAGES, agents, Kind::Http, out);
    }
}

/// Matches a WHIP endpoint, the URL of its session, and MediaMTX's page for publishing.
const WHIP_REQUESTS: &str = "{ path_reg '/(whip(/[0-9a-f-]{36})?|publish)$' }";

/// A session's URL names its node, as for WHEP.
const WHIP_RULES: &str = r"
    mode http
    balance uri
    hash-type consistent
    http-request set-header X-Forwarded-For %[src]
    http-response replace-header Location '^(.*[?].*)$' '\1&mtxfleet=%s'
    http-response replace-header Location '^([^?]*)$' '\1?mtxfleet=%s'
    use-server %[url_param(mtxfleet),url_dec] if { url_param(mtxfleet) -m found }
    option http-server-close
    option persist
    option httpchk
    http-check send meth OPTIONS uri /
    http-check expect status 200-499";

/// The backend for the camera pages. Its health check leaves out agents that do not have them.
const PAGES_RULES: &str = "
    mode http
    balance roundrobin
    http-request set-path /mtxfleet/cameras/index.html if { path / }
    http-request set-header X-Forwarded-For %[src]
    option httpchk
    http-check send meth HEAD uri /mtxfleet/cameras/cameras.css
    http-check expect status 200";

/// Returns the frontend rules for the camera pages. A header tells the pages which protocol this
/// port serves, and where the others are.
fn route_to_camera_pages(frontends: &DistributionFrontends, kind: &str) -> String {
    if frontends.camera_pages.is_none() {
        return String::new();
    }

    let ports: String = [
        ("rtsp", Some(&frontends.rtsp)),
        ("hls", frontends.hls.as_ref()),
        ("whep", frontends.whep.as_ref()),
    ]
    .into_iter()
    .filter_map(|(name, frontend)| Some(format!("&{name}={}", frontend?.bind.port())))
    .collect();
    format!(
        "
    acl camera_pages path /
    acl camera_pages path_beg /mtxfleet/cameras/
    http-request set-header Mtxfleet-Ports kind={kind}{ports} if camera_pages
    use_backend {PAGES} if camera_pages METH_GET"
    )
}

/// Allows only the API routes that workers need, which excludes all commands.
const WORKER_ROUTES: &str = "
    acl by_worker path /v1/events /v1/fleet /v1/streams /v1/worker-records /v1/worker-reports
    acl by_worker path_beg /v1/recordings/ /v1/playback/
    http-request deny deny_status 404 unless by_worker";

/// Renders the frontend for the agents' API. It uses round robin, so that a worker reaches a
/// different agent when it reconnects. That matters when an isolated agent closes the worker's
/// event stream.
pub(super) fn agents(haproxy: &Haproxy, frontend: &Frontend, out: &mut String) {
    let name = AGENTS;
    let tls = haproxy
        .tls
        .as_ref()
        .map(|tls| format!(" ssl crt {}", tls.certificate))
        .unwrap_or_default();
    _ = writeln!(
        out,
        "\nfrontend to_{name}\n    mode http\n    bind {}{tls}{WORKER_ROUTES}",
        frontend.bind
    );
    _ = writeln!(
        out,
        "    default_backend {name}\n\nbackend {name}\n    mode http\n    balance roundrobin"
    );
    _ = writeln!(out, "    http-request set-header X-Forwarded-For %[src]");
    _ = writeln!(
        out,
        "    # Forward events without buffering.\n    option http-no-delay\n    option httpchk"
    );
    _ = writeln!(
        out,
        "    http-check send meth GET uri /livez\n    http-check expect status 200"
    );
    servers(haproxy, name, &frontend.servers, Kind::Http, out);
}

/// Renders an RTMP backend, and its frontend unless another program serves it. The health check is
/// a plain TCP connection.
pub(super) fn rtmp(haproxy: &Haproxy, name: &str, frontend: &Frontend, out: &mut String) {
    if !(haproxy.rtsp_elsewhere && name == INGESTION_RTMP) {
        _ = writeln!(
            out,
            "\nfrontend to_{name}\n    mode tcp\n    bind {}\n    default_backend {name}",
            frontend.bind
        );
    }
    _ = writeln!(out, "\nbackend {name}\n    mode tcp\n    balance leastconn");
    servers(haproxy, name, &frontend.servers, Kind::Rtsp, out);
}

fn http(
    haproxy: &Haproxy,
    frontend: &Frontend,
    players: &Players,
    frontends: &DistributionFrontends,
    out: &mut String,
) {
    let Players {
        backend,
        kind,
        stream,
        opens,
        page,
        cookie,
        address,
    } = players;

    // Low-latency HLS needs HTTP/2 on Apple's players.
    let tls = haproxy
        .tls
        .as_ref()
        .map(|tls| format!(" ssl crt {} alpn h2,http/1.1", tls.certificate));
    let bind = frontend.bind;
    let tls = tls.unwrap_or_default();
    let offline = haproxy.offline_script.as_ref().map_or("", |_| OFFLINE);
    let shown = PAGE.replace("KIND", kind);
    let cookie = COOKIE.replace("COOKIE", cookie);
    let by_stream = by_stream("txn.key", frontends.balance_factor);
    let mut pages = route_to_camera_pages(frontends, kind);
    if *backend == WHEP && frontends.whip.is_some() {
        pages += &format!("\n    use_backend {WHIP} if {WHIP_REQUESTS}");
    }
    *out += &format!("
frontend to_{backend}
    mode http
    bind {bind}{tls}{pages}
    use_backend {PLAYERS} if {PLAYER_REQUESTS}
    default_backend {backend}

backend {backend}
    mode http
    # Send the client's real address, replacing any header that the client sent.
    http-request set-header X-Forwarded-For %[src]
    http-request set-var(txn.stream) '{stream}'
    http-request set-var(txn.key) var(txn.stream)
    http-request set-var(txn.apache) bool(true) if {{ req.hdr(X-Forwarded-Server) -m found }} !{{ req.hdr(X-Forwarded-Prefix) -m found }}
    # A dead machine does not refuse connections, so retry quick requests on another node after one second.
    retry-on conn-failure response-timeout
    http-request set-timeout server 1s if {{ method HEAD }} or {{ req.hdr(Access-Control-Request-Method) -m found }} or {{ path_end .js }}
    # CORS preflight and HEAD requests open no session, so any node can answer them.
    http-request allow if {{ method OPTIONS HEAD }}
    acl opens {opens}
    acl page {page}
    acl named url_param(mtxfleet) -m found{offline}{SPREAD}{shown}
    {by_stream}
    # A session stays on its server, even during a drain. Each new session is balanced again.
    # Clients without cookies are pinned by the session's URL.{address}{RELATIVE}
    # Other clients are pinned by a cookie. It is per stream, because a client may watch several.{cookie}
    # Keep sessions on a server that is marked down, because its MediaMTX may still be serving them.
    option persist
    option httpchk
    http-check send meth OPTIONS uri /
    http-check expect status 200-499
");

    servers(haproxy, backend, &frontend.servers, Kind::Http, out);
}

/// Renders an RTSP frontend, unless another program serves RTSP. The same frontend terminates RTSPS
/// at the address that `rtsps` selects.
fn rtsp_frontend(
    haproxy: &Haproxy,
    name: &str,
    frontend: &Frontend,
    rtsps: Rtsps,
    rules: &str,
    out: &mut String,
) {
    if !haproxy.rtsp_elsewhere {
        let tls = |tls: &Tls| {
            Some(format!(
                "\n    bind {} ssl crt {}",
                rtsps(tls)?,
                tls.certificate
            ))
        };
        let bind = frontend.bind;
        let tls = haproxy.tls.as_ref().and_then(tls).unwrap_or_default();
        _ = writeln!(
            out,
            "\n\
             frontend to_{name}\n    mode tcp\n    bind {bind}{tls}{rules}\n    default_backend {name}"
        );
    }
}

/// Selects the ingestion or the distribution RTSPS address.
type Rtsps = fn(&Tls) -> Option<SocketAddr>;

fn by_stream(variable: &str, balance_factor: u32) -> String {
    format!(
        "balance hash var({variable})\n    hash-type consistent\n    hash-balance-factor \
         {balance_factor}"
    )
}
