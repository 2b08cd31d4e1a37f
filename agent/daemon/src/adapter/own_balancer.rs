//! Keeps a machine's balancer in `access.balancers`. Otherwise all of its clients would have the
//! permissions of its address.
//!
//! A restore and `mtxfleet forget` remove a machine, although it may return. A machine with several
//! addresses also connects from its first one, which need not be the advertised one and can change.

use std::net::IpAddr;
use std::time::Duration;

use anyhow::{Context as _, anyhow};
use mtxfleet_api::fleet_settings::{SettingsHandle, SettingsRefusal};
use mtxfleet_api::host::Host;
use mtxfleet_config::edit::{add_balancers, balancers_in};
use mtxfleet_sys::network::primary_address;
use mtxfleet_wire::{NodeId, SettingsCommand, SettingsId};
use tokio::sync::{oneshot, watch};

use super::machines::Trust;

const CHECK_INTERVAL: Duration = Duration::from_millis(250);
const RETRY_DELAY: Duration = Duration::from_secs(30);

/// Keeps `address` listed while this machine's balancer passes on client addresses, and the
/// machine's first address whenever `address` is listed. Never returns.
pub async fn keep_listed(host: Host, trust: watch::Receiver<Trust>, address: IpAddr) {
    let node = host.now().node.node.clone();
    let mut last_version = None;
    let mut checked = None;
    loop {
        tokio::time::sleep(CHECK_INTERVAL).await;
        let trust = *trust.borrow();
        // `mtxfleet up` lists a new balancer itself, before it starts that balancer.
        let has_returned = trust == Trust::Unlisted
            && host.balancers().iter().any(|it| {
                it.responding
                    && it.status.balancer == node.as_str()
                    && it.status.sends_client_addresses == Some(true)
            });
        if trust != Trust::Listed && !has_returned {
            continue;
        }

        let own = Addresses {
            address,
            has_returned,
            primary: primary_address(address),
        };
        let version = host
            .settings()
            .history
            .borrow()
            .newest()
            .map(|it| it.id.clone());
        let state = Some((version, own));
        if (!has_returned && own.primary.is_none()) || state == checked {
            continue;
        }
        match add(host.settings(), &node, own, last_version.clone()).await {
            Ok(version) => (last_version, checked) = (version.or(last_version), state),
            Err(error) => {
                tracing::warn!(%error, "cannot add this machine to access.balancers");
                tokio::time::sleep(RETRY_DELAY).await;
            }
        }
    }
}

/// This machine's addresses.
#[derive(Clone, Copy, PartialEq, Eq)]
struct Addresses {
    address: IpAddr,
    /// Whether `address` itself may be added.
    has_returned: bool,
    primary: Option<IpAddr>,
}

/// Returns the new version, if one was needed. `earlier` is this function's last version, which may
/// have lost a conflict with that of another returning machine.
async fn add(
    settings: &SettingsHandle,
    node: &NodeId,
    own: Addresses,
    earlier: Option<SettingsId>,
) -> anyhow::Result<Option<SettingsId>> {
    let current = settings.history.borrow().newest().cloned();
    let current = current.context("the fleet has no settings")?;
    let mut document = current.text.parse()?;
    let listed = balancers_in(&document).unwrap_or_default();
    let why = if listed.iter().any(|it| it.contains(own.address)) {
        format!("balancer {node} has another address")
    } else if own.has_returned && !listed.is_empty() {
        format!("balancer {node} returned")
    } else {
        return Ok(None);
    };
    let addresses = [own.address].into_iter().chain(own.primary);
    if add_balancers(&mut document, &Vec::from_iter(addresses.map(Into::into)))?.is_none() {
        return Ok(None);
    }

    let command = SettingsCommand {
        from: Some(current.id.clone()),
        text: document.to_string(),
        by: node.to_string(),
        why,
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
