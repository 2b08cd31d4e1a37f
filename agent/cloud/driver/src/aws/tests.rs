//! Tests the driver's background tasks against the mock AWS server of the `mtxfleet-aws` tests.

#[path = "../../../aws/tests/aws/cloud.rs"]
mod mock;

use mock::Cloud;
use mtxfleet_leader::lifecycle::TerminationNotice;
use mtxfleet_node::effect::BackendState;
use mtxfleet_node::publishing::balancers::MIN_POLLS;

use super::*;

const INSTANCES: &str = "DescribeAutoScalingInstances";
const TARGET_HEALTH: &str = "DescribeTargetHealth";

fn instance(state: &str) -> String {
    format!(
        "<AutoScalingInstances><member><InstanceId>i-1</InstanceId><AutoScalingGroupName>viewers</AutoScalingGroupName>
         <LifecycleState>{state}</LifecycleState></member></AutoScalingInstances>"
    )
}

fn target(state: &str) -> String {
    format!(
        "<TargetHealthDescriptions><member><TargetHealth><State>{state}</State></TargetHealth></member></TargetHealthDescriptions>"
    )
}

fn hooks(name: &str) -> String {
    let hook = |transition| {
        format!(
            "<member><LifecycleHookName>{name}</LifecycleHookName><HeartbeatTimeout>30</HeartbeatTimeout>
             <LifecycleTransition>autoscaling:EC2_INSTANCE_{transition}</LifecycleTransition></member>"
        )
    };
    format!(
        "<LifecycleHooks>{}{}</LifecycleHooks>",
        hook("LAUNCHING"),
        hook("TERMINATING")
    )
}

impl Cloud {
    fn always(&self, action: &str, answer: String) {
        self.state().always.insert(action.to_owned(), answer);
    }

    fn target_state(&self, state: &str) {
        self.state().metadata.insert(
            "meta-data/autoscaling/target-lifecycle-state".to_owned(),
            state.to_owned(),
        );
    }

    fn config(&self) -> AwsCloud {
        let url = || Some(self.url.clone());
        let metadata_url = url();
        let autoscaling_url = url();
        let elb_url = url();
        let machine = Machine {
            instance: mtxfleet_wire::InstanceId::new("i-1").expect("valid"),
            region: "eu-central-1".into(),
            zone: String::new(),
            address: "10.0.0.7".into(),
            public: None,
            group: Some("viewers".into()),
            image: None,
        };

        AwsCloud {
            metadata_url,
            autoscaling_url,
            elb_url,
            target_groups: Vec::new(),
            machine,
        }
    }

    /// Waits until the mock has received this action.
    async fn wait_for_action(&self, action: &str) {
        let asked = async {
            while !self
                .state()
                .calls
                .iter()
                .any(|call| call["Action"] == action)
            {
                tokio::time::sleep(Duration::from_millis(5)).await;
            }
        };
        tokio::time::timeout(Duration::from_secs(20), asked)
            .await
            .unwrap_or_else(|_| panic!("{action} was never called"));
    }
}

async fn next(events: &mut mpsc::Receiver<Event>) -> Event {
    let event = tokio::time::timeout(Duration::from_secs(20), events.recv()).await;
    event.expect("in time").expect("the driver is running")
}

fn prod() -> ClusterName {
    "prod".parse().expect("valid")
}

#[tokio::test]
async fn warm_pool_instance_completes_its_hook_and_waits_to_join() {
    let cloud = Cloud::start().await;
    let has_address = |address: &str| {
        cloud
            .state()
            .metadata
            .insert("meta-data/public-ipv4".to_owned(), address.to_owned());
    };
    has_address("198.51.100.7");
    cloud.target_state("Warmed:Hibernated");
    cloud.always("DescribeLifecycleHooks", hooks("mtxfleet-launch"));
    cloud.always(INSTANCES, instance("Warmed:Pending:Wait"));

    let config = cloud.config();
    let cluster = prod();
    let mut machine = std::pin::pin!(machine(&config, &cluster, Role::Distribution));
    tokio::select! {
        _ = &mut machine => panic!("it is in the pool"),
        () = cloud.wait_for_action("CompleteLifecycleAction") => {}
    }

    has_address("198.51.100.8");
    cloud.target_state("InService");
    let machine = tokio::time::timeout(Duration::from_secs(20), machine)
        .await
        .expect("it left the pool")
        .expect("known");
    assert_eq!(
        (machine.instance.as_str(), machine.zone.as_str()),
        ("i-1", "eu-central-1a")
    );
    assert_eq!(
        machine.public.as_deref(),
        Some("198.51.100.8"),
        "the address changed during hibernation"
    );
    assert_eq!(
        cloud
            .actions()
            .iter()
            .filter(|action| *action == "CompleteLifecycleAction")
            .count(),
        1
    );
}

