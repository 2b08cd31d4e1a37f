//! Checks that every command in the manual works. `tests/guides/run.py` runs the guides as written,
//! on simulated machines. For every other command, a table names the test that covers it. AWS CLI
//! commands run against moto and never in a real account, and their page must say so.

use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use mtxfleet_tests::cluster::operator::mtxfleet;
use mtxfleet_tests::cluster::process::{Process, ProcessSpec};
use mtxfleet_tests::cluster::python::Python;
use mtxfleet_tests::cluster::wait::{TIMEOUT, wait_for};
use mtxfleet_tests::cluster::{self, programs};
use mtxfleet_tests::manual::{self, Line};
use mtxfleet_tests::{notes, server_binary};
use mtxfleet_wire::{FleetView, NodeState, Role};

use crate::fleet::shared::aws_contract::{install_moto, start_moto};

const ROOT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/..");

/// `make k8s-test` runs this script, which runs every command of the Kubernetes guide in a real
/// cluster.
const KUBERNETES_GUIDE_TEST: &str = "tests/kubernetes/guide.py";
/// The path of the runbook. Its commands are not run, because they repair faults that a healthy
/// fleet does not have. Another test checks that they parse.
const RUNBOOK: &str = "docs/operate/runbook.md";

/// Commands that other tests cover: the command's prefix, the test's file, and text that the file
/// must contain. Empty text means the command itself.
const TESTED_ELSEWHERE: &[(&str, &str, &str)] = &[
    (
        "make demo",
        "tests/tests/documented.rs",
        "\"mtxfleet-demo\"",
    ),
    ("make test", ".ci/run", "make test"),
    ("make image ", "Makefile", "packaging/container/build.sh"),
    ("helm ", KUBERNETES_GUIDE_TEST, "docs/deploy/kubernetes.md"),
    (
        "kubectl --namespace video ",
        KUBERNETES_GUIDE_TEST,
        "docs/deploy/kubernetes.md",
    ),
    (
        "CAMERA_PASSWORD=$(kubectl ",
        KUBERNETES_GUIDE_TEST,
        "docs/deploy/kubernetes.md",
    ),
    (
        "VIEWER_PASSWORD=$(kubectl ",
        KUBERNETES_GUIDE_TEST,
        "docs/deploy/kubernetes.md",
    ),
    (
        "ffmpeg -nostdin -loglevel error ",
        KUBERNETES_GUIDE_TEST,
        "docs/deploy/kubernetes.md",
    ),
    (
        "cd recordings/@mtxfleet",
        "tests/packaging/compose_test.py",
        "cd recordings/.*",
    ),
    (
        "find . -name '*.mp4' -type f -links 1",
        "tests/packaging/compose_test.py",
        "cd recordings/.*",
    ),
    ("make deb", "Makefile", "image-test: deb"),
    ("make wheel", "Makefile", "release-test: setup deb wheel"),
    (
        "python3 -m venv",
        "tests/src/cluster/python.rs",
        "[\"-m\", \"venv\"]",
    ),
    (
        "venv/bin/pip install \"$(ls",
        "tests/src/cluster/python.rs",
        "[\"install\", ",
    ),
    (
        "cargo install --locked",
        "tests/tests/installed.rs",
        "[\"install\", \"--locked\", ",
    ),
    ("packer build", "packaging/check.sh", "packer validate"),
    ("docker ", "tests/packaging/image_test.py", "host.compose("),
    (
        "apt install ./mtxfleet_",
        "tests/packaging/image_test.py",
        "dpkg --install /root/mtxfleet.deb",
    ),
    ("mtxfleet up ", "tests/packaging/up_test.py", "--address"),
    (
        "ssh m1 mtxfleet invite",
        "tests/packaging/up_test.py",
        "mtxfleet up --join -",
    ),
    (
        "apt remove mtxfleet",
        "tests/packaging/up_test.py",
        "dpkg --remove mtxfleet",
    ),
    (
        "systemctl enable --now mediamtx-before",
        "tests/packaging/up_test.py",
        "",
    ),
    (
        "mtxfleet drain --machine",
        "tests/up/operating.py",
        "--machine",
    ),
    ("install -m 755 mediamtx", "tests/up/operating.py", "apply"),
    ("mtxfleet apply", "tests/up/operating.py", "apply"),
    (
        "ffmpeg -v error -nostdin -re ",
        "tests/lab/case.py",
        "testsrc2",
    ),
    (
        "apt purge mtxfleet",
        "tests/packaging/image_test.py",
        "dpkg --purge mtxfleet",
    ),
    ("systemctl ", "tests/packaging/image_test.py", ""),
    (
        "export COMPOSE_FILE=",
        "tests/packaging/containers.py",
        "compose.yaml",
    ),
    (
        "curl -L https://github.com/bluenviron",
        "tests/src/server_binary.rs",
        "bluenviron/mediamtx/releases/download",
    ),
    (
        "mtxfleet renew",
        "tests/tests/renewal.rs",
        "[\"renew\", \"distribution\"",
    ),
    (
        "gst-launch-1.0",
        "tests/tests/relay_clients/clients.rs",
        "gst-launch-1.0",
    ),
];

