//! Tests of HLS and WHEP in the real HAProxy: which node a player is sent to, and how its session
//! stays there.

use std::collections::BTreeMap;
use std::io::Write;
use std::net::{SocketAddr, TcpStream};
use std::time::Duration;

use mediamtx_config::{DistributionFrontends, Frontend, Haproxy};

use crate::balancer::{Node, TIMEOUT, ask, balancer, connect, header, listed, rtsp, with_file};
use crate::support::{TempDir, free, get, program, read_head, wait_for};

fn http(balancer: SocketAddr, method: &str, path: &str, cookie: &str) -> (String, Option<String>) {
    let cookie = if cookie.is_empty() {
        String::new()
    } else {
        format!("Cookie: {cookie}\r\n")
    };
    let request = format!("{method} {path} HTTP/1.1\r\nHost: live\r\n{cookie}Content-Length: 0");
    let head = ask(&mut connect(balancer), &request).expect("a response");
    (
        header(&head, "X-Node").expect("a node").to_owned(),
        header(&head, "Set-Cookie").map(str::to_owned),
    )
}

fn hls_only() -> (SocketAddr, Haproxy, [Node; 3]) {
    let nodes = ["dist-1", "dist-2", "dist-3"].map(|name| Node::start(name, "HTTP/1.1"));
    let bind = free();
    let mut settings = Haproxy::new("lb-1");
    settings.agent_interval = Duration::from_millis(200);

    let unused = Frontend {
        bind: free(),
        servers: Vec::new(),
    };
    let hls = Some(Frontend {
        bind,
        servers: listed(&nodes),
    });
    settings.distribution = Some(DistributionFrontends {
        hls,
        ..DistributionFrontends::rtsp_only(unused)
    });
    (bind, settings, nodes)
}

#[test]
fn hls_viewer_without_cookies_is_pinned_by_its_session_url() {
    let Some(haproxy) = program("haproxy") else {
        return;
    };
    let folder = TempDir::new("hls-address");
    let (bind, settings, nodes) = hls_only();
    let _balancer = balancer(&haproxy, &folder, &settings, &nodes);
    let get = |path: &str| {
        ask(
            &mut connect(bind),
            &format!("GET {path} HTTP/1.1\r\nHost: live"),
        )
        .expect("a response")
    };

    let opened = get("/site/cam1/index.m3u8");
    let home = header(&opened, "X-Node").expect("a node");
    // The redirect is relative, because a reverse proxy may add a path prefix.
    let address = header(&opened, "Location")
        .and_then(|to| to.strip_prefix("./"))
        .expect("a session URL");
    let address = &format!("/site/cam1/{address}");

    // CORS preflight requests must not use up the one-time URL.
    (0..2).for_each(|_| drop(http(bind, "OPTIONS", address, "")));
    let followed = get(address);
    assert_eq!(
        header(&followed, "X-Node"),
        Some(home),
        "the session URL should work once"
    );
    assert_eq!(header(&followed, "X-From"), Some("127.0.0.1"));

    let (_, session) = header(&followed, "X-Asked")
        .and_then(|asked| asked.split_once('?'))
        .expect("a query");
    let playlist = format!("/site/cam1/video1_stream.m3u8?{session}&session=1");
    nodes
        .iter()
        .find(|node| node.name == home)
        .unwrap()
        .set_state("drain");
    wait_for("new viewers to go elsewhere", TIMEOUT, || {
        (header(&get("/site/cam1/index.m3u8"), "X-Node") != Some(home)).then_some(())
    });

    assert_eq!(
        header(&get(&playlist), "X-Node"),
        Some(home),
        "the session should stay on its node"
    );

    // MediaMTX re-encodes the query string, which percent-encodes some node names.
    let encoded: String = home.bytes().map(|byte| format!("%{byte:02X}")).collect();
    let encoded = playlist.replace(&format!("mtxfleet={home}"), &format!("mtxfleet={encoded}"));
    assert_ne!(encoded, playlist);
    assert_eq!(header(&get(&encoded), "X-Node"), Some(home));

    for (opened_from, forwarded_for) in [
        ("127.0.0.1", "127.0.0.1, 127.0.0.1"),
        ("2001%3Adb8%3A%3A7", "2001:db8::7, 127.0.0.1"),
        ("%0d%0aa", "127.0.0.1"),
    ] {
        let playlist = playlist.replace(
            "mtxfleet_from=127.0.0.1",
            &format!("mtxfleet_from={opened_from}"),
        );
        assert_eq!(
            header(&get(&playlist), "X-From"),
            Some(forwarded_for),
            "{playlist}"
        );
    }

    // The node named in the URL takes precedence over a cookie that another browser window's
    // session has set.
    let other = nodes.iter().find(|node| node.name != home).unwrap().name;
    let cookies = format!("Cookie: MTXFLEET_HLS={other}; hlsSession=2");
    let asked = ask(
        &mut connect(bind),
        &format!("GET {playlist} HTTP/1.1\r\nHost: live\r\n{cookies}"),
    )
    .expect("a response");
    assert_eq!(header(&asked, "X-Node"), Some(home));
    assert_eq!(
        header(&asked, "X-Cookie"),
        Some("none"),
        "MediaMTX would otherwise use the cookie's session"
    );

    // A player that reuses the old URL for its next session, immediately or later, is redirected.
    let again = get(address);
    assert_eq!(header(&again, "Location"), Some("index.m3u8?"));
    assert_eq!(
        header(&again, "Access-Control-Allow-Origin"),
        Some("*"),
        "cross-site pages need this to follow the redirect"
    );

    let old = get(&format!(
        "/site/cam1/index.m3u8?cookieCheck=1&mtxfleet={home}&mtxfleet_at=1.2&mtxfleet_from=::1&jwt=x"
    ));
    assert_eq!(header(&old, "Location"), Some("index.m3u8?&jwt=x"), "{old}");

    let slashes = get("//other.example/index.m3u8?mtxfleet=a&mtxfleet_at=1");
    assert_eq!(
        header(&slashes, "Location"),
        Some("index.m3u8?"),
        "the redirect must not lead to another site"
    );
}

