//! Contract tests for the AWS model. The same API calls run against the model and against moto, so
//! that the model cannot be tailored to this project. moto has no lifecycle hooks or connection
//! draining, so those are not cross-checked. The metadata service is checked in the same way
//! against AWS's own `ec2-metadata-mock`.

use std::net::IpAddr;
use std::path::PathBuf;
use std::process::Command;
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use mtxfleet_aws::{Endpoints, InstanceLifecycle, Machine, Metadata};
use mtxfleet_tests::aws_cloud::client::{QueryClient, QueryResponse};
use mtxfleet_tests::aws_cloud::group::Group;
use mtxfleet_tests::aws_cloud::targets::{BalancerKind, TargetGroup};
use mtxfleet_tests::aws_cloud::{Cloud, REGION, Server};
use mtxfleet_tests::cluster::address::Loopback;
use mtxfleet_tests::cluster::agent::client;
use mtxfleet_tests::cluster::process::{Process, ProcessSpec};
use mtxfleet_tests::cluster::programs;
use mtxfleet_tests::cluster::wait::{TIMEOUT, wait_for};
use mtxfleet_tests::notes;
use mtxfleet_wire::UnixMillis;

const GROUP: (&str, &str) = ("AutoScalingGroupName", "viewers");

/// Long enough for all automatic state transitions to finish.
const SETTLE_TIME: Duration = Duration::from_secs(400);

/// An AWS implementation under test: our model or the moto emulator. It has the group `viewers`
/// (minimum 1, maximum 3, desired 2) and a target group on port 8554.
struct Backend {
    auto_scaling: QueryClient,
    balancing: QueryClient,
    target_group: String,
    model: Option<Server>,
}

impl Backend {
    async fn model() -> Result<Self> {
        let mut cloud = Cloud::new(1, UnixMillis(1_790_000_000_000));
        let target_group =
            cloud.create_target_group(TargetGroup::new("rtsp", BalancerKind::Network, 8554));
        cloud.create_group(Group {
            protects_new_instances: true,
            ..Group::new(GROUP.1, 1, 3, 2)
        });
        cloud.advance(SETTLE_TIME);

        let server = Server::start(cloud).await?;
        let auto_scaling = QueryClient::auto_scaling(&server.url);
        let balancing = QueryClient::balancing(&server.url);
        Ok(Self {
            auto_scaling,
            balancing,
            target_group,
            model: Some(server),
        })
    }

    async fn moto(url: &str) -> Result<Self> {
        let auto_scaling = QueryClient::auto_scaling(url);
        let balancing = QueryClient::balancing(url);
        let vpcs = QueryClient::new(url, "ec2", "2016-11-15")
            .call("DescribeVpcs", &[])
            .await?;
        let vpc = vpcs.one("vpcId").context("a VPC")?;
        let launch = ("LaunchConfigurationName", "image");
        let image = [
            launch,
            ("ImageId", "ami-12c6146b"),
            ("InstanceType", "c7g.xlarge"),
        ];

        done(
            &auto_scaling
                .call("CreateLaunchConfiguration", &image)
                .await?,
        )?;

        let zone = format!("{REGION}a");
        let sizes = [("MinSize", "1"), ("MaxSize", "3"), ("DesiredCapacity", "2")];
        let more = [
            ("AvailabilityZones.member.1", zone.as_str()),
            ("NewInstancesProtectedFromScaleIn", "true"),
        ];
        done(
            &auto_scaling
                .call(
                    "CreateAutoScalingGroup",
                    &[&sizes[..], &[GROUP, launch], &more].concat(),
                )
                .await?,
        )?;

        let target_group = [
            ("Name", "rtsp"),
            ("Protocol", "TCP"),
            ("Port", "8554"),
            ("VpcId", vpc),
        ];
        let created = balancing.call("CreateTargetGroup", &target_group).await?;
        let target_group = created.one("TargetGroupArn").context("an ARN")?.to_owned();
        Ok(Self {
            auto_scaling,
            balancing,
            target_group,
            model: None,
        })
    }

    /// Calls Auto Scaling, then advances the model's clock so that the call takes full effect.
    async fn call(&self, action: &str, fields: &[(&str, &str)]) -> Result<QueryResponse> {
        let answer = self.auto_scaling.call(action, fields).await?;
        done(&answer).context(action.to_owned())?;
        if let Some(model) = &self.model {
            model.cloud().advance(SETTLE_TIME);
        }
        Ok(answer)
    }

