//! Compares the rendered files byte for byte with those in `tests/golden/`.
//!
//! After an intended change, run `UPDATE_GOLDEN=1 cargo test -p mediamtx-config --test golden` and
//! review the diff.

use std::net::SocketAddr;
use std::path::Path;

use mediamtx_config::{
    Action, Auth, Credential, DistributionFrontends, DistributionServer, FleetWide, Frontend,
    Haproxy, Hls, IngestionServer, Protocols, RtmpFrontends, RtspEncryption, Server, User, WebRtc,
};

fn golden(name: &str, rendered: &str) {
    let path = Path::new(env!("CARGO_MANIFEST_DIR"))
        .join("tests/golden")
        .join(name);
    if std::env::var_os("UPDATE_GOLDEN").is_some() {
        std::fs::write(&path, rendered).unwrap();
        return;
    }

    let kept = std::fs::read_to_string(&path).unwrap_or_default();
    assert_eq!(
        rendered, kept,
        "{name} differs from its golden file; if the change is intended, rerun with UPDATE_GOLDEN=1"
    );
}

fn at(text: &str) -> SocketAddr {
    text.parse().unwrap()
}

fn fleet() -> Credential {
    Credential::new("fleet", "0123456789abcdef0123456789abcdef")
}

fn servers(names: &[&str], port: u16) -> Vec<Server> {
    let server = |(index, name): (usize, &&str)| {
        let host = format!("10.0.0.{}", index + 11);
        Server::new(*name, format!("{host}:{port}"), at(&format!("{host}:8790")))
    };
    names.iter().enumerate().map(server).collect()
}

#[test]
fn default_ingestion_node() {
    golden(
        "ingestion.yml",
        &IngestionServer::new(fleet()).render().unwrap(),
    );
}

#[test]
fn ingestion_node_with_all_options() {
    let mut server = IngestionServer::new(fleet());
    server.common.fleet.rtsp_encryption = RtspEncryption::Optional {
        address: at("0.0.0.0:8322"),
        key: "tls.key".into(),
        certificate: "tls.crt".into(),
    };
    server.common.auth = Auth::Internal {
        users: vec![User::named(
            "camera",
            "sha256:BdSWkrdV+ZxFBLUQQY7+7uv9RmiSVA8nrPmjGjJtZQQ=",
            [Action::Publish],
        )],
    };

    server.common.trusted_proxies = vec!["10.0.0.0/24".into()];
    server.common.protocols = Protocols {
        rtmp: Some(at("0.0.0.0:1935")),
        srt: Some(at("0.0.0.0:8890")),
        moq: Some(at("0.0.0.0:8892")),
    };
    golden("ingestion_full.yml", &server.render().unwrap());
}

#[test]
fn default_distribution_node() {
    golden(
        "distribution.yml",
        &DistributionServer::new(fleet(), "dist-1", at("127.0.0.1:8700"))
            .render()
            .unwrap(),
    );
}

#[test]
fn distribution_node_with_all_options() {
    let mut server = DistributionServer::new(fleet(), "dist-1", at("127.0.0.1:8700"));
    server.common.auth = Auth::Agent {
        address: at("127.0.0.1:8710"),
    };
    server.common.trusted_proxies = vec!["10.0.0.3/32".into()];
    server.hls = Some(Hls {
        trusts_all_proxies: true,
        ..Hls::new(at("0.0.0.0:8888"))
    });
    server.webrtc = Some(WebRtc {
        address: at("0.0.0.0:8889"),
        udp: at("0.0.0.0:8189"),
        tcp: Some(at("0.0.0.0:8189")),
        additional_hosts: vec!["203.0.113.7".into()],
    });
    golden("distribution_full.yml", &server.render().unwrap());
}

#[test]
fn balancer_with_static_server_lists() {
    let dist = ["dist-1", "dist-2", "dist-3"];
    let mut balancer = Haproxy::new("lb-1");
    balancer.stats_socket = Some("/run/haproxy/mtxfleet.sock".into());
    balancer.ingestion = Some(Frontend {
        bind: at("0.0.0.0:8554"),
        servers: servers(&["ing-1", "ing-2"], 8554),
    });
    balancer.distribution = Some(DistributionFrontends {
        camera_pages: None,
        whip: None,
        rtsp: Frontend {
            bind: at("0.0.0.0:9554"),
            servers: servers(&dist, 8554),
        },
        hls: Some(Frontend {
            bind: at("0.0.0.0:8888"),
            servers: servers(&dist, 8888),
        }),
        whep: Some(Frontend {
            bind: at("0.0.0.0:8889"),
            servers: servers(&dist, 8889),
        }),
        balance_factor: 150,
    });

    golden("haproxy.cfg", &balancer.render().unwrap());
}

