//! Tracks the balancers that report to this agent, and passes operators' drain requests to them.
//! Agents cannot connect to a balancer, so a request travels in the response to the balancer's next
//! report.

use std::collections::BTreeMap;
use std::collections::BTreeSet;
use std::time::Duration;

use axum::http::StatusCode;
use axum::{Extension, Json};
use mtxfleet_sys::clock::Clock;
use mtxfleet_wire::{
    BalancerDrainCommand, BalancerReply, BalancerRequest, BalancerState, BalancerStatus,
    BalancerUndrainCommand, BalancerView,
};
use mtxfleet_wire::{Liveness, NodeState};
use tokio::sync::watch;
use tokio::time::{Instant, timeout};

use super::api::{RequiredAuth, Routes};
use super::commands::JsonBody;
use super::error::ApiError;
use super::routes::AppState;
use super::serve::Remote;

/// A balancer that has not reported for this long counts as not responding. Balancers report once
/// per second.
const REPORT_TIMEOUT: Duration = Duration::from_secs(5);

/// How long a balancer stays listed after its last report.
const LISTED_FOR: Duration = Duration::from_secs(600);

const MAX_BALANCERS: usize = 64;
/// A report grows with the number of machines, and names faults and clients.
const MAX_REPORT_BYTES: usize = 16 << 10;

pub(super) fn add_to(api: &mut Routes) {
    api.get("/v1/balancers", async |app: AppState| {
        Json(app.balancers.list())
    })
    .summary("Lists the balancers that have reported to this agent in the last ten minutes.")
    .details("A balancer reports only if it has the worker token.")
    .returns::<Vec<BalancerView>>();
    api.post("/v1/balancers", report)
        .summary("Accepts a balancer's status, and returns any pending request for that balancer.")
        .needs(RequiredAuth::Worker)
        .body::<BalancerStatus>()
        .returns::<BalancerReply>();
    api.post("/v1/balancers/drain", drain)
        .summary("Starts a drain of a balancer.")
        .details(
            "Returns once the balancer has confirmed the request. Follow the drain with `GET \
             /v1/balancers`. Returns 409 if the balancer is already drained or not responding, \
             or if no other balancer can take its clients. Send concurrent requests to the same \
             agent, so that they cannot drain all balancers.",
        )
        .needs(RequiredAuth::Operator)
        .body::<BalancerDrainCommand>()
        .returns::<BalancerView>()
        .fails_with(&[StatusCode::NOT_FOUND, StatusCode::CONFLICT]);

    api.post("/v1/balancers/undrain", undrain)
        .summary("Cancels a balancer's drain, or returns a drained balancer to service.")
        .needs(RequiredAuth::Operator)
        .body::<BalancerUndrainCommand>()
        .returns::<BalancerView>()
        .fails_with(&[StatusCode::NOT_FOUND, StatusCode::CONFLICT]);
}

async fn report(
    app: AppState,
    remote: Option<Extension<Remote>>,
    JsonBody(status): JsonBody<BalancerStatus, MAX_REPORT_BYTES>,
) -> Json<BalancerReply> {
    if let Some(Extension(Remote(address))) = remote {
        app.auth.guesses.note_balancer(address);
    }
    Json(BalancerReply {
        wants_sessions: app.mounted.wants_sessions(),
        owners_change: has_rival_owners(&app.now()),
        ..app.balancers.report(status)
    })
}

/// Whether a camera is published to two nodes that are in service. No drain then moves its readers.
fn has_rival_owners(now: &crate::Snapshot) -> bool {
    let active = now.fleet.members.iter().filter(|member| {
        member.liveness == Liveness::Alive
            && member
                .load
                .as_ref()
                .is_some_and(|load| load.state == NodeState::Active)
    });
    let active: BTreeSet<_> = active.map(|member| &member.node).collect();
    let reports = now
        .streams
        .iter()
        .filter(|(node, _)| active.contains(node))
        .flat_map(|(_, reports)| reports.iter());

    let mut seen = BTreeSet::new();
    reports
        .filter(|report| report.pushed && report.is_delivered())
        .any(|report| !seen.insert(&report.name))
}

