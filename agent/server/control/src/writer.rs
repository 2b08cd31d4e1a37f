//! Orders the writes of the control API, so that none is lost.
//!
//! Every agent forwards its writes to the responding node with the lowest name. That node applies
//! them in batches, and answers once the other nodes have stored the new version. Only the larger
//! side of a partition accepts writes.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use axum::http::StatusCode;
use futures::future::join_all;
use mtxfleet_api::fleet_settings::{SettingsRefusal, exchange};
use mtxfleet_fleet_settings::CONTROL_API;
use mtxfleet_paths::is_pattern;
use mtxfleet_wire::{
    Liveness, MemberView, NodeId, NodeState, Role, SettingsCommand, SettingsId, SettingsVersion,
};
use serde_json::Value;
use tokio::sync::{mpsc, oneshot};
use tokio::time::{Instant, sleep, timeout};
use toml_edit::DocumentMut;

use crate::edit::{Edit, Verb};
use crate::peers::{Call, is_in};
use crate::reply::{Error, Reply, ok};
use crate::{Control, lock};

pub(crate) const MAX_BATCH: usize = 256;
const MAX_ATTEMPTS: usize = 5;
/// How long a batch waits for more writes.
const BATCH_DELAY: Duration = Duration::from_millis(10);
/// A write that follows another within this time is part of a bulk change, and does not wait for
/// MediaMTX to load it.
pub(crate) const BULK_INTERVAL: Duration = Duration::from_secs(1);
const LOAD_TIMEOUT: Duration = Duration::from_secs(4);

pub(crate) type Queued = (Edit, oneshot::Sender<Reply>);

impl Control {
    pub(crate) async fn write(&self, edit: Edit) -> Reply {
        let nodes = self.live(None);
        if let Some(older) = nodes.iter().find(|member| {
            !member
                .facts
                .as_ref()
                .is_some_and(|facts| facts.has_control_api)
        }) {
            return Err(Error::unavailable(format!(
                "upgrade mtxfleet on {} before you change paths through the API",
                older.node
            )));
        }
        self.check_majority(&nodes.iter().collect::<Vec<_>>())?;
        let writer = nodes
            .iter()
            .min_by_key(|member| is_in(member, NodeState::Offline))
            .ok_or_else(|| Error::unavailable("the agent is starting"))?;

        let running = self.running_streams(&edit).await;
        let is_deletion = edit.verb == Verb::Delete;
        let reply = self.ask(writer, &Call::Write(edit)).await?;
        if let Some(running) = running {
            self.wait_if_ended(running).await;
        }
        if is_deletion {
            *lock(&self.last_deletion) = Some(Instant::now());
        }
        Ok(reply)
    }

    pub(crate) async fn enqueue(&self, edit: Edit) -> Reply {
        let (reply, replied) = oneshot::channel();
        self.writes
            .send((edit, reply))
            .await
            .map_err(Error::unavailable)?;
        replied.await.map_err(Error::unavailable)?
    }

    fn check_majority(&self, reached: &[&MemberView]) -> Result<(), Error> {
        let now = self.parts.host.now();
        // A node that was drained and then stopped has left the fleet.
        let voters = now.fleet.members.iter().filter(|member| {
            member.liveness == Liveness::Alive || !is_in(member, NodeState::Offline)
        });
        let voters: BTreeSet<&NodeId> = voters.map(|member| &member.node).collect();

        let has_first = reached
            .iter()
            .any(|member| voters.first() == Some(&&member.node));
        if 2 * reached.len() + usize::from(has_first) > voters.len() {
            return Ok(());
        }
        Err(Error::unavailable(format!(
            "only {} of {} nodes are reachable, so the change might be lost; try again later",
            reached.len(),
            voters.len()
        )))
    }

