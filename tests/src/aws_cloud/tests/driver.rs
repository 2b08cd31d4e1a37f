//! Tests the agent's AWS driver against the model in rare instance states. The tests advance the clock themselves.

use std::time::Duration;

use mtxfleet_aws::{Aws, AwsSettings, Endpoints, Machine, Metadata, MetadataError, Outlook, Registration};
use mtxfleet_leader::cloud::{CloudAnswer, CloudCall, CloudError, InstanceState};
use mtxfleet_leader::lifecycle::{Hook as Of, HookAnswer, HookAsk, Word};
use mtxfleet_wire::{InstanceId, Role, UnixMillis};

use crate::aws_cloud::group::{Process, WarmPool};
use crate::aws_cloud::hooks::{Hook, Transition};
use crate::aws_cloud::instance::{Rest, Stage};
use crate::aws_cloud::targets::{BalancerKind, TargetGroup};
use crate::aws_cloud::{Cloud, Group, MetadataFault, Server};

const GROUP: &str = "viewers";
const EPOCH: UnixMillis = UnixMillis(1_790_000_000_000);

/// Long enough for all of AWS's automatic transitions to finish.
const A_WHILE: Duration = Duration::from_secs(400);

/// Returns a group with scale-in protection and the fleet's termination hook.
fn group(desired: u32) -> Group {
    Group {
        hooks: vec![Hook::new("mtxfleet-end", Transition::Terminating)],
        suspended: vec![Process::AzRebalance],
        protects_newcomers: true,
        ..Group::new(GROUP, 0, 4, desired)
    }
}

/// The model, and the driver as it runs on the group's first instance.
struct Side {
    server: Server,
    aws: Aws,
    id: InstanceId,
}

impl Side {
    async fn of(group: Group) -> Self {
        let mut cloud = Cloud::new(1, EPOCH);
        cloud.create_group(group);
        Self::on(cloud).await
    }

    async fn on(mut cloud: Cloud) -> Self {
        // This installs the TLS provider that every HTTP client needs.
        _ = crate::lab::agent::client();
        cloud.pass(A_WHILE);
        let id = cloud.groups[GROUP].instances[0].id.clone();
        let server = Server::start(cloud).await.expect("a port");
        let (own, services) = (server.metadata(&id).await.expect("a port").parse().ok(), server.url.parse().ok());
        let endpoints = Endpoints { metadata: own, autoscaling: services.clone(), elb: services, others: None };
        let endpoints = endpoints.resolve().expect("all on this machine");
        let metadata = Metadata::new(&endpoints).expect("a client");
        let settings = AwsSettings {
            machine: Machine::ask(&metadata).await.expect("the instance's identity"),
            endpoints,
            cluster: "lab".parse().expect("valid"),
            role: Role::Distribution,
            target_groups: Vec::new(),
            wall: || EPOCH,
        };
        Self { server, aws: Aws::new(settings, metadata), id: InstanceId::new(id).expect("valid") }
    }

    fn pass(&self, by: Duration) {
        self.server.cloud().pass(by);
    }

    fn state(&self, instance: &InstanceId) -> Option<String> {
        self.server.cloud().groups[GROUP].instance(instance.as_str()).map(|instance| instance.lifecycle_state())
    }

    async fn outlook(&self) -> Outlook {
        Outlook::ask(self.aws.metadata()).await.expect("the lifecycle state")
    }

    async fn listed(&self) -> Vec<(InstanceId, InstanceState)> {
        let answer = self.aws.call(Role::Distribution, &CloudCall::Describe).await.expect("listed");
        let CloudAnswer::Group(group) = answer else { panic!("no list: {answer:?}") };
        group.instances.into_iter().map(|instance| (instance.id, instance.state)).collect()
    }

    async fn end(&self, instance: &InstanceId) -> Result<CloudAnswer, CloudError> {
        let call = CloudCall::End { instance: instance.clone(), decrement: false };
        self.aws.call(Role::Distribution, &call).await
    }
}

#[tokio::test]
async fn a_machine_is_let_go_into_its_warm_pool_and_held_once_more_when_it_leaves_that() {
    let pool = WarmPool { size: 1, rest: Rest::Running };
    let hooks = vec![Hook::new("mtxfleet-launch", Transition::Launching)];
    let side = Side::of(Group { warm_pool: Some(pool), hooks, ..group(0) }).await;
    assert!(side.outlook().await.is_warm);
    assert_eq!(side.aws.is_in_warm_pool().await, Ok(true));
    assert_eq!(side.aws.answer_in_warm_pool(Of::Launch).await, Ok(HookAnswer::Over));
    side.pass(A_WHILE);
    assert_eq!(side.state(&side.id).as_deref(), Some("Warmed:Running"));

    side.aws.call(Role::Distribution, &CloudCall::SetDesired { desired: 1 }).await.expect("in range");
    side.pass(A_WHILE);
    assert!(!side.outlook().await.is_warm);
    let ask = HookAsk { number: 1, hook: Of::Launch, word: Word::Continue };
    assert_eq!(side.aws.answer_hook(&ask).await, Ok(HookAnswer::Over));
    side.pass(A_WHILE);
    assert_eq!(side.state(&side.id).as_deref(), Some("InService"));
}

