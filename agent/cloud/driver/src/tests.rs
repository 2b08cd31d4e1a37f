//! Tests the `local` driver against the real local cloud, and the `exec` driver against shell
//! scripts.

use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use mtxfleet_leader::cloud::InstanceState;
use mtxfleet_local_cloud::{self as local_cloud, Faults, LocalCloudSettings};
use mtxfleet_wire::{InstanceId, Mono};

use super::*;

fn asking(call: CloudCall) -> CloudRequest {
    CloudRequest {
        number: 7,
        role: Role::Distribution,
        call,
        not_after: None,
    }
}

struct TestClient {
    cloud: CloudHandle,
    events: mpsc::Receiver<Event>,
}

impl TestClient {
    fn new(driver: &CloudDriver) -> Self {
        mtxfleet_sys::tls::install_crypto();
        let cluster = ClusterName::new("prod").expect("valid");
        let (cloud, events) =
            CloudHandle::new(driver, &cluster, Role::Distribution, Clock::start())
                .expect("a client");
        Self { cloud, events }
    }

    async fn ask(&mut self, call: CloudCall) -> Result<CloudResponse, CloudError> {
        self.cloud.ask(asking(call));
        self.answer().await
    }

    async fn answer(&mut self) -> Result<CloudResponse, CloudError> {
        loop {
            match self.events.recv().await {
                Some(Event::CloudAnswered { number: 7, answer }) => return answer,
                Some(Event::CloudCallPending { .. }) => {}
                other => panic!("no answer: {other:?}"),
            }
        }
    }

    async fn group(&mut self) -> Group {
        match self.ask(CloudCall::Describe).await.expect("a listing") {
            CloudResponse::Group(group) => group,
            CloudResponse::Done => panic!("no listing"),
        }
    }

