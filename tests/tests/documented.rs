//! Checks that every command in the manual works. `mtxfleet` commands run against a local fleet, with only names and
//! addresses substituted. For every other command, a table names the test that covers it. AWS CLI commands run against
//! moto and never in a real account, and their page must say so.

use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use mtxfleet_tests::cluster::address::Loopback;
use mtxfleet_tests::cluster::camera::CameraKind;
use mtxfleet_tests::cluster::operator::mtxfleet;
use mtxfleet_tests::cluster::process::{Process, ProcessSpec};
use mtxfleet_tests::cluster::python::Python;
use mtxfleet_tests::cluster::wait::{TIMEOUT, wait_for};
use mtxfleet_tests::cluster::{self, CLUSTER, TestCluster, programs};
use mtxfleet_tests::manual::{self, Line};
use mtxfleet_tests::notes;
use mtxfleet_wire::{FleetView, NodeId, NodeState, Role};

use super::aws_contract::{install_moto, start_moto};

const ROOT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/..");

/// The prefixes of the commands that this file runs.
const RUN_HERE: [&str; 9] = [
    "mtxfleet ",
    "target/debug/mtxfleet ",
    "sudo systemctl start mtxfleet-lb",
    "ffmpeg ",
    "ffplay ",
    "export ",
    "cat ",
    "cd ",
    "echo ",
];

/// Commands that other tests cover: the command's prefix, the test's file, and text that the file must contain. Empty
/// text means the command itself.
const TESTED_ELSEWHERE: &[(&str, &str, &str)] = &[
    ("make demo", "tests/tests/documented.rs", "\"mtxfleet-demo\""),
    ("make test", ".ci/run", "exec make test"),
    ("make deb", "Makefile", "image-test: deb"),
    ("make wheel", "Makefile", "release-test: setup deb wheel"),
    ("python3 -m venv", "tests/src/cluster/python.rs", "[\"-m\", \"venv\"]"),
    ("venv/bin/pip install \"$(ls", "tests/src/cluster/python.rs", "[\"install\", "),
    ("venv/bin/pip install \"mtxfleet[av] @ git+", "tests/tests/installed.rs", "#subdirectory=agent/ai-client/python"),
    ("packer build", "packaging/check.sh", "packer validate"),
    ("docker ", "packaging/tests/image_test.py", "host.compose("),
    ("apt install ./mtxfleet_", "packaging/tests/image_test.py", "dpkg --install /root/mtxfleet.deb"),
    ("sudo apt install ./target/package/", "packaging/tests/image_test.py", "dpkg --install /root/mtxfleet.deb"),
    ("install ", "packaging/tests/image_test.py", ""),
    ("cp /usr/share/doc/mtxfleet/", "packaging/deb.sh", "docs/ref/* \"$documentation\""),
    ("systemctl ", "packaging/tests/image_test.py", ""),
    ("mtxfleet init", "packaging/tests/image_test.py", "mtxfleet init --role ingestion --advertise"),
    ("ssh root@10.0.0.5 mtxfleet invite", "packaging/tests/image_test.py", "mtxfleet invite | mtxfleet init --from - "),
    ("curl -L https://github.com/bluenviron", "tests/src/server_binary.rs", "bluenviron/mediamtx/releases/download"),
    ("mtxfleet forget", "tests/tests/health_summary.rs", "\"forget\", \"cam1\""),
    ("mtxfleet renew", "tests/tests/renewal.rs", "[\"renew\", \"distribution\""),
    ("mtxfleet hash-password", "tests/tests/access_control/mod.rs", "\"hash-password\""),
    ("mtxfleet local-cloud", "tests/src/cluster/cloud.rs", "[\"local-cloud\", \"--config\"]"),
    // These take minutes in an unoptimised build.
    ("mtxfleet simulate --frontier", "agent/src/policy/simulate/tests.rs", "frontiers("),
    ("mtxfleet simulate --seed", "agent/src/policy/simulate/tests.rs", "[\"--seed\", "),
    ("haproxy -f", "tests/src/cluster/balancer.rs", "[\"-db\", \"-f\"]"),
    ("gst-launch-1.0", "tests/tests/relay_clients/mod.rs", "gst-launch-1.0"),
    ("cloud=127.0.0.1:8770", "tests/src/cluster/cloud.rs", "groups/{}"),
    ("curl $cloud", "tests/src/cluster/cloud.rs", "groups/{}"),
    ("curl -X PUT $cloud", "tests/src/cluster/cloud.rs", "groups/{}/desired"),
    ("curl -X POST $cloud", "tests/src/cluster/cloud/files.rs", "-X POST \"$group/end\""),
];