async fn drain(
    app: AppState,
    JsonBody(command): JsonBody<BalancerDrainCommand>,
) -> Result<Json<BalancerView>, ApiError> {
    // Balancers of the previous release do not report their state. They are known only from the
    // records that they send about their clients.
    let found = app.workers.read().await.unwrap_or_default();
    let with_records: Vec<&str> = found
        .balancers
        .iter()
        .map(|record| record.balancer.as_str())
        .collect();
    app.balancers.drain(command, &with_records).await.map(Json)
}

async fn undrain(
    app: AppState,
    JsonBody(command): JsonBody<BalancerUndrainCommand>,
) -> Result<Json<BalancerView>, ApiError> {
    app.balancers.undrain(&command.balancer).await.map(Json)
}

#[derive(Debug, Default)]
pub(super) struct Balancers {
    known: watch::Sender<BTreeMap<String, Entry>>,
    /// Serializes operators' requests to balancers, and counts them.
    ///
    /// The lock is held from the validation of a request until the balancer confirms it, so that
    /// each validation sees the effect of the previous request.
    requests: tokio::sync::Mutex<u64>,
}

#[derive(Debug)]
struct Entry {
    status: BalancerStatus,
    reported: Instant,
    /// An operator's request that the balancer has not confirmed yet, and the time at which it
    /// expires.
    pending: Option<(BalancerRequest, Instant)>,
}

impl Entry {
    fn view(&self) -> BalancerView {
        BalancerView {
            status: self.status.clone(),
            responding: self.reported.elapsed() < REPORT_TIMEOUT,
        }
    }
}

impl Balancers {
    pub(super) fn list(&self) -> Vec<BalancerView> {
        self.known
            .borrow()
            .values()
            .filter(|entry| entry.reported.elapsed() < LISTED_FOR)
            .map(Entry::view)
            .collect()
    }

    fn report(&self, status: BalancerStatus) -> BalancerReply {
        let mut reply = BalancerReply::default();
        self.known.send_modify(|known| {
            let reported = Instant::now();
            let pending = known
                .remove(&status.balancer)
                .and_then(|entry| entry.pending);
            let pending = pending.filter(|(request, expires)| {
                reported < *expires && status.last_request.as_ref() != Some(&request.id)
            });
            if known.len() >= MAX_BALANCERS {
                let oldest = known.values().map(|entry| entry.reported).min();
                known.retain(|_, entry| Some(entry.reported) != oldest);
            }

            reply.request = pending.as_ref().map(|(request, _)| request.clone());
            known.insert(
                status.balancer.clone(),
                Entry {
                    status,
                    reported,
                    pending,
                },
            );
        });

        reply
    }

    /// Removes a balancer that is no longer responding.
    pub(super) fn forget(&self, name: &str) {
        self.known.send_modify(|known| {
            known.retain(|known, entry| known != name || entry.view().responding)
        });
    }

    async fn drain(
        &self,
        command: BalancerDrainCommand,
        with_records: &[&str],
    ) -> Result<BalancerView, ApiError> {
        let BalancerDrainCommand {
            balancer: name,
            force,
            dry_run,
            reason,
            within_seconds,
        } = command;
        let mut count = self.requests.lock().await;
        let view = self.responding(&name)?;
        if view.status.state == BalancerState::Drained {
            return Err(ApiError::conflict(format!(
                "{name} is already out of service; run `mtxfleet undrain {name}` to return it \
                 to service"
            )));
        }
        if view.status.state.is_in_service()
            && !force
            && let Some(clients) = self.stranded_clients(&view.status, with_records)
        {
            let hint = view
                .status
                .floating
                .map_or("", |_| ". The other machine must also run mtxfleet-address, which `mtxfleet up --address` sets up");
            return Err(ApiError::conflict(format!(
                "{name} is the last balancer in service for {clients}; start another balancer \
                 first, or use --force{hint}"
            )));
        }

        if dry_run {
            return Ok(view);
        }
        self.deliver(
            &name,
            BalancerRequest {
                id: next_id(&mut count),
                drain: true,
                reason,
                within_seconds,
            },
        )
        .await
    }