const COMMAND_TIMEOUT: Duration = Duration::from_secs(300);

/// The timeout for running all guides, which takes about ten minutes on two cores.
const GUIDES_TIMEOUT: Duration = Duration::from_secs(1800);

/// The exit code of `tests/guides/run.py` on a machine that does not allow unprivileged namespaces.
const NO_NAMESPACES: i32 = 77;

/// The placeholders in the AWS CLI commands, and their replacements for moto. Each command gets a
/// different image, because a stack update must change something.
const ON_MOTO: [(&str, &str); 2] = [
    ("packaging/aws/fleet.yaml", "fleet.yaml"),
    (
        "ami-...",
        "$(aws ec2 describe-images --query Images[$COMMAND_NUMBER].ImageId --output text)",
    ),
];

/// A minimal `Resources` section that replaces the one in the AWS stack template, because the moto
/// emulator does not support all of the real resources.
const STACK: &str = r#"
Resources:
  Machine:
    Type: AWS::EC2::LaunchTemplate
    Properties: { LaunchTemplateData: { ImageId: !Ref Image, InstanceType: !Ref InstanceType } }
  IngestionNodes:
    Type: AWS::AutoScaling::AutoScalingGroup
    Properties: { MinSize: "1", MaxSize: "1", AvailabilityZones: !GetAZs "", LaunchTemplate: { LaunchTemplateId: !Ref Machine, Version: "1" } }
  DistributionNodes:
    Type: AWS::AutoScaling::AutoScalingGroup
    Properties: { MinSize: "1", MaxSize: "1", AvailabilityZones: !GetAZs "", LaunchTemplate: { LaunchTemplateId: !Ref Machine, Version: "1" } }
"#;

fn is_of_aws(line: &Line) -> bool {
    line.text
        .split_whitespace()
        .any(|word| word.trim_start_matches("$(").trim_start_matches("\"$(") == "aws")
}

/// Returns the commands that neither `tests/guides/run.py` nor moto runs, split at `&&`.
fn commands() -> Vec<Line> {
    let lines = manual::commands(Path::new(ROOT)).into_iter();
    let lines = lines.filter(|line| !line.is_run && !is_of_aws(line) && line.page != RUNBOOK);
    let one_by_one = |line: Line| {
        let parts = line.text.split(" && ").map(|part| Line {
            text: part.to_owned(),
            ..line.clone()
        });
        parts.collect::<Vec<_>>()
    };
    lines.flat_map(one_by_one).collect()
}

fn elsewhere(command: &str) -> Option<&'static (&'static str, &'static str, &'static str)> {
    TESTED_ELSEWHERE
        .iter()
        .find(|(begins, ..)| command.starts_with(begins))
}