    /// Waits until the group satisfies the predicate.
    async fn until(&mut self, fits: impl Fn(&Group) -> bool) -> Group {
        for _ in 0..400 {
            let group = self.group().await;
            if fits(&group) {
                return group;
            }
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
        panic!("not in time: {:?}", self.group().await)
    }
}

fn running(group: &Group) -> usize {
    group
        .instances
        .iter()
        .filter(|instance| instance.state == InstanceState::InService)
        .count()
}

/// Starts a local cloud whose instances are sleeping shells. The test runtime has one thread, which
/// matters because child processes die with their parent thread.
async fn local_cloud(
    dir: &Path,
) -> (
    TestClient,
    String,
    tokio::task::JoinHandle<anyhow::Result<()>>,
) {
    let address = mtxfleet_test_support::real_server::free_address();
    let text = format!(
        r#"
listen = "{address}"
dir = "{dir}"
[[group]]
role = "distribution"
min = 1
max = 3
launch_delay = "100ms"
[[group.file]]
name = "note"
text = "{{id}} in {{place}}"
[[group.prepare]]
command = ["cat", "{{dir}}/note"]
output = "copy"
[[group.program]]
name = "sleeper"
command = ["sh", "-c", "cat copy; echo \" $MTXFLEET_INSTANCE\"; sleep 100 & wait"]
[[group.slot]]
place = "one"
[[group.slot]]
place = "two"
[[group.slot]]
place = "three"
[[group.slot]]
place = "four"
"#,
        dir = dir.display()
    );

    let settings = LocalCloudSettings::parse(&text, Path::new("cloud.toml")).expect("valid");
    let task = tokio::spawn(local_cloud::run(settings, std::future::pending()));
    let url = format!("http://{address}");
    let mut cloud_client = TestClient::new(&CloudDriver::Local {
        url: url.parse().expect("a URL"),
    });
    for _ in 0..100 {
        if cloud_client.ask(CloudCall::Describe).await.is_ok() {
            return (cloud_client, url, task);
        }
        tokio::time::sleep(Duration::from_millis(20)).await;
    }

    panic!("the local cloud does not answer");
}

/// Checks the behaviour that orchestrators rely on in every driver. The group must start with one
/// instance.
async fn check_contract(client: &mut TestClient) {
    let present = |group: &Group| {
        group
            .present()
            .map(|instance| instance.id.clone())
            .collect::<Vec<_>>()
    };
    let end = |instance: &InstanceId, decrement| CloudCall::End {
        instance: instance.clone(),
        decrement,
    };
    let group = client.until(|group| running(group) == 1).await;
    assert_eq!(group.desired, 1);

    for _ in 0..2 {
        assert_eq!(
            client.ask(CloudCall::SetDesired { desired: 3 }).await,
            Ok(CloudResponse::Done)
        );
    }

    let too_many = client
        .ask(CloudCall::SetDesired {
            desired: group.max + 1,
        })
        .await;
    assert!(
        matches!(too_many, Err(CloudError::Refused(_))),
        "{too_many:?}"
    );

    let three = present(&client.until(|group| running(group) == 3).await);

    for _ in 0..2 {
        assert_eq!(
            client.ask(end(&three[0], true)).await,
            Ok(CloudResponse::Done)
        );
    }

    let group = client.until(|group| group.present().count() == 2).await;
    assert_eq!(
        (group.desired, &present(&group)[..]),
        (2, &three[1..]),
        "only the named instance is removed, once"
    );

    assert_eq!(
        client.ask(end(&three[1], false)).await,
        Ok(CloudResponse::Done)
    );

    let group = client
        .until(|group| running(group) == 2 && !present(group).contains(&three[1]))
        .await;
    assert_eq!(group.desired, 2, "a replacement was launched");

    let two = present(&group);
    assert_eq!(
        client.ask(end(&two[0], true)).await,
        Ok(CloudResponse::Done)
    );
    let last = client.ask(end(&two[1], true)).await;
    assert!(matches!(last, Err(CloudError::Refused(_))), "{last:?}");
}

#[tokio::test]
async fn kubernetes_driver_meets_the_contract() {
    let server = kubernetes::mock::MockApiServer::start(1).await;
    check_contract(&mut TestClient::new(&CloudDriver::Kubernetes(Box::new(
        server.settings.clone(),
    ))))
    .await;
}

#[tokio::test]
async fn local_cloud_meets_the_contract_and_runs_its_programs() {
    let dir = tempfile::tempdir().expect("a directory");
    let (mut client, _, task) = local_cloud(dir.path()).await;
    let group = client.until(|group| running(group) == 1).await;
    assert_eq!((group.min, group.max), (1, 3));

    let copy = std::fs::read_to_string(dir.path().join("distribution-1/copy"))
        .expect("the instance was prepared");
    assert_eq!(copy, "distribution-1 in one");

    check_contract(&mut client).await;
    client
        .until(|listed| listed.instance(&group.instances[0].id).is_none())
        .await;
    assert!(!dir.path().join("distribution-1").exists());

    let log =
        std::fs::read_to_string(dir.path().join("logs/distribution-1-sleeper.log")).expect("a log");
    assert_eq!(log, "distribution-1 in one i-distribution-1\n");
    task.abort();
}

#[tokio::test]
async fn local_cloud_restarts_programs_and_kills_those_that_ignore_sigterm() {
    let dir = tempfile::tempdir().expect("a directory");
    let text = format!(
        r#"
listen = "127.0.0.1:0"
dir = "{}"
[[group]]
role = "ingestion"
min = 1
max = 1
stop_within = "100ms"
program = [
    {{ name = "again", command = ["echo", "ran"] }},
    {{ name = "once", command = ["echo", "ran"], restart = false }},
    {{ name = "stubborn", command = ["sh", "-c", "trap '' TERM; echo $$; sleep 100"] }},
]
slot = [{{}}]
"#,
        dir.path().display()
    );

    let log = |name| {
        std::fs::read_to_string(dir.path().join(format!("logs/ingestion-1-{name}.log")))
            .unwrap_or_default()
    };
    let is_due = async || log("again").lines().count() >= 3 && !log("stubborn").is_empty();
    let stop = mtxfleet_test_support::real_server::wait_for("the third start", is_due);
    let settings = LocalCloudSettings::parse(&text, Path::new("cloud.toml")).expect("valid");
    local_cloud::run(settings, stop).await.expect("it runs");
    assert_eq!(log("once"), "ran\n");
    assert!(!Path::new("/proc").join(log("stubborn").trim()).exists());
    assert!(!dir.path().join("ingestion-1").exists());
}

#[tokio::test]
async fn injected_faults_map_to_driver_errors() {
    let dir = tempfile::tempdir().expect("a directory");
    let (mut cloud_client, url, task) = local_cloud(dir.path()).await;
    cloud_client.until(|group| running(group) == 1).await;
    let client = reqwest::Client::new();
    let inject = async |faults: Faults| {
        let response = client
            .put(format!("{url}/v1/faults"))
            .json(&faults)
            .send()
            .await
            .expect("an answer");
        assert!(response.status().is_success());
    };

    inject(Faults {
        fail: 1,
        throttle: 1,
        ..Faults::default()
    })
    .await;
    assert!(matches!(
        cloud_client.ask(CloudCall::Describe).await,
        Err(CloudError::Failed(_))
    ));
    assert!(matches!(
        cloud_client.ask(CloudCall::Describe).await,
        Err(CloudError::Throttled(_))
    ));
    assert!(cloud_client.ask(CloudCall::Describe).await.is_ok());

    inject(Faults {
        half_list: true,
        ..Faults::default()
    })
    .await;
    assert!(matches!(
        cloud_client.ask(CloudCall::Describe).await,
        Err(CloudError::Incomplete(_))
    ));

    inject(Faults {
        refuse_end: Some("suspended".into()),
        ..Faults::default()
    })
    .await;

    let instance = cloud_client.group().await.instances[0].id.clone();
    let refused = cloud_client
        .ask(CloudCall::End {
            instance,
            decrement: false,
        })
        .await;
    assert_eq!(refused, Err(CloudError::Refused("suspended".into())));

    inject(Faults {
        answer_after_ms: 10_000,
        ..Faults::default()
    })
    .await;
    assert_eq!(
        cloud_client.ask(CloudCall::SetDesired { desired: 2 }).await,
        Err(CloudError::TimedOut)
    );

    inject(Faults::default()).await;
    assert_eq!(
        cloud_client.group().await.desired,
        2,
        "the call took effect despite the timeout"
    );
    task.abort();
}

#[tokio::test]
async fn a_call_that_could_outlast_its_lease_is_not_made() {
    let mut cloud_client = TestClient::new(&exec(Path::new("/nowhere"), "x"));
    let in_a_moment = Some(Mono(CALL_TIMEOUT));
    cloud_client.cloud.ask(CloudRequest {
        not_after: in_a_moment,
        ..asking(CloudCall::SetDesired { desired: 3 })
    });
    assert_eq!(cloud_client.answer().await, Err(CloudError::TooLate));
}

/// Returns an `exec` driver whose three commands all run this script.
fn exec(dir: &Path, script: &str) -> CloudDriver {
    let path: PathBuf = dir.join("cloud.sh");
    if dir.exists() {
        std::fs::write(&path, format!("cat > {}/asked\n{script}\n", dir.display()))
            .expect("written");
        std::fs::set_permissions(&path, std::fs::Permissions::from_mode(0o755)).expect("set");
    }

    let command = |argument: &str| {
        vec![
            "sh".to_owned(),
            path.display().to_string(),
            argument.to_owned(),
        ]
    };
    CloudDriver::Exec {
        list: command("list"),
        grow: command("grow"),
        end: command("end"),
    }
}

const LISTED: &str = r#"echo '{"complete": true, "desired": 2, "min": 1, "max": 9, "instances": [
    {"id": "i-1", "state": "in_service", "age_seconds": 60}, {"id": "i-2", "state": "launching"}]}'"#;