    async fn undrain(&self, name: &str) -> Result<BalancerView, ApiError> {
        let mut count = self.requests.lock().await;
        if self.responding(name)?.status.state.is_in_service() {
            return Err(ApiError::conflict(format!("{name} is not draining")));
        }

        let request = BalancerRequest {
            id: next_id(&mut count),
            drain: false,
            reason: String::new(),
            within_seconds: None,
        };
        self.deliver(name, request).await
    }

    fn responding(&self, name: &str) -> Result<BalancerView, ApiError> {
        match self.known.borrow().get(name).map(Entry::view) {
            Some(view) if view.responding => Ok(view),
            Some(_) => Err(ApiError::conflict(format!(
                "{name} is not responding; run `mtxfleet status` to see how to start it"
            ))),
            None => Err(ApiError::not_found(format!(
                "no balancer named {name} reports to this agent; it needs --worker-token-file \
                 and this release"
            ))),
        }
    }

    /// Returns `"cameras"` or `"viewers"` if no other balancer would accept those clients once
    /// `leaving` is drained.
    fn stranded_clients(
        &self,
        leaving: &BalancerStatus,
        with_records: &[&str],
    ) -> Option<&'static str> {
        let known = self.known.borrow();
        if with_records.iter().any(|name| !known.contains_key(*name)) {
            // A balancer of the previous release does not report its ports, so assume that it
            // accepts both cameras and viewers.
            return None;
        }

        let held = leaving.floating.filter(|it| it.is_held);
        let can_take = |view: &BalancerView, address| match view.status.floating {
            Some(own) => own.address == address && !own.is_stopped,
            // An earlier release shows the address only in its URLs.
            None => view.is_at(address),
        };
        let others = || {
            let views = known
                .values()
                .map(Entry::view)
                .filter(|view| view.responding && held.is_none_or(|it| can_take(view, it.address)));
            views
                .map(|view| view.status)
                .filter(|other| other.balancer != leaving.balancer && other.state.is_in_service())
        };
        if leaving.serves_cameras && !others().any(|other| other.serves_cameras) {
            return Some("cameras");
        }

        (leaving.serves_viewers && !others().any(|other| other.serves_viewers)).then_some("viewers")
    }

    async fn deliver(
        &self,
        name: &str,
        request: BalancerRequest,
    ) -> Result<BalancerView, ApiError> {
        let id = Some(request.id.clone());
        self.known.send_modify(|known| {
            if let Some(entry) = known.get_mut(name) {
                entry.pending = Some((request, Instant::now() + REPORT_TIMEOUT));
            }
        });

        let mut known = self.known.subscribe();
        let confirmed = known.wait_for(|known| {
            known
                .get(name)
                .is_some_and(|entry| entry.status.last_request == id)
        });
        match timeout(REPORT_TIMEOUT, confirmed).await {
            Ok(Ok(known)) => Ok(known[name].view()),
            _ => Err(ApiError::conflict(format!(
                "{name} did not confirm the request within {REPORT_TIMEOUT:?}; check its log \
                 and `mtxfleet status`"
            ))),
        }
    }
}

