//! This machine in the target groups of AWS's load balancers. They hear the same word as those that ask for it: in service it is
//! registered, at the drain's start it is taken out, and then looked after, since an Auto Scaling group may put it back.
//!
//! One that is ill in a way that no health check sees is taken out too, while another is well. It may take minutes until one that is
//! registered again gets anybody, so a server that is only away for a moment stays, and so does the last one.

use std::time::Duration;

use mtxfleet_agent_check::LoadBalancer;
use mtxfleet_aws::{Aws, Registration, TargetGroup};
use mtxfleet_leader::cloud::CloudError;
use mtxfleet_node::effect::BalancerWord;
use mtxfleet_node::event::Event;
use mtxfleet_node::publishing::balancers::ASKS;
use tokio::sync::{mpsc, watch};
use tokio::time::Instant;

/// While a change is on its way.
const SOON: Duration = Duration::from_secs(1);
/// Where it is as it should be: out of service it is looked after, in service AWS is not asked.
const SETTLED: Duration = Duration::from_secs(10);
/// Whether the group has launched this machine is asked so often.
const LAUNCHED: Duration = Duration::from_secs(5);
/// A network load balancer goes on sending newcomers for so long after a target was taken out: AWS advises a delay of as much, and
/// users measure it (aws/containers-roadmap, issue 470).
const NEWCOMERS: Duration = Duration::from_secs(120);

/// For [`follow`].
#[derive(Debug, Clone)]
pub(super) struct TargetGroups(pub(super) watch::Sender<Said>);

impl LoadBalancer for TargetGroups {
    fn set_word(&self, word: BalancerWord) {
        self.0.send_modify(|said| said.word = Some(word));
    }

    fn set_needed(&self, is_needed: Option<bool>) {
        self.0.send_if_modified(|said| std::mem::replace(&mut said.is_needed, is_needed) != is_needed);
    }
}

/// What the node says.
#[derive(Debug, Clone, Copy, Default, PartialEq)]
pub(super) struct Said {
    pub(super) word: Option<BalancerWord>,
    /// [`mtxfleet_node::Node::is_needed_though_ill`].
    pub(super) is_needed: Option<bool>,
}

impl Said {
    /// Whether the machine is to be in its target groups; `None`: as it is.
    fn is_to_serve(self) -> Option<bool> {
        match self.word? {
            BalancerWord::Up { .. } | BalancerWord::Ready { .. } => Some(true),
            BalancerWord::Drain => Some(false),
            // The group's own health check sees to a server that is away.
            BalancerWord::Down => self.is_needed,
        }
    }
}

/// Until the agent stops. `newcomers`: out of service, until when they may be sent here; `None` before that was seen.
pub(super) async fn follow(
    aws: Aws,
    mut launched: watch::Receiver<bool>,
    mut says: watch::Receiver<Said>,
    newcomers: watch::Sender<Option<Instant>>,
    events: mpsc::Sender<Event>,
) {
    // Before that the group has not let its balancers know of it either.
    if launched.wait_for(|is_launched| *is_launched).await.is_err() {
        return;
    }
    while !events.is_closed() && aws.is_launched().await == Ok(false) {
        tokio::time::sleep(LAUNCHED).await;
    }
    let mut targets = Targets { aws, known: None };
    let (mut failures, mut drains_since) = (0, None);
    loop {
        let said = *says.borrow_and_update();
        drains_since = (said.word == Some(BalancerWord::Drain)).then(|| drains_since.unwrap_or_else(Instant::now));
        let looked = targets.follow(said.is_to_serve()).await;
        failures = if looked.has_failed { failures + 1 } else { 0 };
        let until = drains_since.and_then(|since| targets.newcomers_until(since));
        // The drain hears of them before it hears that the groups have the word.
        if newcomers.send_if_modified(|known| std::mem::replace(known, until) != until)
            && let Some(until) = until
        {
            _ = events.send(Event::NewcomersSent(until.saturating_duration_since(Instant::now()))).await;
        }
        for group in looked.heard {
            poll(&group, said.word, &events).await;
        }
        let soon = (SOON * 2_u32.pow(failures.min(4))).min(SETTLED);
        let pause = tokio::time::sleep(if looked.is_settled { SETTLED } else { soon });
        tokio::select! {
            changed = says.changed() => if changed.is_err() { return },
            () = pause => {}
        }
    }
}

