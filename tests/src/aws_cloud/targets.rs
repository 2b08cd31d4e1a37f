//! Target groups of Network and Application Load Balancers (NLB and ALB), and the rules for which
//! targets receive connections.

use std::collections::BTreeMap;
use std::time::Duration;

use mtxfleet_wire::Mono;

use super::UndocumentedBehavior;

/// How long an NLB may keep sending new connections to a deregistered target, regardless of the
/// deregistration delay. AWS recommends a delay of at least this long, and users have measured
/// about the same.
pub const NLB_PROPAGATION_DELAY: Duration = Duration::from_secs(120);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum BalancerKind {
    Network,
    Application,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TargetState {
    /// The initial health checks run until the given time.
    Initial(Mono),
    Healthy,
    Unhealthy,
    Draining {
        since: Mono,
        until: Mono,
        /// Whether the target is failing its health checks.
        unhealthy: bool,
    },
}

#[derive(Debug, Clone)]
pub struct Target {
    pub instance: String,
    pub port: u16,
    pub state: TargetState,
}

impl Target {
    /// Returns the state, reason and description that `DescribeTargetHealth` reports.
    #[must_use]
    pub const fn health(&self) -> (&'static str, Option<&'static str>, &'static str) {
        match self.state {
            TargetState::Initial(_) => (
                "initial",
                Some("Elb.RegistrationInProgress"),
                "Target registration is in progress",
            ),
            TargetState::Healthy => ("healthy", None, ""),
            TargetState::Unhealthy => (
                "unhealthy",
                Some("Target.FailedHealthChecks"),
                "Health checks failed",
            ),
            TargetState::Draining { .. } => (
                "draining",
                Some("Target.DeregistrationInProgress"),
                "Target deregistration is in progress",
            ),
        }
    }
}

#[derive(Debug, Clone)]
pub struct TargetGroup {
    pub arn: String,
    pub name: String,
    pub kind: BalancerKind,
    pub port: u16,
    pub deregistration_delay: Duration,
    /// Whether a Network Load Balancer closes a target's connections when its deregistration delay
    /// ends (`deregistration_delay.connection_termination.enabled`).
    pub cuts_drained: bool,
    /// Whether a Network Load Balancer closes a target's connections when it becomes unhealthy
    /// (`target_health_state.unhealthy.connection_termination.enabled`).
    pub cuts_unhealthy: bool,
    /// Time from registration until the first health check passes.
    pub first_checks: Duration,
    pub targets: Vec<Target>,
    /// Targets that are no longer listed but may still get connections, because their removal has
    /// not yet reached every node of the Network Load Balancer.
    pub propagating: Vec<Target>,
}

impl TargetGroup {
    /// Creates a target group with the AWS defaults.
    #[must_use]
    pub fn new(name: &str, kind: BalancerKind, port: u16) -> Self {
        Self {
            arn: format!(
                "arn:aws:elasticloadbalancing:{}:{}:targetgroup/{name}/0123456789abcdef",
                super::REGION,
                super::ACCOUNT
            ),
            name: name.to_owned(),
            kind,
            port,
            deregistration_delay: Duration::from_secs(300),
            cuts_drained: false,
            cuts_unhealthy: true,
            first_checks: Duration::from_secs(10),
            targets: Vec::new(),
            propagating: Vec::new(),
        }
    }

    /// Registers a target. A draining target becomes registered again.
    pub fn register(&mut self, instance: &str, port: Option<u16>, now: Mono) {
        let port = port.unwrap_or(self.port);
        let state = TargetState::Initial(now + self.first_checks);
        self.propagating
            .retain(|target| target.instance != instance);

        match self
            .targets
            .iter_mut()
            .find(|target| target.instance == instance && target.port == port)
        {
            Some(target) if matches!(target.state, TargetState::Draining { .. }) => {
                target.state = state
            }
            Some(_) => {}
            None => self.targets.push(Target {
                instance: instance.to_owned(),
                port,
                state,
            }),
        }
    }

    /// Starts draining the instance's targets, or only the one on `port` if given. Unknown targets
    /// are ignored.
    pub fn deregister(&mut self, instance: &str, port: Option<u16>, now: Mono) {
        let until = now + self.deregistration_delay;
        for target in self
            .targets
            .iter_mut()
            .filter(|target| target.instance == instance)
        {
            let unhealthy = target.state == TargetState::Unhealthy;
            if port.is_none_or(|port| port == target.port)
                && !matches!(target.state, TargetState::Draining { .. })
            {
                target.state = TargetState::Draining {
                    since: now,
                    until,
                    unhealthy,
                };
            }
        }
    }

    pub fn set_health(&mut self, instance: &str, healthy: bool) {
        for target in self
            .targets
            .iter_mut()
            .filter(|target| target.instance == instance)
        {
            match &mut target.state {
                TargetState::Draining { unhealthy, .. } => *unhealthy = !healthy,
                state => {
                    *state = if healthy {
                        TargetState::Healthy
                    } else {
                        TargetState::Unhealthy
                    }
                }
            }
        }
    }

    /// Returns the targets that currently receive new connections.
    #[must_use]
    pub fn receivers(&self, now: Mono) -> Vec<&Target> {
        let fits = |target: &&Target| match target.state {
            TargetState::Healthy => true,
            TargetState::Draining {
                since, unhealthy, ..
            } => {
                self.kind == BalancerKind::Network
                    && !unhealthy
                    && now.since(since) < NLB_PROPAGATION_DELAY
            }
            TargetState::Initial(_) | TargetState::Unhealthy => false,
        };
        let healthy: Vec<&Target> = self
            .targets
            .iter()
            .chain(&self.propagating)
            .filter(fits)
            .collect();

        if healthy
            .iter()
            .any(|target| target.state == TargetState::Healthy)
        {
            return healthy;
        }

        // If no target is healthy, the load balancer fails open and uses all that are not draining.
        self.targets
            .iter()
            .filter(|target| !matches!(target.state, TargetState::Draining { .. }))
            .collect()
    }

    /// Returns whether the instance's existing connections through this group stay open.
    #[must_use]
    pub fn keeps_connections(&self, instance: &str) -> bool {
        let cuts = |unhealthy: bool| {
            self.kind == BalancerKind::Network && self.cuts_unhealthy && unhealthy
        };
        match self
            .targets
            .iter()
            .find(|target| target.instance == instance)
            .map(|target| target.state)
        {
            Some(TargetState::Unhealthy) => !cuts(true),
            Some(TargetState::Draining { unhealthy, .. }) => !cuts(unhealthy),
            Some(_) => true,
            // An ALB closes connections once the deregistration delay has passed.
            None => self.kind == BalancerKind::Network && !self.cuts_drained,
        }
    }

    fn pass_time(&mut self, now: Mono) {
        for target in &mut self.targets {
            if matches!(target.state, TargetState::Initial(until) if until <= now) {
                target.state = TargetState::Healthy;
            }
        }
        let is_over = |target: &mut Target| matches!(target.state, TargetState::Draining { until, .. } if until <= now);
        self.propagating
            .extend(self.targets.extract_if(.., is_over));
        let spreads = |target: &Target| matches!(target.state, TargetState::Draining { since, .. } if now.since(since) < NLB_PROPAGATION_DELAY);
        self.propagating.retain(spreads);
    }

    fn next_due(&self) -> Option<Mono> {
        let due = |target: &Target| match target.state {
            TargetState::Initial(until) | TargetState::Draining { until, .. } => Some(until),
            _ => None,
        };
        self.targets.iter().filter_map(due).min()
    }
}

/// All target groups, keyed by ARN.
#[derive(Debug, Clone, Default)]
pub struct TargetGroups(pub BTreeMap<String, TargetGroup>);

impl TargetGroups {
    pub(super) fn register(&mut self, arns: &[String], instance: &str, now: Mono) {
        for arn in arns {
            if let Some(group) = self.0.get_mut(arn) {
                group.register(instance, None, now);
            }
        }
    }

    /// Deregisters an instance from its target groups, and returns the time at which its Auto
    /// Scaling group may proceed. If the instance was in service (`served`), the Auto Scaling group
    /// waits for the full deregistration delay even if there are no connections.
    pub(super) fn deregister(
        &mut self,
        arns: &[String],
        instance: &str,
        served: bool,
        now: Mono,
        unsettled: &UndocumentedBehavior,
    ) -> Mono {
        let mut last = now;
        for arn in arns {
            let Some(group) = self.0.get_mut(arn) else {
                continue;
            };
            group.deregister(instance, None, now);

            let drains = group
                .targets
                .iter()
                .filter(|target| target.instance == instance);
            let until = drains.filter_map(|target| match target.state {
                TargetState::Draining { until, .. } => Some(until),
                _ => None,
            });
            let ends = match until.max() {
                ends if unsettled.self_deregistration_shortens_termination => ends.unwrap_or(now),
                _ if served => now + group.deregistration_delay,
                ends => ends.unwrap_or(now),
            };

            last = last.max(ends);
        }

        last
    }

    /// Returns whether the instance is registered, and not draining, in all of these target groups.
    pub(super) fn all_contain(&self, arns: &[String], instance: &str) -> bool {
        let has = |group: &TargetGroup| {
            let mut own = group
                .targets
                .iter()
                .filter(|target| target.instance == instance);
            own.any(|target| !matches!(target.state, TargetState::Draining { .. }))
        };
        arns.iter().filter_map(|arn| self.0.get(arn)).all(has)
    }

    pub(super) fn pass_time(&mut self, now: Mono) {
        self.0.values_mut().for_each(|group| group.pass_time(now));
    }

    pub(super) fn next_due(&self) -> Option<Mono> {
        self.0.values().filter_map(TargetGroup::next_due).min()
    }
}
