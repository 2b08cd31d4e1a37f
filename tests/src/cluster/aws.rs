//! Runs test cluster nodes on the AWS model. Launching an instance starts a media server and an
//! agent with the `aws` driver, and terminating it kills both.
//!
//! Each machine occupies a slot with fixed addresses, as in the local cloud, so that HAProxy can be
//! configured in advance.

mod machine;

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use mediamtx_config::{Credential, Server as Balanced};
use mtxfleet_wire::{DrainRecord, Liveness, MemberView, NodeId, NodeState, Role, UnixMillis};
use tokio::task::JoinHandle;

use super::address::Loopback;
use super::agent::Api;
use super::media_server::Listeners;
use super::node::{Fields, Shared, agent_config};
use super::wait::{TIMEOUT, wait_for};
use super::{CLUSTER, TestCluster};
use crate::aws_cloud::balancer::{Addresses, Balancer};
use crate::aws_cloud::client::QueryClient;
use crate::aws_cloud::targets::TargetGroup;
use crate::aws_cloud::{Cloud, Group, MachineAction, Server, Timings, template};
use crate::server_binary::ServerBinary;
use machine::Machine;

/// How often the model is polled for machine actions.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Settings for the test cluster's Auto Scaling group. The default is the distribution group from
/// `packaging/aws/fleet.yaml`, with no instances.
#[derive(Debug, Clone)]
pub struct AwsSettings {
    pub group: Group,
    pub pace: Timings,
    /// The seed for the model's random faults and instance IDs.
    pub seed: u64,
    /// The target groups in which the instances are registered.
    pub target_groups: Vec<TargetGroup>,
    /// The maximum number of machines running at once, including those that are terminating.
    pub slots: usize,
    /// Extra TOML tables for the agents' configuration.
    pub tables: String,
}

impl Default for AwsSettings {
    fn default() -> Self {
        let declared = template::group("DistributionNodes", CLUSTER)
            .expect("the model supports everything that the template declares");
        Self {
            group: Group { max: 4, ..declared },
            pace: Timings::quick(),
            seed: 1,
            target_groups: Vec::new(),
            slots: 6,
            tables: "[orchestrator]\nenabled = false\n".to_owned(),
        }
    }
}

/// A slot: the fixed addresses and configuration that one simulated machine uses while it runs.
#[derive(Debug, Clone)]
struct Slot {
    name: String,
    at: Listeners,
    http: SocketAddr,
    agent_check: SocketAddr,
    /// The agent's configuration. It has no node ID, which the agent reads from the metadata
    /// service.
    config: String,
}

/// The programs and credentials that all machines share.
#[derive(Debug)]
struct Image {
    server: ServerBinary,
    agent: PathBuf,
    credential: Credential,
    token: String,
    dir: PathBuf,
    logs: PathBuf,
}

/// The final state of a machine that was terminated.
#[derive(Debug, Clone)]
pub struct FinalState {
    pub instance: String,
    /// The record of the machine's last drain, if it finished one.
    pub drain: Option<DrainRecord>,
}

#[derive(Debug, Default)]
struct Machines {
    running: BTreeMap<String, Machine>,
    final_states: Vec<FinalState>,
    /// If set, new machines start only the agent and no media server.
    without_server: bool,
}

/// The AWS model and the machines that it has started.
#[derive(Debug)]
pub struct Aws {
    pub server: Arc<Server>,
    slots: Vec<Slot>,
    image: Arc<Image>,
    machines: Arc<Mutex<Machines>>,
    group: String,
    task: JoinHandle<()>,
}

impl Aws {
    pub(super) async fn start(
        mut settings: AwsSettings,
        shared: &Shared,
        loopback: &mut Loopback,
        directory: &Path,
        logs: &Path,
    ) -> Result<Self> {
        let dir = directory.join("aws");
        std::fs::create_dir(&dir)?;
        let epoch = std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH)?;
        let mut cloud = Cloud::new(settings.seed, UnixMillis(epoch.as_millis() as u64));
        cloud.timings = settings.pace;

        let targets = settings
            .target_groups
            .drain(..)
            .map(|group| cloud.create_target_group(group));
        settings.group.target_groups.extend(targets);

        let group = settings.group.name.clone();
        cloud.create_group(settings.group);
        let server = Arc::new(Server::start(cloud).await?);
        server.follow_real_time();

