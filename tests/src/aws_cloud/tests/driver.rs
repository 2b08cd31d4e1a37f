//! Tests the agent's AWS driver against the model in rare instance states. The tests advance the
//! clock themselves.

use std::time::Duration;

use mtxfleet_aws::{
    Aws, AwsSettings, Endpoints, InstanceLifecycle, Machine, Metadata, MetadataError, Registration,
};
use mtxfleet_leader::cloud::{CloudCall, CloudError, CloudResponse, InstanceState};
use mtxfleet_leader::lifecycle::{Hook as Of, HookAction, HookRequest, HookResponse};
use mtxfleet_wire::{InstanceId, Role, UnixMillis};

use crate::aws_cloud::group::{Process, WarmPool};
use crate::aws_cloud::hooks::{Hook, Transition};
use crate::aws_cloud::instance::{PoolState, Stage};
use crate::aws_cloud::targets::{BalancerKind, TargetGroup};
use crate::aws_cloud::{Cloud, Group, MetadataFault, Server};

const GROUP: &str = "viewers";
const EPOCH: UnixMillis = UnixMillis(1_790_000_000_000);

/// Long enough for all of AWS's automatic transitions to finish.
const SETTLE_TIME: Duration = Duration::from_secs(400);

/// Returns a group with scale-in protection and the fleet's termination hook.
fn group(desired: u32) -> Group {
    Group {
        hooks: vec![Hook::new("mtxfleet-end", Transition::Terminating)],
        suspended: vec![Process::AzRebalance],
        protects_new_instances: true,
        ..Group::new(GROUP, 0, 4, desired)
    }
}

/// The simulated AWS account, and the agent's AWS driver as it would run on the Auto Scaling
/// group's first instance.
struct Fixture {
    server: Server,
    aws: Aws,
    id: InstanceId,
}

impl Fixture {
    async fn with_group(group: Group) -> Self {
        let mut cloud = Cloud::new(1, EPOCH);
        cloud.create_group(group);
        Self::on(cloud).await
    }

    async fn on(mut cloud: Cloud) -> Self {
        // This installs the TLS provider that every HTTP client needs.
        _ = crate::cluster::agent::client();
        cloud.advance(SETTLE_TIME);
        let id = cloud.groups[GROUP].instances[0].id.clone();
        let server = Server::start(cloud).await.expect("a port");
        let own = server.metadata(&id).await.expect("a port").parse().ok();
        let services = server.url.parse().ok();
        let endpoints = Endpoints {
            metadata: own,
            autoscaling: services.clone(),
            elb: services,
            others: None,
        };
        let endpoints = endpoints.resolve().expect("all on this machine");
        let metadata = Metadata::new(&endpoints).expect("a client");
        let settings = AwsSettings {
            machine: Machine::fetch(&metadata)
                .await
                .expect("the instance's identity"),
            endpoints,
            cluster: "lab".parse().expect("valid"),
            role: Role::Distribution,
            target_groups: Vec::new(),
            wall: || EPOCH,
        };

        Self {
            server,
            aws: Aws::new(settings, metadata),
            id: InstanceId::new(id).expect("valid"),
        }
    }

    fn pass(&self, by: Duration) {
        self.server.cloud().advance(by);
    }

    fn state(&self, instance: &InstanceId) -> Option<String> {
        self.server.cloud().groups[GROUP]
            .instance(instance.as_str())
            .map(|instance| instance.lifecycle_state())
    }

    async fn lifecycle(&self) -> InstanceLifecycle {
        InstanceLifecycle::fetch(self.aws.metadata())
            .await
            .expect("the lifecycle state")
    }

    async fn listed(&self) -> Vec<(InstanceId, InstanceState)> {
        let answer = self
            .aws
            .call(Role::Distribution, &CloudCall::Describe)
            .await
            .expect("listed");
        let CloudResponse::Group(group) = answer else {
            panic!("no list: {answer:?}")
        };

        group
            .instances
            .into_iter()
            .map(|instance| (instance.id, instance.state))
            .collect()
    }

