//! Starts an on-demand path on one ingestion node when a viewer asks for it, or when its node
//! drains or fails.
//!
//! The chosen node reads the stream itself for a while. By then it is the stream's owner, and the
//! real readers keep it open.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use mtxfleet_mediamtx::Warmer;
use mtxfleet_wire::{NodeState, Role, StreamName, rendezvous_score};
use tokio::sync::broadcast;
use tokio::time::Instant;

use crate::peers::{Call, has_role, is_in};
use crate::reply::Error;
use crate::{Control, lock};

const HOLD_TIME: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// The streams that this node keeps open, with the time of the last request for each.
pub(crate) struct Demand(Mutex<(Warmer, BTreeMap<StreamName, Instant>)>);

impl Demand {
    pub(crate) const fn new(warmer: Warmer) -> Self {
        Self(Mutex::new((warmer, BTreeMap::new())))
    }

    fn update(&self, new: Option<StreamName>) {
        let (warmer, held) = &mut *lock(&self.0);
        held.retain(|_, asked| asked.elapsed() < HOLD_TIME);
        held.extend(new.map(|stream| (stream, Instant::now())));
        warmer.set(held.keys().cloned().collect());
    }
}

impl Control {
    pub(crate) fn start_here(&self, stream: StreamName) -> Result<bool, Error> {
        let is_on_demand = self.local_paths()?.is_on_demand(stream.as_str())
            || self.will_be_on_demand(stream.as_str());
        self.demand.update(is_on_demand.then_some(stream));
        Ok(is_on_demand)
    }

    /// During a bulk change, the configuration lags behind the settings.
    fn will_be_on_demand(&self, stream: &str) -> bool {
        !self.config().applications.paths.paths.contains_key(stream)
            && self.configured().is_ok_and(|newest| {
                let path = newest.paths.paths.get(stream);
                path.is_some_and(|it| !it.contains_key(mtxfleet_paths::NODE_KEY))
                    && newest.paths.is_on_demand(stream)
            })
    }

    pub(crate) async fn follow_demand(
        self: Arc<Self>,
        mut missing: Option<broadcast::Receiver<StreamName>>,
    ) {
        let mut ticks = tokio::time::interval(POLL_INTERVAL);
        ticks.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        let mut asked = BTreeMap::<StreamName, Instant>::new();

        loop {
            let wanted = tokio::select! {
            Some(stream) = async { missing.as_mut()?.recv().await.ok() } => vec![stream],
            _ = ticks.tick() => {
                self.demand.update(None);
                self.expect_drained_cameras();
                self.remember_publishers();
                self.in_need_of_an_owner()
            }
            };
            asked.retain(|_, at| at.elapsed() < HOLD_TIME / 4);
            for stream in wanted {
                asked.entry(stream.clone()).or_insert_with(|| {
                    tokio::spawn(Arc::clone(&self).start_somewhere(stream));
                    Instant::now()
                });
            }
        }
    }

    /// Returns the on-demand streams of a draining ingestion node, or the streams of a distribution
    /// node that have lost their owner.
    fn in_need_of_an_owner(&self) -> Vec<StreamName> {
        let now = self.parts.host.now();
        let own = now
            .streams
            .iter()
            .filter(|(node, _)| *node == now.node.node)
            .flat_map(|(_, reports)| reports.iter());
        let mut own: BTreeSet<&StreamName> = own.map(|report| &report.name).collect();

        if has_role(&now.node, Role::Ingestion) {
            let paths = is_in(&now.node, NodeState::Draining)
                .then(|| self.local_paths().ok())
                .flatten();
            own.retain(|stream| {
                paths
                    .as_ref()
                    .is_some_and(|paths| paths.is_on_demand(stream.as_str()))
            });
        } else if !own.is_empty() {
            let is_alive = |node: &mtxfleet_wire::NodeId| {
                now.fleet.members.iter().any(|member| {
                    member.node == *node && member.liveness == mtxfleet_wire::Liveness::Alive
                })
            };
            for (_, reports) in now.streams.iter().filter(|(node, _)| is_alive(node)) {
                reports
                    .iter()
                    .filter(|report| report.owned)
                    .for_each(|report| _ = own.remove(&report.name));
            }
        }
        own.into_iter().cloned().collect()
    }

    /// Every agent asks the nodes in the same order, so the stream starts once.
    async fn start_somewhere(self: Arc<Self>, stream: StreamName) {
        let mut nodes = self.live(Some(Role::Ingestion));
        nodes.retain(|member| {
            member
                .load
                .as_ref()
                .is_some_and(|load| load.state == NodeState::Active && load.is_healthy())
        });
        nodes.sort_by_cached_key(|member| {
            std::cmp::Reverse(
                rendezvous_score(stream.as_str(), member.node.as_str(), 1.0).to_bits(),
            )
        });

        let call = Call::Demand(stream);
        for member in &nodes {
            if self
                .ask(member, &call)
                .await
                .is_ok_and(|has_path| has_path == true)
            {
                return;
            }
        }
    }
}