#[test]
fn hls_viewers_that_arrive_together_can_each_use_their_session_url() {
    let Some(haproxy) = program("haproxy") else {
        return;
    };
    let folder = TempDir::new("hls-surge");
    let (bind, settings, nodes) = hls_only();
    let _balancer = balancer(&haproxy, &folder, &settings, &nodes);

    let mut viewers = Vec::from_iter((0..100).map(|_| connect(bind)));
    for viewer in &mut viewers {
        viewer
            .write_all(b"GET /cam1/index.m3u8 HTTP/1.1\r\nHost: live\r\n\r\n")
            .unwrap();
    }
    for viewer in &mut viewers {
        let opened = read_head(viewer).expect("a response");
        let address = header(&opened, "Location").expect("a session URL");
        let request = format!("GET /cam1/{} HTTP/1.1\r\nHost: live", &address[2..]);
        let followed = ask(viewer, &request).expect("a response");
        assert!(header(&followed, "X-Node").is_some(), "{followed}");
    }
}

#[test]
fn hls_session_url_can_be_repeated_with_credentials_after_a_401() {
    let Some(haproxy) = program("haproxy") else {
        return;
    };
    let folder = TempDir::new("hls-password");
    let (bind, settings, nodes) = hls_only();
    let _balancer = balancer(&haproxy, &folder, &settings, &nodes);
    let (_, opened, _) = get(bind, "/site/cam1/index.m3u8", "").expect("a response");
    let address = header(&opened, "Location")
        .and_then(|to| to.strip_prefix("./"))
        .expect("a session URL");
    let request = format!("GET /site/cam1/{address} HTTP/1.1\r\nHost: live");

    // ffmpeg sends its password only after a request without it has been refused.
    for headers in ["", "\r\nAuthorization: Basic YTpi"] {
        let response = ask(&mut connect(bind), &format!("{request}{headers}")).expect("a response");
        assert_eq!(
            header(&response, "X-Node"),
            header(&opened, "X-Node"),
            "{response}"
        );
    }
}

