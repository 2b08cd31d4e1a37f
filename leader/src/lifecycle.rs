//! What a group wants of a machine that it launches or ends: an answer to its hook. This node's own machine only.
//!
//! ```text
//!  launch   Wait, Wait .. until MediaMTX serves and the fleet is heard --> Continue: the balancers follow
//!                      .. or not by the boot deadline -------------------> Abandon: ended, and replaced
//!  end      Wait, Wait .. while the node drains -------------------------> Continue: the machine ends
//! ```
//! A word is said again until the group has taken it, or shows that an earlier one was: an answer may be lost, and a hook opens
//! only some time after the group has decided (it waits for its balancers first). Nothing of it is on disk but the drain, so an
//! agent that was killed goes on from that.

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
    /// There is progress: the group waits for one more time-out of the hook.
    Wait,
    Continue,
    /// Of a launch: the group ends the machine and launches another.
    Abandon,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HookAsk {
    /// Ties the answer to it.
    pub number: u64,
    pub hook: Hook,
    pub word: Word,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum HookAnswer {
    /// The hook is not open yet.
    NotYet,
    /// The group waits, and gives up when it hears nothing for so long.
    Waits(Duration),
    /// It was answered, now or before, or there is none.
    Over,
}

/// The machine is to go, whatever the fleet wants.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Farewell {
    pub why: String,
    /// When it is gone at the latest, where that is known.
    pub by: Option<UnixMillis>,
    /// Its group ends it already, and nobody has to ask for that.
    pub by_group: bool,
}

/// What an answer depends on.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Standing {
    pub state: NodeState,
    /// Its MediaMTX serves, and it hears the fleet.
    pub is_ready: bool,
    /// From the agent's start.
    pub boot_deadline: Duration,
}

/// A hook that was not open is tried again so soon, and one that an answer was lost of.
const NOT_YET: Duration = Duration::from_secs(5);
/// Of the time after which a group gives up: a word that is lost is followed by another in time.
const WORDS_PER_PATIENCE: u32 = 3;
/// Throttled: the shortest time-out of a hook is 30 s, in which a word has to come through.
const LONGEST_PAUSE: Duration = Duration::from_secs(3);
/// The group has agreed that the machine ends; if it is still there after so long, it is asked again.
const STILL_HERE: Duration = Duration::from_secs(60);

/// Silent until [`Lifecycle::see`] is called for the first time: only a cloud with hooks does that.
#[derive(Debug, Default)]
pub struct Lifecycle {
    started: Option<Mono>,
    farewell: Option<Farewell>,
    /// The deadline that the drain under way was told.
    hurried: Option<UnixMillis>,
    asked: u64,
    under_way: Option<(HookAsk, Mono)>,
    /// What the group was told last, which need not be repeated before `next`.
    said: Option<(Hook, Word)>,
    next: Mono,
    failures: u32,
    launched: bool,
}

impl Lifecycle {
    /// What is to become of the machine, each time that it changes, and once at the start.
    pub fn see(&mut self, now: Mono, farewell: Option<Farewell>) {
        self.started.get_or_insert(now);
        self.farewell = farewell;
    }

    pub const fn farewell(&self) -> Option<&Farewell> {
        self.farewell.as_ref()
    }

    /// What the drain has to be told: that there is to be one, or that there is less time than it knew of. `None` within: as
    /// much as it takes.
    pub fn news_for_drain(&mut self, wall: UnixMillis, state: NodeState) -> Option<(String, Option<Duration>)> {
        let farewell = self.farewell.as_ref()?;
        let is_sooner = farewell.by.is_some_and(|by| self.hurried.is_none_or(|known| by < known));
        let is_news = state == NodeState::Active || state == NodeState::Draining && is_sooner;
        // One that is in service may have to wait until its drain begins, and one that is drained may drain once more.
        self.hurried = farewell.by.filter(|_| state == NodeState::Draining);
        is_news.then(|| (farewell.why.clone(), farewell.by.map(|by| by.since(wall))))
    }

    /// What the group is to be told now.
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

    /// What is said at this time, and answered so at once.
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
        assert_eq!(say(&mut lifecycle, at(16), READY, over.clone()), Some((Hook::Launch, Word::Continue)), "at once");
        assert_eq!(say(&mut lifecycle, at(9_999), BOOTING, over), None, "whatever becomes of it later");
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
        assert_eq!(say(&mut lifecycle, at(14), DRAINED, failed()), None, "a longer pause");
        let lost = lifecycle.pass_time(at(15), DRAINED).expect("after it");
        assert_eq!(lifecycle.pass_time(at(20), DRAINED), None, "one at a time");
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
        let (_, left) = lifecycle.news_for_drain(wall, NodeState::Active).expect("it has to leave");
        assert_eq!((left, lifecycle.news_for_drain(wall, NodeState::Draining)), (None, None));
        lifecycle.see(at(2), ended_by_group(Some(UnixMillis(1_120_000))));
        let (_, left) = lifecycle.news_for_drain(wall, NodeState::Draining).expect("a spot notice");
        assert_eq!(left, Some(Duration::from_secs(120)));
        assert_eq!(lifecycle.news_for_drain(wall, NodeState::Draining), None);
        assert_eq!(lifecycle.news_for_drain(wall, NodeState::Offline), None);
    }
}
