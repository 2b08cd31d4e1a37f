//! Tests the metadata client with both working and faulty services.

use mtxfleet_aws::{Heard, Machine, MetadataError, Outlook};
use mtxfleet_wire::UnixMillis;

use crate::cloud::Cloud;

#[tokio::test]
async fn a_machine_is_who_its_metadata_says_and_a_token_that_has_ended_is_followed_by_another() {
    let cloud = Cloud::start().await;
    let metadata = cloud.metadata();
    let machine = Machine::ask(&metadata).await.expect("known");
    assert_eq!((machine.instance.as_str(), machine.region.as_str()), ("i-1", "eu-central-1"));
    assert_eq!((machine.zone.as_str(), machine.address.as_str()), ("eu-central-1a", "10.0.0.7"));
    assert_eq!((machine.group.as_deref(), cloud.told().tokens), (Some("viewers"), 1));

    cloud.told().tokens = 7;
    assert_eq!(metadata.need("meta-data/instance-id").await.as_deref(), Ok("i-1"));
    assert_eq!(cloud.told().tokens, 8);

    cloud.told().metadata.remove("meta-data/local-ipv4");
    let missing = Machine::ask(&metadata).await.expect_err("it has no address");
    assert_eq!(missing.to_string(), "the metadata service has no meta-data/ipv6");
}

#[tokio::test]
async fn a_service_that_is_no_service_says_what_it_is() {
    let cloud = Cloud::start().await;
    for (status, error) in
        [(404, MetadataError::NoToken(404)), (400, MetadataError::NoToken(400)), (403, MetadataError::Off)]
    {
        cloud.told().token_status = status;
        assert_eq!(cloud.metadata().get("meta-data/instance-id").await, Err(error));
    }
    let silent = std::net::TcpListener::bind("127.0.0.1:0").expect("a port");
    let mut slow = cloud.clone();
    slow.url = format!("http://{}", silent.local_addr().expect("bound")).parse().expect("a URL");
    let error = slow.metadata().get("meta-data/instance-id").await.expect_err("the request times out");
    assert!(matches!(error, MetadataError::Away(_)), "{error}");
}

#[tokio::test]
async fn the_outlook_is_read_whole() {
    let cloud = Cloud::start().await;
    let metadata = cloud.metadata();
    let new = Outlook { is_new: true, ..Outlook::default() };
    assert_eq!(Outlook::ask(&metadata).await, Ok(new), "it has no target state yet");
    for (path, text) in [
        ("autoscaling/target-lifecycle-state", "Terminated"),
        ("spot/instance-action", r#"{"action": "stop", "time": "1970-01-01T00:02:00Z"}"#),
        ("events/recommendations/rebalance", r#"{"noticeTime": "2020-10-27T08:22:00Z"}"#),
        ("events/maintenance/scheduled", "[]"),
        ("tags/instance/mtxfleet:protected", "true"),
    ] {
        cloud.told().metadata.insert(format!("meta-data/{path}"), text.to_owned());
    }
    let outlook = Outlook::ask(&metadata).await.expect("read");
    assert!(outlook.is_ending && outlook.is_protected && !outlook.is_warm);
    assert_eq!(outlook.notices.len(), 2);
    let farewell = outlook.farewell(None).expect("a termination notice");
    assert_eq!((farewell.by, farewell.by_group), (Some(UnixMillis(120_000)), true));
}

#[tokio::test]
async fn a_part_of_the_outlook_that_fails_hides_no_other_and_is_as_it_was() {
    let cloud = Cloud::start().await;
    let (metadata, mut heard) = (cloud.metadata(), Heard::default());
    let path = |path: &str| format!("meta-data/{path}");
    let (target, recommended) = (path("autoscaling/target-lifecycle-state"), path("events/recommendations/rebalance"));
    let odd = |path: &String| MetadataError::Odd { status: 500, path: path.clone() };
    cloud.told().broken.extend([target.clone(), recommended.clone()]);
    assert_eq!(heard.ask(&metadata).await, Err(odd(&target)), "the target state has never been read");

    cloud.told().broken.remove(&target);
    cloud.told().metadata.insert(target.clone(), "Terminated".to_owned());
    cloud.told().metadata.insert(path("spot/instance-action"), "soon".to_owned());
    let outlook = heard.ask(&metadata).await.expect("the other paths are read");
    assert!(outlook.is_ending && outlook.failed == Some(odd(&recommended)), "{outlook:?}");
    assert_eq!(outlook.notices, [("AWS is reclaiming this spot instance".to_owned(), None)]);

    cloud.told().broken.insert(target.clone());
    assert!(heard.ask(&metadata).await.is_ok_and(|outlook| outlook.is_ending), "the last known target state is kept");
}