    async fn end(&self, instance: &InstanceId) -> Result<CloudResponse, CloudError> {
        let call = CloudCall::End {
            instance: instance.clone(),
            decrement: false,
        };
        self.aws.call(Role::Distribution, &call).await
    }
}

#[tokio::test]
async fn launch_hook_is_completed_on_entering_and_leaving_the_warm_pool() {
    let pool = WarmPool {
        size: 1,
        rest: PoolState::Running,
    };
    let hooks = vec![Hook::new("mtxfleet-launch", Transition::Launching)];
    let fixture = Fixture::with_group(Group {
        warm_pool: Some(pool),
        hooks,
        ..group(0)
    })
    .await;
    assert!(fixture.lifecycle().await.is_warm);
    assert_eq!(fixture.aws.is_in_warm_pool().await, Ok(true));
    assert_eq!(
        fixture.aws.answer_in_warm_pool(Of::Launch).await,
        Ok(HookResponse::Over)
    );

    fixture.pass(SETTLE_TIME);
    assert_eq!(
        fixture.state(&fixture.id).as_deref(),
        Some("Warmed:Running")
    );

    fixture
        .aws
        .call(Role::Distribution, &CloudCall::SetDesired { desired: 1 })
        .await
        .expect("in range");
    fixture.pass(SETTLE_TIME);
    assert!(!fixture.lifecycle().await.is_warm);

    let ask = HookRequest {
        number: 1,
        hook: Of::Launch,
        action: HookAction::Continue,
    };
    assert_eq!(fixture.aws.answer_hook(&ask).await, Ok(HookResponse::Over));
    fixture.pass(SETTLE_TIME);
    assert_eq!(fixture.state(&fixture.id).as_deref(), Some("InService"));
}

#[tokio::test]
async fn maintenance_notice_has_a_deadline_and_rebalance_notice_does_not() {
    let fixture = Fixture::with_group(Group {
        spot: true,
        ..group(1)
    })
    .await;
    assert_eq!(fixture.lifecycle().await.termination_notice(None), None);

    fixture
        .server
        .cloud()
        .recommend_rebalance(fixture.id.as_str());

    let notice = fixture
        .lifecycle()
        .await
        .termination_notice(None)
        .expect("a termination notice");
    assert_eq!((notice.by, notice.by_group), (None, false));

    let within = Duration::from_secs(600);
    fixture
        .server
        .cloud()
        .plan_maintenance(fixture.id.as_str(), within);

    let begins = Some(UnixMillis(
        EPOCH.0 + (SETTLE_TIME + within).as_millis() as u64,
    ));
    let notice = fixture
        .lifecycle()
        .await
        .termination_notice(None)
        .expect("a termination notice");
    assert_eq!((notice.by, notice.by_group), (begins, false));

    fixture.pass(Duration::from_secs(1));
    assert!(
        fixture
            .lifecycle()
            .await
            .termination_notice(None)
            .is_some_and(|notice| notice.by_group)
    );
}

#[tokio::test]
async fn standby_instance_is_not_terminated_and_returns_to_service() {
    let fixture = Fixture::with_group(group(1)).await;
    assert!(!fixture.lifecycle().await.is_in_standby);
    let ids = [fixture.id.to_string()];
    let aside = fixture.server.cloud().in_group(GROUP, |group, context| {
        group.set_aside(&ids, Stage::EnteringStandby, false, context)
    });
    aside.expect("it exists").expect("it was in service");
    fixture.pass(SETTLE_TIME);
    assert!(fixture.lifecycle().await.is_in_standby);
    assert!(
        fixture
            .listed()
            .await
            .contains(&(fixture.id.clone(), InstanceState::Terminating)),
        "the group does not count it"
    );

    assert!(
        matches!(fixture.end(&fixture.id).await, Err(CloudError::Refused(why)) if why.contains("standby"))
    );

    let back = fixture
        .server
        .cloud()
        .in_group(GROUP, |group, context| group.exit_standby(&ids, context));
    back.expect("it exists").expect("it was in standby");
    fixture.pass(SETTLE_TIME);
    assert!(!fixture.lifecycle().await.is_in_standby);
    assert!(
        fixture
            .listed()
            .await
            .contains(&(fixture.id.clone(), InstanceState::InService))
    );
}