/// Commands that run until they are stopped, each with output that shows that it works.
const LONG_RUNNING: [(&str, &str); 5] = [
    ("mtxfleet balancer", "Loading success"),
    ("mtxfleet relay", "serving streams at rtsp://"),
    ("mtxfleet decisions --follow", "distribution"),
    ("ffmpeg -re ", "Output #0"),
    ("ffmpeg -rtsp_transport", "Output #0"),
];

/// A simulation takes 30 seconds of CPU time in an unoptimised build.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(300);

/// The placeholders in the AWS CLI commands, and their replacements for moto.
const ON_MOTO: [(&str, &str); 5] = [
    ("packaging/aws/fleet.yaml", "fleet.yaml"),
    ("deploy ...", "deploy --template-file fleet.yaml --stack-name berlin --capabilities CAPABILITY_IAM"),
    ("ami-...", "$(aws ec2 describe-images --query Images[0].ImageId --output text)"),
    ("KeyName=...", "KeyName=key"),
    (" i-...", " $(aws ec2 describe-instances --query Reservations[0].Instances[0].InstanceId --output text)"),
];

/// Replaces the template's resources, because moto does not support all of them.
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
    line.text.split_whitespace().any(|word| word.trim_start_matches("$(").trim_start_matches("\"$(") == "aws")
}

/// Returns the manual's commands, split at `&&`, without the AWS CLI commands.
fn commands() -> Vec<Line> {
    let lines = manual::commands(Path::new(ROOT)).into_iter().filter(|line| !is_of_aws(line));
    let one_by_one = |line: Line| {
        let parts = line.text.split(" && ").map(|part| Line { page: line.page.clone(), text: part.to_owned() });
        parts.collect::<Vec<_>>()
    };
    lines.flat_map(one_by_one).collect()
}

fn elsewhere(command: &str) -> Option<&'static (&'static str, &'static str, &'static str)> {
    TESTED_ELSEWHERE.iter().find(|(begins, ..)| command.starts_with(begins))
}

/// # Panics
/// Panics if a command has no test.
pub fn every_command_in_the_manual_has_a_test() {
    let read = |file: &str| std::fs::read_to_string(Path::new(ROOT).join(file)).expect(file);
    let commands = commands();
    for Line { page, text } in &commands {
        match elsewhere(text) {
            Some((_, file, there)) => {
                let there = if there.is_empty() { text } else { *there };
                assert!(read(file).contains(there), "{page}: {text}: {file} does not have {there:?}");
            }
            None => {
                // Commands that run here must not use absolute paths outside /etc/mtxfleet.
                let is_foreign = |word: &str| word.starts_with('/') && !word.starts_with("/etc/mtxfleet");
                let is_here = RUN_HERE.iter().any(|begins| text.starts_with(begins));
                let is_good = is_here && !text.split_whitespace().any(is_foreign);
                assert!(is_good, "{page}: {text}: name the test that runs this command in tests/tests/documented.rs");
            }
        }
    }
    for (begins, ..) in TESTED_ELSEWHERE {
        assert!(
            commands.iter().any(|line| line.text.starts_with(begins)),
            "{begins}: this command is no longer in the manual"
        );
    }
    for page in manual::commands(Path::new(ROOT)).iter().filter(|line| is_of_aws(line)).map(|line| &line.page) {
        assert!(read(page).contains("never in an account"), "{page} does not say that AWS's commands were never run");
    }
}

/// The working directory for the commands. It holds the files that they refer to, like `/etc/mtxfleet` on a real node.
struct Shell<'a> {
    cluster: &'a TestCluster,
    directory: tempfile::TempDir,
    typed: usize,
}

