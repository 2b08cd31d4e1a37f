//! Waits until a change of the users has ended their sessions, and reports how many it ended across
//! the fleet.

use std::collections::BTreeSet;
use std::time::Duration;

use mtxfleet_wire::{BalancerState, BalancerStatus, EndedSession, RevocationsView};
use reqwest::Method;
use tokio::time::Instant;

use super::api::Api;

const TIMEOUT: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// The sessions that a change has ended.
#[derive(Debug, Default)]
pub struct Ended {
    pub count: usize,
    /// Whether the change withdrew a permission.
    pub is_withdrawn: bool,
    /// The nodes and balancers that have not confirmed ending the revoked sessions, because they
    /// did not respond, run an earlier release, or had not finished.
    unconfirmed: Vec<String>,
}

impl Ended {
    /// Counts the sessions of `user`, or of all users, that ended since `began`.
    pub async fn wait(api: &Api, began: Instant, user: Option<&str>) -> Self {
        let deadline = Instant::now() + TIMEOUT;
        let ask = async |agent: Api| {
            let mut view: RevocationsView =
                agent.with_token(Method::GET, "/v1/revocations").await?;
            // Compare ages instead of timestamps, because the agent's clock may differ from this
            // machine's.
            if view
                .withdrawn
                .is_none_or(|at| view.at.since(at) > began.elapsed())
            {
                view.withdrawn = None;
                view.confirmed_by.clear();
            }
            view.ended.retain(|ended| {
                view.at.since(ended.at) <= began.elapsed()
                    && user.is_none_or(|user| user == ended.user)
            });
            Ok(view)
        };

        loop {
            let Ok(views) = api.call_all(ask).await else {
                return Self {
                    count: 0,
                    is_withdrawn: false,
                    unconfirmed: vec!["any node".to_owned()],
                };
            };
            let answers: Vec<&RevocationsView> = views.iter().flat_map(|(_, view)| view).collect();
            let is_withdrawn = answers.iter().any(|view| view.withdrawn.is_some());
            let listed = if is_withdrawn {
                api.balancer_states().await
            } else {
                Ok(Vec::new())
            };
            let unlisted = listed.is_err().then(|| "the balancers".to_owned());
            let mut balancers = listed.unwrap_or_default();
            balancers.retain(|balancer| is_unconfirmed(&balancer.status, &answers));
            let is_pending = answers.iter().any(|view| view.in_progress)
                || balancers.iter().any(|balancer| balancer.responding);
            if is_pending && Instant::now() < deadline {
                tokio::time::sleep(POLL_INTERVAL).await;
                continue;
            }

            let unconfirmed = views
                .iter()
                .filter(|(_, view)| !view.as_ref().is_ok_and(|view| !view.in_progress));
            let ended: Vec<&EndedSession> = answers.iter().flat_map(|view| &view.ended).collect();
            return Self {
                count: count_clients(&ended),
                is_withdrawn,
                unconfirmed: unconfirmed
                    .map(|(node, _)| node.to_string())
                    .chain(
                        balancers
                            .into_iter()
                            .map(|balancer| balancer.status.balancer),
                    )
                    .chain(unlisted)
                    .collect(),
            };
        }
    }
}

impl std::fmt::Display for Ended {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(
            f,
            "Ended {} session{}.",
            self.count,
            if self.count == 1 { "" } else { "s" }
        )?;
        if !self.unconfirmed.is_empty() {
            let nodes = self.unconfirmed.join(", ");
            write!(
                f,
                " No confirmation from {nodes} that the revoked sessions have ended. Clients \
                 stay connected to a node whose agent is down or runs an earlier mtxfleet \
                 release, and to a balancer that cannot reach any agent."
            )?;
        }

        Ok(())
    }
}

fn is_unconfirmed(status: &BalancerStatus, views: &[&RevocationsView]) -> bool {
    status.state != BalancerState::Drained
        && !views
            .iter()
            .any(|view| view.confirmed_by.contains(&status.balancer))
}

/// Counts the clients whose sessions were ended. A client of a balancer can be reported twice: by
/// the balancer, and by the node that the balancer was connected to.
fn count_clients(ended: &[&EndedSession]) -> usize {
    let (cameras, viewers): (Vec<&EndedSession>, Vec<&EndedSession>) =
        ended.iter().partition(|session| session.publishes);
    let cameras: BTreeSet<&str> = cameras
        .iter()
        .map(|camera| camera.stream.as_str())
        .collect();
    let balancers: BTreeSet<&str> = viewers
        .iter()
        .filter_map(|viewer| viewer.balancer.as_deref())
        .collect();

    // A balancer reads as the worker `NAME-PID.STREAM`.
    let is_balancer = |worker: &str| {
        balancers.iter().any(|name| {
            worker
                .strip_prefix(name)
                .is_some_and(|rest| rest.starts_with('-'))
        })
    };
    cameras.len()
        + viewers
            .iter()
            .filter(|viewer| !viewer.worker.as_deref().is_some_and(is_balancer))
            .count()
}

#[cfg(test)]
mod tests {
    use mtxfleet_wire::UnixMillis;

    use super::*;

    #[test]
    fn client_of_a_balancer_counts_once() {
        let session = |publishes, balancer: Option<&str>, worker: Option<&str>| EndedSession {
            at: UnixMillis(1),
            user: "anna".to_owned(),
            stream: "cam1".to_owned(),
            publishes,
            balancer: balancer.map(str::to_owned),
            worker: worker.map(str::to_owned),
        };
        let camera = [session(true, Some("lb-1"), None), session(true, None, None)];
        let viewer = [
            session(false, Some("lb-1"), None),
            session(false, None, Some("lb-1-77.cam1")),
        ];
        let at_node = [
            session(false, None, None),
            session(false, None, Some("plates")),
        ];

        assert_eq!(
            [camera, viewer, at_node].map(|ended| count_clients(&ended.each_ref())),
            [1, 1, 2]
        );
    }
}