#[tokio::test]
async fn instance_waits_while_its_warm_pool_state_is_unknown() {
    let cloud = Cloud::start().await;
    cloud.always("DescribeLifecycleHooks", hooks("mtxfleet-launch"));
    // The instance metadata has no target lifecycle state yet, so the driver asks the Auto Scaling
    // API.
    cloud.answer(
        INSTANCES,
        400,
        "<Code>Throttling</Code><Message>Rate exceeded</Message>",
    );
    cloud.answer(INSTANCES, 200, "");
    cloud.always(INSTANCES, instance("Warmed:Pending:Wait"));

    let config = cloud.config();
    let cluster = prod();
    let mut machine = std::pin::pin!(machine(&config, &cluster, Role::Distribution));
    tokio::select! {
        _ = &mut machine => panic!("it is in the pool"),
        () = cloud.wait_for_action("CompleteLifecycleAction") => {}
    }
}

#[tokio::test]
async fn group_and_protection_come_from_the_api_without_metadata_tags() {
    let cloud = Cloud::start().await;
    cloud
        .state()
        .metadata
        .remove("meta-data/tags/instance/aws:autoscaling:groupName");
    cloud.always(INSTANCES, instance("Warmed:Pending:Wait"));
    cloud.always("DescribeLifecycleHooks", hooks("mtxfleet-launch"));

    let config = AwsCloud {
        machine: Machine {
            group: None,
            ..cloud.config().machine
        },
        ..cloud.config()
    };
    let cluster = prod();
    let mut machine = std::pin::pin!(machine(&config, &cluster, Role::Distribution));
    tokio::select! {
        _ = &mut machine => panic!("it is in the pool"),
        () = cloud.wait_for_action("CompleteLifecycleAction") => {}
    }

    cloud.always(
        "DescribeTags",
        "<item><resourceId>i-1</resourceId></item>".to_owned(),
    );

    let (events_in, mut events) = mpsc::channel(8);
    tokio::spawn(lifecycle::follow_tags(cloud.aws().await, events_in));
    assert!(matches!(
        next(&mut events).await,
        Event::ProtectRequested { protected: true }
    ));
}

#[tokio::test]
async fn command_fails_when_metadata_is_unavailable() {
    let cloud = Cloud::start().await;
    let metadata = cloud.metadata();
    let ask = async || {
        let asked = lifecycle::retry_for(Duration::from_millis(100), async || {
            mtxfleet_aws::Machine::fetch(&metadata).await
        });
        tokio::time::timeout(Duration::from_secs(20), asked)
            .await
            .expect("it ends")
    };
    cloud.state().metadata.remove("meta-data/placement/region");
    assert!(
        ask()
            .await
            .expect_err("no region")
            .to_string()
            .contains("placement/region")
    );

    cloud.state().metadata.insert(
        "meta-data/placement/region".to_owned(),
        "eu-central-1".to_owned(),
    );
    assert_eq!(
        ask().await.map(|machine| machine.region).as_deref(),
        Ok("eu-central-1")
    );
}

#[tokio::test]
async fn lifecycle_changes_become_events_with_a_short_deadline_without_a_hook() {
    let cloud = Cloud::start().await;
    cloud.always("DescribeLifecycleHooks", hooks("somebody-elses"));
    let (events_in, mut events) = mpsc::channel(8);
    let _driver =
        AwsDriver::start(&cloud.config(), &prod(), Role::Distribution, events_in).expect("started");
    assert!(matches!(
        next(&mut events).await,
        Event::TerminationNotice(None)
    ));

    cloud.state().metadata.insert(
        "meta-data/tags/instance/mtxfleet:protected".to_owned(),
        "true".to_owned(),
    );
    cloud.target_state("Standby");
    assert!(matches!(next(&mut events).await, Event::Standby(true)));
    assert!(matches!(
        next(&mut events).await,
        Event::ProtectRequested { protected: true }
    ));

    cloud.target_state("Terminated");
    let Event::TerminationNotice(Some(TerminationNotice {
        by: None,
        by_group: true,
        ..
    })) = next(&mut events).await
    else {
        panic!("the group ends it")
    };
    let Event::TerminationNotice(Some(TerminationNotice { by: Some(by), .. })) =
        next(&mut events).await
    else {
        panic!("in 30 s")
    };

    assert!(by.since(Clock::wall()) <= Duration::from_secs(30));
}