#[tokio::test]
async fn command_receives_json_and_its_listing_is_parsed() {
    let dir = tempfile::tempdir().expect("a directory");
    let mut cloud_client = TestClient::new(&exec(dir.path(), LISTED));
    let asked = || std::fs::read_to_string(dir.path().join("asked")).expect("asked");
    let group = cloud_client.group().await;
    assert_eq!(
        (group.desired, group.instances.len(), group.role),
        (2, 2, Role::Distribution)
    );
    assert_eq!(
        asked(),
        "{\"version\":1,\"cluster\":\"prod\",\"role\":\"distribution\",\"action\":\"describe\"}\n"
    );
    assert_eq!(
        cloud_client.ask(CloudCall::SetDesired { desired: 4 }).await,
        Ok(CloudResponse::Done)
    );
    assert!(
        asked().ends_with("\"action\":\"set_desired\",\"desired\":4}\n"),
        "{}",
        asked()
    );

    let instance = InstanceId::new("i-2").expect("valid");
    assert_eq!(
        cloud_client
            .ask(CloudCall::End {
                instance,
                decrement: true
            })
            .await,
        Ok(CloudResponse::Done)
    );
    assert!(
        asked().ends_with("\"action\":\"end\",\"instance\":\"i-2\",\"decrement\":true}\n"),
        "{}",
        asked()
    );
}

