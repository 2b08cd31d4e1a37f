//! What is to become of this machine, followed by its metadata service.

use std::time::Duration;

use mtxfleet_aws::{Aws, Heard, MetadataError, Outlook};
use mtxfleet_leader::lifecycle::{Hook, HookAnswer};
use mtxfleet_node::event::Event;
use mtxfleet_sys::clock::Clock;
use mtxfleet_wire::UnixMillis;
use tokio::sync::mpsc;
use tokio::time::Instant;

/// A spot notice comes two minutes ahead, and each second of them counts. Six small answers from beside the machine.
const LOOK_EVERY: Duration = Duration::from_secs(2);
/// A hook in a warm pool is answered, or looked at, so often.
const WARM_EVERY: Duration = Duration::from_secs(5);
/// Nobody lists a machine that no group launched, and it may have no right to ask; a group lists its own before they boot.
const LISTED_WITHIN: Duration = Duration::from_secs(10);
/// Tags that the metadata does not show are asked for so often.
const TAGS_EVERY: Duration = Duration::from_secs(30);
/// Without a hook nobody says how long a machine lasts that its group ends: its programs are told to stop within seconds once
/// balancers have let it go.
const WITHOUT_HOOK: Duration = Duration::from_secs(30);

/// What was complained of last.
#[derive(Debug, Default)]
struct Complaint(Option<std::mem::Discriminant<MetadataError>>);

impl Complaint {
    /// Not the same in other words, as a connection fails now in this way and now in that.
    fn is_news(&mut self, error: &MetadataError) -> bool {
        let kind = std::mem::discriminant(error);
        self.0.replace(kind) != Some(kind)
    }
}

/// Asks until there is an answer, and says once what the matter is.
pub(super) async fn sure<T>(ask: impl AsyncFn() -> Result<T, MetadataError>) -> T {
    let mut complaint = Complaint::default();
    loop {
        match ask().await {
            Ok(answer) => return answer,
            Err(error) if complaint.is_news(&error) => {
                tracing::error!(%error, "this node stays out of service until AWS says which machine it is on");
            }
            Err(_) => {}
        }
        tokio::time::sleep(LOOK_EVERY).await;
    }
}

/// For a command that somebody waits for. A machine that boots may be early, so it is asked `within` that time again.
pub(super) async fn soon<T>(
    within: Duration,
    ask: impl AsyncFn() -> Result<T, MetadataError>,
) -> Result<T, MetadataError> {
    let until = Instant::now() + within;
    loop {
        match ask().await {
            Err(_) if Instant::now() < until => tokio::time::sleep(within / 10).await,
            answer => return answer,
        }
    }
}

/// In the pool a machine is only to be ready: its group hears so, and no node joins the fleet.
pub(super) async fn leave_warm_pool(aws: &Aws) {
    let (mut answered, mut is_said, began) = (None, false, Instant::now());
    let may_be_alone = aws.settings().machine.group.is_none();
    loop {
        let outlook = sure(async || Outlook::ask(aws.metadata()).await).await;
        let is_warm = match outlook.is_new && !outlook.is_warm {
            true => aws.is_in_warm_pool().await,
            false => Ok(outlook.is_warm),
        };
        let hook = if outlook.is_ending { Hook::End } else { Hook::Launch };
        match &is_warm {
            Ok(false) => return,
            Ok(true) if answered == Some(hook) => {}
            Ok(true) => match aws.answer_in_warm_pool(hook).await {
                Ok(HookAnswer::Over) => {
                    tracing::info!("this machine is in its group's warm pool, and joins the fleet when it leaves that");
                    answered = Some(hook);
                }
                Ok(_) => {}
                Err(error) => tracing::warn!(%error, "the warm pool's hook is not answered; it is asked again"),
            },
            Err(_) if may_be_alone && began.elapsed() >= LISTED_WITHIN => return,
            // One that joined and were in the pool after all would be stopped with its readers.
            Err(error) if !is_said => {
                tracing::warn!(%error, "this node joins the fleet once AWS says whether it is in a warm pool");
                is_said = true;
            }
            Err(_) => {}
        }
        tokio::time::sleep(if is_warm == Ok(true) { WARM_EVERY } else { LOOK_EVERY }).await;
    }
}

/// Whether the instance's tags protect it, where its metadata does not say.
pub(super) async fn follow_tags(aws: Aws, events: mpsc::Sender<Event>) {
    let (mut is_protected, mut is_said) = (false, false);
    while !events.is_closed() {
        match aws.is_tagged_protected().await {
            Ok(protected) if protected != is_protected => {
                is_protected = protected;
                _ = events.send(Event::ProtectOrdered { protected }).await;
            }
            Err(error) if !is_said => {
                is_said = true;
                tracing::info!(%error, "tags of this instance protect no node; `mtxfleet protect` does");
            }
            Ok(_) | Err(_) => {}
        }
        tokio::time::sleep(TAGS_EVERY).await;
    }
}

/// For as long as the agent runs.
pub(super) async fn follow(aws: Aws, events: mpsc::Sender<Event>) {
    let (mut heard, mut told, mut is_protected, mut is_whole) = (Heard::default(), None, false, true);
    let mut is_in_standby = None;
    // Known once the group ends it: when it is gone, where no hook holds it.
    let mut ends_by: Option<Option<UnixMillis>> = None;
    while !events.is_closed() {
        let asked = heard.ask(aws.metadata()).await;
        // What is not heard now is no reason to think anything else than before.
        let failed = asked.as_ref().map_or_else(Some, |outlook| outlook.failed.as_ref());
        if let Some(error) = failed.filter(|_| is_whole) {
            tracing::warn!(%error, "not all that AWS says of this machine's end is heard now");
        }
        is_whole = failed.is_none();
        if let Ok(outlook) = asked {
            let farewell = outlook.farewell(ends_by.flatten());
            if told.as_ref() != Some(&farewell) {
                if let Some(farewell) = &farewell {
                    tracing::warn!(why = farewell.why, "this machine has to go: the node drains");
                }
                told = Some(farewell.clone());
                _ = events.send(Event::Farewell(farewell)).await;
            }
            let is_settled = !outlook.is_new && !outlook.is_ending;
            if is_settled && is_in_standby.replace(outlook.is_in_standby) != Some(outlook.is_in_standby) {
                _ = events.send(Event::Standby(outlook.is_in_standby)).await;
            }
            if outlook.is_protected != is_protected {
                is_protected = outlook.is_protected;
                _ = events.send(Event::ProtectOrdered { protected: is_protected }).await;
            }
            // After it was told: the drain waits for no call.
            if outlook.is_ending && ends_by.is_none() {
                let now = Clock::wall();
                let gone = UnixMillis(now.0 + WITHOUT_HOOK.as_millis() as u64);
                ends_by = aws.is_held_at_end().await.ok().map(|is_held| (!is_held).then_some(gone));
            }
        }
        tokio::time::sleep(LOOK_EVERY).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn that_there_is_no_metadata_service_is_said_once_and_another_error_after_it() {
        let mut complaint = Complaint::default();
        let away = |why: &str| MetadataError::Away(why.to_owned());
        let errors = [away("refused"), away("timed out"), MetadataError::Off, MetadataError::Off, away("refused")];
        assert_eq!(errors.map(|error| complaint.is_news(&error)), [true, false, true, false, true]);
    }
}