    pub(crate) async fn write_batches(self: Arc<Self>, mut queue: mpsc::Receiver<Queued>) {
        let mut last: Option<Instant> = None;
        let mut has_many_clients = false;
        while let Some(first) = queue.recv().await {
            let is_bulk = last.is_some_and(|last| last.elapsed() < BULK_INTERVAL);
            if has_many_clients {
                sleep(BATCH_DELAY).await;
            }
            let more = std::iter::from_fn(|| queue.try_recv().ok()).take(MAX_BATCH);
            let (edits, senders): (Vec<Edit>, Vec<_>) = [first].into_iter().chain(more).unzip();
            has_many_clients = edits.len() > 1;

            let replies = self.commit_batch(&edits).await;
            if let ([edit], [Ok(_)], false) = (&edits[..], &replies[..], is_bulk) {
                _ = timeout(LOAD_TIMEOUT, self.wait_until_loaded(edit)).await;
            }
            last = Some(Instant::now());
            senders
                .into_iter()
                .zip(replies)
                .for_each(|(sender, reply)| _ = sender.send(reply));
        }
    }

    async fn commit_batch(&self, edits: &[Edit]) -> Vec<Reply> {
        // Within one version, adding a path again would hide its deletion from the other nodes.
        let hides_deletion = edits.iter().enumerate().any(|(index, edit)| {
            edit.verb == Verb::Delete
                && edits[index + 1..]
                    .iter()
                    .any(|later| later.name == edit.name)
        });
        if !hides_deletion {
            match self.commit(edits).await {
                Ok(replies) => return replies,
                // One invalid edit must not fail the others.
                Err(error)
                    if error.status != StatusCode::SERVICE_UNAVAILABLE && edits.len() > 1 => {}
                Err(error) => return vec![Err(error); edits.len()],
            }
        }

        let mut replies = Vec::new();
        for edit in edits.chunks(1) {
            replies.extend(
                self.commit(edit)
                    .await
                    .unwrap_or_else(|error| vec![Err(error)]),
            );
        }
        replies
    }

    /// Makes one version of the settings from the edits, and repeats that if a concurrent change
    /// wins.
    async fn commit(&self, edits: &[Edit]) -> Result<Vec<Reply>, Error> {
        let mut lost = Vec::new();
        let is_on_network = !self
            .config()
            .node
            .advertise
            .parse()
            .is_ok_and(|ip: std::net::IpAddr| ip.is_loopback());
        for _ in 0..MAX_ATTEMPTS {
            let current = self.configured()?;
            let mut paths = current.paths.clone();
            let mut settings: DocumentMut = current.text.parse().map_err(Error::unavailable)?;
            let mut replies = Vec::new();
            for edit in edits {
                let applied = edit.apply(&mut paths, is_on_network);
                if applied.is_ok() {
                    edit.store(&paths, &mut settings).map_err(Error::bad)?;
                }
                replies.push(applied.map(|()| ok()));
            }
            if replies.iter().all(Result::is_err) && lost.is_empty() {
                return Ok(replies);
            }
            // Gossip notices a partition only after seconds, so ask the nodes before making a version.
            let is_current = async {
                match &current.version {
                    Some(version) => self.spread(version).await,
                    None => Ok(true),
                }
            };
            if let ((), false) = tokio::try_join!(self.validate(edits, &paths), is_current)? {
                continue;
            }

            let names: Vec<&str> = edits
                .iter()
                .map(|edit| edit.name.as_deref().unwrap_or("the path defaults"))
                .collect();
            let command = SettingsCommand {
                from: current.version.clone(),
                text: settings.to_string(),
                by: CONTROL_API.to_owned(),
                why: format!("changed {}", mtxfleet_import::abbreviate(&names)),
                settles: lost.clone(),
            };
            match self.submit(command.clone()).await? {
                Ok(made) => match self.spread(&made.version).await {
                    Ok(true) => return Ok(replies),
                    Ok(false) => lost.push(made.version),
                    Err(error) => {
                        // The refused change would otherwise take effect when the partition heals.
                        let why = format!("took back {}", made.version);
                        _ = self
                            .submit(SettingsCommand {
                                from: Some(made.version),
                                text: current.text.to_string(),
                                why,
                                ..command
                            })
                            .await;
                        return Err(error);
                    }
                },
                Err(SettingsRefusal::Outdated(_)) => {}
                Err(SettingsRefusal::Invalid(why)) => return Err(Error::unsupported(why)),
            }
        }
        Err(Error::unavailable(
            "the fleet settings keep changing; try again",
        ))
    }

