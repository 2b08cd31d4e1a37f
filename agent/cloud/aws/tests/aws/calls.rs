//! Tests the calls to Auto Scaling, Elastic Load Balancing and other services against a mock that speaks their wire
//! protocols.

use std::time::Duration;

use mtxfleet_aws::{Aws, AwsSettings, Registration};
use mtxfleet_leader::cloud::{CloudAnswer, CloudCall, CloudError, Group, InstanceState};
use mtxfleet_leader::lifecycle::{Hook, HookAnswer, HookAsk, Word};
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
        CloudAnswer::Group(group) => Ok(group),
        CloudAnswer::Done => panic!("no listing"),
    }
}

#[tokio::test]
async fn a_group_that_would_end_machines_to_even_its_zones_out_is_told_not_to_once() {
    let cloud = Cloud::start().await;
    let aws = cloud.aws().await;
    let evens_out = group("viewers", "").replace("AZRebalance", "AlarmNotification");
    for _ in 0..3 {
        cloud.answer("DescribeAutoScalingGroups", 200, &evens_out);
        list(&aws, Role::Distribution).await.expect("whole");
    }
    let asked =
        || cloud.told().calls.iter().filter(|call| call["Action"] == "SuspendProcesses").cloned().collect::<Vec<_>>();
    let wait = async {
        while asked().is_empty() {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    };
    tokio::time::timeout(Duration::from_secs(20), wait).await.expect("rebalancing is suspended");
    assert_eq!((asked().len(), asked()[0]["ScalingProcesses.member.1"].as_str()), (1, "AZRebalance"));
}

#[tokio::test]
async fn a_group_that_did_not_hear_it_is_told_again_with_the_next_listing() {
    let cloud = Cloud::start().await;
    let aws = cloud.aws().await;
    let evens_out = group("viewers", "").replace("AZRebalance", "AlarmNotification");
    cloud.told().always.insert("DescribeAutoScalingGroups".to_owned(), evens_out);
    cloud.answer("SuspendProcesses", 400, &error("Throttling", "Rate exceeded"));
    let wait = async {
        while cloud.told().calls.iter().filter(|call| call["Action"] == "SuspendProcesses").count() < 2 {
            list(&aws, Role::Distribution).await.expect("whole");
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    };
    tokio::time::timeout(Duration::from_secs(20), wait).await.expect("the request is retried");
}

fn end(decrement: bool) -> CloudCall {
    CloudCall::End { instance: InstanceId::new("i-1").expect("valid"), decrement }
}

#[tokio::test]
async fn a_group_is_listed_whole_and_states_that_nobody_knows_do_no_harm() {
    let (cloud, listed) = (Cloud::start().await, "DescribeAutoScalingGroups");
    let aws = cloud.aws().await;
    let all = [
        ("i-1", "InService", true),
        ("i-2", "Pending:Wait", false),
        ("i-3", "Terminating:Retained", true),
        ("i-4", "Standby", true),
        ("i-5", "ReplacingRootVolume:Wait", true),
        ("i-6", "SomethingNew", true),
    ];
    let instances: String = all.iter().map(|(id, state, protected)| instance(id, state, *protected)).collect();
    cloud.answer(listed, 200, &group("viewers", &instances));
    let group_listed = list(&aws, Role::Distribution).await.expect("listed");
    assert_eq!((group_listed.desired, group_listed.min, group_listed.max), (3, 1, 9));
    let states: Vec<InstanceState> = group_listed.instances.iter().map(|instance| instance.state).collect();
    use InstanceState::{Ending, InService, Launching};
    assert_eq!(states, [InService, Launching, Ending, Ending, InService, InService]);
    assert!(
        group_listed.instances.iter().all(|instance| !instance.protected),
        "scale-in protection is not operator protection"
    );
    let calls = std::mem::take(&mut cloud.told().calls);
    assert_eq!((calls.len(), calls[0]["AutoScalingGroupNames.member.1"].as_str()), (1, "viewers"));

    // If the second page fails, the whole listing fails.
    cloud.answer(listed, 200, &(group("cameras", "") + "<NextToken>more</NextToken>"));
    cloud.answer(listed, 400, &error("Throttling", "Rate exceeded"));
    assert!(matches!(list(&aws, Role::Ingestion).await, Err(CloudError::Throttled(_))));
}

#[tokio::test]
async fn instances_in_service_are_protected_from_the_groups_own_scale_in() {
    let cloud = Cloud::start().await;
    let aws = cloud.aws().await;
    let instances = instance("i-1", "InService", false) + &instance("i-2", "Pending", false);
    cloud.answer("DescribeAutoScalingGroups", 200, &group("viewers", &instances));
    list(&aws, Role::Distribution).await.expect("listed");
    let protected = async {
        loop {
            let last = cloud.told().calls.last().cloned().expect("one at least");
            if last["Action"] == "SetInstanceProtection" {
                return last;
            }
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    };
    let call = tokio::time::timeout(Duration::from_secs(10), protected).await.expect("protected");
    assert_eq!((call["InstanceIds.member.1"].as_str(), call["ProtectedFromScaleIn"].as_str()), ("i-1", "true"));
    assert!(!call.contains_key("InstanceIds.member.2"), "a launching instance cannot be protected yet");
}

#[tokio::test]
async fn the_other_roles_group_is_found_by_its_tags_and_only_one_may_have_them() {
    let (cloud, listed) = (Cloud::start().await, "DescribeAutoScalingGroups");
    let aws = cloud.aws().await;
    cloud.answer(listed, 200, &(group("other", "") + "<NextToken>more</NextToken>"));
    cloud.answer(listed, 200, &group("more", ""));
    let two = list(&aws, Role::Ingestion).await.expect_err("which?").to_string();
    assert!(
        two.contains("2 Auto Scaling groups has the tags mtxfleet:cluster = prod and mtxfleet:role = ingestion"),
        "{two}"
    );
    let calls = std::mem::take(&mut cloud.told().calls);
    assert_eq!(calls[0]["Filters.member.1.Name"], "tag:mtxfleet:cluster");
    assert_eq!(calls[0]["Filters.member.2.Values.member.1"], "ingestion");
    assert_eq!(calls[1]["NextToken"], "more");
    assert!(
        list(&aws, Role::Ingestion).await.expect_err("none").to_string().contains("no Auto Scaling group has the tags")
    );
    cloud.answer(listed, 200, &group("cameras", ""));
    assert_eq!(list(&aws, Role::Ingestion).await.expect("one").role, Role::Ingestion);
}

#[tokio::test]
async fn what_aws_does_not_do_is_told_apart() {
    let cloud = Cloud::start().await;
    let aws = cloud.aws().await;
    for (status, code, expected) in [
        (400, "Throttling", CloudError::Throttled("why (autoscaling:SetDesiredCapacity)".into())),
        (500, "ResourceContention", CloudError::Throttled("why (autoscaling:SetDesiredCapacity)".into())),
        (400, "ScalingActivityInProgress", CloudError::Throttled("why (autoscaling:SetDesiredCapacity)".into())),
        (400, "ValidationError", CloudError::Refused("why".into())),
        (
            403,
            "AccessDenied",
            CloudError::Refused(
                "the instance's role lacks the permission autoscaling:SetDesiredCapacity; add it to the \
                 role's policy"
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
        let answer = aws.call(Role::Distribution, &CloudCall::SetDesired { desired: 4 }).await;
        assert_eq!(answer, Err(expected));
        assert_eq!(cloud.actions().len(), 2, "{code}: the call is not retried");
    }
    cloud.answer("DescribeAutoScalingGroups", 200, &group("viewers", ""));
    let late = aws.call(Role::Distribution, &CloudCall::SetDesired { desired: 3 }).await;
    assert_eq!((late, cloud.actions().len()), (Ok(CloudAnswer::Done), 1), "the group already has that size");
}

#[tokio::test]
async fn credentials_are_renewed_before_they_end_and_when_aws_calls_them_old() {
    let cloud = Cloud::start().await;
    let aws = cloud.aws().await;
    let key = async |cloud: &Cloud| {
        _ = list(&aws, Role::Distribution).await;
        cloud.told().calls.pop().expect("a call")["key"].clone()
    };
    assert_eq!(key(&cloud).await, "AKFIRST");
    cloud.told().give_credentials("AKSECOND", "2020-01-01T00:04:00Z");
    assert_eq!(key(&cloud).await, "AKFIRST", "the cached credentials are valid for years");
    cloud.answer("DescribeAutoScalingGroups", 403, &error("ExpiredToken", "The security token is expired"));
    assert_eq!(key(&cloud).await, "AKFIRST");
    assert_eq!(key(&cloud).await, "AKSECOND");
    cloud.told().metadata.remove("meta-data/iam/security-credentials/agent");
    assert_eq!(key(&cloud).await, "AKSECOND", "they are valid for four more minutes, and renewal fails");
    cloud.told().give_credentials("AKTHIRD", "2020-01-01T06:00:00Z");
    assert_eq!(key(&cloud).await, "AKTHIRD");

    cloud.told().metadata.remove("meta-data/iam/security-credentials/");
    let error = list(&cloud.aws().await, Role::Distribution).await.expect_err("no role").to_string();
    assert!(error.contains("give its launch template an instance profile"), "{error}");
}

#[tokio::test]
async fn an_instance_is_ended_once_and_one_that_ends_already_is_let_be() {
    let cloud = Cloud::start().await;
    let aws = cloud.aws().await;
    for (state, expected) in [
        ("InService", Some("true")),
        ("Terminating:Retained", Some("false")),
        ("Terminating", None),
        ("Terminating:Wait", None),
    ] {
        cloud.answer("DescribeAutoScalingInstances", 200, &known(state));
        assert_eq!(aws.call(Role::Distribution, &end(true)).await, Ok(CloudAnswer::Done), "{state}");
        let calls = std::mem::take(&mut cloud.told().calls);
        let decrement = calls.get(1).map(|call| call["ShouldDecrementDesiredCapacity"].as_str());
        assert_eq!(decrement, expected, "{state}");
    }
    let other = CloudCall::End { instance: InstanceId::new("i-2").expect("valid"), decrement: true };
    assert_eq!(aws.call(Role::Distribution, &other).await, Ok(CloudAnswer::Done), "it is gone");
    let own = aws.call(Role::Distribution, &end(true)).await;
    assert!(matches!(own, Err(CloudError::Refused(_))), "this instance is running but is not in a group");
    for state in ["Standby", "Detached"] {
        cloud.answer("DescribeAutoScalingInstances", 200, &known(state));
        let answer = aws.call(Role::Distribution, &end(false)).await;
        assert!(matches!(answer, Err(CloudError::Refused(_))), "{state}");
    }
    let least = "Currently, desiredSize equals minSize (1). Terminating instance without replacement will violate it";
    cloud.answer("DescribeAutoScalingInstances", 200, &known("InService"));
    cloud.answer(TERMINATE, 400, &error("ValidationError", least));
    assert_eq!(aws.call(Role::Distribution, &end(true)).await, Err(CloudError::Refused(least.to_owned())));
    cloud.answer("DescribeAutoScalingInstances", 200, &known("InService"));
    cloud.answer(TERMINATE, 400, &error("ValidationError", "Instance Id not found - No managed instance found"));
    assert_eq!(aws.call(Role::Distribution, &end(true)).await, Ok(CloudAnswer::Done), "the listing lagged behind");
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
const NONE_WAITS: &str = "No active Lifecycle Action found with instance ID i-1";

/// One instance and its lifecycle hooks. The fleet's hooks accept every action unless a test queues an error.
struct Held {
    cloud: Cloud,
    aws: Aws,
}

impl Held {
    async fn by(ours: &[String]) -> Self {
        let cloud = Cloud::start().await;
        cloud.told().always.insert(HOOKS.to_owned(), hooks(ours));
        let aws = cloud.aws().await;
        Self { cloud, aws }
    }

    /// Lists the instance in `state`, and makes the next `calls` requests of `action` fail because no hook is waiting.
    fn in_state(&self, state: &str, action: &str, calls: usize) {
        self.cloud.told().always.insert(STATE.to_owned(), known(state));
        (0..calls).for_each(|_| self.cloud.answer(action, 400, &error("ValidationError", NONE_WAITS)));
    }

    async fn say(&self, hook: Hook, word: Word) -> (Result<HookAnswer, CloudError>, Vec<String>) {
        let answer = self.aws.answer_hook(&HookAsk { number: 1, hook, word }).await;
        (answer, self.cloud.actions())
    }

    /// Returns the instances whose hooks were completed.
    fn completed(&self) -> Vec<String> {
        let told = self.cloud.told();
        let calls = told.calls.iter().filter(|call| call["Action"] == COMPLETE);
        calls.map(|call| call["InstanceId"].clone()).collect()
    }

    async fn until_completed(&self) -> Vec<String> {
        let wait = async {
            while self.completed().is_empty() {
                tokio::time::sleep(Duration::from_millis(5)).await;
            }
        };
        tokio::time::timeout(Duration::from_secs(20), wait).await.expect("a hook is completed");
        self.completed()
    }
}

fn called(actions: &[&str]) -> Vec<String> {
    actions.iter().map(|action| (*action).to_owned()).collect()
}

#[tokio::test]
async fn a_hook_is_told_first_and_the_machines_state_is_asked_for_only_when_nobody_waited() {
    let all = [hook("mtxfleet-launch", "LAUNCHING"), hook("mtxfleet-end", "TERMINATING"), hook("dns", "TERMINATING")];
    let held = Held::by(&all).await;
    let waits = Ok(HookAnswer::Waits(Duration::from_secs(90)));
    assert_eq!(held.say(Hook::End, Word::Wait).await, (waits.clone(), called(&[HOOKS, BEAT])));
    assert_eq!(
        held.say(Hook::End, Word::Wait).await,
        (waits, called(&[BEAT])),
        "a heartbeat needs only one call"
    );
    held.in_state("Terminating", BEAT, 1);
    assert_eq!(held.say(Hook::End, Word::Wait).await, (Ok(HookAnswer::NotYet), called(&[BEAT])));
    for (state, answer) in [
        ("Terminating", HookAnswer::NotYet),
        ("Terminating:Wait", HookAnswer::NotYet),
        ("Terminating:Proceed", HookAnswer::Over),
    ] {
        held.in_state(state, COMPLETE, 1);
        assert_eq!(held.say(Hook::End, Word::Continue).await, (Ok(answer), called(&[COMPLETE, STATE])), "{state}");
    }
    assert_eq!(held.say(Hook::End, Word::Continue).await, (Ok(HookAnswer::Over), called(&[COMPLETE])));

    let abandon = HookAsk { number: 1, hook: Hook::Launch, word: Word::Abandon };
    assert_eq!(held.aws.answer_hook(&abandon).await, Ok(HookAnswer::Over));
    let call = held.cloud.told().calls.pop().expect("a call");
    assert_eq!(
        (call["LifecycleHookName"].as_str(), call["LifecycleActionResult"].as_str()),
        ("mtxfleet-launch", "ABANDON")
    );
    assert_eq!((call["AutoScalingGroupName"].as_str(), call["InstanceId"].as_str()), ("viewers", "i-1"));

    let held = Held::by(&[hook("dns", "TERMINATING")]).await;
    held.in_state("Terminating:Wait", COMPLETE, 0);
    let left_alone = held.say(Hook::End, Word::Continue).await;
    assert_eq!(left_alone, (Ok(HookAnswer::Over), called(&[HOOKS, STATE])), "another party's hook is left alone");
}

#[tokio::test]
async fn the_second_of_two_hooks_is_answered_though_the_first_was_before() {
    let held = Held::by(&[hook("mtxfleet-end", "TERMINATING"), hook("mtxfleet-logs", "TERMINATING")]).await;
    held.cloud.answer(COMPLETE, 200, "");
    held.cloud.answer(COMPLETE, 400, &error("Throttling", "Rate exceeded"));
    assert!(matches!(held.say(Hook::End, Word::Continue).await.0, Err(CloudError::Throttled(_))));
    held.in_state("Terminating:Wait", COMPLETE, 1);
    assert_eq!(held.say(Hook::End, Word::Continue).await, (Ok(HookAnswer::Over), called(&[COMPLETE, COMPLETE])));
}

#[tokio::test]
async fn a_drained_machine_that_its_group_keeps_after_a_hook_was_given_up_is_ended_again() {
    let held = Held::by(&[hook("mtxfleet-end", "TERMINATING")]).await;
    held.in_state("Terminating:Retained", BEAT, 1);
    assert_eq!(held.say(Hook::End, Word::Wait).await.0, Ok(HookAnswer::NotYet), "the node is still draining");
    held.in_state("Terminating:Retained", COMPLETE, 1);
    let answer = held.aws.answer_hook(&HookAsk { number: 1, hook: Hook::End, word: Word::Continue }).await;
    let call = held.cloud.told().calls.pop().expect("a call");
    assert_eq!((answer, call["Action"].as_str()), (Ok(HookAnswer::NotYet), TERMINATE));
    assert_eq!(call["ShouldDecrementDesiredCapacity"], "false", "the group no longer counts the instance");
}

/// Returns a client for an ingestion agent on the same instance.
fn of_ingestion(held: &Held) -> Aws {
    Aws::new(AwsSettings { role: Role::Ingestion, ..held.aws.settings().clone() }, held.cloud.metadata())
}

fn end_dead() -> CloudCall {
    CloudCall::End { instance: InstanceId::new("i-2").expect("valid"), decrement: false }
}

#[tokio::test]
async fn a_dead_machines_hook_is_answered_by_who_had_it_ended_unless_it_may_have_recordings() {
    let held = Held::by(&[hook("mtxfleet-end", "TERMINATING")]).await;
    let waiting = instance("i-2", "Terminating:Wait", true) + &instance("i-3", "Terminating:Wait", true);
    held.cloud.told().always.insert(GROUPS.to_owned(), group("viewers", &waiting));
    held.in_state("InService", COMPLETE, 0);
    for aws in [&of_ingestion(&held), &held.aws] {
        let role = aws.settings().role;
        assert_eq!(aws.call(role, &end_dead()).await, Ok(CloudAnswer::Done));
        assert!(held.completed().is_empty(), "no hook is completed before it opens, or for an ingestion instance");
        list(aws, role).await.expect("whole");
    }
    assert_eq!(held.until_completed().await, ["i-2"], "i-3 has an agent");
}

#[tokio::test]
async fn an_ingestion_node_that_leads_both_roles_answers_for_a_dead_distribution_node() {
    let held = Held::by(&[hook("mtxfleet-end", "TERMINATING")]).await;
    held.in_state("InService", COMPLETE, 0);
    let aws = of_ingestion(&held);
    assert_eq!(aws.call(Role::Distribution, &end_dead()).await, Ok(CloudAnswer::Done));
    let waiting = instance("i-2", "Terminating:Wait", true);
    for (role, listed) in [(Role::Ingestion, group("cameras", "")), (Role::Distribution, group("viewers", &waiting))] {
        held.cloud.answer(GROUPS, 200, &listed);
        list(&aws, role).await.expect("whole");
    }
    assert_eq!(held.until_completed().await, ["i-2"]);
}

#[tokio::test]
async fn what_is_listed_of_a_warm_pool_is_no_end_of_the_launch_that_follows_it() {
    let held = Held::by(&[hook("mtxfleet-launch", "LAUNCHING")]).await;
    held.in_state("Warmed:Running", COMPLETE, 2);
    assert_eq!(held.say(Hook::Launch, Word::Continue).await.0, Ok(HookAnswer::NotYet));
    assert_eq!(held.aws.answer_in_warm_pool(Hook::Launch).await, Ok(HookAnswer::Over), "an instance that is in the pool has finished launching");
}

#[tokio::test]
async fn a_successor_answers_for_dead_machines_that_were_replaced_before_it() {
    let held = Held::by(&[hook("mtxfleet-end", "TERMINATING")]).await;
    let waiting = instance("i-2", "Terminating:Wait", true) + &instance("i-3", "Terminating:Wait", true);
    held.cloud.told().always.insert(GROUPS.to_owned(), group("viewers", &waiting));
    let ids = |ids: &[&str]| ids.iter().map(|id| InstanceId::new(*id).expect("valid")).collect();
    held.aws.heard(&ids(&["i-2"]), &ids(&["i-2", "i-3"]));
    list(&held.aws, Role::Distribution).await.expect("whole");
    assert_eq!(held.until_completed().await, ["i-3"], "i-2 has an agent");
}

#[tokio::test]
async fn a_launch_hook_of_another_name_is_left_to_whoever_answers_it_and_the_machine_is_launched_after_that() {
    let held = Held::by(&[hook("dns", "LAUNCHING")]).await;
    held.in_state("Pending:Wait", COMPLETE, 0);
    assert_eq!(held.say(Hook::Launch, Word::Continue).await, (Ok(HookAnswer::Over), called(&[HOOKS, STATE])));
    for (state, is_launched) in [("Pending:Wait", false), ("Pending:Proceed", false), ("InService", true)] {
        held.in_state(state, COMPLETE, 0);
        assert_eq!(held.aws.is_launched().await, Ok(is_launched), "{state}");
    }
}

#[tokio::test]
async fn a_place_in_a_target_group_is_taken_and_given_back() {
    let cloud = Cloud::start().await;
    let aws = cloud.aws().await;
    cloud.answer("DescribeAutoScalingGroups", 200, &group("viewers", ""));
    let described =
        "<TargetGroups><member><TargetGroupArn>arn:a</TargetGroupArn><TargetGroupName>rtsp</TargetGroupName>
        <Protocol>TCP</Protocol><TargetType>instance</TargetType></member></TargetGroups>";
    cloud.answer("DescribeTargetGroups", 200, described);
    let groups = aws.target_groups().await.expect("one");
    assert_eq!((groups.len(), groups[0].name.as_str(), groups[0].lags), (1, "rtsp", true));
    for (health, place) in [
        ("<State>healthy</State>", Registration::Registered),
        ("<State>initial</State>", Registration::Registered),
        ("<State>unused</State><Reason>Target.NotInUse</Reason>", Registration::Registered),
        ("<State>draining</State>", Registration::Draining),
        ("<State>unused</State><Reason>Target.NotRegistered</Reason>", Registration::Absent),
    ] {
        let described = format!(
            "<TargetHealthDescriptions><member><Target><Id>i-1</Id></Target><TargetHealth>{health}</TargetHealth></member>
             </TargetHealthDescriptions>"
        );
        cloud.answer("DescribeTargetHealth", 200, &described);
        assert_eq!(aws.place(&groups[0]).await, Ok(place), "{health}");
    }
    cloud.answer("DescribeTargetHealth", 400, &error("InvalidTarget", "not registered"));
    assert_eq!(aws.place(&groups[0]).await, Ok(Registration::Absent));
    assert_eq!((aws.register(&groups[0]).await, aws.deregister(&groups[0]).await), (Ok(()), Ok(())));
    let call = cloud.told().calls.pop().expect("a call");
    assert_eq!((call["Action"].as_str(), call["Targets.member.1.Id"].as_str()), ("DeregisterTargets", "i-1"));
}

#[tokio::test]
async fn a_secret_is_read_as_the_machines_role_and_an_error_names_the_right() {
    let cloud = Cloud::start().await;
    let aws = cloud.aws().await;
    cloud.told().always.insert("fleet/key".to_owned(), "0f0f".to_owned());
    assert_eq!(aws.secret("fleet/key").await.as_deref(), Ok("0f0f"));
    let none = aws.secret("fleet/none").await.expect_err("there is none").to_string();
    assert!(none.contains("secretsmanager:GetSecretValue: 400") && none.contains("ResourceNotFound"), "{none}");
}

#[tokio::test]
async fn what_is_logged_goes_to_a_stream_that_may_be_there() {
    let cloud = Cloud::start().await;
    let aws = cloud.aws().await;
    cloud.answer("CreateLogStream", 400, r#"{"__type": "ResourceAlreadyExistsException"}"#);
    assert_eq!(aws.open_log("berlin", "i-1").await, Ok(()));
    let lines = [(UnixMillis(5), "mtxfleet: up".to_owned())];
    assert_eq!(aws.write_log("berlin", "i-1", &lines).await, Ok(()));
    let sent: serde_json::Value = serde_json::from_str(&cloud.told().calls[1]["body"]).expect("JSON");
    assert_eq!(sent["logEvents"], serde_json::json!([{ "timestamp": 5, "message": "mtxfleet: up" }]));
    cloud.answer("PutLogEvents", 400, r#"{"__type": "ResourceNotFoundException"}"#);
    let none = aws.write_log("berlin", "i-1", &lines).await.expect_err("there is no such group").to_string();
    assert!(none.contains("logs:PutLogEvents: 400") && none.contains("ResourceNotFound"), "{none}");
}

#[tokio::test]
async fn credentials_that_a_service_of_json_calls_old_are_renewed_too() {
    let cloud = Cloud::start().await;
    let aws = cloud.aws().await;
    cloud.answer("PutLogEvents", 400, r#"{"__type": "ExpiredTokenException"}"#);
    assert!(aws.write_log("berlin", "i-1", &[]).await.is_err());
    cloud.told().give_credentials("AKSECOND", "2030-01-01T00:00:00Z");
    assert_eq!(aws.write_log("berlin", "i-1", &[]).await, Ok(()));
    let keys: Vec<String> = cloud.told().calls.iter().map(|call| call["key"].clone()).collect();
    assert_eq!(keys, ["AKFIRST", "AKSECOND"]);
}

#[tokio::test]
async fn a_refusal_of_ec2_is_told_by_its_code_and_old_credentials_are_renewed() {
    let cloud = Cloud::start().await;
    let aws = cloud.aws().await;
    cloud.answer("DescribeTags", 400, &error("RequestExpired", "Request has expired."));
    let refused = aws.is_tagged_protected().await.expect_err("refused").to_string();
    assert!(refused.contains("ec2:DescribeTags: 400 Bad Request RequestExpired"), "{refused}");
    cloud.told().give_credentials("AKSECOND", "2030-01-01T00:00:00Z");
    assert_eq!(aws.is_tagged_protected().await, Ok(false));
    assert_eq!(cloud.told().calls[1]["key"], "AKSECOND");
}

#[tokio::test]
async fn lines_that_are_logged_each_second_need_no_new_connection_each() {
    let cloud = Cloud::start().await;
    let aws = cloud.aws().await;
    for _ in 0..10 {
        assert_eq!(aws.write_log("berlin", "i-1", &[]).await, Ok(()));
    }
    let mut connections: Vec<String> = cloud.told().calls.iter().map(|call| call["from"].clone()).collect();
    connections.dedup();
    assert!(connections.len() < 5, "{connections:?}");
}