#[tokio::test]
async fn a_recommendation_names_no_time_maintenance_does_and_the_group_then_ends_the_machine() {
    let side = Side::of(Group { spot: true, ..group(1) }).await;
    assert_eq!(side.outlook().await.farewell(None), None);
    side.server.cloud().recommend_rebalance(side.id.as_str());
    let farewell = side.outlook().await.farewell(None).expect("a termination notice");
    assert_eq!((farewell.by, farewell.by_group), (None, false));

    let within = Duration::from_secs(600);
    side.server.cloud().plan_maintenance(side.id.as_str(), within);
    let begins = Some(UnixMillis(EPOCH.0 + (A_WHILE + within).as_millis() as u64));
    let farewell = side.outlook().await.farewell(None).expect("a termination notice");
    assert_eq!((farewell.by, farewell.by_group), (begins, false));
    side.pass(Duration::from_secs(1));
    assert!(side.outlook().await.farewell(None).is_some_and(|farewell| farewell.by_group));
}

#[tokio::test]
async fn a_machine_in_standby_is_not_ended_and_is_in_service_again_after_it() {
    let side = Side::of(group(1)).await;
    assert!(!side.outlook().await.is_in_standby);
    let ids = [side.id.to_string()];
    let aside = side
        .server
        .cloud()
        .in_group(GROUP, |group, around| group.set_aside(&ids, Stage::EnteringStandby, false, around));
    aside.expect("it exists").expect("it was in service");
    side.pass(A_WHILE);
    assert!(side.outlook().await.is_in_standby);
    assert!(side.listed().await.contains(&(side.id.clone(), InstanceState::Ending)), "the group does not count it");
    assert!(matches!(side.end(&side.id).await, Err(CloudError::Refused(why)) if why.contains("standby")));
    let back = side.server.cloud().in_group(GROUP, |group, around| group.exit_standby(&ids, around));
    back.expect("it exists").expect("it was in standby");
    side.pass(A_WHILE);
    assert!(!side.outlook().await.is_in_standby);
    assert!(side.listed().await.contains(&(side.id.clone(), InstanceState::InService)));
}

#[tokio::test]
async fn an_application_load_balancer_sends_nobody_after_it_was_told_and_a_network_one_does() {
    let mut cloud = Cloud::new(1, EPOCH);
    let kinds = [("hls", BalancerKind::Application), ("rtsp", BalancerKind::Network)];
    let target_groups = kinds.map(|(name, kind)| cloud.create_target_group(TargetGroup::new(name, kind, 8554))).into();
    cloud.create_group(Group { target_groups, ..group(1) });
    let side = Side::on(cloud).await;
    let groups = side.aws.target_groups().await.expect("both");
    let lags: Vec<(&str, bool)> = groups.iter().map(|group| (group.name.as_str(), group.lags)).collect();
    assert_eq!(lags, [("hls", false), ("rtsp", true)]);
    for group in &groups {
        assert_eq!(side.aws.place(group).await, Ok(Registration::Registered));
        side.aws.deregister(group).await.expect("deregistered");
        assert_eq!(side.aws.place(group).await, Ok(Registration::Draining));
        side.pass(A_WHILE);
        assert_eq!(side.aws.place(group).await, Ok(Registration::Absent));
        side.aws.register(group).await.expect("registered");
        assert_eq!(side.aws.place(group).await, Ok(Registration::Registered));
    }
}

#[tokio::test]
async fn a_right_that_is_missing_is_named() {
    let side = Side::of(group(1)).await;
    side.server.cloud().faults.denied.insert("SetDesiredCapacity".to_owned());
    let answer = side.aws.call(Role::Distribution, &CloudCall::SetDesired { desired: 2 }).await;
    let named = |why: &str| why.contains("no right to autoscaling:SetDesiredCapacity");
    assert!(matches!(&answer, Err(CloudError::Refused(why)) if named(why)), "{answer:?}");
}

#[tokio::test]
async fn a_dead_machine_is_gone_soon_after_its_orchestrator_had_it_ended() {
    let side = Side::of(group(2)).await;
    let mut all = side.listed().await.into_iter().map(|(id, _)| id);
    let dead = all.find(|id| *id != side.id).expect("two are there");
    assert_eq!(side.end(&dead).await, Ok(CloudAnswer::Done));
    side.pass(Duration::from_secs(15));
    assert_eq!(side.state(&dead).as_deref(), Some("Terminating:Wait"), "the dead instance cannot complete its own hook");
    let gone = async {
        let mut seconds = 0;
        while side.state(&dead).is_some() {
            side.listed().await;
            side.pass(Duration::from_secs(1));
            seconds += 1;
        }
        seconds
    };
    let seconds = tokio::time::timeout(Duration::from_secs(20), gone).await.expect("the instance is removed in time");
    assert!(seconds < 3_000, "the hook timed out instead of being completed");
}

#[tokio::test]
async fn a_metadata_service_that_takes_no_token_is_an_error_until_it_does() {
    let side = Side::of(group(1)).await;
    let path = "meta-data/instance-id";
    side.server.cloud().faults.metadata = Some(MetadataFault::Unauthorized);
    let refused = MetadataError::Odd { status: 401, path: path.to_owned() };
    assert_eq!(side.aws.metadata().need(path).await, Err(refused));
    side.server.cloud().faults.metadata = None;
    assert_eq!(side.aws.metadata().need(path).await.as_deref(), Ok(side.id.as_str()));
}