        let slots =
            (1..=settings.slots).map(|number| slot(number, &settings.tables, shared, loopback));
        let slots = slots.collect::<Result<Vec<_>>>()?;
        let image = Arc::new(Image {
            server: shared.binary.clone(),
            agent: shared.agent.clone(),
            credential: shared.credential.clone(),
            token: shared.token.clone(),
            dir,
            logs: logs.to_owned(),
        });
        let machines = Arc::<Mutex<Machines>>::default();
        let task = tokio::spawn(run(
            Arc::clone(&server),
            slots.clone(),
            Arc::clone(&image),
            Arc::clone(&machines),
        ));

        Ok(Self {
            server,
            slots,
            image,
            machines,
            group,
            task,
        })
    }

    /// Returns an HAProxy backend server for each slot, which is a fixed set of addresses that one
    /// simulated machine can occupy.
    pub(super) fn balanced(&self) -> impl Iterator<Item = Balanced> {
        self.slots
            .iter()
            .map(|slot| Balanced::new(&slot.name, slot.at.rtsp, slot.agent_check))
    }

    fn machines(&self) -> MutexGuard<'_, Machines> {
        lock(&self.machines)
    }

    /// Returns the current state of the group directly from the model, without an API call.
    #[must_use]
    pub fn group(&self) -> Group {
        self.server.cloud().groups[&self.group].clone()
    }

    /// Makes an Auto Scaling call as an operator, and retries it while it fails.
    ///
    /// # Errors
    /// Fails if the call is still rejected when the timeout expires.
    pub async fn call(&self, action: &str, fields: &[(&str, &str)]) -> Result<()> {
        let caller = QueryClient::auto_scaling(&self.server.url);
        wait_for(action, TIMEOUT, async || -> Result<()> {
            let answer = caller.call(action, fields).await?;
            ensure!(answer.status == 200, "{:?}", answer.refusal());
            Ok(())
        })
        .await
    }

    /// Sets the Auto Scaling group's desired capacity.
    ///
    /// # Errors
    ///
    /// Fails if the call is still rejected after the retries of [`Self::call`].
    pub async fn set_desired(&self, desired: usize) -> Result<()> {
        let fields = [
            ("AutoScalingGroupName", self.group.as_str()),
            ("DesiredCapacity", &desired.to_string()),
        ];
        self.call("SetDesiredCapacity", &fields).await
    }

    /// Asks the Auto Scaling group to terminate this instance and launch a replacement.
    ///
    /// # Errors
    ///
    /// Fails if the call is still rejected after the retries of [`Self::call`].
    pub async fn replace(&self, instance: &str) -> Result<()> {
        let fields = [
            ("InstanceId", instance),
            ("ShouldDecrementDesiredCapacity", "false"),
        ];
        self.call("TerminateInstanceInAutoScalingGroup", &fields)
            .await
    }

    /// # Errors
    /// Fails if the instance has no running machine.
    pub fn api(&self, instance: &str) -> Result<Api> {
        let found = self
            .machines()
            .running
            .get(instance)
            .map(|machine| machine.api.clone());
        found.with_context(|| format!("{instance} has no running machine"))
    }

    /// Kills an agent. The simulated service manager then restarts it.
    ///
    /// # Errors
    /// Fails if the instance has no running machine.
    pub fn kill_agent(&self, instance: &str) -> Result<()> {
        let mut machines = self.machines();
        machines
            .running
            .get_mut(instance)
            .with_context(|| format!("{instance} has no running machine"))?
            .kill_agent();
        Ok(())
    }

    /// Returns the last lines of an agent's log.
    #[must_use]
    pub fn log_of(&self, instance: &str) -> String {
        super::process::tail(&self.image.logs.join(format!("{instance}.log")))
    }

    /// If `hold` is true, new machines start without a media server. If it is false, they start
    /// with one, and all missing servers start now.
    ///
    /// # Errors
    /// Fails if a missing server does not start.
    pub fn hold_servers(&self, hold: bool) -> Result<()> {
        let mut machines = self.machines();
        machines.without_server = hold;
        if !hold {
            machines
                .running
                .values_mut()
                .try_for_each(|machine| machine.start_server(&self.image))?;
        }
        Ok(())
    }

    /// Returns the number of machines that are actually running, which may differ from the group's
    /// view.
    #[must_use]
    pub fn running(&self) -> usize {
        self.machines().running.len()
    }

    /// Starts a Network Load Balancer in front of the machines.
    ///
    /// # Errors
    /// Fails if the group has no target group or no port can be bound.
    pub async fn balancer(&self) -> Result<Balancer> {
        let group = self
            .group()
            .target_groups
            .first()
            .cloned()
            .context("the group has no target group")?;
        Balancer::start(
            Arc::clone(&self.server),
            &group,
            Arc::new(Servers(Arc::clone(&self.machines))),
        )
        .await
    }

    /// Returns the final state of every machine that has been terminated.
    #[must_use]
    pub fn final_states(&self) -> Vec<FinalState> {
        self.machines().final_states.clone()
    }

    /// Counts the executed calls of this action that name the instance.
    #[must_use]
    pub fn executed_calls(&self, action: &str, instance: &str) -> usize {
        let cloud = self.server.cloud();
        cloud
            .calls
            .iter()
            .filter(|call| call.action == action && call.was_done() && call.concerns(instance))
            .count()
    }
}

