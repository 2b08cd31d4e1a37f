//! Tests the modelled instance metadata service (IMDSv2).

use std::collections::BTreeMap;
use std::time::Duration;

use super::groups::cloud;
use crate::aws_cloud::metadata::{MetadataRequest, Reply, TOKEN_HEADER, TTL_HEADER};
use crate::aws_cloud::{Cloud, Group, MetadataFault};

fn ask(cloud: &mut Cloud, method: &str, path: &str, header: Option<(&str, &str)>) -> Reply {
    let id = cloud.groups["g"].instances[0].id.clone();
    let headers: BTreeMap<String, String> = header
        .into_iter()
        .map(|(name, value)| (name.into(), value.into()))
        .collect();
    cloud
        .ask_metadata(
            &id,
            &MetadataRequest {
                method,
                path,
                headers: &headers,
            },
        )
        .0
}

fn token(cloud: &mut Cloud) -> String {
    let reply = ask(cloud, "PUT", "/latest/api/token", Some((TTL_HEADER, "60")));
    assert_eq!((reply.status, reply.ttl), (200, Some(60)));
    reply.body
}

fn get(cloud: &mut Cloud, path: &str) -> Option<String> {
    let token = token(cloud);
    let reply = ask(
        cloud,
        "GET",
        &format!("/latest/meta-data/{path}"),
        Some((TOKEN_HEADER, &token)),
    );
    assert!([200, 404].contains(&reply.status), "{reply:?}");
    Some(reply.body).filter(|_| reply.status == 200)
}

fn running() -> Cloud {
    let mut cloud = cloud(Group {
        spot: true,
        ..Group::new("g", 1, 1, 1)
    });
    cloud.advance(Duration::from_secs(60));
    cloud
}

#[test]
fn requires_a_valid_token_and_rejects_forwarded_requests() {
    let mut cloud = running();
    let id = "/latest/meta-data/instance-id";
    assert_eq!(ask(&mut cloud, "GET", id, None).status, 401);

    for ttl in ["0", "21601", "x"] {
        assert_eq!(
            ask(
                &mut cloud,
                "PUT",
                "/latest/api/token",
                Some((TTL_HEADER, ttl))
            )
            .status,
            400
        );
    }

    let token = token(&mut cloud);
    assert_eq!(
        ask(&mut cloud, "GET", id, Some((TOKEN_HEADER, &token))).status,
        200
    );

    cloud.advance(Duration::from_secs(60));
    assert_eq!(
        ask(&mut cloud, "GET", id, Some((TOKEN_HEADER, &token))).status,
        401
    );

    let headers = BTreeMap::from([
        (TTL_HEADER.into(), "60".into()),
        ("x-forwarded-for".into(), "10.0.0.1".into()),
    ]);
    let forwarded = MetadataRequest {
        method: "PUT",
        path: "/latest/api/token",
        headers: &headers,
    };
    assert_eq!(cloud.ask_metadata("i-0", &forwarded).0.status, 403);
}

#[test]
fn serves_instance_identity_and_notices() {
    let mut cloud = running();
    let id = cloud.groups["g"].instances[0].id.clone();
    assert_eq!(get(&mut cloud, "instance-id").as_ref(), Some(&id));
    assert_eq!(
        get(&mut cloud, "placement/region").as_deref(),
        Some("eu-central-1")
    );
    assert_eq!(
        get(&mut cloud, "tags/instance/aws:autoscaling:groupName").as_deref(),
        Some("g")
    );
    assert_eq!(
        get(&mut cloud, "autoscaling/target-lifecycle-state").as_deref(),
        Some("InService")
    );

    for absent in [
        "spot/instance-action",
        "events/recommendations/rebalance",
        "public-ipv4",
        "nothing",
    ] {
        assert_eq!(get(&mut cloud, absent), None, "{absent}");
    }

    assert_eq!(
        get(&mut cloud, "events/maintenance/scheduled").as_deref(),
        Some("[]")
    );

    cloud.interrupt(&id);
    cloud.metadata.hides_tags = true;
    assert_eq!(
        get(&mut cloud, "tags/instance/aws:autoscaling:groupName"),
        None
    );

    // The expected time is the simulation's start (Unix time 1,790,000,000), plus 60 s of simulated
    // time, plus the notice period of 120 s.
    let notice = r#"{"action":"terminate","time":"2026-09-21T14:16:20Z"}"#;
    assert_eq!(
        get(&mut cloud, "spot/instance-action").as_deref(),
        Some(notice)
    );
}

#[test]
fn credentials_rotate_before_they_expire() {
    let mut cloud = running();
    cloud.timings.credentials_lifetime = Duration::from_secs(3600);
    let path = "iam/security-credentials/fleet-node";
    let first = get(&mut cloud, path);
    cloud.advance(Duration::from_secs(3000));
    assert_eq!(get(&mut cloud, path), first);
    cloud.advance(Duration::from_secs(300));
    assert_ne!(get(&mut cloud, path), first);
}

#[test]
fn injected_faults_change_the_status_codes() {
    let mut cloud = running();
    let mut statuses = Vec::new();
    for fault in [
        MetadataFault::Off,
        MetadataFault::VersionOne,
        MetadataFault::Unauthorized,
    ] {
        cloud.faults.metadata = Some(fault);
        let put = ask(
            &mut cloud,
            "PUT",
            "/latest/api/token",
            Some((TTL_HEADER, "60")),
        );
        let get = ask(
            &mut cloud,
            "GET",
            "/latest/meta-data/instance-id",
            Some((TOKEN_HEADER, &put.body)),
        );

        statuses.push((put.status, get.status));
    }

    assert_eq!(statuses, [(403, 403), (404, 200), (200, 401)]);
}
