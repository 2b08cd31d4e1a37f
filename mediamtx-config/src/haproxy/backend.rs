//! Frontends and backends of [`Haproxy`], by protocol.

use std::fmt::Write;
use std::net::SocketAddr;

use super::server::{Kind, servers};
use super::{DistributionFrontends, Frontend, Haproxy, Tls};

/// Names of the backends, which nodes' `expected_pollers` know. What leads to one is called `to_` and its name: no two sections may have
/// one name since HAProxy 3.3.
pub(super) const INGESTION: &str = "ingestion";
pub(super) const RTSP: &str = "distribution_rtsp";
pub(super) const HLS: &str = "distribution_hls";
pub(super) const WHEP: &str = "distribution_whep";
pub(super) const PLAYERS: &str = "distribution_players";
pub(super) const INGESTION_RTMP: &str = "ingestion_rtmp";
pub(super) const RTMP: &str = "distribution_rtmp";
pub(super) const AGENTS: &str = "agents";

/// Players of one protocol: how they open sessions, and what holds these where they live.
struct Players {
    backend: &'static str,
    /// As `mtxfleet.page` of `players/mtxfleet.js` knows it.
    kind: &'static str,
    /// The key of a stream: the same as in RTSP, so that all who want it meet on one node.
    stream: &'static str,
    /// What opens a session.
    opens: &'static str,
    /// Pages and their scripts, which any node has: who loads one again is not held where it was.
    page: &'static str,
    cookie: &'static str,
    /// Who keeps no cookies (pages of other sites, most apps) is held by the server's name in the session's address.
    address: &'static str,
}

/// MediaMTX answers who opens a session with a redirect, and repeats its query in every address of the session (v1.20.1). So the
/// redirect names the server. Some players open the next session by that address, too: it does once, and for ten seconds, and leads
/// back to the plain one then, since the server may be drained by now.
///
/// It also holds a session to the address that opened it, as the balancer tells it. Where it believes every balancer, it takes the first
/// address for the client's (`ClientIP` of gin), so that one is repeated: the session goes on through another balancer, and from
/// another network. Where it believes some only, the last one counts, which is the client's own.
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
    http-response replace-header Location '(.*[?&]cookieCheck=1.*)' '\1&mtxfleet=%s&mtxfleet_at=%[date(0,us)]'
    stick-table type integer size 100k expire 20s store gpc0
    # A client such as ffmpeg repeats the request with credentials after a 401, so the address works once with and once without them.
    http-request set-var(txn.signed) req.hdr_cnt(Authorization) if opens named
    http-request track-sc1 url_param(mtxfleet_at),concat(/,txn.signed),crc32 if opens named
    http-request sc-inc-gpc0(1) if opens named
    http-request set-var(txn.at) url_param(mtxfleet_at),add(0)
    http-request set-var(txn.plain) 'url,regsub("&?(cookieCheck|mtxfleet|mtxfleet_at|mtxfleet_from)=[^&]*","",g),regsub("^[^?]*/","")'
    http-request return status 302 hdr Location %[var(txn.plain)] hdr Cache-Control no-cache hdr Access-Control-Allow-Origin * if opens named { date(0,us),sub(txn.at) gt 10000000 } or opens named { sc1_get_gpc0 gt 1 }
    # The address that opened the session stands before the client's own.
    http-request set-query %[query]&mtxfleet_from=%[src] if opens named
    http-request set-var(txn.from) url_param(mtxfleet_from),url_dec,ipmask(32,128) if named !opens
    http-request set-header X-Forwarded-For "%[var(txn.from)], %[src]" if { var(txn.from) -m found }
    # MediaMTX's own page asks three times for a playlist that is refused, and at once for a new session where it is no playlist.
    http-request set-var(txn.playlist) bool(true) if !opens { path_end .m3u8 } { url_param(page) mediamtx }
    http-response return status 200 content-type text/plain string "This session has ended." hdr Cache-Control no-cache hdr Access-Control-Allow-Origin * if { status 401 } { var(txn.playlist) -m found }
    # A browser has two sessions while its player changes nodes. MediaMTX's cookie knows one; without it, it goes by the address.
    http-request del-header Cookie if opens or named { url_param(session) -m found }"#,
};

