//! Driver `aws`: crate `mtxfleet-aws`, and what runs beside its calls.
//!
//! ```text
//!  start:   machine ----> who is this, by the metadata service; in a warm pool it goes no further
//!  running: outlook ----> Event::Farewell, Event::Standby, Event::ProtectOrdered
//!           targets <---- the word that load balancers are told; Event::BalancerPolled when they have heard it, and
//!                         Event::NewcomersSent while they send newcomers all the same
//! ```

mod journal;
mod outlook;
mod targets;

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use mtxfleet_agent_check::LoadBalancer;
use mtxfleet_aws::{Aws, AwsSettings, Endpoints, Metadata};
use mtxfleet_leader::cloud::{CloudAnswer, CloudCall, CloudError};
use mtxfleet_leader::lifecycle::{Hook, HookAnswer, HookAsk, Word};
use mtxfleet_node::event::Event;
use mtxfleet_sys::clock::Clock;
use mtxfleet_wire::{ClusterName, ImageId, InstanceId, Role};
use tokio::sync::{mpsc, watch};
use tokio::time::Instant;

use crate::driver::Driver;
use crate::settings::{AwsCloud, Machine};
use targets::{Said, TargetGroups};

#[derive(Debug, Clone)]
pub(super) struct AwsSide {
    aws: Aws,
    target_groups: TargetGroups,
    /// The group has heard that this machine serves, or it did so before this agent.
    launched: watch::Sender<bool>,
    /// While the machine is out of service, until when balancers may send newcomers; `None` before they were looked at.
    newcomers_until: watch::Receiver<Option<Instant>>,
}

/// A command gets no answer from the metadata service, and ends, after so long.
const COMMANDS_WAIT: Duration = Duration::from_secs(5);

/// An agent that has just started knows by then what its balancers do.
const LOOKED_WITHIN: Duration = Duration::from_secs(1);

impl AwsSide {
    pub(super) fn start(
        config: &AwsCloud,
        cluster: &ClusterName,
        role: Role,
        events: mpsc::Sender<Event>,
    ) -> anyhow::Result<Self> {
        let aws = aws(config, cluster, role)?;
        let ((says, said), (launched, is_launched)) = (watch::channel(Said::default()), watch::channel(false));
        let (until, newcomers_until) = watch::channel(None);
        tokio::spawn(outlook::follow(aws.clone(), events.clone()));
        if aws.settings().machine.group.is_none() {
            tokio::spawn(outlook::follow_tags(aws.clone(), events.clone()));
        }
        tokio::spawn(targets::follow(aws.clone(), is_launched, said, until, events));
        Ok(Self { aws, target_groups: TargetGroups(says), launched, newcomers_until })
    }
}

pub(super) fn driver(
    config: &AwsCloud,
    cluster: &ClusterName,
    role: Role,
    events: mpsc::Sender<Event>,
) -> anyhow::Result<Arc<dyn Driver>> {
    Ok(Arc::new(AwsSide::start(config, cluster, role, events)?))
}

#[async_trait::async_trait]
impl Driver for AwsSide {
    async fn call(&self, role: Role, call: &CloudCall) -> Result<CloudAnswer, CloudError> {
        self.aws.call(role, call).await
    }

    /// A machine that newcomers are still sent to stays, though it is drained: those who find nobody there wait for long.
    async fn answer_hook(&self, ask: HookAsk) -> Result<HookAnswer, CloudError> {
        if ask.hook == Hook::End {
            self.launched.send_replace(true);
        }
        let until = *self.newcomers_until.borrow();
        let left = until.map_or(LOOKED_WITHIN, |until| until.saturating_duration_since(Instant::now()));
        if (ask.hook, ask.word) == (Hook::End, Word::Continue) && !left.is_zero() {
            let answer = self.aws.answer_hook(&HookAsk { word: Word::Wait, ..ask }).await;
            let until_then = |patience: Duration| HookAnswer::Waits(patience.min(left * 3));
            return answer.map(|answer| if let HookAnswer::Waits(all) = answer { until_then(all) } else { answer });
        }
        let answer = self.aws.answer_hook(&ask).await;
        if ask.hook == Hook::Launch && answer == Ok(HookAnswer::Over) && ask.word != Word::Abandon {
            self.launched.send_replace(true);
        }
        answer
    }