#[test]
fn ended_session_gives_mediamtxs_page_an_invalid_playlist() {
    let Some(haproxy) = program("haproxy") else {
        return;
    };
    let folder = TempDir::new("ended");
    let (bind, settings, nodes) = hls_only();
    let _balancer = balancer(&haproxy, &folder, &settings, &nodes);
    let (status, head, body) = get(
        bind,
        "/locked/cam1/video1_stream.m3u8?page=mediamtx&session=1",
        "",
    )
    .expect("a response");

    assert_eq!(
        (status, header(&head, "Access-Control-Allow-Origin")),
        (200, Some("*")),
        "{head}"
    );
    assert_eq!(body, b"This session has ended.");

    for asked in [
        "index.m3u8",
        "video1_stream.m3u8?session=1",
        "video1_part7.mp4?page=mediamtx&session=1",
    ] {
        let (status, ..) = get(bind, &format!("/locked/cam1/{asked}"), "").expect("a response");
        assert_eq!(status, 401, "{asked}");
    }
}

#[test]
fn node_marked_down_still_serves_its_sessions() {
    let Some(haproxy) = program("haproxy") else {
        return;
    };
    let folder = TempDir::new("down");
    let (bind, settings, nodes) = hls_only();
    let _balancer = balancer(&haproxy, &folder, &settings, &nodes);
    let home = http(bind, "GET", "/cam1/index.m3u8", "").0;
    nodes
        .iter()
        .find(|node| node.name == home)
        .unwrap()
        .set_state("down");
    wait_for("new viewers to go elsewhere", TIMEOUT, || {
        (http(bind, "GET", "/cam1/index.m3u8", "").0 != home).then_some(())
    });

    for asked in ["/cam1/video1_stream.m3u8", "/mtxfleet/leaving"] {
        assert_eq!(
            http(bind, "GET", &format!("{asked}?mtxfleet={home}"), "").0,
            home,
            "{asked}"
        );
    }
}

#[test]
fn request_to_a_vanished_node_is_retried_on_another() {
    let Some(haproxy) = program("haproxy") else {
        return;
    };
    let folder = TempDir::new("vanished");
    let (bind, settings, nodes) = hls_only();

    // Shorten the timeout to keep the test fast.
    let text = settings
        .render()
        .unwrap()
        .replace("set-timeout server 1s", "set-timeout server 100ms");
    let _balancer = with_file(&haproxy, &folder, &text, &nodes);
    let home = http(bind, "GET", "/cam1/index.m3u8", "").0;
    nodes
        .iter()
        .find(|node| node.name == home)
        .unwrap()
        .vanish();

    let preflight = "\r\nAccess-Control-Request-Method: GET";
    for (asked, more) in [
        ("GET /cam1/index.m3u8", ""),
        ("OPTIONS /cam1/index.m3u8", preflight),
        ("GET /cam1/hls.min.js", ""),
    ] {
        // Retry, because the other nodes may also miss the timeout on a busy machine.
        wait_for(asked, TIMEOUT, || {
            let head = ask(
                &mut connect(bind),
                &format!("{asked} HTTP/1.1\r\nHost: live{more}"),
            )?;
            header(&head, "X-Node")
                .is_some_and(|node| node != home)
                .then_some(())
        });
    }
}