#[tokio::test]
async fn restarted_agent_checks_load_balancers_before_allowing_termination() {
    let cloud = Cloud::start().await;
    let group = "<AutoScalingGroups><member><AutoScalingGroupName>viewers</AutoScalingGroupName></member></AutoScalingGroups>";
    cloud.always("DescribeAutoScalingGroups", group.to_owned());
    cloud.always("DescribeLifecycleHooks", hooks("mtxfleet"));

    let (events_in, _events) = mpsc::channel(8);
    let driver =
        AwsDriver::start(&cloud.config(), &prod(), Role::Distribution, events_in).expect("started");
    driver.target_groups.set_state(BackendState::Drain);

    let answer = async || {
        driver
            .answer_hook(HookRequest {
                number: 1,
                hook: Hook::Terminate,
                action: HookAction::Continue,
            })
            .await
    };
    assert_eq!(
        answer().await,
        Ok(HookResponse::Waits(Duration::from_secs(3))),
        "the load balancers have not been checked yet"
    );

    let over = async {
        while answer().await != Ok(HookResponse::Over) {
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    };
    tokio::time::timeout(Duration::from_secs(20), over)
        .await
        .expect("it is in no target group");
    assert_eq!(
        cloud
            .actions()
            .iter()
            .filter(|action| *action == "CompleteLifecycleAction")
            .count(),
        1
    );
}

const GROUP: &str = "<AutoScalingGroups><member><AutoScalingGroupName>viewers</AutoScalingGroupName><TargetGroupARNs>
    <member>arn:a</member></TargetGroupARNs></member></AutoScalingGroups>";

/// Starts the driver for an instance in this lifecycle state, whose group has one target group, and
/// completes the launch hook.
async fn launched(cloud: &Cloud, state: &str) -> (AwsDriver, mpsc::Receiver<Event>) {
    let targets = "<TargetGroups><member><TargetGroupArn>arn:a</TargetGroupArn><TargetGroupName>rtsp</TargetGroupName>
        <Protocol>TCP</Protocol></member></TargetGroups>";
    cloud.always("DescribeAutoScalingGroups", GROUP.to_owned());
    cloud.always("DescribeTargetGroups", targets.to_owned());
    cloud.always("DescribeLifecycleHooks", hooks("mtxfleet"));
    cloud.always(INSTANCES, instance(state));

    let (events_in, events) = mpsc::channel(8);
    let driver =
        AwsDriver::start(&cloud.config(), &prod(), Role::Distribution, events_in).expect("started");
    driver
        .target_groups
        .set_state(BackendState::Ready { weight: 100 });

    let answer = driver
        .answer_hook(HookRequest {
            number: 1,
            hook: Hook::Launch,
            action: HookAction::Continue,
        })
        .await;
    assert_eq!(answer, Ok(HookResponse::Over));
    (driver, events)
}

#[tokio::test]
async fn instance_held_by_another_hook_is_not_registered_yet() {
    let cloud = Cloud::start().await;
    let _running = launched(&cloud, "Pending:Wait").await;
    cloud.wait_for_action(INSTANCES).await;
    assert!(
        !cloud
            .actions()
            .iter()
            .any(|action| action.contains("Target"))
    );
}

#[tokio::test]
async fn a_drain_does_not_wait_for_a_target_group_that_was_detached() {
    let cloud = Cloud::start().await;
    let (driver, mut events) = launched(&cloud, "InService").await;
    cloud.wait_for_action("RegisterTargets").await;
    cloud.always(
        "DescribeAutoScalingGroups",
        GROUP.replace("<member>arn:a</member>", ""),
    );
    driver.target_groups.set_state(BackendState::Drain);

    let poller = loop {
        if let Event::BalancerPolled {
            poller,
            state: BackendState::Drain,
        } = next(&mut events).await
        {
            break poller;
        }
    };
    assert_eq!(poller, "target group rtsp");
}

#[tokio::test]
async fn target_groups_follow_the_state_and_termination_waits_for_new_connections() {
    let cloud = Cloud::start().await;
    let (driver, mut events) = launched(&cloud, "InService").await;
    cloud.wait_for_action("RegisterTargets").await;
    cloud.always(TARGET_HEALTH, target("healthy"));

    let mut lag = None;
    let mut expect_poll = async |wanted| loop {
        match next(&mut events).await {
            Event::BalancerPolled {
                poller,
                state: word,
            } => {
                assert_eq!((poller.as_str(), word), ("target group rtsp", wanted));
                return;
            }
            Event::NewClientsExpected(left) => lag = Some(left),
            _ => {}
        }
    };

    for _ in 0..MIN_POLLS {
        expect_poll(BackendState::Ready { weight: 100 }).await;
    }

    driver.target_groups.set_state(BackendState::Drain);
    cloud.wait_for_action("DeregisterTargets").await;
    cloud.always(TARGET_HEALTH, target("draining"));
    expect_poll(BackendState::Drain).await;
    assert!(
        lag.is_some_and(|left| left > Duration::from_secs(110)),
        "the deadline arrives before the confirmation: {lag:?}"
    );

    cloud.always(INSTANCES, instance("Terminating:Wait"));
    cloud.actions();
    let answer = driver
        .answer_hook(HookRequest {
            number: 2,
            hook: Hook::Terminate,
            action: HookAction::Continue,
        })
        .await;
    assert_eq!(
        answer,
        Ok(HookResponse::Waits(Duration::from_secs(30))),
        "the Network Load Balancer may still send new connections"
    );

    cloud
        .wait_for_action("RecordLifecycleActionHeartbeat")
        .await;
}

#[tokio::test]
async fn drain_does_not_wait_for_application_balancers_or_agent_port_groups() {
    for (protocol, port) in [("HTTP", 8888), ("TCP", 8780)] {
        let cloud = Cloud::start().await;
        let (driver, mut events) = launched(&cloud, "InService").await;
        let targets = format!(
            "<TargetGroups><member><TargetGroupArn>arn:a</TargetGroupArn><TargetGroupName>a</TargetGroupName>
             <Protocol>{protocol}</Protocol><Port>{port}</Port></member></TargetGroups>"
        );
        cloud.always("DescribeTargetGroups", targets);
        cloud.always(TARGET_HEALTH, target("healthy"));
        driver.target_groups.set_state(BackendState::Drain);

        // Only the first `NewClientsExpected` event matters, because a later event cannot shorten a
        // drain's wait.
        let left = loop {
            if let Event::NewClientsExpected(left) = next(&mut events).await {
                break left;
            }
        };
        assert_eq!(left, Duration::ZERO, "{protocol} at {port}");
    }
}

#[tokio::test]
async fn re_registered_drained_instance_is_deregistered_again() {
    let cloud = Cloud::start().await;
    let (driver, mut events) = launched(&cloud, "InService").await;
    cloud.always(TARGET_HEALTH, target("draining"));
    driver.target_groups.set_state(BackendState::Drain);

    while !matches!(
        next(&mut events).await,
        Event::BalancerPolled {
            state: BackendState::Drain,
            ..
        }
    ) {}

    cloud.always(TARGET_HEALTH, target("healthy"));
    cloud.actions();
    // Any state change triggers an immediate check, instead of the periodic one every ten seconds.
    driver.target_groups.set_needed(Some(true));
    cloud.wait_for_action("DeregisterTargets").await;
}

#[tokio::test]
async fn image_comes_from_the_metadata() {
    let cloud = Cloud::start().await;
    cloud.target_state("InService");
    let config = cloud.config();
    let cluster = prod();
    for (listed, known) in [
        (None, None),
        (Some("ami-0abc"), Some("ami-0abc")),
        (Some("no image"), None),
    ] {
        let listed = listed.map(|image| ("meta-data/ami-id".to_owned(), image.to_owned()));
        cloud.state().metadata.extend(listed);
        let machine = machine(&config, &cluster, Role::Distribution)
            .await
            .expect("known");
        assert_eq!(machine.image.as_ref().map(ImageId::as_str), known);
    }
}

/// Forwards a journal with one entry at each of these hours. Returns the number of entries in each
/// request, and the final error.
async fn logged(hours: &[u64], cursor: Option<&Path>) -> (Vec<usize>, String) {
    let cloud = Cloud::start().await;
    let line = |hour: &u64| {
        format!(
            "{{\"__CURSOR\":\"c\",\"__REALTIME_TIMESTAMP\":\"{}\"}}\n",
            hour * 3_600_000_000
        )
    };
    let lines: String = hours.iter().map(line).collect();
    let ended = journal::forward(&cloud.aws().await, "berlin", lines.as_bytes(), cursor).await;
    let calls = cloud
        .state()
        .calls
        .iter()
        .map(|call| call["body"].matches("timestamp").count())
        .collect();

    (
        calls,
        ended
            .expect_err("forwarding only ends with an error")
            .to_string(),
    )
}

#[tokio::test]
async fn journal_batches_never_span_a_day() {
    assert_eq!(logged(&[1, 1, 72, 72], None).await.0, [2, 1, 1]);
    assert_eq!(
        logged(&[72, 72, 1], None).await.0,
        [1, 2],
        "its clock was set back"
    );
}

#[tokio::test]
async fn journal_is_sent_even_if_the_cursor_cannot_be_saved() {
    let dir = tempfile::tempdir().expect("a directory");
    let (calls, ended) = logged(&[1, 14, 15], Some(dir.path())).await;
    assert_eq!(
        (calls.iter().sum(), ended.as_str()),
        (3_usize, "journalctl has exited")
    );
}