#[test]
fn balancer_for_rtmp_and_workers() {
    let mut balancer = Haproxy::new("lb-1");
    balancer.send_proxy = true;
    balancer.rtmp = RtmpFrontends {
        ingestion: Some(Frontend {
            bind: at("0.0.0.0:1935"),
            servers: servers(&["ing-1", "ing-2"], 1935),
        }),
        distribution: Some(Frontend {
            bind: at("0.0.0.0:2935"),
            servers: servers(&["dist-1"], 1935),
        }),
    };

    balancer.agents = Some(Frontend {
        bind: at("0.0.0.0:8780"),
        servers: servers(&["dist-1"], 8780),
    });
    golden("haproxy_rtmp.cfg", &balancer.render().unwrap());

    let live: Vec<String> = balancer
        .live_servers()
        .into_iter()
        .map(|server| server.backend.to_owned())
        .collect();
    assert_eq!(
        live,
        [
            "ingestion_rtmp",
            "ingestion_rtmp",
            "distribution_rtmp",
            "agents"
        ],
        "these servers should be manageable at runtime"
    );
}

#[test]
fn next_credential_has_the_same_permissions() {
    let next = Credential::new("fleet", "next");
    let server = IngestionServer::new(FleetWide {
        next_credential: Some(next),
        ..FleetWide::new(fleet())
    });
    let text = server.render().unwrap();
    let permitted = |password: &str| text.matches(&format!("pass: \"{password}\"")).count();
    assert_eq!(
        (permitted("next"), permitted(&fleet().password)),
        (2, 2),
        "{text}"
    );
}

#[test]
fn distribution_node_accepts_all_node_id_characters() {
    let text = DistributionServer::new(fleet(), "Dist_1.a-b~c", at("127.0.0.1:8700"))
        .render()
        .unwrap();
    assert!(text.contains("?pull=Dist_1.a-b~c\""), "{text}");
}

/// Each case is a value that the real program would reject, or that would expose an internal port.
#[test]
fn validation_error_names_the_setting() {
    let ingestion = |change: fn(&mut IngestionServer)| {
        let mut server = IngestionServer::new(fleet());
        change(&mut server);
        server.render().unwrap_err().setting
    };
    assert_eq!(ingestion(|s| s.common.api = at("0.0.0.0:9997")), "api");
    assert_eq!(ingestion(|s| s.common.metrics = s.common.api), "metrics");
    assert_eq!(
        ingestion(|s| s.common.fleet.write_queue_size = 1000),
        "fleet.write_queue_size"
    );
    assert_eq!(
        ingestion(|s| s.common.fleet.udp_max_payload_size = 1500),
        "fleet.udp_max_payload_size"
    );
    assert_eq!(
        ingestion(|s| s.common.fleet.credential.password = "a b".into()),
        "fleet.credential.password"
    );
    assert_eq!(
        ingestion(|s| s.common.auth = Auth::Internal {
            users: vec![User::named("cam", "pass word", [Action::Publish])]
        }),
        "auth.users[0].password"
    );
    assert_eq!(
        ingestion(
            |s| s.recording.as_mut().unwrap().delete_after = std::time::Duration::from_secs(30)
        ),
        "recording.delete_after"
    );

    let node = DistributionServer::new(fleet(), "dist 1", at("127.0.0.1:8700"));
    assert_eq!(node.render().unwrap_err().setting, "node");
    let balancer = |servers: Vec<Server>| {
        let mut balancer = Haproxy::new("lb-1");
        balancer.ingestion = Some(Frontend {
            bind: at("127.0.0.1:8554"),
            servers,
        });
        balancer.render().unwrap_err().setting
    };
    let agent = at("10.0.0.1:8790");
    let twice = vec![
        Server::new("a", "10.0.0.1:1", agent),
        Server::new("a", "10.0.0.2:1", agent),
    ];

    assert_eq!(balancer(twice), "ingestion.servers[1]");
    let injected = vec![Server::new("a", "10.0.0.1:1 backup", agent)];
    assert_eq!(balancer(injected), "ingestion.servers[0].address");
    assert_eq!(
        Haproxy::new("lb-1").render().unwrap_err().setting,
        "ingestion, distribution"
    );
}

#[test]
fn debug_output_hides_passwords() {
    let shown = format!(
        "{:?} {:?}",
        IngestionServer::new(fleet()),
        User::named("u", "secret", [Action::Read])
    );
    assert!(
        !shown.contains("0123456789") && !shown.contains("secret"),
        "{shown}"
    );
}
