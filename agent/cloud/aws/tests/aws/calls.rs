//! Tests the calls to Auto Scaling, Elastic Load Balancing and other services against a mock that
//! speaks their wire protocols.

use std::time::Duration;

use mtxfleet_aws::{Aws, AwsSettings, Registration};
use mtxfleet_leader::cloud::{CloudCall, CloudError, CloudResponse, Group, InstanceState};
use mtxfleet_leader::lifecycle::{Hook, HookAction, HookRequest, HookResponse};
use mtxfleet_wire::{InstanceId, Role, UnixMillis};

use crate::cloud::Cloud;

fn group(name: &str, instances: &str) -> String {
    format!(
        "<AutoScalingGroups><member><AutoScalingGroupName>{name}</AutoScalingGroupName><MinSize>1</MinSize><MaxSize>9</MaxSize>
         <DesiredCapacity>3</DesiredCapacity><Instances>{instances}</Instances><TargetGroupARNs><member>arn:a</member>
         </TargetGroupARNs><SuspendedProcesses><member><ProcessName>AZRebalance</ProcessName></member></SuspendedProcesses>
         </member></AutoScalingGroups>"
    )
}

fn instance(id: &str, state: &str, protected: bool) -> String {
    format!(
        "<member><InstanceId>{id}</InstanceId><AvailabilityZone>a</AvailabilityZone><LifecycleState>{state}</LifecycleState>
         <HealthStatus>Healthy</HealthStatus><ProtectedFromScaleIn>{protected}</ProtectedFromScaleIn></member>"
    )
}

fn known(state: &str) -> String {
    format!(
        "<AutoScalingInstances><member><InstanceId>i-1</InstanceId><AutoScalingGroupName>viewers</AutoScalingGroupName>
         <LifecycleState>{state}</LifecycleState></member></AutoScalingInstances>"
    )
}

fn error(code: &str, message: &str) -> String {
    format!("<Code>{code}</Code><Message>{message}</Message>")
}

async fn list(aws: &Aws, role: Role) -> Result<Group, CloudError> {
    match aws.call(role, &CloudCall::Describe).await? {
        CloudResponse::Group(group) => Ok(group),
        CloudResponse::Done => panic!("no listing"),
    }
}