impl<'a> Shell<'a> {
    fn new(cluster: &'a TestCluster) -> Result<Self> {
        let directory = tempfile::tempdir()?;
        let at = |name: &str| directory.path().join(name);
        std::fs::create_dir(at("distribution"))?;
        for (node, file) in [("ingest-1", "agent.toml"), ("dist-1", "distribution/agent.toml")] {
            std::fs::copy(cluster.directory().join(node).join("mtxfleet.toml"), at(file))?;
        }
        std::fs::write(at("http.token"), &cluster.token)?;
        let day = (0..48).map(|hour| format!("{},{}\n", hour * 3_600, 100 + 50 * (hour % 24)));
        std::fs::write(at("viewers.csv"), day.collect::<String>())?;
        let certificate = "req -x509 -nodes -newkey ec -pkeyopt ec_paramgen_curve:P-256 -subj /CN=live.example \
                           -keyout privkey.pem -out fullchain.pem";
        let mut openssl = std::process::Command::new(programs::find("openssl")?);
        let made = openssl.args(certificate.split_whitespace()).current_dir(directory.path()).output()?;
        ensure!(made.status.success(), "{made:?}");
        // These children normally outlive `mtxfleet balancer`. Wrap them so that they cannot outlive the test.
        std::fs::create_dir(at("bin"))?;
        for (name, program) in
            [("bin/haproxy", programs::find("haproxy")?), ("bin/rtsp", programs::of_workspace("mtxfleet")?)]
        {
            std::fs::write(
                at(name),
                format!("#!/bin/sh\nexec setpriv --pdeathsig TERM {} \"$@\"\n", program.display()),
            )?;
            std::fs::set_permissions(at(name), std::os::unix::fs::PermissionsExt::from_mode(0o755))?;
        }
        std::os::unix::fs::symlink(programs::of_workspace("mtxfleet")?, at("bin/mtxfleet"))?;
        Ok(Self { cluster, directory, typed: 0 })
    }

    /// Substitutes this fleet's names and addresses into a command. A pattern must come before any shorter pattern that
    /// it contains.
    fn substitute(&self, command: &str) -> Result<String> {
        let (cluster, mut loopback) = (self.cluster, Loopback::next());
        let (agent, live) = (cluster.nodes[0].agent.url(), cluster.balancer.live);
        let tried = format!("rtsp://{}/tried", cluster.balancer.ingest);
        let names = [
            ("target/debug/mtxfleet", "mtxfleet".to_owned()),
            ("systemctl start mtxfleet-lb", "mtxfleet balancer $(sed s/^OPTIONS=// balancer.conf)".to_owned()),
            ("sudo ", String::new()),
            ("mtxfleet balancer", format!("mtxfleet balancer --rtsp-program bin/rtsp --dir balancer-{}", self.typed)),
            ("mtxfleet relay", format!("mtxfleet relay --listen {}", loopback.port()?)),
            ("--policy agent.toml", format!("--policy {ROOT}/docs/ref/agent.toml")),
            ("cd /etc/mtxfleet", "cd .".to_owned()),
            ("/etc/mtxfleet-lb/", "./".to_owned()),
            ("/etc/mtxfleet/", "./".to_owned()),
            ("--cluster fleet", format!("--cluster {CLUSTER}")),
            ("rtsp://live.example:9554", format!("rtsp://{live}")),
            ("rtsp://camera:PASSWORD@10.0.0.5:8554/cam1", tried.clone()),
            ("rtsp://127.0.0.1:8554/cam1", tried),
            ("@10.1.1.20/stream1", format!("@{live}/cam1 <<<secret")),
            ("user add gate", format!("user add gate{}", self.typed)),
            ("user remove camera", "user remove control-room".to_owned()),
            ("settings edit", "settings edit --from <(mtxfleet settings show --secrets)".to_owned()),
            ("rtsp://viewer:PASSWORD@10.0.0.5:9554/cam1", format!("rtsp://{live}/cam1")),
            ("rtsp://10.0.0.5:9554", format!("rtsp://{live}")),
            ("rtsp://127.0.0.1:8654/cam1", format!("rtsp://{live}/cam1")),
            // ffprobe needs no window.
            ("ffplay ", "ffprobe ".to_owned()),
            ("m2-distribution", "dist-2".to_owned()),
        ];
        let mut text =
            names.iter().fold(command.to_owned(), |text, (manual, substitute)| text.replace(manual, substitute));
        for node in ["10.0.0.1", "10.0.0.2", "10.0.0.5", "10.0.0.7", "10.0.0.8", "127.77.0.1"] {
            text = text.replace(&format!("http://{node}:8780"), &agent);
        }
        for port in [8554, 9554, 9888, 9889, 9322, 8443, 443] {
            text = text.replace(&format!("0.0.0.0:{port}"), &loopback.port()?.to_string());
        }
        ensure!(!text.contains("rtsp://10.") && !text.contains("@10."), "the command would connect to another machine");
        Ok(text)
    }

