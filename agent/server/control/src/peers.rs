//! The calls that agents make to each other on behalf of applications. A call to the own node takes
//! no detour through HTTP.

use std::time::Duration;

use axum::http::Method;
use futures::FutureExt as _;
use futures::future::{BoxFuture, join_all};
use mtxfleet_node::server::sample::Protocol;
use mtxfleet_wire::{
    Liveness, MemberView, NodeId, NodeState, Role, ServerHealth, SettingsId, StreamName,
};
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::Control;
use crate::edit::Edit;
use crate::reply::{Error, Reply, elements, ok, text};

pub(crate) const PATH: &str = "/v1/control/call";
const READ_TIMEOUT: Duration = Duration::from_secs(5);
const WRITE_TIMEOUT: Duration = Duration::from_secs(40);

#[derive(Clone, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Call {
    /// Reads a route of the node's MediaMTX. The answer is null for status 404.
    Get(String),
    /// Returns all items of one of MediaMTX's lists.
    List(String),
    /// Returns the paths that have a stream, or only the named one.
    Streams(Option<StreamName>),
    /// Returns the items of these lists of sessions.
    Sessions(Vec<Protocol>),
    Kick {
        protocol: Protocol,
        id: String,
        publishes: Option<StreamName>,
    },
    DeleteSegment {
        stream: StreamName,
        start: String,
    },
    Write(Edit),
    /// Returns whether the node's MediaMTX has the newest sources of these streams or patterns.
    Load(Vec<String>),
    /// Says that the names of these streams no longer mean the same cameras.
    End(Vec<String>),
    /// Fetches a version of the settings from a node, and returns whether it won over any
    /// concurrent one.
    Adopt {
        from: NodeId,
        version: SettingsId,
    },
    /// Starts an on-demand stream, and returns whether the node has such a path.
    Demand(StreamName),
    /// Returns whether a stream's hook is still running, or null if the node does not have the
    /// stream.
    Hook {
        stream: StreamName,
        key: String,
    },
}

pub(crate) fn has_role(member: &MemberView, role: Role) -> bool {
    member
        .facts
        .as_ref()
        .is_some_and(|facts| facts.role == role)
}

pub(crate) fn is_in(member: &MemberView, state: NodeState) -> bool {
    member.load.as_ref().is_some_and(|load| load.state == state)
}

impl Control {
    /// Returns the nodes that are responding, sorted by name.
    pub(crate) fn live(&self, role: Option<Role>) -> Vec<MemberView> {
        let now = self.parts.host.now();
        let is_wanted = |member: &&MemberView| {
            member.liveness == Liveness::Alive
                && member.facts.is_some()
                && role.is_none_or(|role| has_role(member, role))
        };
        let mut members: Vec<_> = now
            .fleet
            .members
            .iter()
            .filter(is_wanted)
            .cloned()
            .collect();
        members.sort_by(|a, b| a.node.cmp(&b.node));
        members
    }

    /// Returns the ingestion node on this machine, or else the first one.
    pub(crate) fn nearest_ingestion_node(&self) -> Option<NodeId> {
        let now = self.parts.host.now();
        let nodes = self.live(Some(Role::Ingestion)).into_iter();
        nodes
            .min_by_key(|member| now.fleet.machine_of(member) != now.fleet.machine_of(&now.node))
            .map(|member| member.node)
    }

    /// Asks every node that can have streams. It fails if one does not answer, because a partial
    /// list would look like ended streams.
    pub(crate) async fn ask_all(
        &self,
        role: Option<Role>,
        call: &Call,
    ) -> Result<Vec<(NodeId, Value)>, Error> {
        let mut members = self.parts.host.now().fleet.members.clone();
        members.retain(|member| {
            member.liveness != Liveness::Dead
                && role.is_none_or(|role| has_role(member, role))
                && !is_in(member, NodeState::Offline)
                && member
                    .load
                    .as_ref()
                    .is_some_and(|load| !matches!(load.server, ServerHealth::Unreachable(_)))
        });
        self.ask_each(&members, call).await
    }

    pub(crate) async fn ask_each(
        &self,
        members: &[MemberView],
        call: &Call,
    ) -> Result<Vec<(NodeId, Value)>, Error> {
        let answers = join_all(members.iter().map(|member| self.ask(member, call))).await;
        members
            .iter()
            .zip(answers)
            .map(|(member, answer)| Ok((member.node.clone(), answer?)))
            .collect()
    }