/// Looks up the RTSP address of each machine's media server.
struct Servers(Arc<Mutex<Machines>>);

impl Addresses for Servers {
    fn address_of(&self, instance: &str) -> Option<SocketAddr> {
        lock(&self.0)
            .running
            .get(instance)
            .map(|machine| machine.at.rtsp)
    }
}

impl Drop for Aws {
    fn drop(&mut self) {
        self.task.abort();
        let machines = std::mem::take(&mut self.machines().running);
        machines
            .into_values()
            .for_each(|machine| drop(machine.power_off()));
    }
}

fn lock(machines: &Mutex<Machines>) -> MutexGuard<'_, Machines> {
    machines.lock().unwrap_or_else(PoisonError::into_inner)
}

fn slot(number: usize, tables: &str, shared: &Shared, loopback: &mut Loopback) -> Result<Slot> {
    let name = format!("aws-slot-{number}");
    let at = Listeners::next(loopback)?;
    let gossip = loopback.port()?;
    let http = loopback.port()?;
    let agent_check = loopback.port()?;
    let seeds: Vec<String> = shared
        .seeds
        .iter()
        .map(|seed| format!("\"{seed}\""))
        .collect();
    let fields = Fields {
        id: "{id}".to_owned(),
        role: Role::Distribution,
        state: "{state}".to_owned(),
        ip: "{ip}".to_owned(),
        api: at.api.to_string(),
        metrics: at.metrics.to_string(),
        playback: at.playback.to_string(),
        rtsp: at.rtsp.to_string(),
        gossip: gossip.to_string(),
        seeds: seeds.join(", "),
        http: http.to_string(),
        resolver: at.resolver.to_string(),
        agent_check: agent_check.to_string(),
        balanced_as: name.clone(),
        instance: None,
        web: false,
        disk: None,
    };

    // The agent gets its node ID and address from the metadata service.
    let config = agent_config(&fields, shared)
        .replace("id = \"{id}\"\n", "")
        .replace("advertise = \"{ip}\"\n", "");
    Ok(Slot {
        name,
        at,
        http,
        agent_check,
        config: config + tables,
    })
}