#[tokio::test(start_paused = true)]
async fn command_may_run_for_minutes_while_the_lease_is_held() {
    let dir = tempfile::tempdir().expect("a directory");
    let mut cloud_client = TestClient::new(&exec(dir.path(), "sleep 1000"));
    let until = Some(Mono(Duration::from_secs(1_000)));
    cloud_client.cloud.ask(CloudRequest {
        not_after: until,
        ..asking(CloudCall::SetDesired { desired: 3 })
    });

    for _ in 0..150 {
        assert!(matches!(
            cloud_client.events.recv().await,
            Some(Event::CloudCallPending { number: 7 })
        ));
    }

    cloud_client.cloud.set_orchestrator(true);
    cloud_client.cloud.set_orchestrator(false);
    let why = "the command was killed: the orchestrator that started it lost its lease";
    assert_eq!(
        cloud_client.answer().await,
        Err(CloudError::Failed(why.to_owned()))
    );
}

#[tokio::test]
async fn command_failures_become_errors_with_reasons() {
    let dir = tempfile::tempdir().expect("a directory");
    let half = LISTED.replace("\"complete\": true, ", "");
    let twice = LISTED.replace("i-2", "i-1");
    let other = LISTED.replace("{\"complete\"", "{\"role\": \"ingestion\", \"complete\"");
    let long = "head -c 2000000 /dev/zero".to_owned();
    let text = |text: &str| text.to_owned();
    for (script, wanted) in [
        (
            text("echo slow down >&2; exit 75"),
            CloudError::Throttled("slow down".into()),
        ),
        (
            text("echo a >&2; echo at its least >&2; exit 77"),
            CloudError::Refused("at its least".into()),
        ),
        (
            text("echo broken >&2; exit 1"),
            CloudError::Failed("broken (exit code 1)".into()),
        ),
        (
            half,
            CloudError::Incomplete(
                "the listing is not marked as complete (instances listed: 2)".into(),
            ),
        ),
        (twice, CloudError::Incomplete("i-1 is listed twice".into())),
        (
            other,
            CloudError::Failed("the listing is for the ingestion group".into()),
        ),
        (
            text("sleep 30 & sleep 30"),
            CloudError::Failed("the command was killed: it took longer than 1s".into()),
        ),
    ] {
        let mut cloud_client = TestClient::new(&exec(dir.path(), &script));
        cloud_client.cloud.command_timeout =
            Duration::from_secs(if script.starts_with("sleep") { 1 } else { 60 });
        assert_eq!(
            cloud_client.ask(CloudCall::Describe).await,
            Err(wanted),
            "{script}"
        );
    }

    for (script, part) in [
        (
            text("echo '{}'"),
            "does not match the format in docs/ref/cloud.md",
        ),
        (text("echo hello"), "printed invalid JSON"),
        (long, "printed more than 1 MiB"),
        (text("kill -9 $$"), "was killed"),
    ] {
        let mut cloud_client = TestClient::new(&exec(dir.path(), &script));
        let Err(CloudError::Failed(why)) = cloud_client.ask(CloudCall::Describe).await else {
            panic!("{script}")
        };
        assert!(why.contains(part), "{script}: {why}");
        let dir = dir.path().display().to_string();
        assert!(
            why.contains("cloud.list") && !why.contains(&dir),
            "arguments may hold a secret: {why}"
        );
    }

    let mut cloud_client = TestClient::new(&exec(Path::new("/nowhere"), ""));
    assert!(cloud_client.ask(CloudCall::Describe).await.is_err());
}