#[tokio::test]
async fn zone_rebalancing_is_suspended_once() {
    let cloud = Cloud::start().await;
    let aws = cloud.aws().await;
    let rebalancing = group("viewers", "").replace("AZRebalance", "AlarmNotification");
    for _ in 0..3 {
        cloud.answer("DescribeAutoScalingGroups", 200, &rebalancing);
        list(&aws, Role::Distribution).await.expect("whole");
    }

    let asked = || {
        cloud
            .state()
            .calls
            .iter()
            .filter(|call| call["Action"] == "SuspendProcesses")
            .cloned()
            .collect::<Vec<_>>()
    };
    let wait = async {
        while asked().is_empty() {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    };

    tokio::time::timeout(Duration::from_secs(20), wait)
        .await
        .expect("rebalancing is suspended");
    assert_eq!(
        (
            asked().len(),
            asked()[0]["ScalingProcesses.member.1"].as_str()
        ),
        (1, "AZRebalance")
    );
}

#[tokio::test]
async fn failed_suspension_is_retried_after_the_next_listing() {
    let cloud = Cloud::start().await;
    let aws = cloud.aws().await;
    let rebalancing = group("viewers", "").replace("AZRebalance", "AlarmNotification");
    cloud
        .state()
        .always
        .insert("DescribeAutoScalingGroups".to_owned(), rebalancing);
    cloud.answer(
        "SuspendProcesses",
        400,
        &error("Throttling", "Rate exceeded"),
    );

    let wait = async {
        while cloud
            .state()
            .calls
            .iter()
            .filter(|call| call["Action"] == "SuspendProcesses")
            .count()
            < 2
        {
            list(&aws, Role::Distribution).await.expect("whole");
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    };

    tokio::time::timeout(Duration::from_secs(20), wait)
        .await
        .expect("the request is retried");
}

fn end(decrement: bool) -> CloudCall {
    CloudCall::End {
        instance: InstanceId::new("i-1").expect("valid"),
        decrement,
    }
}

#[tokio::test]
async fn listing_is_complete_and_tolerates_unknown_states() {
    let cloud = Cloud::start().await;
    let listed = "DescribeAutoScalingGroups";
    let aws = cloud.aws().await;
    let all = [
        ("i-1", "InService", true),
        ("i-2", "Pending:Wait", false),
        ("i-3", "Terminating:Retained", true),
        ("i-4", "Standby", true),
        ("i-5", "ReplacingRootVolume:Wait", true),
        ("i-6", "SomethingNew", true),
    ];
    let instances: String = all
        .iter()
        .map(|(id, state, protected)| instance(id, state, *protected))
        .collect();

    cloud.answer(listed, 200, &group("viewers", &instances));
    let group_listed = list(&aws, Role::Distribution).await.expect("listed");
    assert_eq!(
        (group_listed.desired, group_listed.min, group_listed.max),
        (3, 1, 9)
    );

    let states: Vec<InstanceState> = group_listed
        .instances
        .iter()
        .map(|instance| instance.state)
        .collect();
    use InstanceState::{InService, Launching, Terminating};
    assert_eq!(
        states,
        [
            InService,
            Launching,
            Terminating,
            Terminating,
            InService,
            InService
        ]
    );

    assert!(
        group_listed
            .instances
            .iter()
            .all(|instance| !instance.protected),
        "scale-in protection is not operator protection"
    );

    let calls = std::mem::take(&mut cloud.state().calls);
    assert_eq!(
        (
            calls.len(),
            calls[0]["AutoScalingGroupNames.member.1"].as_str()
        ),
        (1, "viewers")
    );

    // If the second page fails, the whole listing fails.
    cloud.answer(
        listed,
        200,
        &(group("cameras", "") + "<NextToken>more</NextToken>"),
    );
    cloud.answer(listed, 400, &error("Throttling", "Rate exceeded"));
    assert!(matches!(
        list(&aws, Role::Ingestion).await,
        Err(CloudError::Throttled(_))
    ));
}

#[tokio::test]
async fn instances_in_service_are_protected_from_the_groups_own_scale_in() {
    let cloud = Cloud::start().await;
    let aws = cloud.aws().await;
    let instances = instance("i-1", "InService", false) + &instance("i-2", "Pending", false);
    cloud.answer(
        "DescribeAutoScalingGroups",
        200,
        &group("viewers", &instances),
    );
    list(&aws, Role::Distribution).await.expect("listed");

    let protected = async {
        loop {
            let last = cloud.state().calls.last().cloned().expect("one at least");
            if last["Action"] == "SetInstanceProtection" {
                return last;
            }
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    };
    let call = tokio::time::timeout(Duration::from_secs(10), protected)
        .await
        .expect("protected");

    assert_eq!(
        (
            call["InstanceIds.member.1"].as_str(),
            call["ProtectedFromScaleIn"].as_str()
        ),
        ("i-1", "true")
    );
    assert!(
        !call.contains_key("InstanceIds.member.2"),
        "a launching instance cannot be protected yet"
    );
}

#[tokio::test]
async fn other_roles_group_needs_unique_tags() {
    let cloud = Cloud::start().await;
    let listed = "DescribeAutoScalingGroups";
    let aws = cloud.aws().await;
    cloud.answer(
        listed,
        200,
        &(group("other", "") + "<NextToken>more</NextToken>"),
    );
    cloud.answer(listed, 200, &group("more", ""));

    let two = list(&aws, Role::Ingestion)
        .await
        .expect_err("which?")
        .to_string();
    assert!(
        two.contains(
            "2 Auto Scaling groups has the tags mtxfleet:cluster = prod and mtxfleet:role = \
             ingestion"
        ),
        "{two}"
    );

    let calls = std::mem::take(&mut cloud.state().calls);
    assert_eq!(calls[0]["Filters.member.1.Name"], "tag:mtxfleet:cluster");
    assert_eq!(calls[0]["Filters.member.2.Values.member.1"], "ingestion");
    assert_eq!(calls[1]["NextToken"], "more");
    assert!(
        list(&aws, Role::Ingestion)
            .await
            .expect_err("none")
            .to_string()
            .contains("no Auto Scaling group has the tags")
    );

    cloud.answer(listed, 200, &group("cameras", ""));
    assert_eq!(
        list(&aws, Role::Ingestion).await.expect("one").role,
        Role::Ingestion
    );
}

#[tokio::test]
async fn aws_errors_are_classified() {
    let cloud = Cloud::start().await;
    let aws = cloud.aws().await;
    for (status, code, expected) in [
        (
            400,
            "Throttling",
            CloudError::Throttled("why (autoscaling:SetDesiredCapacity)".into()),
        ),
        (
            500,
            "ResourceContention",
            CloudError::Throttled("why (autoscaling:SetDesiredCapacity)".into()),
        ),
        (
            400,
            "ScalingActivityInProgress",
            CloudError::Throttled("why (autoscaling:SetDesiredCapacity)".into()),
        ),
        (400, "ValidationError", CloudError::Refused("why".into())),
        (
            403,
            "AccessDenied",
            CloudError::Refused(
                "the instance's role lacks the permission autoscaling:SetDesiredCapacity; add \
                 it to the role's policy"
                    .into(),
            ),
        ),
        (
            503,
            "ServiceUnavailable",
            CloudError::Failed("autoscaling:SetDesiredCapacity: why (ServiceUnavailable)".into()),
        ),
    ] {
        cloud.answer("DescribeAutoScalingGroups", 200, &group("viewers", ""));
        cloud.answer("SetDesiredCapacity", status, &error(code, "why"));
        let answer = aws
            .call(Role::Distribution, &CloudCall::SetDesired { desired: 4 })
            .await;
        assert_eq!(answer, Err(expected));
        assert_eq!(cloud.actions().len(), 2, "{code}: the call is not retried");
    }

    cloud.answer("DescribeAutoScalingGroups", 200, &group("viewers", ""));
    let late = aws
        .call(Role::Distribution, &CloudCall::SetDesired { desired: 3 })
        .await;
    assert_eq!(
        (late, cloud.actions().len()),
        (Ok(CloudResponse::Done), 1),
        "the group already has that size"
    );
}

#[tokio::test]
async fn credentials_are_renewed_before_expiry_and_when_rejected() {
    let cloud = Cloud::start().await;
    let aws = cloud.aws().await;
    let key = async |cloud: &Cloud| {
        _ = list(&aws, Role::Distribution).await;
        cloud.state().calls.pop().expect("a call")["key"].clone()
    };
    assert_eq!(key(&cloud).await, "AKFIRST");

    cloud
        .state()
        .give_credentials("AKSECOND", "2020-01-01T00:04:00Z");
    assert_eq!(
        key(&cloud).await,
        "AKFIRST",
        "the cached credentials are valid for years"
    );

    cloud.answer(
        "DescribeAutoScalingGroups",
        403,
        &error("ExpiredToken", "The security token is expired"),
    );
    assert_eq!(key(&cloud).await, "AKFIRST");
    assert_eq!(key(&cloud).await, "AKSECOND");

    cloud
        .state()
        .metadata
        .remove("meta-data/iam/security-credentials/agent");
    assert_eq!(
        key(&cloud).await,
        "AKSECOND",
        "they are valid for four more minutes, and renewal fails"
    );

    cloud
        .state()
        .give_credentials("AKTHIRD", "2020-01-01T06:00:00Z");
    assert_eq!(key(&cloud).await, "AKTHIRD");

    cloud
        .state()
        .metadata
        .remove("meta-data/iam/security-credentials/");

    let error = list(&cloud.aws().await, Role::Distribution)
        .await
        .expect_err("no role")
        .to_string();
    assert!(
        error.contains("give its launch template an instance profile"),
        "{error}"
    );
}

#[tokio::test]
async fn termination_is_not_repeated_for_a_terminating_instance() {
    let cloud = Cloud::start().await;
    let aws = cloud.aws().await;
    for (state, expected) in [
        ("InService", Some("true")),
        ("Terminating:Retained", Some("false")),
        ("Terminating", None),
        ("Terminating:Wait", None),
    ] {
        cloud.answer("DescribeAutoScalingInstances", 200, &known(state));
        assert_eq!(
            aws.call(Role::Distribution, &end(true)).await,
            Ok(CloudResponse::Done),
            "{state}"
        );

        let calls = std::mem::take(&mut cloud.state().calls);
        let decrement = calls
            .get(1)
            .map(|call| call["ShouldDecrementDesiredCapacity"].as_str());
        assert_eq!(decrement, expected, "{state}");
    }

    let other = CloudCall::End {
        instance: InstanceId::new("i-2").expect("valid"),
        decrement: true,
    };
    assert_eq!(
        aws.call(Role::Distribution, &other).await,
        Ok(CloudResponse::Done),
        "it is gone"
    );

    let own = aws.call(Role::Distribution, &end(true)).await;
    assert!(
        matches!(own, Err(CloudError::Refused(_))),
        "this instance is running but is not in a group"
    );

    for state in ["Standby", "Detached"] {
        cloud.answer("DescribeAutoScalingInstances", 200, &known(state));
        let answer = aws.call(Role::Distribution, &end(false)).await;
        assert!(matches!(answer, Err(CloudError::Refused(_))), "{state}");
    }

    let least = "Currently, desiredSize equals minSize (1). Terminating instance without replacement \
         will violate it";
    cloud.answer("DescribeAutoScalingInstances", 200, &known("InService"));
    cloud.answer(TERMINATE, 400, &error("ValidationError", least));
    assert_eq!(
        aws.call(Role::Distribution, &end(true)).await,
        Err(CloudError::Refused(least.to_owned()))
    );

    cloud.answer("DescribeAutoScalingInstances", 200, &known("InService"));
    cloud.answer(
        TERMINATE,
        400,
        &error(
            "ValidationError",
            "Instance Id not found - No managed instance found",
        ),
    );
    assert_eq!(
        aws.call(Role::Distribution, &end(true)).await,
        Ok(CloudResponse::Done),
        "the listing lagged behind"
    );
}

fn hook(name: &str, transition: &str) -> String {
    format!(
        "<member><LifecycleHookName>{name}</LifecycleHookName><HeartbeatTimeout>90</HeartbeatTimeout>
         <LifecycleTransition>autoscaling:EC2_INSTANCE_{transition}</LifecycleTransition></member>"
    )
}

fn hooks(hooks: &[String]) -> String {
    format!("<LifecycleHooks>{}</LifecycleHooks>", hooks.concat())
}

const GROUPS: &str = "DescribeAutoScalingGroups";
const STATE: &str = "DescribeAutoScalingInstances";
const HOOKS: &str = "DescribeLifecycleHooks";
const BEAT: &str = "RecordLifecycleActionHeartbeat";
const COMPLETE: &str = "CompleteLifecycleAction";
const TERMINATE: &str = "TerminateInstanceInAutoScalingGroup";

/// The error that AWS returns for a hook action that is too early or repeated.
const NO_ACTIVE_ACTION: &str = "No active Lifecycle Action found with instance ID i-1";

/// One instance and its lifecycle hooks. The fleet's hooks accept every action unless a test queues
/// an error.
struct HookFixture {
    cloud: Cloud,
    aws: Aws,
}

impl HookFixture {
    async fn new(ours: &[String]) -> Self {
        let cloud = Cloud::start().await;
        cloud.state().always.insert(HOOKS.to_owned(), hooks(ours));
        let aws = cloud.aws().await;
        Self { cloud, aws }
    }

    /// Lists the instance in `state`, and makes the next `calls` requests of `action` fail because
    /// no hook is waiting.
    fn in_state(&self, state: &str, action: &str, calls: usize) {
        self.cloud
            .state()
            .always
            .insert(STATE.to_owned(), known(state));
        (0..calls).for_each(|_| {
            self.cloud
                .answer(action, 400, &error("ValidationError", NO_ACTIVE_ACTION))
        });
    }

    async fn send(
        &self,
        hook: Hook,
        action: HookAction,
    ) -> (Result<HookResponse, CloudError>, Vec<String>) {
        let answer = self
            .aws
            .answer_hook(&HookRequest {
                number: 1,
                hook,
                action,
            })
            .await;
        (answer, self.cloud.actions())
    }

    /// Returns the instances whose hooks were completed.
    fn completed(&self) -> Vec<String> {
        let state = self.cloud.state();
        let calls = state.calls.iter().filter(|call| call["Action"] == COMPLETE);
        calls.map(|call| call["InstanceId"].clone()).collect()
    }

    async fn until_completed(&self) -> Vec<String> {
        let wait = async {
            while self.completed().is_empty() {
                tokio::time::sleep(Duration::from_millis(5)).await;
            }
        };
        tokio::time::timeout(Duration::from_secs(20), wait)
            .await
            .expect("a hook is completed");
        self.completed()
    }
}

fn called(actions: &[&str]) -> Vec<String> {
    actions.iter().map(|action| (*action).to_owned()).collect()
}

#[tokio::test]
async fn instance_state_is_fetched_only_if_no_hook_is_waiting() {
    let all = [
        hook("mtxfleet-launch", "LAUNCHING"),
        hook("mtxfleet-end", "TERMINATING"),
        hook("dns", "TERMINATING"),
    ];
    let fixture = HookFixture::new(&all).await;
    let waits = Ok(HookResponse::Waits(Duration::from_secs(90)));
    assert_eq!(
        fixture.send(Hook::Terminate, HookAction::Wait).await,
        (waits.clone(), called(&[HOOKS, BEAT]))
    );
    assert_eq!(
        fixture.send(Hook::Terminate, HookAction::Wait).await,
        (waits, called(&[BEAT])),
        "a heartbeat needs only one call"
    );

    fixture.in_state("Terminating", BEAT, 1);
    assert_eq!(
        fixture.send(Hook::Terminate, HookAction::Wait).await,
        (Ok(HookResponse::NotYet), called(&[BEAT]))
    );

    for (state, answer) in [
        ("Terminating", HookResponse::NotYet),
        ("Terminating:Wait", HookResponse::NotYet),
        ("Terminating:Proceed", HookResponse::Over),
    ] {
        fixture.in_state(state, COMPLETE, 1);
        assert_eq!(
            fixture.send(Hook::Terminate, HookAction::Continue).await,
            (Ok(answer), called(&[COMPLETE, STATE])),
            "{state}"
        );
    }

    assert_eq!(
        fixture.send(Hook::Terminate, HookAction::Continue).await,
        (Ok(HookResponse::Over), called(&[COMPLETE]))
    );

    let abandon = HookRequest {
        number: 1,
        hook: Hook::Launch,
        action: HookAction::Abandon,
    };
    assert_eq!(
        fixture.aws.answer_hook(&abandon).await,
        Ok(HookResponse::Over)
    );

    let call = fixture.cloud.state().calls.pop().expect("a call");
    assert_eq!(
        (
            call["LifecycleHookName"].as_str(),
            call["LifecycleActionResult"].as_str()
        ),
        ("mtxfleet-launch", "ABANDON")
    );
    assert_eq!(
        (
            call["AutoScalingGroupName"].as_str(),
            call["InstanceId"].as_str()
        ),
        ("viewers", "i-1")
    );

    let fixture = HookFixture::new(&[hook("dns", "TERMINATING")]).await;
    fixture.in_state("Terminating:Wait", COMPLETE, 0);
    let left_alone = fixture.send(Hook::Terminate, HookAction::Continue).await;
    assert_eq!(
        left_alone,
        (Ok(HookResponse::Over), called(&[HOOKS, STATE])),
        "another party's hook is left alone"
    );
}

#[tokio::test]
async fn second_hook_is_completed_if_the_first_already_is() {
    let fixture = HookFixture::new(&[
        hook("mtxfleet-end", "TERMINATING"),
        hook("mtxfleet-logs", "TERMINATING"),
    ])
    .await;
    fixture.cloud.answer(COMPLETE, 200, "");
    fixture
        .cloud
        .answer(COMPLETE, 400, &error("Throttling", "Rate exceeded"));
    assert!(matches!(
        fixture.send(Hook::Terminate, HookAction::Continue).await.0,
        Err(CloudError::Throttled(_))
    ));

    fixture.in_state("Terminating:Wait", COMPLETE, 1);
    assert_eq!(
        fixture.send(Hook::Terminate, HookAction::Continue).await,
        (Ok(HookResponse::Over), called(&[COMPLETE, COMPLETE]))
    );
}

#[tokio::test]
async fn retained_instance_is_terminated_again_after_its_drain() {
    let fixture = HookFixture::new(&[hook("mtxfleet-end", "TERMINATING")]).await;
    fixture.in_state("Terminating:Retained", BEAT, 1);
    assert_eq!(
        fixture.send(Hook::Terminate, HookAction::Wait).await.0,
        Ok(HookResponse::NotYet),
        "the node is still draining"
    );

    fixture.in_state("Terminating:Retained", COMPLETE, 1);
    let answer = fixture
        .aws
        .answer_hook(&HookRequest {
            number: 1,
            hook: Hook::Terminate,
            action: HookAction::Continue,
        })
        .await;
    let call = fixture.cloud.state().calls.pop().expect("a call");
    assert_eq!(
        (answer, call["Action"].as_str()),
        (Ok(HookResponse::NotYet), TERMINATE)
    );
    assert_eq!(
        call["ShouldDecrementDesiredCapacity"], "false",
        "the group no longer counts the instance"
    );
}

/// Returns a client for an ingestion agent on the same instance.
fn of_ingestion(fixture: &HookFixture) -> Aws {
    Aws::new(
        AwsSettings {
            role: Role::Ingestion,
            ..fixture.aws.settings().clone()
        },
        fixture.cloud.metadata(),
    )
}

fn end_dead() -> CloudCall {
    CloudCall::End {
        instance: InstanceId::new("i-2").expect("valid"),
        decrement: false,
    }
}

#[tokio::test]
async fn orchestrator_completes_hooks_of_dead_distribution_instances_only() {
    let fixture = HookFixture::new(&[hook("mtxfleet-end", "TERMINATING")]).await;
    let waiting =
        instance("i-2", "Terminating:Wait", true) + &instance("i-3", "Terminating:Wait", true);
    fixture
        .cloud
        .state()
        .always
        .insert(GROUPS.to_owned(), group("viewers", &waiting));
    fixture.in_state("InService", COMPLETE, 0);

    for aws in [&of_ingestion(&fixture), &fixture.aws] {
        let role = aws.settings().role;
        assert_eq!(aws.call(role, &end_dead()).await, Ok(CloudResponse::Done));
        assert!(
            fixture.completed().is_empty(),
            "no hook is completed before it opens, or for an ingestion instance"
        );
        list(aws, role).await.expect("whole");
    }
    assert_eq!(fixture.until_completed().await, ["i-2"], "i-3 has an agent");
}

#[tokio::test]
async fn ingestion_leader_completes_hooks_for_the_distribution_role() {
    let fixture = HookFixture::new(&[hook("mtxfleet-end", "TERMINATING")]).await;
    fixture.in_state("InService", COMPLETE, 0);
    let aws = of_ingestion(&fixture);
    assert_eq!(
        aws.call(Role::Distribution, &end_dead()).await,
        Ok(CloudResponse::Done)
    );

    let waiting = instance("i-2", "Terminating:Wait", true);
    for (role, listed) in [
        (Role::Ingestion, group("cameras", "")),
        (Role::Distribution, group("viewers", &waiting)),
    ] {
        fixture.cloud.answer(GROUPS, 200, &listed);
        list(&aws, role).await.expect("whole");
    }
    assert_eq!(fixture.until_completed().await, ["i-2"]);
}

#[tokio::test]
async fn stale_warm_pool_state_does_not_complete_a_launch() {
    let fixture = HookFixture::new(&[hook("mtxfleet-launch", "LAUNCHING")]).await;
    fixture.in_state("Warmed:Running", COMPLETE, 2);
    assert_eq!(
        fixture.send(Hook::Launch, HookAction::Continue).await.0,
        Ok(HookResponse::NotYet)
    );
    assert_eq!(
        fixture.aws.answer_in_warm_pool(Hook::Launch).await,
        Ok(HookResponse::Over),
        "an instance that is in the pool has finished launching"
    );
}

#[tokio::test]
async fn successor_completes_hooks_of_earlier_replacements() {
    let fixture = HookFixture::new(&[hook("mtxfleet-end", "TERMINATING")]).await;
    let waiting =
        instance("i-2", "Terminating:Wait", true) + &instance("i-3", "Terminating:Wait", true);
    fixture
        .cloud
        .state()
        .always
        .insert(GROUPS.to_owned(), group("viewers", &waiting));

    let ids = |ids: &[&str]| {
        ids.iter()
            .map(|id| InstanceId::new(*id).expect("valid"))
            .collect()
    };
    fixture
        .aws
        .update_dead_instances(&ids(&["i-2"]), &ids(&["i-2", "i-3"]));
    list(&fixture.aws, Role::Distribution).await.expect("whole");
    assert_eq!(fixture.until_completed().await, ["i-3"], "i-2 has an agent");
}

#[tokio::test]
async fn foreign_launch_hook_is_left_alone_and_delays_the_launch() {
    let fixture = HookFixture::new(&[hook("dns", "LAUNCHING")]).await;
    fixture.in_state("Pending:Wait", COMPLETE, 0);
    assert_eq!(
        fixture.send(Hook::Launch, HookAction::Continue).await,
        (Ok(HookResponse::Over), called(&[HOOKS, STATE]))
    );

    for (state, is_launched) in [
        ("Pending:Wait", false),
        ("Pending:Proceed", false),
        ("InService", true),
    ] {
        fixture.in_state(state, COMPLETE, 0);
        assert_eq!(fixture.aws.is_launched().await, Ok(is_launched), "{state}");
    }
}

#[tokio::test]
async fn instance_registers_and_deregisters_in_a_target_group() {
    let cloud = Cloud::start().await;
    let aws = cloud.aws().await;
    cloud.answer("DescribeAutoScalingGroups", 200, &group("viewers", ""));
    let described =
        "<TargetGroups><member><TargetGroupArn>arn:a</TargetGroupArn><TargetGroupName>rtsp</TargetGroupName>
        <Protocol>TCP</Protocol><TargetType>instance</TargetType></member></TargetGroups>";
    cloud.answer("DescribeTargetGroups", 200, described);

    let groups = aws.target_groups().await.expect("one");
    assert_eq!(
        (groups.len(), groups[0].name.as_str(), groups[0].lags),
        (1, "rtsp", true)
    );

    for (health, registration) in [
        ("<State>healthy</State>", Registration::Registered),
        ("<State>initial</State>", Registration::Registered),
        (
            "<State>unused</State><Reason>Target.NotInUse</Reason>",
            Registration::Registered,
        ),
        ("<State>draining</State>", Registration::Draining),
        (
            "<State>unused</State><Reason>Target.NotRegistered</Reason>",
            Registration::Absent,
        ),
    ] {
        let described = format!(
            "<TargetHealthDescriptions><member><Target><Id>i-1</Id></Target><TargetHealth>{health}</TargetHealth></member>
             </TargetHealthDescriptions>"
        );
        cloud.answer("DescribeTargetHealth", 200, &described);
        assert_eq!(
            aws.registration(&groups[0]).await,
            Ok(registration),
            "{health}"
        );
    }

    cloud.answer(
        "DescribeTargetHealth",
        400,
        &error("InvalidTarget", "not registered"),
    );
    assert_eq!(aws.registration(&groups[0]).await, Ok(Registration::Absent));
    assert_eq!(
        (
            aws.register(&groups[0]).await,
            aws.deregister(&groups[0]).await
        ),
        (Ok(()), Ok(()))
    );

    let call = cloud.state().calls.pop().expect("a call");
    assert_eq!(
        (
            call["Action"].as_str(),
            call["Targets.member.1.Id"].as_str()
        ),
        ("DeregisterTargets", "i-1")
    );
}

#[tokio::test]
async fn secret_is_read_and_an_error_names_the_action() {
    let cloud = Cloud::start().await;
    let aws = cloud.aws().await;
    cloud
        .state()
        .always
        .insert("fleet/key".to_owned(), "0f0f".to_owned());
    assert_eq!(aws.secret("fleet/key").await.as_deref(), Ok("0f0f"));

    let none = aws
        .secret("fleet/none")
        .await
        .expect_err("there is none")
        .to_string();
    assert!(
        none.contains("secretsmanager:GetSecretValue: 400") && none.contains("ResourceNotFound"),
        "{none}"
    );
}

#[tokio::test]
async fn logs_are_written_to_an_existing_stream() {
    let cloud = Cloud::start().await;
    let aws = cloud.aws().await;
    cloud.answer(
        "CreateLogStream",
        400,
        r#"{"__type": "ResourceAlreadyExistsException"}"#,
    );
    assert_eq!(aws.open_log("berlin", "i-1").await, Ok(()));

    let lines = [(UnixMillis(5), "mtxfleet: up".to_owned())];
    assert_eq!(aws.write_log("berlin", "i-1", &lines).await, Ok(()));
    let sent: serde_json::Value =
        serde_json::from_str(&cloud.state().calls[1]["body"]).expect("JSON");
    assert_eq!(
        sent["logEvents"],
        serde_json::json!([{ "timestamp": 5, "message": "mtxfleet: up" }])
    );

    cloud.answer(
        "PutLogEvents",
        400,
        r#"{"__type": "ResourceNotFoundException"}"#,
    );

    let none = aws
        .write_log("berlin", "i-1", &lines)
        .await
        .expect_err("there is no such group")
        .to_string();
    assert!(
        none.contains("logs:PutLogEvents: 400") && none.contains("ResourceNotFound"),
        "{none}"
    );
}

#[tokio::test]
async fn credentials_rejected_by_a_json_service_are_renewed() {
    let cloud = Cloud::start().await;
    let aws = cloud.aws().await;
    cloud.answer(
        "PutLogEvents",
        400,
        r#"{"__type": "ExpiredTokenException"}"#,
    );
    assert!(aws.write_log("berlin", "i-1", &[]).await.is_err());

    cloud
        .state()
        .give_credentials("AKSECOND", "2030-01-01T00:00:00Z");
    assert_eq!(aws.write_log("berlin", "i-1", &[]).await, Ok(()));

    let keys: Vec<String> = cloud
        .state()
        .calls
        .iter()
        .map(|call| call["key"].clone())
        .collect();
    assert_eq!(keys, ["AKFIRST", "AKSECOND"]);
}

#[tokio::test]
async fn ec2_error_includes_its_code_and_renews_credentials() {
    let cloud = Cloud::start().await;
    let aws = cloud.aws().await;
    cloud.answer(
        "DescribeTags",
        400,
        &error("RequestExpired", "Request has expired."),
    );

    let refused = aws
        .is_tagged_protected()
        .await
        .expect_err("refused")
        .to_string();
    assert!(
        refused.contains("ec2:DescribeTags: 400 Bad Request RequestExpired"),
        "{refused}"
    );

    cloud
        .state()
        .give_credentials("AKSECOND", "2030-01-01T00:00:00Z");
    assert_eq!(aws.is_tagged_protected().await, Ok(false));
    assert_eq!(cloud.state().calls[1]["key"], "AKSECOND");
}

#[tokio::test]
async fn log_writes_reuse_connections() {
    let cloud = Cloud::start().await;
    let aws = cloud.aws().await;
    for _ in 0..10 {
        assert_eq!(aws.write_log("berlin", "i-1", &[]).await, Ok(()));
    }

    let mut connections: Vec<String> = cloud
        .state()
        .calls
        .iter()
        .map(|call| call["from"].clone())
        .collect();
    connections.dedup();
    assert!(connections.len() < 5, "{connections:?}");
}