    fn spec(&self, command: &str) -> Result<ProcessSpec> {
        let path = format!("{}/bin:{}", self.directory.path().display(), std::env::var("PATH").unwrap_or_default());
        let spec = ProcessSpec::new(format!("typed-{}", self.typed), programs::find("bash")?).args(["-c", command]);
        let spec = spec.env("PATH", path).env("MTXFLEET_AGENT", self.cluster.nodes[0].agent.url());
        let spec = spec.env("MTXFLEET_TOKEN", &self.cluster.token);
        Ok(spec.env("MTXFLEET_WORKER_TOKEN", self.cluster.worker_token()).current_dir(self.directory.path()))
    }

    async fn execute(&mut self, line: &Line) -> Result<()> {
        self.typed += 1;
        let command = self.substitute(&line.text)?;
        let words: Vec<&str> = command.split(' ').collect();
        // Without a node name, the command applies to the queried agent's node.
        let node =
            words.get(2).filter(|word| !word.starts_with("--")).map_or(self.cluster.nodes[0].id.as_str(), |name| name);
        // `drain` needs a node that is in service, and `undrain` needs one that is drained.
        match words[..] {
            ["mtxfleet", "drain", ..] => self.undrain(node).await?,
            ["mtxfleet", "undrain", ..] => drop(self.cli(&["drain", node, "--wait", "--force"]).await?),
            _ => {}
        }
        if let Some((_, expected)) = LONG_RUNNING.iter().find(|(begins, _)| command.starts_with(begins)) {
            let mut staying = self.spec(&format!("exec {command}"))?.start(&self.cluster.logs())?;
            return wait_for_output(&mut staying, expected, TIMEOUT).await;
        }
        let mut run = self.spec(&command)?.start(&self.cluster.logs())?;
        let status =
            wait_for("the command to exit", COMMAND_TIMEOUT, async || run.ended().context("it goes on")).await?;
        // After so many commands the fleet may report problems, so accept those exit codes.
        let reports_problems = command.ends_with("status --check") && matches!(status.code(), Some(4 | 5));
        ensure!(status.success() || reports_problems, "{status}: {}", run.log_tail());
        if let ["mtxfleet", "drain" | "undrain", ..] = words[..] {
            self.undrain(node).await?;
        }
        Ok(())
    }

    async fn cli(&self, cli: &[&str]) -> Result<(bool, String)> {
        let url = self.cluster.nodes[0].agent.url();
        mtxfleet(&self.cluster.token, &[cli, &["--agent", &url]].concat()).await
    }

    async fn undrain(&self, node: &str) -> Result<()> {
        let id = NodeId::new(node)?;
        // Retry, because a drain in its cleanup phase must finish first.
        wait_for(format!("{node} to be back"), TIMEOUT, async || {
            self.cli(&["undrain", node]).await?;
            self.cluster.wait_in_service(&id, Duration::from_secs(5)).await
        })
        .await
    }
}

