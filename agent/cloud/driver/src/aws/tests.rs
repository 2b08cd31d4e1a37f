//! Tests the driver's background tasks against the mock AWS server of the `mtxfleet-aws` tests.

#[path = "../../../aws/tests/aws/cloud.rs"]
mod mock;

use mock::Cloud;
use mtxfleet_leader::lifecycle::Farewell;
use mtxfleet_node::effect::BalancerWord;
use mtxfleet_node::publishing::balancers::ASKS;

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
    format!("<LifecycleHooks>{}{}</LifecycleHooks>", hook("LAUNCHING"), hook("TERMINATING"))
}

impl Cloud {
    fn always(&self, action: &str, answer: String) {
        self.told().always.insert(action.to_owned(), answer);
    }

    fn target_state(&self, state: &str) {
        self.told().metadata.insert("meta-data/autoscaling/target-lifecycle-state".to_owned(), state.to_owned());
    }

    fn config(&self) -> AwsCloud {
        let url = || Some(self.url.clone());
        let (metadata_url, autoscaling_url, elb_url) = (url(), url(), url());
        let machine = Machine {
            instance: mtxfleet_wire::InstanceId::new("i-1").expect("valid"),
            region: "eu-central-1".into(),
            zone: String::new(),
            address: "10.0.0.7".into(),
            public: None,
            group: Some("viewers".into()),
            image: None,
        };
        AwsCloud { metadata_url, autoscaling_url, elb_url, target_groups: Vec::new(), machine }
    }

