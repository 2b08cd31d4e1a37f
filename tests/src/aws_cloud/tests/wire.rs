//! Tests authentication, injected faults and stale listings in the model's HTTP API.

use std::time::Duration;

use super::groups::cloud;
use crate::aws_cloud::calls::Outcome;
use crate::aws_cloud::client::QueryClient;
use crate::aws_cloud::{Fault, Group, Server};

async fn server() -> (Server, QueryClient) {
    let mut cloud = cloud(Group::new("g", 0, 3, 1));
    cloud.advance(Duration::from_secs(60));
    let server = Server::start(cloud).await.expect("a port");
    let caller = QueryClient::auto_scaling(&server.url);
    (server, caller)
}

fn code(answer: &crate::aws_cloud::client::QueryResponse) -> (u16, &str) {
    (answer.status, answer.refusal().map_or("", |(code, _)| code))
}

#[tokio::test]
async fn invalid_credentials_are_rejected() {
    let (server, caller) = server().await;
    let describe = async |caller: &QueryClient| {
        caller
            .call("DescribeAutoScalingGroups", &[])
            .await
            .expect("an answer")
    };
    assert_eq!(code(&describe(&caller).await), (200, ""));

    let wrong = QueryClient {
        secret: "another".into(),
        ..caller.clone()
    };
    assert_eq!(
        code(&describe(&wrong).await),
        (403, "SignatureDoesNotMatch")
    );

    let unknown = QueryClient {
        key_id: "AKIDOFNOBODY".into(),
        ..caller.clone()
    };
    assert_eq!(
        code(&describe(&unknown).await),
        (403, "InvalidClientTokenId")
    );

    let elsewhere = QueryClient {
        service: "ec2",
        ..caller.clone()
    };
    assert_eq!(
        code(&describe(&elsewhere).await),
        (403, "SignatureDoesNotMatch")
    );

    let unsigned = crate::cluster::agent::client()
        .post(&server.url)
        .body("Action=DescribeAutoScalingGroups")
        .send()
        .await;
    assert_eq!(unsigned.expect("an answer").status(), 403);

    // Instance credentials work until they expire, for the actions that the role allows.
    let id = server.cloud().groups["g"].instances[0].id.clone();
    let keys = server.cloud().credentials_of(&id);
    let own = QueryClient {
        key_id: keys.key_id,
        secret: keys.secret,
        token: Some(keys.token),
        ..caller.clone()
    };
    assert_eq!(code(&describe(&own).await), (200, ""));
    assert_eq!(
        server.cloud().calls.last().expect("recorded").caller,
        Some(id)
    );

    server
        .cloud()
        .faults
        .denied
        .insert("DescribeAutoScalingGroups".to_owned());

    let denied = describe(&own).await;
    assert_eq!(code(&denied), (403, "AccessDenied"));
    assert!(
        denied
            .text
            .contains("not authorized to perform: autoscaling:DescribeAutoScalingGroups"),
        "{denied:?}"
    );
    server.cloud().advance(Duration::from_secs(6 * 3600));
    assert_eq!(code(&describe(&own).await), (403, "ExpiredToken"));
}

#[tokio::test]
async fn faults_apply_in_order_and_a_lost_response_still_takes_effect() {
    let (server, caller) = server().await;
    for fault in [
        Fault::Throttling,
        Fault::ResourceContention,
        Fault::LostAnswer,
    ] {
        server.cloud().faults.fail_next("SetDesiredCapacity", fault);
    }

    let fields = [("AutoScalingGroupName", "g"), ("DesiredCapacity", "2")];
    let set = async || caller.call("SetDesiredCapacity", &fields).await;
    assert_eq!(code(&set().await.expect("an answer")), (400, "Throttling"));
    assert_eq!(
        code(&set().await.expect("an answer")),
        (500, "ResourceContention")
    );
    assert_eq!(server.cloud().groups["g"].desired, 1);
    assert!(set().await.is_err(), "no answer");
    assert_eq!(server.cloud().groups["g"].desired, 2);
    assert_eq!(code(&set().await.expect("an answer")), (200, ""));

    let outcomes: Vec<Outcome> = server
        .cloud()
        .calls
        .iter()
        .map(|call| call.outcome)
        .collect();
    let refused = [
        Outcome::Refused("Throttling"),
        Outcome::Refused("ResourceContention"),
    ];
    assert_eq!(
        outcomes,
        [refused[0], refused[1], Outcome::AnswerLost, Outcome::Done]
    );
}

#[tokio::test]
async fn listings_can_lag_behind_the_real_state() {
    let (server, caller) = server().await;
    server.cloud().faults.lists_lag = Duration::from_secs(10);
    server.cloud().advance(Duration::ZERO);
    caller
        .call(
            "SetDesiredCapacity",
            &[("AutoScalingGroupName", "g"), ("DesiredCapacity", "3")],
        )
        .await
        .expect("set");

    let listed = async || {
        let answer = caller
            .call("DescribeAutoScalingGroups", &[])
            .await
            .expect("a list");
        (
            answer.one("DesiredCapacity").map(str::to_owned),
            answer.all("InstanceId").len(),
        )
    };
    server.cloud().advance(Duration::from_secs(9));
    assert_eq!(listed().await, (Some("1".into()), 1));

    server.cloud().advance(Duration::from_secs(1));
    assert_eq!(listed().await, (Some("3".into()), 3));
}