    pub(crate) async fn ask_any(&self, role: Role, call: &Call) -> Reply {
        let mut answer = Err(Error::unavailable(format!("no {role} node is responding")));
        for member in self.live(Some(role)) {
            answer = self.ask(&member, call).await;
            if answer.is_ok() {
                break;
            }
        }
        answer
    }

    pub(crate) fn ask<'a>(
        &'a self,
        member: &'a MemberView,
        call: &'a Call,
    ) -> BoxFuture<'a, Reply> {
        if member.node == self.config().node.id {
            self.answer(call.clone()).boxed()
        } else {
            self.send(member, call).boxed()
        }
    }

    async fn send(&self, member: &MemberView, call: &Call) -> Reply {
        let node = &member.node;
        let facts = member
            .facts
            .as_ref()
            .filter(|facts| facts.has_control_api)
            .ok_or_else(|| {
                Error::unavailable(format!("upgrade mtxfleet on {node} to use this request"))
            })?;
        let failed = |error: reqwest::Error| {
            Error::unavailable(format!(
                "node {node} did not answer: {}",
                mtxfleet_wire::with_causes(&error.without_url())
            ))
        };

        let timeout = if matches!(call, Call::Write(_)) {
            WRITE_TIMEOUT
        } else {
            READ_TIMEOUT
        };
        let request = self
            .client
            .post(format!("{}{PATH}", facts.agent_url()))
            .json(call)
            .timeout(timeout);
        let response = self
            .parts
            .credentials
            .sign(request, true)
            .send()
            .await
            .map_err(failed)?;
        let status = response.status();
        let answer: Value = response.json().await.map_err(failed)?;
        if status.is_success() {
            Ok(answer)
        } else {
            Err(Error::new(status, text(&answer, "error")))
        }
    }

    pub(crate) async fn answer(&self, call: Call) -> Reply {
        let mediamtx = &self.parts.mediamtx;
        match call {
            Call::Get(route) => self.read_mediamtx(route).await,
            Call::List(list) => self.local_list(&list).await.map(Value::from),
            Call::Streams(name) => self.local_streams(name).await.map(Value::from),
            Call::Sessions(protocols) => self.local_sessions(&protocols).await,
            Call::Kick {
                protocol,
                id,
                publishes,
            } => {
                let kicked = match publishes {
                    Some(stream) => mediamtx.disconnect_publisher(&stream, protocol, &id).await,
                    None => mediamtx.disconnect(protocol, &id).await,
                };
                kicked.map(|()| ok()).map_err(Error::unavailable)
            }
            Call::DeleteSegment { stream, start } => {
                let start: String =
                    url::form_urlencoded::byte_serialize(start.as_bytes()).collect();
                mediamtx
                    .request(
                        Method::DELETE,
                        format!("/v3/recordings/deletesegment?path={stream}&start={start}"),
                        "",
                    )
                    .await
                    .map(|_| ok())
                    .map_err(Error::unavailable)
            }
            Call::Load(names) => Ok(self.load(&names).await.into()),
            Call::End(streams) => {
                self.end_now(&streams);
                Ok(ok())
            }
            Call::Write(edit) => self.enqueue(edit).await,
            Call::Adopt { from, version } => self.adopt(&from, &version).await.map(Value::from),
            Call::Demand(stream) => self.start_here(stream).map(Value::from),
            Call::Hook { stream, key } => self.hook_state(stream, &key).await.map(Value::from),
        }
    }

    /// A protocol that is turned off has no list.
    pub(crate) async fn local_list(&self, list: &str) -> Result<Vec<Value>, Error> {
        Ok(elements(
            self.read_mediamtx(format!("/v3/{list}/list?itemsPerPage=1000000"))
                .await?["items"]
                .take(),
        ))
    }

    pub(crate) async fn read_mediamtx(&self, route: String) -> Reply {
        let body = self
            .parts
            .mediamtx
            .request(Method::GET, route, "")
            .await
            .map_err(|problem| {
                Error::unavailable(format!("node {}: {problem}", self.config().node.id))
            })?;
        serde_json::from_str(body.as_deref().unwrap_or("null")).map_err(Error::unavailable)
    }
}