    /// Waits until the mock has received this action.
    async fn until_asked(&self, action: &str) {
        let asked = async {
            while !self.told().calls.iter().any(|call| call["Action"] == action) {
                tokio::time::sleep(Duration::from_millis(5)).await;
            }
        };
        tokio::time::timeout(Duration::from_secs(20), asked).await.unwrap_or_else(|_| panic!("{action} was never called"));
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
async fn a_machine_in_a_warm_pool_is_let_go_there_and_joins_nothing_until_it_leaves() {
    let cloud = Cloud::start().await;
    let has_address = |address: &str| {
        cloud.told().metadata.insert("meta-data/public-ipv4".to_owned(), address.to_owned());
    };
    has_address("198.51.100.7");
    cloud.target_state("Warmed:Hibernated");
    cloud.always("DescribeLifecycleHooks", hooks("mtxfleet-launch"));
    cloud.always(INSTANCES, instance("Warmed:Pending:Wait"));
    let (config, cluster) = (cloud.config(), prod());
    let mut machine = std::pin::pin!(machine(&config, &cluster, Role::Distribution));
    tokio::select! {
        _ = &mut machine => panic!("it is in the pool"),
        () = cloud.until_asked("CompleteLifecycleAction") => {}
    }
    has_address("198.51.100.8");
    cloud.target_state("InService");
    let machine =
        tokio::time::timeout(Duration::from_secs(20), machine).await.expect("it left the pool").expect("known");
    assert_eq!((machine.instance.as_str(), machine.zone.as_str()), ("i-1", "eu-central-1a"));
    assert_eq!(machine.public.as_deref(), Some("198.51.100.8"), "the address changed during hibernation");
    assert_eq!(cloud.actions().iter().filter(|action| *action == "CompleteLifecycleAction").count(), 1);
}

#[tokio::test]
async fn a_machine_joins_nothing_while_aws_does_not_say_whether_it_is_in_a_warm_pool() {
    let cloud = Cloud::start().await;
    cloud.always("DescribeLifecycleHooks", hooks("mtxfleet-launch"));
    // The metadata has no target state yet, so the driver asks the group.
    cloud.answer(INSTANCES, 400, "<Code>Throttling</Code><Message>Rate exceeded</Message>");
    cloud.answer(INSTANCES, 200, "");
    cloud.always(INSTANCES, instance("Warmed:Pending:Wait"));
    let (config, cluster) = (cloud.config(), prod());
    let mut machine = std::pin::pin!(machine(&config, &cluster, Role::Distribution));
    tokio::select! {
        _ = &mut machine => panic!("it is in the pool"),
        () = cloud.until_asked("CompleteLifecycleAction") => {}
    }
}

#[tokio::test]
async fn where_the_metadata_shows_no_tags_a_machine_is_known_by_its_group_and_protected_all_the_same() {
    let cloud = Cloud::start().await;
    cloud.told().metadata.remove("meta-data/tags/instance/aws:autoscaling:groupName");
    cloud.always(INSTANCES, instance("Warmed:Pending:Wait"));
    cloud.always("DescribeLifecycleHooks", hooks("mtxfleet-launch"));
    let config = AwsCloud { machine: Machine { group: None, ..cloud.config().machine }, ..cloud.config() };
    let cluster = prod();
    let mut machine = std::pin::pin!(machine(&config, &cluster, Role::Distribution));
    tokio::select! {
        _ = &mut machine => panic!("it is in the pool"),
        () = cloud.until_asked("CompleteLifecycleAction") => {}
    }
    cloud.always("DescribeTags", "<item><resourceId>i-1</resourceId></item>".to_owned());
    let (events_in, mut events) = mpsc::channel(8);
    tokio::spawn(outlook::follow_tags(cloud.aws().await, events_in));
    assert!(matches!(next(&mut events).await, Event::ProtectOrdered { protected: true }));
}

#[tokio::test]
async fn a_command_ends_when_the_metadata_service_gives_no_answer() {
    let cloud = Cloud::start().await;
    let metadata = cloud.metadata();
    let ask = async || {
        let asked = outlook::soon(Duration::from_millis(100), async || mtxfleet_aws::Machine::ask(&metadata).await);
        tokio::time::timeout(Duration::from_secs(20), asked).await.expect("it ends")
    };
    cloud.told().metadata.remove("meta-data/placement/region");
    assert!(ask().await.expect_err("no region").to_string().contains("placement/region"));
    cloud.told().metadata.insert("meta-data/placement/region".to_owned(), "eu-central-1".to_owned());
    assert_eq!(ask().await.map(|machine| machine.region).as_deref(), Ok("eu-central-1"));
}

#[tokio::test]
async fn what_is_to_become_of_the_machine_is_an_event_and_without_a_hook_there_is_little_time() {
    let cloud = Cloud::start().await;
    cloud.always("DescribeLifecycleHooks", hooks("somebody-elses"));
    let (events_in, mut events) = mpsc::channel(8);
    let _side = AwsSide::start(&cloud.config(), &prod(), Role::Distribution, events_in).expect("started");
    assert!(matches!(next(&mut events).await, Event::Farewell(None)));
    cloud.told().metadata.insert("meta-data/tags/instance/mtxfleet:protected".to_owned(), "true".to_owned());
    cloud.target_state("Standby");
    assert!(matches!(next(&mut events).await, Event::Standby(true)));
    assert!(matches!(next(&mut events).await, Event::ProtectOrdered { protected: true }));
    cloud.target_state("Terminated");
    let Event::Farewell(Some(Farewell { by: None, by_group: true, .. })) = next(&mut events).await else {
        panic!("the group ends it")
    };
    let Event::Farewell(Some(Farewell { by: Some(by), .. })) = next(&mut events).await else { panic!("in 30 s") };
    assert!(by.since(Clock::wall()) <= Duration::from_secs(30));
}

#[tokio::test]
async fn an_agent_that_was_started_again_looks_at_its_balancers_before_it_lets_its_machine_end() {
    let cloud = Cloud::start().await;
    let group =
        "<AutoScalingGroups><member><AutoScalingGroupName>viewers</AutoScalingGroupName></member></AutoScalingGroups>";
    cloud.always("DescribeAutoScalingGroups", group.to_owned());
    cloud.always("DescribeLifecycleHooks", hooks("mtxfleet"));
    let (events_in, _events) = mpsc::channel(8);
    let side = AwsSide::start(&cloud.config(), &prod(), Role::Distribution, events_in).expect("started");
    side.target_groups.set_word(BalancerWord::Drain);
    let answer = async || side.answer_hook(HookAsk { number: 1, hook: Hook::End, word: Word::Continue }).await;
    assert_eq!(answer().await, Ok(HookAnswer::Waits(Duration::from_secs(3))), "the load balancers have not been checked yet");
    let over = async {
        while answer().await != Ok(HookAnswer::Over) {
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    };
    tokio::time::timeout(Duration::from_secs(20), over).await.expect("it is in no target group");
    assert_eq!(cloud.actions().iter().filter(|action| *action == "CompleteLifecycleAction").count(), 1);
}

const GROUP: &str = "<AutoScalingGroups><member><AutoScalingGroupName>viewers</AutoScalingGroupName><TargetGroupARNs>
    <member>arn:a</member></TargetGroupARNs></member></AutoScalingGroups>";

/// Starts the driver for an instance in this lifecycle state, whose group has one target group, and completes the
/// launch hook.
async fn launched(cloud: &Cloud, state: &str) -> (AwsSide, mpsc::Receiver<Event>) {
    let targets = "<TargetGroups><member><TargetGroupArn>arn:a</TargetGroupArn><TargetGroupName>rtsp</TargetGroupName>
        <Protocol>TCP</Protocol></member></TargetGroups>";
    cloud.always("DescribeAutoScalingGroups", GROUP.to_owned());
    cloud.always("DescribeTargetGroups", targets.to_owned());
    cloud.always("DescribeLifecycleHooks", hooks("mtxfleet"));
    cloud.always(INSTANCES, instance(state));
    let (events_in, events) = mpsc::channel(8);
    let side = AwsSide::start(&cloud.config(), &prod(), Role::Distribution, events_in).expect("started");
    side.target_groups.set_word(BalancerWord::Ready { weight: 100 });
    let answer = side.answer_hook(HookAsk { number: 1, hook: Hook::Launch, word: Word::Continue }).await;
    assert_eq!(answer, Ok(HookAnswer::Over));
    (side, events)
}

#[tokio::test]
async fn a_machine_that_somebody_elses_hook_holds_is_not_put_into_target_groups_yet() {
    let cloud = Cloud::start().await;
    let _running = launched(&cloud, "Pending:Wait").await;
    cloud.until_asked(INSTANCES).await;
    assert!(!cloud.actions().iter().any(|action| action.contains("Target")));
}

#[tokio::test]
async fn a_drain_does_not_wait_for_a_target_group_that_was_detached() {
    let cloud = Cloud::start().await;
    let (side, mut events) = launched(&cloud, "InService").await;
    cloud.until_asked("RegisterTargets").await;
    cloud.always("DescribeAutoScalingGroups", GROUP.replace("<member>arn:a</member>", ""));
    side.target_groups.set_word(BalancerWord::Drain);
    let who = loop {
        if let Event::BalancerPolled { who, word: BalancerWord::Drain } = next(&mut events).await {
            break who;
        }
    };
    assert_eq!(who, "target group rtsp");
}

#[tokio::test]
async fn target_groups_follow_the_word_and_a_drained_machine_stays_while_newcomers_are_sent() {
    let cloud = Cloud::start().await;
    let (side, mut events) = launched(&cloud, "InService").await;
    cloud.until_asked("RegisterTargets").await;
    cloud.always(TARGET_HEALTH, target("healthy"));
    let mut newcomers = None;
    let mut heard = async |wanted| loop {
        match next(&mut events).await {
            Event::BalancerPolled { who, word } => {
                assert_eq!((who.as_str(), word), ("target group rtsp", wanted));
                return;
            }
            Event::NewcomersSent(left) => newcomers = Some(left),
            _ => {}
        }
    };
    for _ in 0..ASKS {
        heard(BalancerWord::Ready { weight: 100 }).await;
    }

    side.target_groups.set_word(BalancerWord::Drain);
    cloud.until_asked("DeregisterTargets").await;
    cloud.always(TARGET_HEALTH, target("draining"));
    heard(BalancerWord::Drain).await;
    assert!(newcomers.is_some_and(|left| left > Duration::from_secs(110)), "the deadline arrives before the confirmation: {newcomers:?}");
    cloud.always(INSTANCES, instance("Terminating:Wait"));
    cloud.actions();
    let answer = side.answer_hook(HookAsk { number: 2, hook: Hook::End, word: Word::Continue }).await;
    assert_eq!(answer, Ok(HookAnswer::Waits(Duration::from_secs(30))), "the Network Load Balancer may still send new connections");
    cloud.until_asked("RecordLifecycleActionHeartbeat").await;
}

#[tokio::test]
async fn a_drain_waits_for_no_newcomers_of_an_application_load_balancer_nor_of_one_that_leads_to_the_agent() {
    for (protocol, port) in [("HTTP", 8888), ("TCP", 8780)] {
        let cloud = Cloud::start().await;
        let (side, mut events) = launched(&cloud, "InService").await;
        let targets = format!(
            "<TargetGroups><member><TargetGroupArn>arn:a</TargetGroupArn><TargetGroupName>a</TargetGroupName>
             <Protocol>{protocol}</Protocol><Port>{port}</Port></member></TargetGroups>"
        );
        cloud.always("DescribeTargetGroups", targets);
        cloud.always(TARGET_HEALTH, target("healthy"));
        side.target_groups.set_word(BalancerWord::Drain);
        // Only the first event matters, because a drain never shortens its wait.
        let left = loop {
            if let Event::NewcomersSent(left) = next(&mut events).await {
                break left;
            }
        };
        assert_eq!(left, Duration::ZERO, "{protocol} at {port}");
    }
}

#[tokio::test]
async fn a_drained_machine_that_its_group_puts_back_into_a_target_group_is_taken_out_again() {
    let cloud = Cloud::start().await;
    let (side, mut events) = launched(&cloud, "InService").await;
    cloud.always(TARGET_HEALTH, target("draining"));
    side.target_groups.set_word(BalancerWord::Drain);
    while !matches!(next(&mut events).await, Event::BalancerPolled { word: BalancerWord::Drain, .. }) {}
    cloud.always(TARGET_HEALTH, target("healthy"));
    cloud.actions();
    // Any state change triggers an immediate check, instead of the periodic one every ten seconds.
    side.target_groups.set_needed(Some(true));
    cloud.until_asked("DeregisterTargets").await;
}

#[tokio::test]
async fn a_machine_knows_its_image_where_the_metadata_does() {
    let cloud = Cloud::start().await;
    cloud.target_state("InService");
    let (config, cluster) = (cloud.config(), prod());
    for (listed, known) in [(None, None), (Some("ami-0abc"), Some("ami-0abc")), (Some("no image"), None)] {
        let listed = listed.map(|image| ("meta-data/ami-id".to_owned(), image.to_owned()));
        cloud.told().metadata.extend(listed);
        let machine = machine(&config, &cluster, Role::Distribution).await.expect("known");
        assert_eq!(machine.image.as_ref().map(ImageId::as_str), known);
    }
}

/// Forwards a journal with one entry at each of these hours. Returns the number of entries in each request, and the
/// final error.
async fn logged(hours: &[u64], cursor: Option<&Path>) -> (Vec<usize>, String) {
    let cloud = Cloud::start().await;
    let line = |hour: &u64| format!("{{\"__CURSOR\":\"c\",\"__REALTIME_TIMESTAMP\":\"{}\"}}\n", hour * 3_600_000_000);
    let lines: String = hours.iter().map(line).collect();
    let ended = journal::forward(&cloud.aws().await, "berlin", lines.as_bytes(), cursor).await;
    let calls = cloud.told().calls.iter().map(|call| call["body"].matches("timestamp").count()).collect();
    (calls, ended.expect_err("forwarding only ends with an error").to_string())
}

#[tokio::test]
async fn the_journal_of_a_machine_that_rested_for_days_goes_in_calls_that_span_no_day() {
    assert_eq!(logged(&[1, 1, 72, 72], None).await.0, [2, 1, 1]);
    assert_eq!(logged(&[72, 72, 1], None).await.0, [1, 2], "its clock was set back");
}

#[tokio::test]
async fn the_journal_is_sent_on_where_the_disk_does_not_take_how_far_it_has_come() {
    let folder = tempfile::tempdir().expect("a directory");
    let (calls, ended) = logged(&[1, 14, 15], Some(folder.path())).await;
    assert_eq!((calls.iter().sum(), ended.as_str()), (3_usize, "journalctl has exited"));
}
