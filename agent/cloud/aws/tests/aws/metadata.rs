//! Tests the metadata client with both working and faulty services.

use mtxfleet_aws::{InstanceLifecycle, LifecyclePoller, Machine, MetadataError};
use mtxfleet_wire::UnixMillis;

use crate::cloud::Cloud;

#[tokio::test]
async fn identity_is_read_and_an_expired_token_is_replaced() {
    let cloud = Cloud::start().await;
    let metadata = cloud.metadata();
    let machine = Machine::fetch(&metadata).await.expect("known");
    assert_eq!(
        (machine.instance.as_str(), machine.region.as_str()),
        ("i-1", "eu-central-1")
    );
    assert_eq!(
        (machine.zone.as_str(), machine.address.as_str()),
        ("eu-central-1a", "10.0.0.7")
    );
    assert_eq!(
        (machine.group.as_deref(), cloud.state().tokens),
        (Some("viewers"), 1)
    );

    cloud.state().tokens = 7;
    assert_eq!(
        metadata.require("meta-data/instance-id").await.as_deref(),
        Ok("i-1")
    );
    assert_eq!(cloud.state().tokens, 8);

    cloud.state().metadata.remove("meta-data/local-ipv4");
    let missing = Machine::fetch(&metadata)
        .await
        .expect_err("it has no address");
    assert_eq!(
        missing.to_string(),
        "the metadata service has no meta-data/ipv6"
    );
}

#[tokio::test]
async fn unusable_metadata_service_gives_a_specific_error() {
    let cloud = Cloud::start().await;
    for (status, error) in [
        (404, MetadataError::NoToken(404)),
        (400, MetadataError::NoToken(400)),
        (403, MetadataError::Off),
    ] {
        cloud.state().token_status = status;
        assert_eq!(
            cloud.metadata().get("meta-data/instance-id").await,
            Err(error)
        );
    }

    let silent = std::net::TcpListener::bind("127.0.0.1:0").expect("a port");
    let mut slow = cloud.clone();
    slow.url = format!("http://{}", silent.local_addr().expect("bound"))
        .parse()
        .expect("a URL");

    let error = slow
        .metadata()
        .get("meta-data/instance-id")
        .await
        .expect_err("the request times out");
    assert!(matches!(error, MetadataError::Unreachable(_)), "{error}");
}

#[tokio::test]
async fn lifecycle_state_and_notices_are_read() {
    let cloud = Cloud::start().await;
    let metadata = cloud.metadata();
    let new = InstanceLifecycle {
        is_new: true,
        ..InstanceLifecycle::default()
    };
    assert_eq!(
        InstanceLifecycle::fetch(&metadata).await,
        Ok(new),
        "it has no target state yet"
    );

    for (path, text) in [
        ("autoscaling/target-lifecycle-state", "Terminated"),
        (
            "spot/instance-action",
            r#"{"action": "stop", "time": "1970-01-01T00:02:00Z"}"#,
        ),
        (
            "events/recommendations/rebalance",
            r#"{"noticeTime": "2020-10-27T08:22:00Z"}"#,
        ),
        ("events/maintenance/scheduled", "[]"),
        ("tags/instance/mtxfleet:protected", "true"),
    ] {
        cloud
            .state()
            .metadata
            .insert(format!("meta-data/{path}"), text.to_owned());
    }

    let lifecycle = InstanceLifecycle::fetch(&metadata).await.expect("read");
    assert!(lifecycle.is_terminating && lifecycle.is_protected && !lifecycle.is_warm);
    assert_eq!(lifecycle.notices.len(), 2);

    let notice = lifecycle
        .termination_notice(None)
        .expect("a termination notice");
    assert_eq!(
        (notice.by, notice.by_group),
        (Some(UnixMillis(120_000)), true)
    );
}

#[tokio::test]
async fn failed_path_keeps_its_value_and_does_not_hide_others() {
    let cloud = Cloud::start().await;
    let metadata = cloud.metadata();
    let mut poller = LifecyclePoller::default();
    let path = |path: &str| format!("meta-data/{path}");
    let target = path("autoscaling/target-lifecycle-state");
    let recommended = path("events/recommendations/rebalance");
    let server_error = |path: &String| MetadataError::UnexpectedStatus {
        status: 500,
        path: path.clone(),
    };
    cloud
        .state()
        .broken
        .extend([target.clone(), recommended.clone()]);

    assert_eq!(
        poller.poll(&metadata).await,
        Err(server_error(&target)),
        "the target state has never been read"
    );

    cloud.state().broken.remove(&target);
    cloud
        .state()
        .metadata
        .insert(target.clone(), "Terminated".to_owned());
    cloud
        .state()
        .metadata
        .insert(path("spot/instance-action"), "soon".to_owned());

    let lifecycle = poller
        .poll(&metadata)
        .await
        .expect("the other paths are read");
    assert!(
        lifecycle.is_terminating && lifecycle.failed == Some(server_error(&recommended)),
        "{lifecycle:?}"
    );
    assert_eq!(
        lifecycle.notices,
        [("AWS is reclaiming this spot instance".to_owned(), None)]
    );

    cloud.state().broken.insert(target.clone());
    assert!(
        poller
            .poll(&metadata)
            .await
            .is_ok_and(|lifecycle| lifecycle.is_terminating),
        "the last known target state is kept"
    );
}