/// A session has an address of its own, which the answer to its first request gives. That may take seconds, and is never asked for twice:
/// so each goes over a new connection, which a machine that is gone does not take.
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
    http-response replace-header Location '^/[^?]*/(whep/[^/?]*([?].*)?)$' './\1'",
};

/// Requests end long before their viewers leave, so that `hash-balance-factor`, which counts requests, sees next to none of them
/// (HAProxy's Configuration Manual, 4.2). What it can count is who came within the last hour, by either protocol.
const SPREAD: &str = r#"
    # A stream's players are where its RTSP readers are. For each fifty who came within an hour it has one more node, and
    # fifty by fifty they go to one after the other. Who found no stream does not count.
    http-request track-sc0 var(txn.stream),crc32 table distribution_players if opens !{ url_param(warm) -m found }
    http-request sc-inc-gpc0(0) if opens !named
    http-request set-var(txn.failed) sc0_http_fail_rate if opens !named
    http-request set-var(txn.vain) sc0_http_err_rate,add(txn.failed) if opens !named
    http-request set-var(txn.nodes) sc0_gpc0_rate,sub(txn.vain),div(50),add(1) if opens !named
    http-request set-var(txn.part) sc0_get_gpc0,div(50),mod(txn.nodes) if opens !named
    http-request set-var(txn.key) 'var(txn.stream),concat(" ",txn.part)' if { var(txn.part) -m int gt 0 }"#;

/// Who came, for [`SPREAD`]: in a backend that players of both protocols have.
const VIEWERS: &str =
    "stick-table type integer size 100k expire 1h store gpc0,gpc0_rate(1h),http_err_rate(1h),http_fail_rate(1h)";

/// A web server in front of this one may show streams in a folder of its own, and nobody here knows that: addresses are relative.
const RELATIVE: &str = r"
    http-response replace-header Location '^/([^?]*/)?([^/?]+/?([?].*)?)$' './\2'";

/// In place of MediaMTX's page, which is asked for all the same: it wants a login. It is shown after all where no agent gives the
/// script, or one of an earlier release, which has no page.
const PAGE: &str = r#"
    # Whoever may see a stream's page gets our player, or MediaMTX's own by `?page=mediamtx`.
    http-request set-var(txn.shown) bool(true) if page { path_end / } !{ url_param(page) mediamtx }
    http-response return status 200 content-type "text/html; charset=utf-8" string "<!doctype html><meta name=viewport content='width=device-width'><body><script src=mtxfleet/player.js></script><script>window.mtxfleet&&mtxfleet.page?mtxfleet.page('KIND'):location.search='page=mediamtx&'+location.search.slice(1)</script>" hdr Cache-Control no-cache if { var(txn.shown) -m found } { status 200 } { res.hdr(Content-Type) -m beg text/html }"#;

/// HAProxy's own `cookie` would do the same, but 2.6 takes none on servers that it is given while it runs.
const COOKIE: &str = r#"
    http-request set-var(txn.held) req.cook(COOKIE) if !opens !page
    http-request set-var(txn.held) url_param(mtxfleet),url_dec if named
    http-response add-header Set-Cookie "COOKIE=%[srv_name]" if { var(txn.part) -m found }
    http-response add-header Cache-Control private if { var(txn.part) -m found }
    use-server %[var(txn.held)] if { var(txn.held) -m found }"#;

/// What `players/mtxfleet.js` asks for, beneath a stream's address or at the root. An agent answers it where HAProxy asks, which nobody
/// may crowd: so a second's answer is for all who ask. HAProxy's own check says where its pages are.
const PLAYERS_ASK: &str = "{ path_end /mtxfleet/leaving /mtxfleet/player.js }";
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

/// A server that accepts and says nothing is not well: it must answer OPTIONS, through TLS where it is spoken to so.
const RTSP_HEALTH: &str = r#"
    option tcp-check
    tcp-check connect default
    tcp-check send "OPTIONS rtsp://health/ RTSP/1.0\r\nCSeq: 1\r\n\r\n"
    tcp-check expect string "RTSP/1.0 ""#;