/// Checks that a test covers every command in the manual.
///
/// # Panics
///
/// Panics if a command has no test.
pub fn every_command_in_the_manual_has_a_test() {
    let read = |file: &str| std::fs::read_to_string(Path::new(ROOT).join(file)).expect(file);
    let compact = |code: &str| code.split_whitespace().collect::<String>();
    let commands = commands();
    for Line { page, text, .. } in &commands {
        let Some((_, file, there)) = elsewhere(text) else {
            panic!(
                "{page}: {text}: mark this block for tests/guides/run.py, or name its test in \
                 TESTED_ELSEWHERE"
            );
        };

        let there = if there.is_empty() { text } else { *there };
        assert!(
            compact(&read(file)).contains(&compact(there)),
            "{page}: {text}: {file} does not have {there:?}"
        );
    }

    for (begins, ..) in TESTED_ELSEWHERE {
        assert!(
            commands.iter().any(|line| line.text.starts_with(begins)),
            "{begins}: this command is no longer in the manual"
        );
    }

    for page in manual::commands(Path::new(ROOT))
        .iter()
        .filter(|line| is_of_aws(line))
        .map(|line| &line.page)
    {
        assert!(
            read(page).contains("never in a real AWS account"),
            "{page} does not say that AWS's commands were never run"
        );
    }
}

async fn wait_for_output(process: &mut Process, expected: &str, timeout: Duration) -> Result<()> {
    wait_for(format!("{expected:?}"), timeout, async || -> Result<()> {
        process.check_alive()?;
        ensure!(
            std::fs::read_to_string(process.log_path())?.contains(expected),
            "{}",
            process.log_tail()
        );
        Ok(())
    })
    .await
}

mod soak {
    use super::*;

    #[tokio::test]
    async fn guides_work_as_written() {
        let what = "the manual's guides, on simulated machines";
        let _turn = cluster::turn().await;
        let server = tokio::task::spawn_blocking(server_binary::find_real)
            .await
            .expect("no panic");
        let server = match server.expect("the search for MediaMTX completes") {
            Ok(server) => server,
            Err(reasons) => return notes::skipped(what, &reasons.join("; ")),
        };
        let mtxfleet = programs::of_workspace("mtxfleet").expect("built");
        let arguments = [
            "-Bm".to_owned(),
            "tests.guides.run".to_owned(),
            format!("--mtxfleet={}", mtxfleet.display()),
            format!("--mediamtx={}", server.path.display()),
        ];
        let directory = tempfile::tempdir().expect("a temporary directory");
        let spec = ProcessSpec::new("guides", programs::find("python3").expect("it exists"));
        let mut run = spec
            .args(arguments.each_ref().map(String::as_str))
            .env("PYTHONPATH", ROOT)
            .start(directory.path())
            .expect("it starts");
        let status = wait_for("the guides to finish", GUIDES_TIMEOUT, async || {
            run.ended().context("still running")
        })
        .await;

        match status.expect("in time").code() {
            Some(0) => notes::ran(what),
            Some(NO_NAMESPACES) => notes::skipped(what, &run.log_tail()),
            _ => panic!("{}", run.log_tail()),
        }
    }

