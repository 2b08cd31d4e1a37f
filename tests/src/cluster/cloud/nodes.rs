//! Finds and waits for the nodes that the local cloud has launched, using the fleet's own
//! membership list.

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use mtxfleet_wire::{InstanceId, Liveness, NodeId, NodeState, ServerHealth};

use super::super::agent::Api;
use super::super::process;
use super::super::wait::wait_for;
use super::{CloudGroup, TestCluster};

/// A node launched by the local cloud, as the fleet reports it.
#[derive(Debug, Clone)]
pub struct CloudNode {
    pub id: NodeId,
    pub instance: InstanceId,
    pub state: NodeState,
    /// The `host:port` of the node's RTSP server.
    pub rtsp: String,
    pub api: Api,
}

impl TestCluster {
    /// Returns the first group of the local cloud.
    ///
    /// # Errors
    /// Fails if the test cluster was built without a cloud.
    pub fn cloud(&self) -> Result<&CloudGroup> {
        self.groups
            .first()
            .context("this test cluster has no cloud; build it with Builder::cloud")
    }

    /// Returns the API of any running agent.
    ///
    /// # Errors
    /// Fails if no agent responds.
    pub async fn any_agent(&self) -> Result<Api> {
        if let Some(node) = self.nodes.first() {
            return Ok(node.agent.api.clone());
        }
        for url in self.groups.iter().flat_map(CloudGroup::agent_urls) {
            // The ID of the node at this address is not known until its agent responds.
            let api = Api {
                node: NodeId::new("unknown")?,
                url,
                token: self.token.clone(),
            };
            if let Ok(member) = api.member().await {
                return Ok(Api {
                    node: member.node,
                    ..api
                });
            }
        }

        anyhow::bail!("no agent responds")
    }

    /// Returns the live nodes of the local cloud's first group, using [`TestCluster::nodes_of`].
    ///
    /// # Errors
    ///
    /// Fails if no agent responds.
    pub async fn cloud_nodes(&self) -> Result<Vec<CloudNode>> {
        self.nodes_of(self.cloud()?).await
    }

    /// Returns the live nodes that the cloud launched in this group, as one of the agents sees
    /// them.
    ///
    /// # Errors
    /// Fails if no agent responds.
    pub async fn nodes_of(&self, cloud: &CloudGroup) -> Result<Vec<CloudNode>> {
        let fleet = self.any_agent().await?.fleet().await?;
        let node = |member: mtxfleet_wire::MemberView| {
            let is_own = self.nodes.iter().any(|own| own.id == member.node);
            let facts = member
                .facts
                .filter(|facts| facts.role == cloud.settings.role)?;
            if is_own || member.liveness != Liveness::Alive {
                return None;
            }

            let api = Api {
                node: member.node.clone(),
                url: facts.http,
                token: self.token.clone(),
            };
            let id = member.node;
            let rtsp = facts.rtsp;
            Some(CloudNode {
                id,
                instance: facts.instance?,
                state: member.load?.state,
                rtsp,
                api,
            })
        };

        Ok(fleet.members.into_iter().filter_map(node).collect())
    }

    /// Waits until exactly `count` nodes of the local cloud's first group are in service, using
    /// [`TestCluster::wait_nodes_of`].
    ///
    /// # Errors
    ///
    /// Fails on timeout.
    pub async fn wait_cloud_nodes(
        &self,
        count: usize,
        timeout: Duration,
    ) -> Result<Vec<CloudNode>> {
        self.wait_nodes_of(self.cloud()?, count, timeout).await
    }

    /// Waits until exactly `count` nodes of the group are in service and HAProxy sees them as up.
    ///
    /// # Errors
    /// Fails on timeout.
    pub async fn wait_nodes_of(
        &self,
        cloud: &CloudGroup,
        count: usize,
        timeout: Duration,
    ) -> Result<Vec<CloudNode>> {
        let what = format!(
            "{count} {} nodes of the cloud in service",
            cloud.settings.role
        );
        wait_for(what, timeout, async || -> Result<Vec<CloudNode>> {
            let nodes = self.nodes_of(cloud).await?;
            let mut active = Vec::new();
            for node in nodes
                .into_iter()
                .filter(|node| node.state == NodeState::Active)
            {
                let member = node.api.member().await?;
                let up = member
                    .load
                    .is_some_and(|load| load.server == ServerHealth::Up);
                let balancer = self
                    .balancer
                    .statistics()
                    .server(cloud.settings.role, &cloud.slot_of(&node)?)
                    .await?;
                if up && balancer.status == "UP" {
                    active.push(node);
                }
            }

            ensure!(
                active.len() == count,
                "{:?}",
                active.iter().map(|node| &node.id).collect::<Vec<_>>()
            );
            Ok(active)
        })
        .await
        .with_context(|| {
            format!(
                "last lines of the local cloud's log:\n{}",
                process::tail(&cloud.log)
            )
        })
    }

    /// Returns the orchestrator of the local cloud's first group, using [`TestCluster::leader_of`].
    ///
    /// # Errors
    ///
    /// Fails if there is no leader or an agent does not respond.
    pub async fn cloud_leader(&self) -> Result<CloudNode> {
        self.leader_of(self.cloud()?).await
    }

    /// Returns the node that the group's own agents name as their orchestrator.
    ///
    /// # Errors
    /// Fails if there is no leader or an agent does not respond.
    pub async fn leader_of(&self, cloud: &CloudGroup) -> Result<CloudNode> {
        let nodes = self.nodes_of(cloud).await?;
        for node in &nodes {
            let leader = node.api.orchestrator(cloud.settings.role).await?.leader;
            if let Some(found) =
                leader.and_then(|leader| nodes.iter().find(|node| node.id == leader))
            {
                return Ok(found.clone());
            }
        }

        anyhow::bail!(
            "none of {:?} knows of a leader",
            nodes.iter().map(|node| &node.id).collect::<Vec<_>>()
        )
    }
}
