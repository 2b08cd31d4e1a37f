//! Helpers that start a drain and wait for it to finish.

use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, bail};
use mtxfleet_wire::{DrainCommand, DrainId, DrainRecord, DrainView, Phase};

use super::agent::Agent;
use super::wait::{TIMEOUT, wait_for};

const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Requests a drain of the agent's node, and retries while the request is refused.
///
/// On a busy machine another node may briefly seem down. The drain is then refused because too few
/// nodes would remain.
///
/// # Errors
///
/// Fails if the drain is still refused at the timeout, or the agent does not respond.
pub async fn request(agent: &Agent, reason: &str) -> Result<DrainView> {
    let order = DrainCommand {
        reason: reason.to_owned(),
        ..DrainCommand::default()
    };
    let admitted = wait_for(
        format!("a drain of {} to be admitted", agent.node),
        TIMEOUT,
        async || match agent.drain(&order).await {
            Ok(Ok(view)) => Ok(Ok(view)),
            Ok(Err(refused)) => Err(refused),
            Err(error) => Ok(Err(error)),
        },
    );

    admitted.await?
}

/// Polls a drain until it ends. Failed polls are retried, because the agent may be restarting.
///
/// # Errors
/// Fails if the drain has not ended after `timeout`. The error says what the drain is waiting for.
pub async fn follow(
    agent: &Agent,
    drain: &DrainId,
    timeout: Duration,
    mut on_update: impl FnMut(&DrainView),
) -> Result<DrainRecord> {
    let deadline = Instant::now() + timeout;
    let mut last: Result<Option<DrainView>> = Ok(None);
    while Instant::now() < deadline {
        last = agent.drain_view().await;
        if let Ok(Some(view)) = &last
            && view.drain == *drain
        {
            on_update(view);
            if let Some(record) = &view.record {
                return Ok(record.clone());
            }
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }

    match last {
        Ok(Some(view)) => bail!(
            "drain {drain} of {} has not ended after {timeout:?}: phase {:?}, waiting for {:?}",
            agent.node,
            view.phase,
            view.waiting_for
        ),
        Ok(None) => bail!("{} has no record of drain {drain}", agent.node),
        Err(error) => Err(error.context(format!(
            "drain {drain} of {} has not ended after {timeout:?}",
            agent.node
        ))),
    }
}

/// Waits until a drain reaches `phase`. Returns `false` if the drain has already passed it, which
/// happens when the phase has nothing to wait for.
///
/// # Errors
/// Fails if the drain has not reached the phase after `timeout`.
pub async fn wait_phase(
    agent: &Agent,
    drain: &DrainId,
    phase: Phase,
    timeout: Duration,
) -> Result<bool> {
    let deadline = Instant::now() + timeout;
    loop {
        let view = agent
            .drain_view()
            .await?
            .with_context(|| format!("{} has no record of a drain", agent.node))?;
        match view.phase {
            _ if view.drain != *drain => {}
            Some(now) if now == phase => return Ok(true),
            Some(now) if now < phase => {}
            Some(_) | None => return Ok(false),
        }

        if Instant::now() > deadline {
            bail!(
                "drain {drain} has not reached {phase} after {timeout:?}; it is waiting for {:?}",
                view.waiting_for
            );
        }
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
}

/// Requests a drain with [`request`] and waits with [`follow`] until it ends.
///
/// # Errors
///
/// Fails if the drain is refused, the agent does not respond, or the drain does not end in time.
pub async fn run(
    agent: &Agent,
    reason: &str,
    timeout: Duration,
    on_update: impl FnMut(&DrainView),
) -> Result<DrainRecord> {
    let view = request(agent, reason).await?;
    follow(agent, &view.drain, timeout, on_update).await
}