    #[tokio::test]
    async fn aws_commands_in_the_manual_work_on_moto() {
        let what = "the manual's commands for AWS, on moto";
        let directory = tempfile::tempdir().expect("a temporary directory");
        let moto = tokio::task::spawn_blocking(install_moto)
            .await
            .expect("no panic");
        let program = match (
            moto,
            Python::install(&["awscli>=1.29,<2"], directory.path()).await,
        ) {
            (Ok(program), Ok(_)) => program,
            (Err(why), _) | (_, Err(why)) => return notes::skipped(what, &format!("{why:#}")),
        };

        let (moto, url) = start_moto(program, directory.path())
            .await
            .expect("it starts");
        let template =
            std::fs::read_to_string(format!("{ROOT}/packaging/aws/fleet.yaml")).expect("readable");
        let (parameters, _) = template
            .split_once("\nConditions:")
            .expect("the parameters come first");

        // moto cannot update a stack that has a list parameter.
        let parameters = parameters.replace("CommaDelimitedList", "String");
        std::fs::write(directory.path().join("fleet.yaml"), parameters + STACK).expect("written");

        let home = directory.path().display().to_string();
        let path = format!(
            "{home}/venv/bin:{}",
            std::env::var("PATH").unwrap_or_default()
        );
        let lines = manual::commands(Path::new(ROOT))
            .into_iter()
            .filter(is_of_aws);
        for (number, Line { page, text, .. }) in lines.enumerate() {
            let command = ON_MOTO
                .iter()
                .fold(text.clone(), |text, (manual, substitute)| {
                    text.replace(manual, substitute)
                });
            let spec = ProcessSpec::new(
                format!("aws-{number}"),
                programs::find("bash").expect("it exists"),
            )
            .args(["-c", &command])
            .env("COMMAND_NUMBER", number.to_string());

            // Override HOME, so that the user's real AWS credentials are never used.
            let spec = spec
                .env("HOME", &home)
                .env("PATH", &path)
                .env("AWS_IGNORE_CONFIGURED_ENDPOINT_URLS", "false");
            let services = ["", "_CLOUDFORMATION", "_EC2", "_AUTO_SCALING"];
            let spec = services.iter().fold(spec, |spec, service| {
                spec.env(&format!("AWS_ENDPOINT_URL{service}"), &url)
            });
            let spec = spec
                .env("AWS_ACCESS_KEY_ID", "test")
                .env("AWS_SECRET_ACCESS_KEY", "test");
            let spec = spec
                .env("AWS_DEFAULT_REGION", "us-east-1")
                .env("AWS_EC2_METADATA_DISABLED", "true");
            let mut run = spec
                .current_dir(directory.path())
                .start(directory.path())
                .expect("it starts");
            let ended = wait_for("the command to exit", COMMAND_TIMEOUT, async || {
                run.ended().context("it goes on")
            })
            .await;

            // Unlike AWS, moto fails to delete a stack whose group was already deleted.
            let is_good = ended.expect("in time").success()
                || run.log_tail().contains("AutoScalingGroup name not found");
            assert!(
                is_good,
                "{page}: {text}\n{}\n{}",
                run.log_tail(),
                moto.log_tail()
            );
        }

        notes::ran(what);
    }

    /// Runs the program behind `make demo`, which is the first thing that a new user tries.
    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn commands_work_on_the_fleet_that_the_demo_keeps() {
        let _turn = cluster::turn().await;
        let directory = tempfile::tempdir().expect("a temporary directory");
        let demo = ProcessSpec::new(
            "demo",
            programs::of_workspace("mtxfleet-demo").expect("built"),
        );
        let mut demo = demo
            .args(["--quick", "--keep"])
            .start(directory.path())
            .expect("it starts");
        wait_for_output(&mut demo, "export MTXFLEET_AGENT=", COMMAND_TIMEOUT)
            .await
            .expect("the demo finishes");

        let log = std::fs::read_to_string(demo.log_path()).expect("its log");
        let value = |name: &str| {
            let (_, rest) = log.split_once(&format!("{name}=")).expect("it is exported");
            rest.split_whitespace().next().expect("a value").to_owned()
        };
        let agent = value("MTXFLEET_AGENT");
        let token = value("MTXFLEET_TOKEN");
        let run = async |args: &[&str]| {
            let (done, text) = mtxfleet(&token, &[args, &["--agent", &agent]].concat())
                .await
                .expect("it runs");
            assert!(done, "{args:?}: {text}");
            text
        };

        let distribution = async |wanted: NodeState| -> Vec<String> {
            let fleet: FleetView =
                serde_json::from_str(&run(&["status", "--json"]).await).expect("the fleet starts");
            let is_of_role = |facts: &mtxfleet_wire::NodeFacts| facts.role == Role::Distribution;
            let members = fleet
                .members
                .iter()
                .filter(|member| member.facts.as_ref().is_some_and(is_of_role));
            let so = members.filter(|member| {
                member
                    .load
                    .as_ref()
                    .is_some_and(|load| load.state == wanted)
            });

            so.map(|member| member.node.to_string()).collect()
        };

        let drained = distribution(NodeState::Offline).await;
        assert_eq!(drained.len(), 1, "one is still drained");
        run(&["undrain", &drained[0]]).await;
        wait_for("it to be active again", TIMEOUT, async || {
            let active = distribution(NodeState::Active).await;
            if active.len() == 3 {
                Ok(())
            } else {
                Err(active.join(", "))
            }
        })
        .await
        .expect("in time");

        let other = distribution(NodeState::Active)
            .await
            .into_iter()
            .find(|node| *node != drained[0])
            .expect("two more");
        assert!(
            run(&["drain", &other, "--wait"])
                .await
                .contains("is out of service")
        );
    }
}