#[test]
fn hls_viewer_stays_on_a_draining_node_until_it_opens_a_new_session() {
    let Some(haproxy) = program("haproxy") else {
        return;
    };
    let folder = TempDir::new("hls");
    let nodes = ["dist-1", "dist-2", "dist-3"].map(|name| Node::start(name, "HTTP/1.1"));
    let mut settings = Haproxy::new("lb-1");
    let bind = free();
    let whep = free();
    settings.agent_interval = Duration::from_millis(200);

    let unused = Frontend {
        bind: free(),
        servers: Vec::new(),
    };
    settings.distribution = Some(DistributionFrontends {
        hls: Some(Frontend {
            bind,
            servers: listed(&nodes),
        }),
        whep: Some(Frontend {
            bind: whep,
            servers: listed(&nodes),
        }),
        ..DistributionFrontends::rtsp_only(unused)
    });

    let _balancer = balancer(&haproxy, &folder, &settings, &nodes);

    let (home, cookie) = http(bind, "GET", "/site/cam1/index.m3u8", "");
    let cookie = cookie.expect("a cookie");
    assert_eq!(
        cookie,
        format!("MTXFLEET_HLS={home}"),
        "without a Path attribute, the cookie applies only to this stream"
    );

    let playlist = "/site/cam1/video1_stream.m3u8";
    let (whep_home, whep_cookie) = http(whep, "POST", "/site/cam1/whep", "");
    assert_eq!(whep_cookie, Some(format!("MTXFLEET_WHEP={whep_home}")));

    for node in nodes
        .iter()
        .filter(|node| node.name == home || node.name == whep_home)
    {
        node.set_state("drain");
    }

    wait_for("new viewers to go elsewhere", TIMEOUT, || {
        (http(bind, "GET", "/site/cam1/index.m3u8", "").0 != home).then_some(())
    });
    assert_eq!(
        http(bind, "GET", playlist, &cookie).0,
        home,
        "the session should stay on its node"
    );

    let (next, next_cookie) = http(bind, "GET", "/site/cam1/index.m3u8", &cookie);
    assert_ne!(next, home);
    assert_eq!(next_cookie, Some(format!("MTXFLEET_HLS={next}")));

    let whep_cookie = format!("MTXFLEET_WHEP={whep_home}");
    wait_for("new WHEP sessions to go elsewhere", TIMEOUT, || {
        (http(whep, "POST", "/site/cam1/whep", &whep_cookie).0 != whep_home).then_some(())
    });

    for (frontend, page, cookie, home) in [
        (bind, "/site/cam1/?page=mediamtx", &cookie, &home),
        (bind, "/site/cam1/hls.min.js", &cookie, &home),
        (whep, "/site/cam1/?page=mediamtx", &whep_cookie, &whep_home),
    ] {
        let (node, new_cookie) = http(frontend, "GET", page, cookie);
        assert!(
            node != *home && new_cookie.is_none(),
            "{page}, loaded again: {node} {new_cookie:?}"
        );
    }

    assert_eq!(
        http(whep, "PATCH", "/site/cam1/whep/0f3a", &whep_cookie).0,
        whep_home,
        "the session should stay on its node"
    );

    let session = format!("/site/cam1/whep/0f3a?mtxfleet={whep_home}");
    assert_eq!(
        http(whep, "PATCH", &session, "").0,
        whep_home,
        "the session should stay on its node without a cookie too"
    );
}

#[test]
fn stream_url_serves_our_player_to_authorized_viewers() {
    let Some(haproxy) = program("haproxy") else {
        return;
    };
    let folder = TempDir::new("page");
    let nodes = [Node::start("dist-1", "HTTP/1.1")];
    let mut settings = Haproxy::new("lb-1");
    let hls = free();
    let whep = free();
    let unused = Frontend {
        bind: free(),
        servers: Vec::new(),
    };

    settings.distribution = Some(DistributionFrontends {
        hls: Some(Frontend {
            bind: hls,
            servers: listed(&nodes),
        }),
        whep: Some(Frontend {
            bind: whep,
            servers: listed(&nodes),
        }),
        ..DistributionFrontends::rtsp_only(unused)
    });

    let _balancer = balancer(&haproxy, &folder, &settings, &nodes);
    for (bind, kind) in [(hls, "hls"), (whep, "whep")] {
        let (status, head, body) = get(bind, "/site/cam1/?jwt=x", "").expect("a response");
        assert_eq!(
            (status, header(&head, "Cache-Control")),
            (200, Some("no-cache")),
            "{head}"
        );

        let shown = String::from_utf8(body).unwrap();
        assert!(
            shown.contains(&format!("mtxfleet.page('{kind}')")),
            "{shown}"
        );
        assert!(
            shown.contains("<script src=mtxfleet/player.js>"),
            "the script URL should be relative to the stream: {shown}"
        );

        for (path, status) in [
            ("/site/cam1/?jwt=x&page=mediamtx", 200),
            ("/locked/cam1/", 401),
            ("/cam1/a.js", 200),
        ] {
            let (actual_status, head, _) = get(bind, path, "").expect("a response");
            assert_eq!(
                (actual_status, header(&head, "X-Node")),
                (status, Some("dist-1")),
                "{path}: {head}"
            );
        }
    }
}