/// As a balancer that asks would do, and, since it has heard already, as often as counts.
async fn poll(group: &str, word: Option<BalancerWord>, events: &mpsc::Sender<Event>) {
    let Some(word) = word else { return };
    for _ in 0..ASKS {
        _ = events.send(Event::BalancerPolled { who: format!("target group {group}"), word }).await;
    }
}

struct Targets {
    aws: Aws,
    /// `None` before the first answer.
    known: Option<Vec<Target>>,
}

/// What one look at all of them came to.
struct Looked {
    /// Names of the groups that have what the word asks for.
    heard: Vec<String>,
    /// All have.
    is_settled: bool,
    has_failed: bool,
}

impl Targets {
    async fn follow(&mut self, serves: Option<bool>) -> Looked {
        // Whoever is gone sends nobody, and a drain does not wait for it.
        let mut gone = Vec::new();
        // A group may have been given balancers meanwhile, and has this machine in them.
        if self.known.is_none() || serves == Some(false) {
            match self.aws.target_groups().await {
                Ok(groups) => {
                    let known = self.known.get_or_insert_default();
                    let detached = known.extract_if(.., |target| !groups.contains(&target.group));
                    gone.extend(detached.map(|target| target.group.name));
                    for group in groups {
                        if known.iter().all(|target| target.group != group) {
                            known.push(Target { group, is_in: false, out_since: None });
                        }
                    }
                }
                Err(error) if self.known.is_none() => {
                    tracing::warn!(%error, "the target groups of this machine are not known; they are asked for again");
                    return Looked { heard: Vec::new(), is_settled: false, has_failed: true };
                }
                Err(_) => {}
            }
        }
        let mut looked = Looked { heard: gone, is_settled: true, has_failed: false };
        for target in self.known.iter_mut().flatten() {
            match target.follow(&self.aws, serves).await {
                Ok(true) => looked.heard.push(target.group.name.clone()),
                Ok(false) => looked.is_settled = false,
                Err(error) => {
                    (looked.is_settled, looked.has_failed) = (false, true);
                    tracing::warn!(%error, group = target.group.name, "its place in the target group is not as it should be");
                }
            }
        }
        looked
    }

    /// Until when newcomers may be sent to this machine, which is to be out of its groups since then. `None`: that is not known yet.
    fn newcomers_until(&self, since: Instant) -> Option<Instant> {
        // After so long none are, whatever AWS does not say. Only a group that lags counts: a drain takes no wait back.
        let until = |target: &Target| target.group.lags.then(|| target.out_since.unwrap_or(since) + NEWCOMERS);
        match &self.known {
            Some(known) => Some(known.iter().filter_map(until).max().unwrap_or(since)),
            None => (since.elapsed() >= NEWCOMERS).then_some(since),
        }
    }
}

struct Target {
    group: TargetGroup,
    /// It was there when that was looked at last, and is to be.
    is_in: bool,
    /// Since when it was seen to be out; an agent that was started again takes it for now.
    out_since: Option<Instant>,
}

impl Target {
    /// Whether the group has what is asked for.
    async fn follow(&mut self, aws: &Aws, serves: Option<bool>) -> Result<bool, CloudError> {
        let Some(serves) = serves else { return Ok(true) };
        if serves && self.is_in {
            return Ok(true);
        }
        let is_there = aws.place(&self.group).await? == Registration::Registered;
        // Whoever is taken out may come back before the next look.
        self.is_in = serves && is_there;
        self.out_since = if is_there { None } else { self.out_since.or_else(|| Some(Instant::now())) };
        match (serves, is_there) {
            (true, false) => aws.register(&self.group).await?,
            (false, true) => aws.deregister(&self.group).await?,
            _ => {}
        }
        Ok(serves == is_there)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn who_is_ill_unseen_by_checks_is_taken_out_while_another_is_well_and_a_server_that_is_away_stays() {
        let serves = |word, is_needed| Said { word, is_needed }.is_to_serve();
        let up = Some(BalancerWord::Up { weight: 100 });
        assert_eq!((serves(None, None), serves(up, None), serves(up, Some(false))), (None, Some(true), Some(true)));
        assert_eq!(serves(Some(BalancerWord::Drain), Some(true)), Some(false));
        let down = |is_needed| serves(Some(BalancerWord::Down), is_needed);
        assert_eq!((down(None), down(Some(false)), down(Some(true))), (None, Some(false), Some(true)));
    }
}
