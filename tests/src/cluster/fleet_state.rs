//! Queries the agents of a test cluster, and waits until they agree on the fleet's state.

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use mtxfleet_wire::{Liveness, NodeId, NodeState, Role, ServerHealth};

use super::cloud::CloudGroup;
use super::wait::{TIMEOUT, wait_for};
use super::{TestCluster, agent, balancer};

impl TestCluster {
    /// Waits until every node sees that `owner` owns the stream and that the stream is flowing.
    ///
    /// # Errors
    /// Fails on timeout.
    pub async fn wait_owned(&self, stream: &str, owner: &NodeId, timeout: Duration) -> Result<()> {
        for node in &self.nodes {
            let what = format!("{} to see {stream} flow at {owner}", node.id);
            wait_for(what, timeout, async || -> Result<()> {
                let streams = node.agent.streams().await?;
                let mut of_stream = streams.iter().filter(|s| s.stream.name.as_str() == stream);
                let owns = |s: &mtxfleet_wire::StreamView| {
                    s.node == *owner && s.stream.owned && s.stream.flowing
                };
                ensure!(of_stream.any(owns), "streams: {streams:?}");
                Ok(())
            })
            .await?;
        }

        Ok(())
    }

    /// Waits until every node sees every node alive and in service, and HAProxy sees all servers
    /// up.
    pub(super) async fn wait_all_in_service(&mut self) -> Result<()> {
        for node in &mut self.nodes {
            node.server.wait_ready().await?;
        }
        let of_cloud: usize = self.groups.iter().map(CloudGroup::at_start).sum();
        let count = self.nodes.len() + of_cloud;
        let redis = self.redis.is_some();
        for node in &mut self.nodes {
            let what = format!("{} to see {count} nodes in service", node.id);
            wait_for(what, TIMEOUT, async || -> Result<()> {
                node.agent.process.check_alive()?;
                let fleet = node.agent.fleet().await?;
                let fit = |member: &&mtxfleet_wire::MemberView| {
                    let serves = member.load.as_ref().is_some_and(|load| {
                        load.state == NodeState::Active
                            && load.server == ServerHealth::Up
                            && load.redis == redis.then_some(true)
                    });
                    member.liveness == Liveness::Alive && serves
                };
                let seen: Vec<&str> = fleet
                    .members
                    .iter()
                    .filter(fit)
                    .map(|member| member.node.as_str())
                    .collect();

                ensure!(seen.len() == count, "only {seen:?} of {count}");
                Ok(())
            })
            .await
            .with_context(|| {
                format!(
                    "last lines of the log of {}:\n{}",
                    node.id,
                    node.agent.process.log_tail()
                )
            })?;
        }

        let of_slots = self
            .groups
            .iter()
            .map(|cloud| cloud.settings.role)
            .chain(self.aws.iter().map(|_| Role::Distribution));
        let of_slots: Vec<_> = of_slots.map(balancer::rtsp_backend).collect();
        let balancer = &mut self.balancer;
        wait_for(
            "HAProxy to see every server up",
            TIMEOUT,
            async || -> Result<()> {
                balancer.process.check_alive()?;
                for ((backend, server), state) in balancer.statistics().servers().await? {
                    let is_slot = of_slots.contains(&backend.as_str());
                    ensure!(
                        is_slot || state.status == "UP",
                        "{backend}/{server} is {}",
                        state.status
                    );
                }
                Ok(())
            },
        )
        .await?;

        for cloud in &self.groups {
            self.wait_nodes_of(cloud, cloud.at_start(), TIMEOUT).await?;
        }
        Ok(())
    }

    /// Waits until the node itself, every other node and HAProxy all see the node as in service.
    ///
    /// # Errors
    /// Fails on timeout.
    pub async fn wait_in_service(&self, id: &NodeId, timeout: Duration) -> Result<()> {
        wait_for(
            format!("{id} to be in service"),
            timeout,
            async || -> Result<()> {
                for node in &self.nodes {
                    let fleet = node.agent.fleet().await?;
                    let seen = fleet.members.iter().find(|member| member.node == *id);
                    let state = seen
                        .and_then(|member| member.load.as_ref())
                        .map(|load| load.state);
                    ensure!(
                        state == Some(NodeState::Active),
                        "{} sees it as {state:?}",
                        node.id
                    );
                }

                if self.node(id)?.role == Role::Distribution {
                    let state = self
                        .balancer
                        .statistics()
                        .server(Role::Distribution, id)
                        .await?;
                    ensure!(state.status == "UP", "HAProxy sees it as {}", state.status);
                }
                Ok(())
            },
        )
        .await
    }

    /// Waits until every node sees every camera's stream as owned and flowing.
    ///
    /// # Errors
    /// Fails on timeout.
    pub async fn wait_cameras_flow(&mut self) -> Result<()> {
        for camera in &mut self.cameras {
            for node in &self.nodes {
                let what = format!("{} to see {} flow", node.id, camera.name);
                wait_for(what, TIMEOUT, async || -> Result<()> {
                    camera.process.check_alive()?;
                    let streams = node.agent.streams().await?;
                    let mut of_camera = streams
                        .iter()
                        .filter(|s| s.stream.name.as_str() == camera.name);
                    ensure!(
                        of_camera.any(|s| s.stream.owned && s.stream.flowing),
                        "streams: {streams:?}"
                    );
                    Ok(())
                })
                .await
                .with_context(|| {
                    let sends = camera.process.log_tail();
                    let serves = node.server.process.log_tail();
                    format!("last lines of the camera's and the server's logs:\n{sends}\n{serves}")
                })?;
            }
        }

        Ok(())
    }

    /// Returns the distribution nodes from which workers read `stream`, each with the number of
    /// worker connections that its agent reports.
    ///
    /// # Errors
    ///
    /// Fails if an agent does not respond.
    pub async fn legs_of(&self, stream: &str) -> Result<Vec<(NodeId, usize)>> {
        let mut counted = Vec::new();
        for node in self.of_role(Role::Distribution) {
            let streams = node.agent.streams().await?;
            let of_stream = streams
                .iter()
                .filter(|s| s.node == node.id && s.stream.name.as_str() == stream);
            let legs = of_stream.map(|s| s.stream.legs.len()).sum();
            if legs > 0 {
                counted.push((node.id.clone(), legs));
            }
        }
        Ok(counted)
    }

    /// Returns each distribution node with the number of worker connections that its agent reports,
    /// busiest first.
    ///
    /// # Errors
    ///
    /// Fails if an agent does not respond.
    pub async fn legs(&self) -> Result<Vec<(NodeId, usize)>> {
        let mut apis: Vec<agent::Api> = self
            .of_role(Role::Distribution)
            .map(|node| node.agent.api.clone())
            .collect();
        for cloud in self
            .groups
            .iter()
            .filter(|cloud| cloud.settings.role == Role::Distribution)
        {
            apis.extend(self.nodes_of(cloud).await?.into_iter().map(|node| node.api));
        }

        let mut counted = Vec::new();
        for api in apis {
            let streams = api.streams().await?;
            let legs = streams
                .iter()
                .filter(|s| s.node == api.node)
                .map(|s| s.stream.legs.len())
                .sum();
            counted.push((api.node.clone(), legs));
        }
        counted.sort_by_key(|(_, legs)| std::cmp::Reverse(*legs));
        Ok(counted)
    }
}