/// Finds the key of a stream in RTSP: the whole path of the request line, without `rtsp://host/`, query and last slash.
/// (`payload(0,0)` is all that came so far; with a length in its place the variable stays empty.)
///
/// What is asked for is judged by a variable: a condition on what came so far holds a connection up for the whole delay where it does not
/// hold.
const RTSP_STREAM: &str = r#"
    # Wait for the first request line; what sends none is no RTSP client.
    tcp-request inspect-delay 3s
    tcp-request content set-var(sess.stream) 'req.payload(0,0),word(2," "),regsub("^[a-z]+://[^/]*/*",""),field(1,?),regsub("/+$","")'
    # A worker whose node has the stream from where the camera leaves: to any other node.
    tcp-request content set-var(sess.url) 'req.payload(0,0),word(2," ")'
    tcp-request content set-var(sess.stream) var(sess.url) if { var(sess.url) -m end &apart }
    tcp-request content accept if { req.payload(0,0) -m sub " RTSP/1.0" }
    tcp-request content reject"#;

pub(super) fn ingestion(haproxy: &Haproxy, frontend: &Frontend, out: &mut String) {
    rtsp_frontend(haproxy, INGESTION, frontend, |tls| tls.ingestion, "", out);
    _ = writeln!(out, "\nbackend {INGESTION}\n    mode tcp\n    balance leastconn{RTSP_HEALTH}");
    servers(haproxy, INGESTION, &frontend.servers, Kind::Rtsp, out);
}

pub(super) fn distribution(haproxy: &Haproxy, frontends: &DistributionFrontends, out: &mut String) {
    rtsp_frontend(haproxy, RTSP, &frontends.rtsp, |tls| tls.distribution, RTSP_STREAM, out);
    let by_stream = by_stream("sess.stream", frontends.balance_factor);
    _ = writeln!(out, "\nbackend {RTSP}\n    mode tcp\n    {by_stream}{RTSP_HEALTH}");
    servers(haproxy, RTSP, &frontends.rtsp.servers, Kind::Rtsp, out);
    for (frontend, players) in [(&frontends.hls, HLS_PLAYERS), (&frontends.whep, WHEP_PLAYERS)] {
        if let Some(frontend) = frontend {
            http(haproxy, frontend, &players, frontends.balance_factor, out);
        }
    }
    if let Some((agents, bind)) = frontends.agents().zip(frontends.page()) {
        let page = format!("{}://{bind}", if haproxy.tls.is_some() { "https" } else { "http" });
        let rules = PLAYERS_RULES.replace("PAGE", &page);
        _ = writeln!(out, "\ncache players\n    total-max-size 1\n    max-object-size 100000\n    max-age 1");
        _ = writeln!(
            out,
            "\nbackend {PLAYERS}\n    mode http\n    # Players who open a stream, by either protocol.\n    {VIEWERS}{rules}"
        );
        servers(haproxy, PLAYERS, &agents, Kind::Agent, out);
    }
}

/// What workers ask of agents, and no orders.
const WORKERS_ASK: &str = "
    acl by_worker path /v1/events /v1/fleet /v1/streams /v1/worker-records /v1/worker-reports
    acl by_worker path_beg /v1/recordings/ /v1/playback/
    http-request deny deny_status 404 unless by_worker";

/// Any agent will do. One that is cut off ends its events after a while, so that each request goes to the next.
pub(super) fn agents(haproxy: &Haproxy, frontend: &Frontend, out: &mut String) {
    let name = AGENTS;
    let tls = haproxy.tls.as_ref().map(|tls| format!(" ssl crt {}", tls.certificate)).unwrap_or_default();
    _ = writeln!(out, "\nfrontend to_{name}\n    mode http\n    bind {}{tls}{WORKERS_ASK}", frontend.bind);
    _ = writeln!(out, "    default_backend {name}\n\nbackend {name}\n    mode http\n    balance roundrobin");
    _ = writeln!(out, "    http-request set-header X-Forwarded-For %[src]");
    _ = writeln!(out, "    # Events are passed on as they come.\n    option http-no-delay\n    option httpchk");
    _ = writeln!(out, "    http-check send meth GET uri /livez\n    http-check expect status 200");
    servers(haproxy, name, &frontend.servers, Kind::Http, out);
}

