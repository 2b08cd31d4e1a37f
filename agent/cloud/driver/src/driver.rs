//! The interface that each cloud driver implements. To add a driver, implement [`Driver`] in a new
//! module and add it to [`start`].

use std::collections::BTreeSet;
use std::sync::Arc;

use async_trait::async_trait;
use mtxfleet_leader::cloud::{CloudCall, CloudError, CloudResponse};
use mtxfleet_leader::lifecycle::{HookRequest, HookResponse};
use mtxfleet_node::event::Event;
use mtxfleet_node::load_balancer::LoadBalancer;
use mtxfleet_wire::{ClusterName, InstanceId, Role};
use tokio::sync::mpsc;

use crate::aws;
use crate::exec::Exec;
use crate::kubernetes::Deployments;
use crate::local::Local;
use crate::settings::CloudDriver;

#[async_trait]
pub(crate) trait Driver: std::fmt::Debug + Send + Sync {
    /// Lists the instances of the role's scaling group, sets the group's size, or terminates an
    /// instance. Dropping the future must leave nothing running.
    async fn call(&self, role: Role, call: &CloudCall) -> Result<CloudResponse, CloudError>;

    /// Returns true if calls may take minutes rather than seconds.
    fn is_slow(&self) -> bool {
        false
    }

    /// Sends a response to a cloud lifecycle hook that is waiting for this instance. It is called
    /// only on a driver that has reported such a hook to the node.
    async fn answer_hook(&self, _: HookRequest) -> Result<HookResponse, CloudError> {
        Ok(HookResponse::Over)
    }

    /// Returns the cloud's own load balancer, in which this instance is registered while it serves.
    fn load_balancer(&self) -> Option<Arc<dyn LoadBalancer>> {
        None
    }

    /// Tells the driver who completes which lifecycle hooks. The instances in `_live` have running
    /// agents that complete their own hooks. The instances in `_replaced` were replaced and have no
    /// agent to do that.
    fn set_known_instances(&self, _live: &BTreeSet<InstanceId>, _replaced: &BTreeSet<InstanceId>) {}
}

/// Creates the configured driver. `events` receives the cloud's own notifications, such as
/// termination notices.
pub(crate) fn start(
    settings: &CloudDriver,
    cluster: &ClusterName,
    role: Role,
    events: mpsc::Sender<Event>,
) -> anyhow::Result<Arc<dyn Driver>> {
    Ok(match settings.clone() {
        CloudDriver::Local { url } => Arc::new(Local::new(&url)?),
        CloudDriver::Exec { list, grow, end } => Arc::new(Exec {
            cluster: cluster.clone(),
            list,
            grow,
            end,
        }),
        CloudDriver::Kubernetes(settings) => Arc::new(Deployments::new(&settings)?),
        CloudDriver::Aws(settings) => aws::driver(&settings, cluster, role, events)?,
    })
}