/// A deadline far in the future: the largest 32-bit Unix time.
const GONE: (u64, &str) = (2_147_483_647, "Tue, 19 Jan 2038 03:14:07 GMT");

/// Starts a mock of Azure's metadata service for the machine `node_3`, with one event that preempts
/// it. Request bodies are appended to `received`.
async fn azure(resources: &str, received: Arc<std::sync::Mutex<String>>) -> String {
    let event = |id, kind, resources: &str| {
        format!(
            r#"{{"EventId": "{id}", "EventType": "{kind}", "Resources": {resources}, "EventStatus": "Scheduled", "NotBefore": "{}"}}"#,
            GONE.1
        )
    };
    let others = [
        event("a", "Terminate", r#"["node_1"]"#),
        event("b", "Freeze", r#"["node_3"]"#),
    ]
    .join(",");
    let events = format!(
        r#"{{"DocumentIncarnation": 1, "Events": [{others},{}]}}"#,
        event("c", "Preempt", resources)
    );
    let answer = move |uri: axum::http::Uri, headers: axum::http::HeaderMap, body: String| {
        assert_eq!(headers["metadata"], "true");
        received.lock().expect("no panic").push_str(&body);
        let is_name = uri.path().ends_with("/compute/name");
        std::future::ready(if is_name {
            "node_3".to_owned()
        } else {
            events.clone()
        })
    };

    let listener = tokio::net::TcpListener::bind("127.0.0.1:0")
        .await
        .expect("a port");
    let url = format!("http://{}/metadata", listener.local_addr().expect("bound"));
    tokio::spawn(async move { axum::serve(listener, axum::Router::new().fallback(answer)).await });
    url
}

#[tokio::test]
async fn azure_script_drains_within_the_deadline_and_approves_the_event() {
    let script = concat!(
        env!("CARGO_MANIFEST_DIR"),
        "/../../../docs/ref/azure_events.py"
    );
    let alone = r#"["node_3"]"#;
    for (resources, drain_output, goes) in [
        (alone, r#"{"outcome": "completed"}"#, true),
        (alone, r#"{"refused": "already_offline"}"#, true),
        (
            r#"["node_3", "node_4"]"#,
            r#"{"outcome": "completed"}"#,
            false,
        ),
    ] {
        let dir = tempfile::tempdir().expect("a directory");
        let program = dir.path().join("mtxfleet");
        let ordered = dir.path().join("ordered");
        let mock_script = format!(
            "#!/bin/sh\necho \"$@\" >{}\necho '{drain_output}'\n",
            ordered.display()
        );
        std::fs::write(&program, mock_script).expect("written");
        std::fs::set_permissions(&program, std::fs::Permissions::from_mode(0o755)).expect("set");

        let received = Arc::default();
        let mut command = tokio::process::Command::new("python3");
        command
            .args([script, &azure(resources, Arc::clone(&received)).await])
            .kill_on_drop(true);
        command.env(
            "PATH",
            format!(
                "{}:{}",
                dir.path().display(),
                std::env::var("PATH").expect("set")
            ),
        );

        let ran = tokio::time::timeout(Duration::from_secs(60), command.output())
            .await
            .expect("in time")
            .expect("it runs");
        assert!(
            ran.status.success(),
            "{}",
            String::from_utf8_lossy(&ran.stderr)
        );

        let ordered = std::fs::read_to_string(&ordered).expect("it drains");
        let seconds = ordered
            .strip_prefix("drain --within ")
            .and_then(|rest| rest.split_once("s --force --keep --wait"));
        let seconds: u64 = seconds
            .expect("as it is to be")
            .0
            .parse()
            .expect("a number");
        assert!(
            seconds.abs_diff(GONE.0 - Clock::wall().0 / 1_000) < 60,
            "{ordered}"
        );

        let wanted = if goes {
            r#"{"StartRequests": [{"EventId": "c"}]}"#
        } else {
            ""
        };
        assert_eq!(*received.lock().expect("no panic"), wanted, "{resources}");
    }
}
