//! Tells a balancer whether this ingestion node has a stream or expects it, so that a viewer of an
//! offline camera need not wait.

use std::collections::BTreeMap;
use std::sync::Mutex;
use std::time::Duration;

use axum::Json;
use axum::extract::State;
use axum::http::request::Parts;
use mtxfleet_node::inventory::{REPLACEMENT_PAUSE, path_name};
use mtxfleet_paths::is_pulled;
use mtxfleet_wire::{Liveness, MemberView, NodeState, Presence, Role, StreamName};
use tokio::time::Instant;

use crate::changes::LOAD_TIME;
use crate::peers::{has_role, is_in};
use crate::reply::{Error, Query};
use crate::server::Shared;
use crate::{Control, lock};

/// How long a node may need to connect to a camera that was added or changed.
const CONNECT_TIME: Duration = Duration::from_secs(3);
/// How long a camera that a drain disconnects may need to reach another node.
const RECONNECT_TIME: Duration = Duration::from_secs(10);

/// Until when each stream is expected.
pub(crate) type Expected = Mutex<BTreeMap<String, Instant>>;

pub(crate) async fn answer(
    State(control): Shared,
    request: Parts,
) -> Result<Json<Presence>, Error> {
    let query = Query::parse(request.uri.query());
    let stream = path_name(query.get("stream").unwrap_or_default()).map_err(Error::bad)?;
    control.presence(stream).await.map(Json)
}

impl Control {
    async fn presence(&self, stream: StreamName) -> Result<Presence, Error> {
        let now = self.parts.host.now();
        let is_drained = |member: &MemberView| is_in(member, NodeState::Offline);
        match self.local_streams(Some(stream.clone())).await {
            Ok(found) if !found.is_empty() => return Ok(Presence::Here),
            Err(error) if !is_drained(&now.node) => return Err(error),
            _ => {}
        }

        // MediaMTX may outlive its agent, and a dead node's cameras are about to move.
        let has_failed = |it: &MemberView| {
            has_role(it, Role::Ingestion) && it.liveness != Liveness::Alive && !is_drained(it)
        };
        let stream = stream.as_str();
        let newest = self.notice_changes()?;
        Ok(
            if now.fleet.members.iter().any(has_failed)
                || newest.paths.is_on_demand(stream)
                || self.local_paths()?.is_on_demand(stream)
            {
                Presence::Possible
            } else if lock(&self.expected)
                .get(stream)
                .is_some_and(|until| Instant::now() < *until)
            {
                Presence::Coming
            } else {
                Presence::Absent
            },
        )
    }

    pub(crate) fn expect_new_cameras(
        &self,
        old: &mtxfleet_paths::Paths,
        new: &mtxfleet_paths::Paths,
    ) {
        let changed = new.paths.iter().filter(|(name, path)| {
            old.paths.get(*name) != Some(path) && is_pulled(name, &new.effective(name))
        });
        let (edited, added): (Vec<_>, Vec<_>) = changed
            .map(|(name, _)| name.clone())
            .partition(|name| old.paths.contains_key(name));
        self.expect(edited.into_iter(), REPLACEMENT_PAUSE + CONNECT_TIME);
        self.expect(added.into_iter(), CONNECT_TIME);
    }

    pub(crate) fn expect_drained_cameras(&self) {
        let now = self.parts.host.now();
        let own = now
            .streams
            .iter()
            .filter(|(node, _)| *node == now.node.node && is_in(&now.node, NodeState::Draining));
        let returning = own.flat_map(|(_, reports)| reports.iter()).filter(|it| {
            let name = it.name.as_str();
            let has_path = || {
                let newest = self.configured();
                newest.is_ok_and(|newest| newest.paths.paths.contains_key(name))
            };
            self.time_since_end(name)
                .is_none_or(|elapsed| can_return_after_end(elapsed, it.pushed, has_path()))
        });
        self.expect(returning.map(|it| it.name.to_string()), RECONNECT_TIME);
    }

    fn expect(&self, streams: impl Iterator<Item = String>, time: Duration) {
        let mut expected = lock(&self.expected);
        expected.retain(|_, until| Instant::now() < *until);
        expected.extend(streams.map(|stream| (stream, Instant::now() + time)));
    }
}

/// Whether a stream can reach another node, `elapsed` after its path was deleted or got another
/// source. Until every node has loaded that change, the stream is assumed to be the old one.
///
/// A slow node can report the old stream for longer than that. A publisher may then match a
/// pattern, but a pulled camera needs a path with its name.
fn can_return_after_end(elapsed: Duration, is_pushed: bool, has_path: bool) -> bool {
    elapsed >= LOAD_TIME && (is_pushed || has_path)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn deleted_camera_is_not_expected_however_long_it_is_reported() {
        for (elapsed, is_pushed, has_path, can_return) in [
            (Duration::ZERO, true, true, false),
            (LOAD_TIME * 10, false, false, false),
            (LOAD_TIME, true, false, true),
            (LOAD_TIME, false, true, true),
        ] {
            let answer = can_return_after_end(elapsed, is_pushed, has_path);
            assert_eq!(answer, can_return, "{elapsed:?} {is_pushed} {has_path}");
        }
    }
}
