//! Puts a machine's balancer back into `access.balancers`. A restore and `mtxfleet forget` remove
//! it, but the machine may return. All of its clients would then have the permissions of its address.

use std::net::IpAddr;
use std::time::Duration;

use anyhow::{Context as _, anyhow};
use mtxfleet_api::fleet_settings::{SettingsHandle, SettingsRefusal};
use mtxfleet_api::host::Host;
use mtxfleet_config::edit::{add_balancers, balancers_in};
use mtxfleet_wire::{NodeId, SettingsCommand, SettingsId};
use tokio::sync::{oneshot, watch};

use super::machines::Trust;

const CHECK_INTERVAL: Duration = Duration::from_millis(250);
const RETRY_DELAY: Duration = Duration::from_secs(30);

/// Keeps `address` listed while this machine's balancer passes on client addresses. Never returns.
pub async fn keep_listed(host: Host, trust: watch::Receiver<Trust>, address: IpAddr) {
    let node = host.now().node.node.clone();
    let mut last_version = None;
    loop {
        tokio::time::sleep(CHECK_INTERVAL).await;
        // `mtxfleet up` lists a new balancer itself, before it starts that balancer.
        let needs_listing = *trust.borrow() == Trust::Unlisted
            && host.balancers().iter().any(|it| {
                it.responding
                    && it.status.balancer == node.as_str()
                    && it.status.sends_client_addresses == Some(true)
            });
        if !needs_listing {
            continue;
        }
        match add(host.settings(), &node, address, last_version.clone()).await {
            Ok(version) => last_version = version.or(last_version),
            Err(error) => {
                tracing::warn!(%error, "cannot add this machine to access.balancers");
                tokio::time::sleep(RETRY_DELAY).await;
            }
        }
    }
}

/// Returns the new version, if one was needed. `earlier` is this function's last version, which may
/// have lost a conflict with that of another returning machine.
async fn add(
    settings: &SettingsHandle,
    node: &NodeId,
    address: IpAddr,
    earlier: Option<SettingsId>,
) -> anyhow::Result<Option<SettingsId>> {
    let current = settings.history.borrow().newest().cloned();
    let current = current.context("the fleet has no settings")?;
    let mut document = current.text.parse()?;
    if balancers_in(&document).is_none_or(|listed| listed.is_empty())
        || add_balancers(&mut document, &[address.into()])?.is_none()
    {
        return Ok(None);
    }

    let command = SettingsCommand {
        from: Some(current.id.clone()),
        text: document.to_string(),
        by: node.to_string(),
        why: format!("balancer {node} returned"),
        settles: Vec::from_iter(earlier),
    };
    let (reply, replied) = oneshot::channel();
    let sent = settings.changes.send((command, reply)).await;
    sent.map_err(|_| anyhow!("the agent is exiting"))?;
    match replied.await? {
        Ok(made) => Ok(Some(made.version)),
        Err(SettingsRefusal::Outdated(_)) => Ok(None),
        Err(SettingsRefusal::Invalid(why)) => Err(anyhow!(why)),
    }
}