    async fn target(&self, action: &str, id: Option<&str>) -> Result<QueryResponse> {
        let named = id.map(|id| ("Targets.member.1.Id", id));
        let fields: Vec<_> = [("TargetGroupArn", self.target_group.as_str())]
            .into_iter()
            .chain(named)
            .collect();
        let answer = self.balancing.call(action, &fields).await?;
        done(&answer).context(action.to_owned())?;
        Ok(answer)
    }

    /// Returns the desired capacity and the IDs of the instances in service.
    async fn group(&self) -> Result<(String, Vec<String>)> {
        let answer = self
            .call(
                "DescribeAutoScalingGroups",
                &[("AutoScalingGroupNames.member.1", GROUP.1)],
            )
            .await?;
        let ids = answer.all("InstanceId");
        let states = answer.all("LifecycleState");
        ensure!(
            ids.len() == states.len()
                && answer.all("HealthStatus").iter().all(|it| *it == "Healthy"),
            "{answer:?}"
        );

        let serve = ids
            .iter()
            .zip(states)
            .filter(|(_, state)| *state == "InService")
            .map(|(id, _)| (*id).to_owned());
        Ok((
            answer
                .one("DesiredCapacity")
                .context("a number")?
                .to_owned(),
            serve.collect(),
        ))
    }
}

fn done(answer: &QueryResponse) -> Result<()> {
    ensure!(answer.status == 200, "{answer:?}");
    Ok(())
}

async fn check_contract(backend: &Backend) -> Result<()> {
    // Listings are complete, and unknown names are omitted without an error.
    let (desired, ids) = backend.group().await?;
    ensure!(
        (desired.as_str(), ids.len()) == ("2", 2),
        "{desired}, {ids:?}"
    );

    let unknown = backend
        .call(
            "DescribeAutoScalingGroups",
            &[("AutoScalingGroupNames.member.1", "nobody")],
        )
        .await?;
    ensure!(unknown.all("member").is_empty(), "{unknown:?}");

    let one = [
        ("InstanceIds.member.1", ids[0].as_str()),
        ("InstanceIds.member.2", "i-0123456789abcdef0"),
    ];
    let listed = backend.call("DescribeAutoScalingInstances", &one).await?;
    ensure!(listed.all("InstanceId") == [ids[0].as_str()], "{listed:?}");

    let described = (
        listed.one("AutoScalingGroupName"),
        listed.one("ProtectedFromScaleIn"),
    );
    ensure!(described == (Some(GROUP.1), Some("true")), "{listed:?}");

    // The desired capacity is reached, and setting it again changes nothing.
    for _ in 0..2 {
        backend
            .call(
                "SetDesiredCapacity",
                &[GROUP, ("DesiredCapacity", "3"), ("HonorCooldown", "false")],
            )
            .await?;

        let (desired, more) = backend.group().await?;
        ensure!(
            (desired.as_str(), more.len()) == ("3", 3) && ids.iter().all(|id| more.contains(id)),
            "{more:?}"
        );
    }

    // Terminating with decrement shrinks the group. Terminating without it launches a replacement.
    let end = async |id: &str, decrement: &str| {
        let fields = [
            ("InstanceId", id),
            ("ShouldDecrementDesiredCapacity", decrement),
        ];
        backend
            .call("TerminateInstanceInAutoScalingGroup", &fields)
            .await
    };
    let activity = end(&ids[0], "true").await?;
    ensure!(
        activity
            .one("Description")
            .is_some_and(|text| text.contains(&ids[0])),
        "{activity:?}"
    );

    let (desired, left) = backend.group().await?;
    ensure!(
        (desired.as_str(), left.len()) == ("2", 2) && !left.contains(&ids[0]),
        "{left:?}"
    );

    end(&ids[1], "false").await?;
    let (desired, left) = backend.group().await?;
    ensure!(
        (desired.as_str(), left.len()) == ("2", 2) && !left.contains(&ids[1]),
        "{left:?}"
    );

    let unprotected = [
        GROUP,
        ("InstanceIds.member.1", left[0].as_str()),
        ("ProtectedFromScaleIn", "false"),
    ];
    backend.call("SetInstanceProtection", &unprotected).await?;

    let listed = backend
        .call(
            "DescribeAutoScalingInstances",
            &[("InstanceIds.member.1", left[0].as_str())],
        )
        .await?;
    ensure!(
        listed.one("ProtectedFromScaleIn") == Some("false"),
        "{listed:?}"
    );

    // A target stays registered until it is deregistered. AWS accepts a second deregistration, but
    // moto does not.
    let id = Some(left[0].as_str());
    let health = async || -> Result<(Option<String>, Option<String>)> {
        let answer = backend.target("DescribeTargetHealth", id).await?;
        Ok((
            answer.one("State").map(str::to_owned),
            answer.one("Reason").map(str::to_owned),
        ))
    };
    let absent = (
        Some("unused".to_owned()),
        Some("Target.NotRegistered".to_owned()),
    );
    let before = health().await?;

    ensure!(before == absent, "{before:?}");
    backend.target("RegisterTargets", id).await?;
    backend.group().await?;
    let there = health().await?;
    ensure!(there.0.as_deref() == Some("healthy"), "{there:?}");

    let all = backend.target("DescribeTargetHealth", None).await?;
    ensure!(
        (all.one("Id"), all.one("Port")) == (id, Some("8554")),
        "{all:?}"
    );

    for _ in 0..if backend.model.is_some() { 2 } else { 1 } {
        backend.target("DeregisterTargets", id).await?;
        backend.group().await?;
        let after = health().await?;
        ensure!(after == absent, "{after:?}");
    }

    let unknown = backend.target_group.replace("rtsp", "nothing");
    let unknown = backend
        .balancing
        .call("DescribeTargetHealth", &[("TargetGroupArn", &unknown)])
        .await?;
    ensure!(
        unknown.status == 400 && unknown.one("Code") == Some("TargetGroupNotFound"),
        "{unknown:?}"
    );
    Ok(())
}

