//! What a kind of cloud has to do. A new one is a module that implements [`Driver`], and a line in [`start`].

use std::collections::BTreeSet;
use std::sync::Arc;

use async_trait::async_trait;
use mtxfleet_agent_check::LoadBalancer;
use mtxfleet_leader::cloud::{CloudAnswer, CloudCall, CloudError};
use mtxfleet_leader::lifecycle::{HookAnswer, HookAsk};
use mtxfleet_node::event::Event;
use mtxfleet_wire::{ClusterName, InstanceId, Role};
use tokio::sync::mpsc;

use crate::aws;
use crate::exec::Exec;
use crate::local::Local;
use crate::settings::CloudDriver;

#[async_trait]
pub(crate) trait Driver: std::fmt::Debug + Send + Sync {
    /// Lists, grows or ends. Dropped, it leaves nothing running.
    async fn call(&self, role: Role, call: &CloudCall) -> Result<CloudAnswer, CloudError>;

    /// Its calls may take minutes, and not seconds.
    fn is_slow(&self) -> bool {
        false
    }

    /// Only asked of one that has told the node of a hook.
    async fn answer_hook(&self, _: HookAsk) -> Result<HookAnswer, CloudError> {
        Ok(HookAnswer::Over)
    }

    /// The cloud's own, which this machine is to be in while it serves.
    fn load_balancer(&self) -> Option<Arc<dyn LoadBalancer>> {
        None
    }

    /// Machines whose agents are alive, and answer for themselves, and others that were replaced, for which nobody does.
    fn set_heard(&self, _live: &BTreeSet<InstanceId>, _replaced: &BTreeSet<InstanceId>) {}
}

/// `events`: for what the cloud announces by itself.
pub(crate) fn start(
    settings: &CloudDriver,
    cluster: &ClusterName,
    role: Role,
    events: mpsc::Sender<Event>,
) -> anyhow::Result<Arc<dyn Driver>> {
    Ok(match settings.clone() {
        CloudDriver::Local { url } => Arc::new(Local::new(&url)?),
        CloudDriver::Exec { list, grow, end } => Arc::new(Exec { cluster: cluster.clone(), list, grow, end }),
        CloudDriver::Aws(settings) => aws::driver(&settings, cluster, role, events)?,
    })
}