#[test]
fn session_url_names_the_node_whose_agent_answers_the_player() {
    let Some(haproxy) = program("haproxy") else {
        return;
    };
    let folder = TempDir::new("players");
    let nodes = ["dist-1", "dist-2", "dist-3"].map(|name| Node::start(name, "HTTP/1.1"));
    let mut settings = Haproxy::new("lb-1");
    let bind = free();
    let unused = Frontend {
        bind: free(),
        servers: Vec::new(),
    };
    let whep = Some(Frontend {
        bind,
        servers: listed(&nodes),
    });

    settings.distribution = Some(DistributionFrontends {
        whep,
        ..DistributionFrontends::rtsp_only(unused)
    });

    let _balancer = balancer(&haproxy, &folder, &settings, &nodes);

    let opened = ask(
        &mut connect(bind),
        "POST /site/cam1/whep HTTP/1.1\r\nHost: live\r\nContent-Length: 0",
    )
    .expect("a response");
    let home = header(&opened, "X-Node").expect("a node");
    assert_eq!(
        header(&opened, "Location"),
        Some(&*format!("./whep/of-{home}?mtxfleet={home}"))
    );

    for node in nodes.iter().map(|node| node.name) {
        for folder in ["", "/site/cam1"] {
            let question = format!("{folder}/mtxfleet/leaving?mtxfleet={node}&more=x");
            assert_eq!(http(bind, "GET", &question, "").0, node);
        }
    }
}

#[test]
fn viewers_share_the_rtsp_node_until_a_stream_is_popular() {
    let Some(haproxy) = program("haproxy") else {
        return;
    };
    let folder = TempDir::new("popular");
    let names = ["dist-1", "dist-2", "dist-3"];
    let nodes = names.map(|name| Node::start(name, "RTSP/1.0"));
    let web = names.map(|name| Node::start(name, "HTTP/1.1"));
    let mut settings = Haproxy::new("lb-1");
    let bind = free();
    let hls = free();
    let whep = free();
    settings.distribution = Some(DistributionFrontends {
        // Effectively disable HAProxy's limit on one server's share of the load, which would send
        // even two connections for one stream to different servers.
        balance_factor: 10_000,
        hls: Some(Frontend {
            bind: hls,
            servers: listed(&web),
        }),
        whep: Some(Frontend {
            bind: whep,
            servers: listed(&web),
        }),
        ..DistributionFrontends::rtsp_only(Frontend {
            bind,
            servers: listed(&nodes),
        })
    });

    let _balancer = balancer(&haproxy, &folder, &settings, &nodes);
    for camera in 0..10 {
        let stream = format!("site/cam{camera}");
        for _ in 0..60 {
            http(hls, "GET", &format!("/{stream}/index.m3u8?warm=lb-1"), "");
        }

        let home = rtsp(bind, &stream).1;
        assert_eq!(
            http(hls, "GET", &format!("/{stream}/index.m3u8"), "").0,
            home,
            "{stream}"
        );
        assert_eq!(
            http(whep, "POST", &format!("/{stream}/whep"), "").0,
            home,
            "{stream}"
        );
    }

    let mut viewers = BTreeMap::<String, usize>::new();
    let mut apart = 0;
    for pair in 0..300 {
        let by_webrtc = || http(whep, "POST", "/gate/whep", "").0;
        // The first 100 viewers all use WebRTC.
        let two = [
            by_webrtc(),
            if pair < 50 {
                by_webrtc()
            } else {
                http(hls, "GET", "/gate/index.m3u8", "").0
            },
        ];
        apart += usize::from(two[0] != two[1]);
        two.into_iter()
            .for_each(|node| *viewers.entry(node).or_default() += 1);
    }

    assert!(
        viewers.len() == 3 && viewers.values().all(|here| *here <= 350),
        "{viewers:?}"
    );
    assert!(
        apart <= 600 / 50,
        "{apart} of 300 pairs were split, which should happen only between groups of 50"
    );
}