pub async fn model_meets_the_contract() {
    let backend = Backend::model().await.expect("a port");
    check_contract(&backend).await.expect("the contract holds");
    let (_, ids) = backend.group().await.expect("it has some");
    let server = backend.model.expect("it is one");
    server.cloud().interrupt(&ids[0]);
    server.cloud().plan_maintenance(&ids[0], SETTLE_TIME);
    let metadata = server.metadata(&ids[0]).await.expect("a port");
    check_metadata(&metadata).await.expect("the contract holds");
}

/// Checks the metadata of an instance that has both a spot interruption and scheduled maintenance.
async fn check_metadata(url: &str) -> Result<()> {
    let url = || url.parse().ok();
    let endpoints = Endpoints {
        metadata: url(),
        autoscaling: url(),
        elb: url(),
        others: None,
    }
    .resolve()?;
    let metadata = Metadata::new(&endpoints)?;
    let machine = Machine::fetch(&metadata).await?;
    let is_placed = machine.zone.starts_with(&machine.region) && machine.zone != machine.region;
    ensure!(
        machine.instance.as_str().starts_with("i-") && is_placed,
        "{machine:?}"
    );
    ensure!(machine.address.parse::<IpAddr>().is_ok(), "{machine:?}");

    let nothing = metadata.get("meta-data/nothing").await?;
    ensure!(nothing.is_none(), "{nothing:?}");
    let image = metadata.get("meta-data/ami-id").await?;
    ensure!(
        image.as_ref().is_none_or(|image| image.starts_with("ami-")),
        "{image:?}"
    );

    let credentials_path = "meta-data/iam/security-credentials/";
    let role = metadata.require(credentials_path).await?;
    let given: serde_json::Value = serde_json::from_str(
        &metadata
            .require(&format!("{credentials_path}{role}"))
            .await?,
    )?;
    let fields = ["AccessKeyId", "SecretAccessKey", "Token", "Expiration"];
    ensure!(
        given["Code"] == "Success" && fields.iter().all(|field| given[field].is_string()),
        "{given}"
    );

    let lifecycle = InstanceLifecycle::fetch(&metadata).await?;
    let [(spot, Some(gone)), (_, None), (maintenance, Some(_))] = &lifecycle.notices[..] else {
        bail!("{lifecycle:?}")
    };

    ensure!(
        spot.contains("terminate") && maintenance.contains("maintenance") && !lifecycle.is_new,
        "{lifecycle:?}"
    );
    ensure!(gone.0 > 1_700_000_000_000, "{lifecycle:?}");
    Ok(())
}