    async fn submit(
        &self,
        command: SettingsCommand,
    ) -> Result<Result<SettingsVersion, SettingsRefusal>, Error> {
        let (reply, replied) = oneshot::channel();
        self.parts
            .host
            .settings()
            .changes
            .send((command, reply))
            .await
            .map_err(Error::unavailable)?;
        replied.await.map_err(Error::unavailable)
    }

    /// Has the other nodes store a version. Returns false if one of them knows a version that wins
    /// over it.
    async fn spread(&self, version: &SettingsId) -> Result<bool, Error> {
        let nodes = self.live(None);
        let call = Call::Adopt {
            from: self.config().node.id.clone(),
            version: version.clone(),
        };
        let answers = join_all(nodes.iter().map(|member| self.ask(member, &call))).await;

        let mut reached = Vec::new();
        for (member, answer) in nodes.iter().zip(answers) {
            match answer {
                Ok(Value::Bool(false)) => {
                    return self.fetch_versions(&member.node).await.map(|()| false);
                }
                Ok(_) => reached.push(member),
                Err(error) => tracing::warn!(
                    error = error.text,
                    "a node will get the changed paths later"
                ),
            }
        }
        self.check_majority(&reached).map(|()| true)
    }

    pub(crate) async fn adopt(&self, from: &NodeId, version: &SettingsId) -> Result<bool, Error> {
        let history = &self.parts.host.settings().history;
        if !history.borrow().has(version) {
            self.fetch_versions(from).await?;
        }
        Ok(history
            .borrow()
            .lineage()
            .any(|ancestor| ancestor.id == *version))
    }

    async fn fetch_versions(&self, from: &NodeId) -> Result<(), Error> {
        let now = self.parts.host.now();
        let facts = now
            .fleet
            .members
            .iter()
            .find(|member| member.node == *from)
            .and_then(|member| member.facts.as_ref())
            .ok_or_else(|| Error::unavailable(format!("node {from} is not known yet")))?;
        let mut history = self.parts.host.settings().history.clone();
        let known = history.borrow().ids();
        let keys: Vec<_> = self.config().cluster.accepted_keys().copied().collect();

        let versions = exchange::fetch_missing(
            &self.client,
            &self.parts.credentials,
            &keys,
            &facts.agent_url(),
            known,
        )
        .await
        .map_err(Error::unavailable)?;
        let Some(newest) = versions.first().cloned() else {
            return Ok(());
        };
        self.parts
            .versions
            .send((CONTROL_API, versions))
            .await
            .map_err(Error::unavailable)?;

        let merged = history.wait_for(|history| {
            history.has(&newest.id)
                || history
                    .newest()
                    .is_some_and(|own| own.number > newest.number)
        });
        timeout(LOAD_TIMEOUT, merged)
            .await
            .map_err(Error::unavailable)?
            .map(drop)
            .map_err(Error::unavailable)
    }

    /// An application may start a publisher as soon as it has added its path.
    async fn wait_until_loaded(&self, edit: &Edit) {
        let is_published =
            edit.verb != Verb::Delete && mtxfleet_paths::source(&edit.fields) == "publisher";
        let Some(name) = edit
            .name
            .as_ref()
            .filter(|name| is_published && edit.verb != Verb::Patch && !is_pattern(name))
        else {
            return;
        };

        let call = Call::Get(format!("/v3/config/paths/get/{name}"));
        while !self
            .ask_all(Some(Role::Ingestion), &call)
            .await
            .is_ok_and(|answers| answers.iter().all(|(_, path)| !path.is_null()))
        {
            sleep(5 * BATCH_DELAY).await;
        }
    }
}