/// Starts and stops the processes of simulated machines as the AWS model requests, and restarts
/// agents that have exited.
async fn run(
    server: Arc<Server>,
    slots: Vec<Slot>,
    image: Arc<Image>,
    machines: Arc<Mutex<Machines>>,
) {
    loop {
        let actions = server.cloud().take_actions();
        for action in actions {
            match action {
                MachineAction::Start { instance, .. } => {
                    if let Err(error) = boot(&server, &slots, &image, &machines, &instance).await {
                        eprintln!("cannot boot {instance}: {error:#}");
                        server.cloud().lose(&instance);
                    }
                }
                MachineAction::Pause { instance, .. } | MachineAction::Stop { instance, .. } => {
                    let Some(machine) = lock(&machines).running.remove(&instance) else {
                        continue;
                    };
                    let drain = tokio::task::spawn_blocking(move || machine.power_off())
                        .await
                        .ok()
                        .flatten();
                    lock(&machines)
                        .final_states
                        .push(FinalState { instance, drain });
                }
                MachineAction::Launched { .. } => {}
            }
        }

        lock(&machines)
            .running
            .values_mut()
            .for_each(Machine::restart_agent_if_exited);
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

async fn boot(
    server: &Server,
    slots: &[Slot],
    image: &Image,
    machines: &Mutex<Machines>,
    instance: &str,
) -> Result<()> {
    let metadata = server.metadata(instance).await?;
    let mut machines = lock(machines);
    let is_free = |slot: &&Slot| {
        machines
            .running
            .values()
            .all(|machine| machine.slot != slot.name)
    };
    let slot = slots.iter().find(is_free).context("no slot is free")?;
    let address = crate::aws_cloud::metadata::Addresses {
        private: slot.at.rtsp.ip().to_string(),
        public: None,
    };

    server
        .cloud()
        .metadata
        .addresses
        .insert(instance.to_owned(), address);

    let mut machine = Machine::boot(slot, image, instance, &metadata, &server.url)?;
    if !machines.without_server {
        machine.start_server(image)?;
    }
    machines.running.insert(instance.to_owned(), machine);
    Ok(())
}

impl TestCluster {
    /// Returns the test cluster's simulated AWS account and its machines.
    ///
    /// # Errors
    ///
    /// Fails if the test cluster was built without AWS.
    pub fn aws(&self) -> Result<&Aws> {
        self.aws
            .as_ref()
            .context("this test cluster has no AWS model; build it with Builder::aws")
    }

    /// Waits until the cloud, the fleet and HAProxy all see `count` instances in service, and
    /// returns their IDs.
    ///
    /// # Errors
    /// Fails on timeout.
    pub async fn wait_aws_nodes(&self, count: usize, timeout: Duration) -> Result<Vec<String>> {
        let aws = self.aws()?;
        let what = format!("{count} AWS instances to be in service");
        let waited = wait_for(what, timeout, async || -> Result<Vec<String>> {
            let group = aws.group();
            let serving = group
                .instances
                .iter()
                .filter(|it| it.lifecycle_state() == "InService");
            let serving: Vec<String> = serving.map(|instance| instance.id.clone()).collect();
            let states: Vec<String> = group
                .instances
                .iter()
                .map(|it| it.lifecycle_state())
                .collect();
            ensure!(serving.len() == count, "{states:?}");

            let fleet = self.any_agent().await?.fleet().await?;
            let is_active = |member: &MemberView| {
                member.liveness == Liveness::Alive
                    && member
                        .load
                        .as_ref()
                        .is_some_and(|load| load.state == NodeState::Active)
            };
            for id in &serving {
                let member = fleet
                    .members
                    .iter()
                    .find(|member| member.node.as_str() == id);
                ensure!(member.is_some_and(is_active), "{id} is {member:?}");

                let slot = aws
                    .machines()
                    .running
                    .get(id)
                    .map(|machine| machine.slot.clone())
                    .context("no machine")?;
                let balanced = self
                    .balancer
                    .statistics()
                    .server(Role::Distribution, &NodeId::new(slot)?)
                    .await?;
                ensure!(
                    balanced.status == "UP",
                    "HAProxy sees {id} as {}",
                    balanced.status
                );
            }

            Ok(serving)
        });

        waited.await.with_context(|| {
            let logs = aws
                .group()
                .instances
                .into_iter()
                .map(|it| format!("{}:\n{}", it.id, aws.log_of(&it.id)));
            format!(
                "last lines of the agents' logs:\n{}",
                logs.collect::<Vec<_>>().join("\n")
            )
        })
    }

    /// Returns each instance with the number of RTSP connections that workers have to it, busiest
    /// first.
    ///
    /// It waits until there is at least one connection, because a worker that is changing nodes may
    /// briefly be listed nowhere.
    ///
    /// # Errors
    ///
    /// Fails if no worker appears within [`TIMEOUT`].
    pub async fn aws_nodes_by_legs(&self) -> Result<Vec<(String, usize)>> {
        let aws = self.aws()?;
        wait_for("workers at a machine", TIMEOUT, async || -> Result<_> {
            let mut machines = Vec::new();
            for instance in aws.group().counted() {
                let api = aws.api(&instance.id)?;
                let streams = api.streams().await?;
                let here = streams.iter().filter(|it| it.node == api.node);
                machines.push((
                    instance.id.clone(),
                    here.map(|it| it.stream.legs.len()).sum::<usize>(),
                ));
            }

            machines.sort_by_key(|(_, legs)| std::cmp::Reverse(*legs));
            ensure!(
                machines.first().is_some_and(|(_, legs)| *legs > 0),
                "{machines:?}"
            );
            Ok(machines)
        })
        .await
    }
}