fn next_id(count: &mut u64) -> String {
    *count += 1;
    format!("{}-{count}", Clock::wall().0)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn serving(name: &str) -> BalancerStatus {
        BalancerStatus {
            balancer: name.to_owned(),
            serves_cameras: true,
            serves_viewers: true,
            ..Default::default()
        }
    }

    fn command(name: &str) -> BalancerDrainCommand {
        BalancerDrainCommand {
            balancer: name.to_owned(),
            ..Default::default()
        }
    }

    /// Simulates a balancer that reports once per second and carries out every request.
    async fn obey(balancers: &Balancers, mut status: BalancerStatus) {
        loop {
            if let Some(request) = balancers.report(status.clone()).request {
                status.state = if request.drain {
                    BalancerState::Draining
                } else {
                    BalancerState::Serving
                };
                status.last_request = Some(request.id);
            }
            tokio::time::sleep(Duration::from_secs(1)).await;
        }
    }

    fn error(result: Result<BalancerView, ApiError>) -> String {
        format!("{:?}", result.expect_err("the request should be refused"))
    }

    #[tokio::test(start_paused = true)]
    async fn holder_needs_a_machine_that_can_take_the_address() {
        let machine = |name, is_held, is_stopped| BalancerStatus {
            floating: Some(mtxfleet_wire::FloatingReport {
                address: [10, 0, 0, 3].into(),
                is_held,
                is_stopped,
            }),
            ..serving(name)
        };
        for is_stopped in [false, true] {
            let balancers = Balancers::default();
            balancers.report(serving("without-the-address"));
            balancers.report(machine("b", false, is_stopped));
            let stranded = balancers.stranded_clients(&machine("a", true, false), &[]);
            assert_eq!(stranded.is_some(), is_stopped);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn concurrent_drains_leave_one_balancer_unless_forced() {
        let balancers = Balancers::default();
        let operator = async {
            let (first, second) = tokio::join!(
                balancers.drain(command("a"), &[]),
                balancers.drain(command("b"), &[])
            );
            assert_eq!(first.unwrap().status.state, BalancerState::Draining);
            assert!(error(second).contains("b is the last balancer in service for cameras"));
            assert!(error(balancers.undrain("b").await).contains("not draining"));

            let forced = balancers
                .drain(
                    BalancerDrainCommand {
                        force: true,
                        ..command("b")
                    },
                    &[],
                )
                .await;
            assert_eq!(forced.unwrap().status.state, BalancerState::Draining);
            assert_eq!(
                balancers.undrain("a").await.unwrap().status.state,
                BalancerState::Serving
            );
        };

        tokio::select! {
            biased;
            _ = async { tokio::join!(obey(&balancers, serving("a")), obey(&balancers, serving("b"))) } => {}
            () = operator => {}
        }
    }

    #[tokio::test(start_paused = true)]
    async fn only_responding_balancers_with_the_same_kind_of_port_can_take_over() {
        let balancers = Balancers::default();
        let preview = async |older: &[&str]| {
            balancers
                .drain(
                    BalancerDrainCommand {
                        dry_run: true,
                        ..command("a")
                    },
                    older,
                )
                .await
        };

        balancers.report(serving("dead"));
        tokio::time::advance(REPORT_TIMEOUT).await;
        balancers.report(serving("a"));
        balancers.report(BalancerStatus {
            serves_viewers: false,
            ..serving("for-cameras")
        });
        assert!(error(preview(&["a", "dead"]).await).contains("for viewers"));
        assert!(preview(&["previous-release"]).await.is_ok());
        assert_eq!(
            balancers.report(serving("a")).request,
            None,
            "a dry run should send no request"
        );
        assert!(error(balancers.drain(command("dead"), &[]).await).contains("not responding"));
        assert!(
            error(balancers.drain(command("typo"), &[]).await).contains("no balancer named typo")
        );
    }

    #[tokio::test(start_paused = true)]
    async fn unconfirmed_request_is_not_delivered_later() {
        let balancers = Balancers::default();
        balancers.report(serving("a"));
        let forced = BalancerDrainCommand {
            force: true,
            ..command("a")
        };
        assert!(error(balancers.drain(forced, &[]).await).contains("did not confirm"));
        assert_eq!(balancers.report(serving("a")).request, None);
    }
}