    fn load_balancer(&self) -> Option<Arc<dyn LoadBalancer>> {
        Some(Arc::new(self.target_groups.clone()))
    }

    fn set_heard(&self, live: &BTreeSet<InstanceId>, replaced: &BTreeSet<InstanceId>) {
        self.aws.heard(live, replaced);
    }
}

pub(super) fn aws(config: &AwsCloud, cluster: &ClusterName, role: Role) -> anyhow::Result<Aws> {
    let AwsCloud { metadata_url, autoscaling_url, elb_url, target_groups, machine } = config.clone();
    let endpoints =
        Endpoints { metadata: metadata_url, autoscaling: autoscaling_url, elb: elb_url, others: None }.resolve()?;
    let metadata = Metadata::new(&endpoints)?;
    let Machine { instance, region, zone, address, group, .. } = machine;
    let settings = AwsSettings {
        endpoints,
        cluster: cluster.clone(),
        role,
        machine: mtxfleet_aws::Machine { instance, region, zone, address, group },
        target_groups,
        wall: Clock::wall,
    };
    Ok(Aws::new(settings, metadata))
}

/// What AWS passed to this machine at its launch; `None`: nothing.
///
/// # Errors
/// Where nobody can be asked.
pub async fn user_data() -> anyhow::Result<Option<String>> {
    let metadata = Metadata::new(&Endpoints::default().resolve()?)?;
    Ok(outlook::soon(COMMANDS_WAIT, async || metadata.get("user-data").await).await?)
}

/// The text of a secret in AWS Secrets Manager, as this machine's role may read it.
///
/// # Errors
/// Where it may not, or nobody answers.
pub async fn secret(id: &str) -> anyhow::Result<String> {
    Ok(this_machine().await?.secret(id).await?)
}

/// Sends this machine's journal to a group of CloudWatch Logs, for as long as that can be done.
///
/// # Errors
/// Why it cannot any more.
pub async fn send_logs(group: &str, cursor: Option<&Path>) -> anyhow::Result<()> {
    journal::send(&this_machine().await?, group, cursor).await
}

/// For commands, which have no configuration.
async fn this_machine() -> anyhow::Result<Aws> {
    let endpoints = Endpoints::default().resolve()?;
    let metadata = Metadata::new(&endpoints)?;
    let machine = outlook::soon(COMMANDS_WAIT, async || mtxfleet_aws::Machine::ask(&metadata).await).await?;
    let (cluster, role, target_groups) = ("none".parse()?, Role::Distribution, Vec::new());
    let settings = AwsSettings { endpoints, cluster, role, machine, target_groups, wall: Clock::wall };
    Ok(Aws::new(settings, metadata))
}

/// Who this machine is. Returns once it is to serve: not from a warm pool.
pub(super) async fn machine(config: &AwsCloud, cluster: &ClusterName, role: Role) -> anyhow::Result<Machine> {
    let nobody = aws(config, cluster, role)?;
    let asked = outlook::sure(async || mtxfleet_aws::Machine::ask(nobody.metadata()).await).await;
    let mtxfleet_aws::Machine { instance, region, zone, address, group } = asked;
    let get = async |path: &'static str| outlook::sure(async || nobody.metadata().get(path).await).await;
    let image = get("meta-data/ami-id").await.and_then(|image| ImageId::new(image.trim()).ok());
    let mut machine = Machine { instance, region, zone, address, public: None, group, image };
    tracing::info!(instance = %machine.instance, zone = machine.zone, group = machine.group, "this machine is one of AWS");
    outlook::leave_warm_pool(&aws(&AwsCloud { machine: machine.clone(), ..config.clone() }, cluster, role)?).await;
    // One that hibernated there wakes up with another.
    machine.public = get("meta-data/public-ipv4").await.map(|address| address.trim().to_owned());
    Ok(machine)
}

#[cfg(test)]
mod tests;