async fn wait_for_output(process: &mut Process, expected: &str, timeout: Duration) -> Result<()> {
    wait_for(format!("{expected:?}"), timeout, async || -> Result<()> {
        process.check_alive()?;
        ensure!(std::fs::read_to_string(process.log_path())?.contains(expected), "{}", process.log_tail());
        Ok(())
    })
    .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_command_in_the_manual_works() {
    let _turn = cluster::turn().await;
    let cluster = TestCluster::builder()
        .ingestion(2)
        .distribution(4)
        .cameras([CameraKind::H264])
        .start()
        .await
        .expect("the fleet starts");
    let mut shell = Shell::new(&cluster).expect("the files that the commands need");
    let mut failed = Vec::new();
    for line in commands().iter().filter(|line| elsewhere(&line.text).is_none()) {
        eprintln!("{}: {}", line.page, line.text);
        if let Err(error) = shell.execute(line).await {
            failed.push(format!("{}: {}\n    {error:#}", line.page, line.text));
        }
    }
    assert!(failed.is_empty(), "{}", failed.join("\n"));
}

#[tokio::test]
async fn aws_commands_in_the_manual_work_on_moto() {
    let what = "the manual's commands for AWS, on moto";
    let directory = tempfile::tempdir().expect("a temporary directory");
    let moto = tokio::task::spawn_blocking(install_moto).await.expect("no panic");
    let program = match (moto, Python::install(&["awscli>=1.29,<2"], directory.path()).await) {
        (Ok(program), Ok(_)) => program,
        (Err(why), _) | (_, Err(why)) => return notes::skipped(what, &format!("{why:#}")),
    };
    let (moto, url) = start_moto(program, directory.path()).await.expect("it starts");
    let template = std::fs::read_to_string(format!("{ROOT}/packaging/aws/fleet.yaml")).expect("readable");
    let (parameters, _) = template.split_once("\nConditions:").expect("the parameters come first");
    // moto cannot update a stack that has a list parameter.
    let parameters = parameters.replace("CommaDelimitedList", "String");
    std::fs::write(directory.path().join("fleet.yaml"), parameters + STACK).expect("written");

    let home = directory.path().display().to_string();
    let path = format!("{home}/venv/bin:{}", std::env::var("PATH").unwrap_or_default());
    let lines = manual::commands(Path::new(ROOT)).into_iter().filter(is_of_aws);
    for (number, Line { page, text }) in lines.enumerate() {
        let command = ON_MOTO.iter().fold(text.clone(), |text, (manual, substitute)| text.replace(manual, substitute));
        let spec = ProcessSpec::new(format!("aws-{number}"), programs::find("bash").expect("it exists"))
            .args(["-c", &command]);
        // Override HOME, so that the user's real AWS credentials are never used.
        let spec = spec.env("HOME", &home).env("PATH", &path).env("AWS_IGNORE_CONFIGURED_ENDPOINT_URLS", "false");
        let services = ["", "_CLOUDFORMATION", "_EC2", "_AUTO_SCALING"];
        let spec = services.iter().fold(spec, |spec, service| spec.env(&format!("AWS_ENDPOINT_URL{service}"), &url));
        let spec = spec.env("AWS_ACCESS_KEY_ID", "test").env("AWS_SECRET_ACCESS_KEY", "test");
        let spec = spec.env("AWS_DEFAULT_REGION", "us-east-1").env("AWS_EC2_METADATA_DISABLED", "true");
        let mut run = spec.current_dir(directory.path()).start(directory.path()).expect("it starts");
        let ended = wait_for("the command to exit", COMMAND_TIMEOUT, async || run.ended().context("it goes on")).await;
        // Unlike AWS, moto fails to delete a stack whose group was already deleted.
        let is_good = ended.expect("in time").success() || run.log_tail().contains("AutoScalingGroup name not found");
        assert!(is_good, "{page}: {text}\n{}\n{}", run.log_tail(), moto.log_tail());
    }
    notes::ran(what);
}

/// Runs the program behind `make demo`, which is the first thing that a new user tries.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn readme_commands_work_on_the_fleet_that_the_demo_keeps() {
    let _turn = cluster::turn().await;
    let directory = tempfile::tempdir().expect("a temporary directory");
    let demo = ProcessSpec::new("demo", programs::of_workspace("mtxfleet-demo").expect("built"));
    let mut demo = demo.args(["--quick", "--keep"]).start(directory.path()).expect("it starts");
    wait_for_output(&mut demo, "export MTXFLEET_AGENT=", COMMAND_TIMEOUT).await.expect("the demo finishes");
    let log = std::fs::read_to_string(demo.log_path()).expect("its log");
    let value = |name: &str| {
        let (_, rest) = log.split_once(&format!("{name}=")).expect("it is exported");
        rest.split_whitespace().next().expect("a value").to_owned()
    };
    let (agent, token) = (value("MTXFLEET_AGENT"), value("MTXFLEET_TOKEN"));
    let run = async |args: &[&str]| {
        let (done, text) = mtxfleet(&token, &[args, &["--agent", &agent]].concat()).await.expect("it runs");
        assert!(done, "{args:?}: {text}");
        text
    };
    let distribution = async |wanted: NodeState| -> Vec<String> {
        let fleet: FleetView = serde_json::from_str(&run(&["status", "--json"]).await).expect("the fleet starts");
        let is_of_role = |facts: &mtxfleet_wire::NodeFacts| facts.role == Role::Distribution;
        let members = fleet.members.iter().filter(|member| member.facts.as_ref().is_some_and(is_of_role));
        let so = members.filter(|member| member.load.as_ref().is_some_and(|load| load.state == wanted));
        so.map(|member| member.node.to_string()).collect()
    };
    let drained = distribution(NodeState::Offline).await;
    assert_eq!(drained.len(), 1, "one is still drained");
    run(&["undrain", &drained[0]]).await;
    wait_for("it to be active again", TIMEOUT, async || {
        let active = distribution(NodeState::Active).await;
        if active.len() == 3 { Ok(()) } else { Err(active.join(", ")) }
    })
    .await
    .expect("in time");
    let other = distribution(NodeState::Active).await.into_iter().find(|node| *node != drained[0]).expect("two more");
    assert!(run(&["drain", &other, "--wait"]).await.contains("is out of service"));
}
