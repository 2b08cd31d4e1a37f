//! Responds to the cloud group's lifecycle hooks for this node's own machine, at launch and at termination.
//!
//! ```text
//!  launch   Wait, Wait .. until MediaMTX serves and a peer is reached ---> Continue: load balancers add it
//!                      .. or not by the boot deadline -------------------> Abandon: terminated and replaced
//!  end      Wait, Wait .. while the node drains -------------------------> Continue: the machine is terminated
//! ```
//! Each action is repeated until the group accepts it or shows that the hook is complete. A response can be lost, and a
//! hook opens only after the group has waited for its load balancers. Only the drain is saved to disk, so a restarted
//! agent resumes from the drain's state.

use std::time::Duration;

use mtxfleet_wire::{Mono, NodeState, UnixMillis};

use crate::cloud::{CALL_WITHIN, CloudError};
use crate::memory::back_off;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Hook {
    Launch,
    End,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Word {
    /// A heartbeat, which makes the group wait for another hook timeout.
    Wait,
    Continue,
    /// Fails the launch. The group terminates the machine and launches another.
    Abandon,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HookAsk {
    /// Matches the response to this request.
    pub number: u64,
    pub hook: Hook,
    pub word: Word,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum HookAnswer {
    /// The hook is not open yet.
    NotYet,
    /// The group is waiting, and gives up if it receives no heartbeat within this time.
    Waits(Duration),
    /// The hook is complete or does not exist.
    Over,
}

/// Notice that the cloud will terminate this machine, regardless of the fleet's plans.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Farewell {
    pub why: String,
    /// The latest time at which the machine will be terminated, if known.
    pub by: Option<UnixMillis>,
    /// Whether the group is already terminating the instance, so that the node does not have to request it.
    pub by_group: bool,
}

/// The node state that determines the response to a hook.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Standing {
    pub state: NodeState,
    /// Whether MediaMTX is serving and the node has contact with the fleet.
    pub is_ready: bool,
    /// How long the node has to become ready, measured from the agent's start.
    pub boot_deadline: Duration,
}

/// The retry delay for a hook that is not open yet.
const NOT_YET: Duration = Duration::from_secs(5);
/// The number of heartbeats per hook timeout. If one is lost, the next still arrives in time.
const WORDS_PER_PATIENCE: u32 = 3;
/// The maximum backoff after a failed or throttled call. It is short because a hook's timeout can be as low as 30 s.
const LONGEST_PAUSE: Duration = Duration::from_secs(3);
/// If the machine is still running this long after the termination hook completed, the action is repeated.
const STILL_HERE: Duration = Duration::from_secs(60);

/// The state of this machine's lifecycle hooks. It sends nothing until [`Lifecycle::update`] is first called, which
/// happens only on clouds that have hooks.
#[derive(Debug, Default)]
pub struct Lifecycle {
    started: Option<Mono>,
    farewell: Option<Farewell>,
    /// The deadline that was last passed to the current drain.
    hurried: Option<UnixMillis>,
    asked: u64,
    under_way: Option<(HookAsk, Mono)>,
    /// The last action sent to the group. It is not repeated before `next`.
    said: Option<(Hook, Word)>,
    next: Mono,
    failures: u32,
    launched: bool,
}

impl Lifecycle {
    /// Updates the termination notice. Call this once at startup and whenever the notice changes.
    pub fn see(&mut self, now: Mono, farewell: Option<Farewell>) {
        self.started.get_or_insert(now);
        self.farewell = farewell;
    }

    pub const fn farewell(&self) -> Option<&Farewell> {
        self.farewell.as_ref()
    }

    /// Returns the reason and the time limit if a drain must start, or if the current drain's deadline has moved
    /// earlier. A time limit of `None` means that there is no deadline.
    pub fn news_for_drain(&mut self, wall: UnixMillis, state: NodeState) -> Option<(String, Option<Duration>)> {
        let farewell = self.farewell.as_ref()?;
        let is_sooner = farewell.by.is_some_and(|by| self.hurried.is_none_or(|known| by < known));
        let is_news = state == NodeState::Active || state == NodeState::Draining && is_sooner;
        // Remember the deadline only while draining. An active node may have to wait for its drain to start, and a
        // drained node may drain again.
        self.hurried = farewell.by.filter(|_| state == NodeState::Draining);
        is_news.then(|| (farewell.why.clone(), farewell.by.map(|by| by.since(wall))))
    }

    /// Returns the hook action to send now, if any.
    pub fn pass_time(&mut self, now: Mono, standing: Standing) -> Option<HookAsk> {
        if self.under_way.as_ref().is_some_and(|(_, at)| now.since(*at) > CALL_WITHIN * 2) {
            self.under_way = None;
        }
        let (hook, word) = self.due(now, standing)?;
        let is_news = self.said != Some((hook, word));
        if self.under_way.is_some() || now < self.next && !is_news {
            return None;
        }
        self.asked += 1;
        let ask = HookAsk { number: self.asked, hook, word };
        (self.under_way, self.said) = (Some((ask.clone(), now)), Some((hook, word)));
        Some(ask)
    }

    fn due(&self, now: Mono, standing: Standing) -> Option<(Hook, Word)> {
        let started = self.started?;
        if self.farewell.as_ref().is_some_and(|farewell| farewell.by_group) {
            let is_drained = standing.state == NodeState::Offline;
            return Some((Hook::End, if is_drained { Word::Continue } else { Word::Wait }));
        }
        let word = match standing.is_ready {
            true => Word::Continue,
            false if now.since(started) >= standing.boot_deadline => Word::Abandon,
            false => Word::Wait,
        };
        (!self.launched).then_some((Hook::Launch, word))
    }

    pub fn answered(&mut self, now: Mono, number: u64, answer: &Result<HookAnswer, CloudError>) {
        let Some((ask, _)) = self.under_way.take_if(|(ask, _)| ask.number == number) else { return };
        let pause = match answer {
            Ok(HookAnswer::NotYet) => NOT_YET,
            Ok(HookAnswer::Waits(patience)) => *patience / WORDS_PER_PATIENCE,
            Ok(HookAnswer::Over) => {
                self.launched |= ask.hook == Hook::Launch;
                STILL_HERE
            }
            Err(_) => back_off(Duration::from_secs(1), LONGEST_PAUSE, self.failures),
        };
        self.failures = if answer.is_err() { self.failures.saturating_add(1) } else { 0 };
        self.next = now + pause;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(seconds: u64) -> Mono {
        Mono(Duration::from_secs(seconds))
    }

    const BOOTING: Standing =
        Standing { state: NodeState::Active, is_ready: false, boot_deadline: Duration::from_secs(600) };
    const READY: Standing = Standing { is_ready: true, ..BOOTING };
    const DRAINING: Standing = Standing { state: NodeState::Draining, ..READY };
    const DRAINED: Standing = Standing { state: NodeState::Offline, ..READY };

    fn ended_by_group(by: Option<UnixMillis>) -> Option<Farewell> {
        Some(Farewell { why: "its group ends it".into(), by, by_group: true })
    }

    /// Returns the action sent at `now`, and immediately completes it with `answer`.
    fn say(
        lifecycle: &mut Lifecycle,
        now: Mono,
        standing: Standing,
        answer: Result<HookAnswer, CloudError>,
    ) -> Option<(Hook, Word)> {
        let ask = lifecycle.pass_time(now, standing)?;
        lifecycle.answered(now, ask.number, &answer);
        Some((ask.hook, ask.word))
    }

    #[test]
    fn nothing_is_said_where_no_cloud_has_hooks() {
        assert_eq!(Lifecycle::default().pass_time(at(1), READY), None);
    }

    #[test]
    fn a_launch_is_completed_once_when_the_node_serves_and_its_group_waits_until_then() {
        let mut lifecycle = Lifecycle::default();
        lifecycle.see(at(0), None);
        let waits = Ok(HookAnswer::Waits(Duration::from_secs(30)));
        assert_eq!(say(&mut lifecycle, at(0), BOOTING, Ok(HookAnswer::NotYet)), Some((Hook::Launch, Word::Wait)));
        assert_eq!(say(&mut lifecycle, at(4), BOOTING, waits.clone()), None);
        assert_eq!(say(&mut lifecycle, at(5), BOOTING, waits.clone()), Some((Hook::Launch, Word::Wait)));
        assert_eq!(say(&mut lifecycle, at(14), BOOTING, waits.clone()), None);
        assert_eq!(say(&mut lifecycle, at(15), BOOTING, waits), Some((Hook::Launch, Word::Wait)));
        let over = Ok(HookAnswer::Over);
        assert_eq!(say(&mut lifecycle, at(16), READY, over.clone()), Some((Hook::Launch, Word::Continue)), "sent immediately");
        assert_eq!(say(&mut lifecycle, at(9_999), BOOTING, over), None, "a completed launch is never reopened");
    }

    #[test]
    fn a_launch_that_comes_to_nothing_is_abandoned_at_the_deadline() {
        let mut lifecycle = Lifecycle::default();
        lifecycle.see(at(0), None);
        let waits = Ok(HookAnswer::Waits(Duration::from_secs(3_600)));
        assert_eq!(say(&mut lifecycle, at(0), BOOTING, waits), Some((Hook::Launch, Word::Wait)));
        assert_eq!(say(&mut lifecycle, at(599), BOOTING, Ok(HookAnswer::Over)), None);
        assert_eq!(say(&mut lifecycle, at(600), BOOTING, Ok(HookAnswer::Over)), Some((Hook::Launch, Word::Abandon)));
    }

    #[test]
    fn an_end_is_completed_only_after_the_drain_and_said_again_until_it_is_taken() {
        let mut lifecycle = Lifecycle::default();
        lifecycle.see(at(0), ended_by_group(None));
        let end = |word| Some((Hook::End, word));
        assert_eq!(say(&mut lifecycle, at(0), READY, Ok(HookAnswer::NotYet)), end(Word::Wait));
        assert_eq!(say(&mut lifecycle, at(5), DRAINING, Ok(HookAnswer::NotYet)), end(Word::Wait));
        assert_eq!(say(&mut lifecycle, at(7), DRAINED, Ok(HookAnswer::NotYet)), end(Word::Continue));
        assert_eq!(say(&mut lifecycle, at(11), DRAINED, Ok(HookAnswer::NotYet)), None);
        let failed = || Err(CloudError::Throttled("Rate exceeded".into()));
        assert_eq!(say(&mut lifecycle, at(12), DRAINED, failed()), end(Word::Continue));
        assert_eq!(say(&mut lifecycle, at(13), DRAINED, failed()), end(Word::Continue));
        assert_eq!(say(&mut lifecycle, at(14), DRAINED, failed()), None, "the backoff grows");
        let lost = lifecycle.pass_time(at(15), DRAINED).expect("retry after the backoff");
        assert_eq!(lifecycle.pass_time(at(20), DRAINED), None, "only one request is in flight");
        assert_eq!(say(&mut lifecycle, at(22), DRAINED, Ok(HookAnswer::Over)), end(Word::Continue));
        lifecycle.answered(at(23), lost.number, &failed());
        assert_eq!(lifecycle.pass_time(at(60), DRAINED), None);
    }

    #[test]
    fn the_drain_hears_of_the_end_and_of_less_time_once_each() {
        let mut lifecycle = Lifecycle::default();
        let wall = UnixMillis(1_000_000);
        lifecycle.see(at(0), None);
        assert_eq!(lifecycle.news_for_drain(wall, NodeState::Active), None);
        lifecycle.see(at(1), ended_by_group(None));
        let (_, left) = lifecycle.news_for_drain(wall, NodeState::Active).expect("the node must drain");
        assert_eq!((left, lifecycle.news_for_drain(wall, NodeState::Draining)), (None, None));
        lifecycle.see(at(2), ended_by_group(Some(UnixMillis(1_120_000))));
        let (_, left) = lifecycle.news_for_drain(wall, NodeState::Draining).expect("a spot notice");
        assert_eq!(left, Some(Duration::from_secs(120)));
        assert_eq!(lifecycle.news_for_drain(wall, NodeState::Draining), None);
        assert_eq!(lifecycle.news_for_drain(wall, NodeState::Offline), None);
    }
}