/// Installs moto into a virtual environment in the target directory, unless it is already there.
pub fn install_moto() -> Result<PathBuf> {
    static INSTALLING: Mutex<()> = Mutex::new(());
    let _one = INSTALLING.lock().unwrap_or_else(PoisonError::into_inner);
    let programs = std::env::current_exe()?;
    let venv = programs
        .ancestors()
        .nth(3)
        .context("a target folder")?
        .join("moto");
    let server = venv.join("bin/moto_server");
    if !server.exists() {
        let run = |program: &str, args: &[&str]| -> Result<()> {
            let ran = Command::new(program)
                .args(args)
                .output()
                .with_context(|| format!("{program} does not run"))?;
            ensure!(
                ran.status.success(),
                "{program} {args:?}: {}",
                String::from_utf8_lossy(&ran.stderr).trim()
            );
            Ok(())
        };

        let directory = venv.display().to_string();
        let pip = venv.join("bin/pip").display().to_string();
        run("python3", &["-m", "venv", &directory])?;
        run(
            &pip,
            &[
                "install",
                "--quiet",
                "--disable-pip-version-check",
                "moto[server]>=5,<6",
            ],
        )?;
    }

    Ok(server)
}

pub async fn start_moto(program: PathBuf, logs: &std::path::Path) -> Result<(Process, String)> {
    let address = Loopback::next().port()?;
    let at = [
        "-H".to_owned(),
        address.ip().to_string(),
        "-p".to_owned(),
        address.port().to_string(),
    ];
    let spec = ProcessSpec::new("moto", program)
        .args(at)
        .env("AWS_EC2_METADATA_DISABLED", "true");
    let mut moto = spec.start(logs)?;
    let url = format!("http://{address}");

    wait_for("moto to answer", TIMEOUT, async || -> Result<()> {
        moto.check_alive()?;
        client()
            .get(format!("{url}/moto-api/"))
            .send()
            .await?
            .error_for_status()?;
        Ok(())
    })
    .await?;
    Ok((moto, url))
}

mod soak {
    use super::*;

    #[tokio::test]
    async fn aws_metadata_mock_meets_the_metadata_contract() {
        const MOCK: &str = "ec2-metadata-mock";
        let what = "the contract of the metadata service on AWS's own mock";
        let Ok(program) = programs::find(MOCK) else {
            let releases = "https://github.com/aws/amazon-ec2-metadata-mock/releases";
            return notes::skipped(what, &format!("no {MOCK} on PATH (from {releases})"));
        };

        let directory = tempfile::tempdir().expect("a temporary directory");
        let address = Loopback::next().port().expect("a port");
        let at = [
            "--hostname".to_owned(),
            address.ip().to_string(),
            "--port".to_owned(),
            address.port().to_string(),
        ];
        let spec = ProcessSpec::new(MOCK, program)
            .args(at)
            .args(["--imdsv2"])
            .env("HOME", directory.path().display().to_string());
        let mut mock = spec.start(directory.path()).expect("it runs");
        let url = format!("http://{address}");

        wait_for("the mock to answer", TIMEOUT, async || -> Result<()> {
            mock.check_alive()?;
            client()
                .get(format!("{url}/latest/meta-data/"))
                .send()
                .await?;
            Ok(())
        })
        .await
        .expect("it starts");
        check_metadata(&url).await.expect("the contract holds");
        notes::ran(what);
    }

    #[tokio::test]
    async fn moto_meets_the_contract() {
        let installed = tokio::task::spawn_blocking(install_moto)
            .await
            .expect("no panic");
        let program = match installed {
            Ok(program) => program,
            Err(why) => {
                return notes::skipped("the contract of AWS's calls on moto", &format!("{why:#}"));
            }
        };
        let logs = tempfile::tempdir().expect("a temporary directory");
        let (_moto, url) = start_moto(program, logs.path()).await.expect("it starts");
        check_contract(&Backend::moto(&url).await.expect("a group"))
            .await
            .expect("the contract holds");
        notes::ran("the contract of AWS's calls, on moto");
    }
}