/// HAProxy's own check is a connection.
pub(super) fn rtmp(haproxy: &Haproxy, name: &str, frontend: &Frontend, out: &mut String) {
    _ = writeln!(out, "\nfrontend to_{name}\n    mode tcp\n    bind {}\n    default_backend {name}", frontend.bind);
    _ = writeln!(out, "\nbackend {name}\n    mode tcp\n    balance leastconn");
    servers(haproxy, name, &frontend.servers, Kind::Rtsp, out);
}

fn http(haproxy: &Haproxy, frontend: &Frontend, players: &Players, balance_factor: u32, out: &mut String) {
    let Players { backend, kind, stream, opens, page, cookie, address } = players;
    // Low-latency HLS needs HTTP/2 on Apple's players.
    let tls = haproxy.tls.as_ref().map(|tls| format!(" ssl crt {} alpn h2,http/1.1", tls.certificate));
    let (bind, tls) = (frontend.bind, tls.unwrap_or_default());
    let (shown, cookie) = (PAGE.replace("KIND", kind), COOKIE.replace("COOKIE", cookie));
    let by_stream = by_stream("txn.key", balance_factor);
    *out += &format!("
frontend to_{backend}
    mode http
    bind {bind}{tls}
    use_backend {PLAYERS} if {PLAYERS_ASK}
    default_backend {backend}

backend {backend}
    mode http
    # The client's own address. What it says of that itself counts for nothing.
    http-request set-header X-Forwarded-For %[src]
    http-request set-var(txn.stream) '{stream}'
    http-request set-var(txn.key) var(txn.stream)
    # A machine that is gone refuses nobody. What a node answers at once is asked of another after a second.
    retry-on conn-failure response-timeout
    http-request set-timeout server 1s if {{ method HEAD }} or {{ req.hdr(Access-Control-Request-Method) -m found }} or {{ path_end .js }}
    # Asked by browsers before they send a login to another site. It opens nothing, and any node answers.
    http-request allow if {{ method OPTIONS HEAD }}
    acl opens {opens}
    acl page {page}
    acl named url_param(mtxfleet) -m found{SPREAD}{shown}
    {by_stream}
    # A session lives on one server, also while that drains. Whoever opens a new one is placed anew.
    # Who keeps no cookie is held by the session's address.{address}{RELATIVE}
    # Who keeps one, by that, for this stream only: it may watch two.{cookie}
    # Also on one that counts as down: its MediaMTX may be well, and its sessions are nowhere else.
    option persist
    option httpchk
    http-check send meth OPTIONS uri /
    http-check expect status 200-499
");
    servers(haproxy, backend, &frontend.servers, Kind::Http, out);
}

/// Unless another program serves RTSP. The same frontend takes RTSPS, at `rtsps`: what comes out of TLS is RTSP.
fn rtsp_frontend(haproxy: &Haproxy, name: &str, frontend: &Frontend, rtsps: Rtsps, rules: &str, out: &mut String) {
    if !haproxy.rtsp_elsewhere {
        let tls = |tls: &Tls| Some(format!("\n    bind {} ssl crt {}", rtsps(tls)?, tls.certificate));
        let (bind, tls) = (frontend.bind, haproxy.tls.as_ref().and_then(tls).unwrap_or_default());
        _ = writeln!(
            out,
            "\nfrontend to_{name}\n    mode tcp\n    bind {bind}{tls}{rules}\n    default_backend {name}"
        );
    }
}

/// Which of the two addresses for RTSPS.
type Rtsps = fn(&Tls) -> Option<SocketAddr>;

fn by_stream(variable: &str, balance_factor: u32) -> String {
    format!("balance hash var({variable})\n    hash-type consistent\n    hash-balance-factor {balance_factor}")
}