#[test]
fn formerly_popular_stream_returns_to_one_node() {
    let Some(haproxy) = program("haproxy") else {
        return;
    };
    let folder = TempDir::new("decay");
    let nodes = ["dist-1", "dist-2", "dist-3"].map(|name| Node::start(name, "HTTP/1.1"));
    let mut settings = Haproxy::new("lb-1");
    let whep = free();
    let unused = Frontend {
        bind: free(),
        servers: Vec::new(),
    };
    settings.distribution = Some(DistributionFrontends {
        // Effectively disable HAProxy's limit on one server's share of the load, which would send
        // even two requests for one stream to different servers.
        balance_factor: 10_000,
        whep: Some(Frontend {
            bind: whep,
            servers: listed(&nodes),
        }),
        ..DistributionFrontends::rtsp_only(unused)
    });

    // Shorten the one-hour window in which HAProxy counts a stream's sessions, to keep the test
    // fast.
    let text = settings.render().unwrap().replace("(1h)", "(100ms)");
    let _balancer = with_file(&haproxy, &folder, &text, &nodes);
    let came = |camera: usize| http(whep, "POST", &format!("/cam{camera}/whep"), "").0;
    let homes: Vec<String> = (0..5).map(came).collect();
    (0..5).for_each(|camera| (0..60).for_each(|_| drop(came(camera))));
    std::thread::sleep(Duration::from_millis(250));
    assert_eq!((0..5).map(came).collect::<Vec<_>>(), homes);
}

#[test]
fn unusual_urls_are_served_and_slow_clients_block_no_others() {
    let Some(haproxy) = program("haproxy") else {
        return;
    };
    let folder = TempDir::new("odd");
    let nodes = ["dist-1", "dist-2"].map(|name| Node::start(name, "HTTP/1.1"));
    let mut settings = Haproxy::new("lb-1");
    let hls = free();
    let whep = free();
    let unused = Frontend {
        bind: free(),
        servers: Vec::new(),
    };

    settings.distribution = Some(DistributionFrontends {
        hls: Some(Frontend {
            bind: hls,
            servers: listed(&nodes),
        }),
        whep: Some(Frontend {
            bind: whep,
            servers: listed(&nodes),
        }),
        ..DistributionFrontends::rtsp_only(unused)
    });

    let _balancer = balancer(&haproxy, &folder, &settings, &nodes);
    let slow: Vec<TcpStream> = [hls, whep]
        .iter()
        .flat_map(|bind| (0..100).map(|_| connect(*bind)))
        .collect();
    slow.iter()
        .for_each(|mut client| client.write_all(b"GET /cam1/index.m3u8 HT").unwrap());

    let long = format!("/{}", "x".repeat(300));
    for folder in [
        "/../../etc",
        "/a/../cam1",
        "/site%2Fcam1",
        "/%00",
        "//cam1",
        "",
        &long,
    ] {
        for (bind, method, file) in [
            (hls, "GET", "index.m3u8"),
            (hls, "GET", "?page=mediamtx"),
            (whep, "POST", "whep"),
        ] {
            let node = http(
                bind,
                method,
                &format!("{folder}/{file}"),
                "MTXFLEET_HLS=gone; MTXFLEET_WHEP=gone",
            )
            .0;
            assert!(
                node.starts_with("dist-"),
                "{method} {folder}/{file}: {node}"
            );
        }

        let named = format!("{folder}/video1_stream.m3u8?mtxfleet=gone&mtxfleet_at=soon");
        assert!(
            http(hls, "GET", &named, "").0.starts_with("dist-"),
            "a URL that names a removed server should still be served: {named}"
        );
    }
}