#[tokio::test]
async fn only_network_load_balancers_lag_after_deregistration() {
    let mut cloud = Cloud::new(1, EPOCH);
    let kinds = [
        ("hls", BalancerKind::Application),
        ("rtsp", BalancerKind::Network),
    ];
    let target_groups = kinds
        .map(|(name, kind)| cloud.create_target_group(TargetGroup::new(name, kind, 8554)))
        .into();
    cloud.create_group(Group {
        target_groups,
        ..group(1)
    });

    let fixture = Fixture::on(cloud).await;
    let groups = fixture.aws.target_groups().await.expect("both");
    let lags: Vec<(&str, bool)> = groups
        .iter()
        .map(|group| (group.name.as_str(), group.lags))
        .collect();
    assert_eq!(lags, [("hls", false), ("rtsp", true)]);

    for group in &groups {
        assert_eq!(
            fixture.aws.registration(group).await,
            Ok(Registration::Registered)
        );

        fixture.aws.deregister(group).await.expect("deregistered");
        assert_eq!(
            fixture.aws.registration(group).await,
            Ok(Registration::Draining)
        );

        fixture.pass(SETTLE_TIME);
        assert_eq!(
            fixture.aws.registration(group).await,
            Ok(Registration::Absent)
        );

        fixture.aws.register(group).await.expect("registered");
        assert_eq!(
            fixture.aws.registration(group).await,
            Ok(Registration::Registered)
        );
    }
}

#[tokio::test]
async fn missing_permission_is_named_in_the_error() {
    let fixture = Fixture::with_group(group(1)).await;
    fixture
        .server
        .cloud()
        .faults
        .denied
        .insert("SetDesiredCapacity".to_owned());

    let answer = fixture
        .aws
        .call(Role::Distribution, &CloudCall::SetDesired { desired: 2 })
        .await;
    let named = |why: &str| why.contains("lacks the permission autoscaling:SetDesiredCapacity");
    assert!(
        matches!(&answer, Err(CloudError::Refused(why)) if named(why)),
        "{answer:?}"
    );
}

#[tokio::test]
async fn dead_instance_is_removed_without_waiting_for_its_hook() {
    let fixture = Fixture::with_group(group(2)).await;
    let mut all = fixture.listed().await.into_iter().map(|(id, _)| id);
    let dead = all.find(|id| *id != fixture.id).expect("two are there");
    assert_eq!(fixture.end(&dead).await, Ok(CloudResponse::Done));

    fixture.pass(Duration::from_secs(15));
    assert_eq!(
        fixture.state(&dead).as_deref(),
        Some("Terminating:Wait"),
        "the dead instance cannot complete its own hook"
    );

    let gone = async {
        let mut seconds = 0;
        while fixture.state(&dead).is_some() {
            fixture.listed().await;
            fixture.pass(Duration::from_secs(1));
            seconds += 1;
        }
        seconds
    };
    let seconds = tokio::time::timeout(Duration::from_secs(20), gone)
        .await
        .expect("the instance is removed in time");

    assert!(
        seconds < 3_000,
        "the hook timed out instead of being completed"
    );
}

#[tokio::test]
async fn rejected_metadata_token_is_an_error_until_the_service_recovers() {
    let fixture = Fixture::with_group(group(1)).await;
    let path = "meta-data/instance-id";
    fixture.server.cloud().faults.metadata = Some(MetadataFault::Unauthorized);
    let refused = MetadataError::UnexpectedStatus {
        status: 401,
        path: path.to_owned(),
    };
    assert_eq!(fixture.aws.metadata().require(path).await, Err(refused));

    fixture.server.cloud().faults.metadata = None;
    assert_eq!(
        fixture.aws.metadata().require(path).await.as_deref(),
        Ok(fixture.id.as_str())
    );
}
