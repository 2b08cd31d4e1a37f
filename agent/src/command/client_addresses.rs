//! Keeps `access.balancers` complete when access rules come from a file or from an earlier version.
//! All clients of an unlisted balancer would have the permissions of its address.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};

use mediamtx_config::Network;
use mtxfleet_config::edit::{add_balancers, balancers_in, item_at};
use mtxfleet_import::Source;
use mtxfleet_import::plan::Change;
use mtxfleet_wire::{FleetView, Liveness};
use toml_edit::DocumentMut;

use super::api::Api;
use super::exit::Exit;
use super::settings_change::{change, document};

pub(super) const ADVICE: &str = "The access rules depend on client addresses. Until the balancers \
    pass those on, users with networks are refused there, and an authentication server sees the \
    balancer's address. Check that access.balancers lists every balancer, and run `mtxfleet apply`, \
    with --force if there is only one machine. Then run `mtxfleet up` again on each machine that it \
    set up, or start each balancer with --send-proxy.";

/// Returns the addresses of the balancers that share a machine with a node, as with `mtxfleet up`.
pub(super) async fn balancers_beside_nodes(api: &Api) -> anyhow::Result<Vec<Network>> {
    let balancers = api.balancer_states().await?;
    let members = api.fleet().await?.members.into_iter();
    Ok(members
        .filter(|member| {
            balancers
                .iter()
                .any(|view| view.status.balancer == member.node.as_str())
        })
        .filter_map(|member| member.facts)
        .flat_map(|facts| {
            let advertised = facts.rtsp.parse().ok().as_ref().map(SocketAddr::ip);
            advertised.into_iter().chain(facts.primary_address)
        })
        .map(Network::from)
        .filter(|address| !address.is_loopback())
        .collect())
}

/// Lists the balancers if the imported rules depend on client addresses.
pub(super) fn import(
    source: &Source,
    settings: &mut DocumentMut,
    balancers: &[Network],
    notes: &mut Vec<String>,
) -> anyhow::Result<Option<Change>> {
    if !source.depends_on_addresses() {
        return Ok(None);
    }
    for user in source.users.iter().filter(|user| !user.networks.is_empty()) {
        anyhow::ensure!(
            !Network::subtract(&user.networks, balancers).is_empty(),
            "user {} is limited to a balancer's own address, which cannot identify a client; add \
             127.0.0.1 to its `ips`, and let its programs connect to that address",
            user.credentials.as_ref().map_or("any", |(name, _)| name)
        );
    }
    if source
        .users
        .iter()
        .any(|user| !Network::intersect(&user.networks, balancers).is_empty())
    {
        notes.push(
            "For streams and recordings, a balancer's address matches no user's networks. A program \
             on its machine that connects to that address therefore needs a user without networks."
                .to_owned(),
        );
    }
    if !balancers.is_empty() {
        notes.push(
            "The nodes trust a balancer's whole machine to report client addresses. Any account on \
             it can therefore pass a rule that depends only on the address."
                .to_owned(),
        );
    }
    Ok(add_balancers(settings, balancers)?.map(|details| Change {
        verb: "set",
        kind: "setting",
        name: "access.balancers".to_owned(),
        details,
    }))
}

/// Stops trusting an address that may now belong to another host.
pub(super) fn remove_balancer(settings: &mut DocumentMut, former: Network) -> anyhow::Result<()> {
    if let Some(list) = item_at(settings, "access.balancers")?.as_array_mut() {
        list.retain(|entry| entry.as_str().and_then(|text| text.parse().ok()) != Some(former));
    }
    Ok(())
}

/// Removes a forgotten machine's addresses, except those that a running machine has. Returns the
/// removed ones.
pub(super) async fn forget(
    api: &Api,
    host: &str,
    primary: Option<IpAddr>,
) -> anyhow::Result<Vec<IpAddr>> {
    let Ok(advertised) = host.trim_matches(['[', ']']).parse::<IpAddr>() else {
        return Ok(Vec::new());
    };
    let members = api.fleet().await?.members.into_iter();
    let mut used = BTreeSet::new();
    for facts in members
        .filter(|it| it.liveness == Liveness::Alive)
        .filter_map(|it| it.facts)
    {
        used.extend(facts.gossip.parse().ok().as_ref().map(SocketAddr::ip));
        used.extend(facts.primary_address);
    }

    let trusted = balancers_in(&document(&api.settings(None).await?)?).unwrap_or_default();
    let mut removed = Vec::from_iter([advertised].into_iter().chain(primary));
    removed.retain(|ip| !used.contains(ip) && trusted.contains(&Network::from(*ip)));
    if !removed.is_empty() {
        change(
            api,
            &format!("balancer {advertised} removed"),
            |_, settings| {
                let mut addresses = removed.iter().copied();
                addresses.try_for_each(|ip| remove_balancer(settings, ip.into()))
            },
        )
        .await?;
    }
    Ok(removed)
}

/// Returns the addresses of the running balancers that have a machine of their own.
pub(super) fn separate_balancers(fleet: &FleetView) -> BTreeSet<IpAddr> {
    let machines = BTreeSet::from_iter(fleet.members.iter().filter_map(|member| {
        Some(
            member
                .facts
                .as_ref()?
                .gossip
                .parse::<SocketAddr>()
                .ok()?
                .ip(),
        )
    }));
    polling_balancers(fleet)
        .filter(|address| !address.is_loopback() && !machines.contains(address))
        .collect()
}

fn polling_balancers(fleet: &FleetView) -> impl Iterator<Item = IpAddr> {
    let alive = fleet
        .members
        .iter()
        .filter(|it| it.liveness == Liveness::Alive);
    alive
        .flat_map(|it| &it.load)
        .flat_map(|load| load.balancers_at.clone())
}

/// Makes earlier settings that list balancers list today's balancers, and says what else they need.
pub(super) async fn update_restored(
    api: &Api,
    restored: &mut DocumentMut,
    current: &DocumentMut,
) -> anyhow::Result<()> {
    if balancers_in(restored).is_none() {
        return Ok(());
    }
    let mut balancers = balancers_beside_nodes(api).await?;
    let mut surviving = Vec::from_iter(polling_balancers(&api.fleet().await?));
    if let Some(mut trusted) = balancers_in(current) {
        // Any host can poll an agent, so polling does not bring a removed address back.
        surviving.retain(|address| trusted.iter().any(|it| it.contains(*address)));
        // Only the current list includes the machines that are switched off.
        trusted.retain(Network::is_single_address);
        let expected = [
            balancers_in(restored).unwrap_or_default(),
            balancers.clone(),
        ]
        .concat();
        for kept in Network::subtract(&trusted, &expected) {
            eprintln!(
                "note: {kept} stays in access.balancers. If it is not a balancer, remove it with \
                 `mtxfleet settings edit`."
            );
        }
        balancers.extend(trusted);
    }
    replace_balancers(restored, &balancers, &surviving)?;

    if !keep_if_same(restored, current) {
        eprintln!("note: {ADVICE}");
    }
    Ok(())
}

/// Returns whether both settings list the same balancers. If so, it copies the `current` list into
/// `restored`, because even a different order would require a drain of every node.
fn keep_if_same(restored: &mut DocumentMut, current: &DocumentMut) -> bool {
    let listed = balancers_in(current).map(Network::merge);
    let is_same = balancers_in(restored).map(Network::merge) == listed;
    if is_same && listed.is_some() {
        restored["access"]["balancers"] = current["access"]["balancers"].clone();
    }
    is_same
}

/// Lists `balancers` in restored settings, and removes every other host unless it is in `surviving`.
/// A lost machine's address may belong to another host, which could then claim to be any client.
pub(super) fn replace_balancers(
    restored: &mut DocumentMut,
    balancers: &[Network],
    surviving: &[IpAddr],
) -> anyhow::Result<()> {
    let Some(mut lost) = balancers_in(restored) else {
        return Ok(());
    };
    lost.retain(|entry| {
        entry.is_single_address()
            && !entry.is_loopback()
            && Network::intersect(&[*entry], balancers).is_empty()
            && !surviving.iter().any(|address| entry.contains(*address))
    });
    for address in &lost {
        remove_balancer(restored, *address)?;
    }
    if !lost.is_empty() {
        eprintln!(
            "note: the restored access.balancers omits {}, which may now be other hosts. A \
             machine adds itself when it joins with `mtxfleet up`. Add any other balancer with \
             `mtxfleet settings edit`.",
            Vec::from_iter(lost.iter().map(Network::to_string)).join(", ")
        );
    }
    add_balancers(restored, balancers).map(drop)
}

/// Names the addresses that a backup's settings trust. With `mtxfleet init`, the operator maintains
/// that list, and its balancers usually outlive the nodes.
pub(super) fn warn_about_restored(restored: &DocumentMut) {
    let trusted = balancers_in(restored).unwrap_or_default();
    let remote = trusted.iter().filter(|address| !address.is_loopback());
    let addresses = Vec::from_iter(remote.map(Network::to_string)).join(", ");
    if !addresses.is_empty() {
        eprintln!(
            "WARNING: the restored settings let {addresses} claim any client's address. Remove each \
             address that is no longer a balancer from access.balancers with `mtxfleet settings \
             edit`, and then run `mtxfleet apply`."
        );
    }
}

/// Says what else the balancers need, if an edit lists the first of them.
pub(super) fn note_first_balancers(old: &str, new: &str) {
    if lists_any(old) != Some(true) && lists_any(new) == Some(true) {
        eprintln!("note: {ADVICE}");
    }
}

/// Refuses to empty `access.balancers` while a balancer passes on client addresses.
pub(super) async fn check_change(api: &Api, old: &str, new: &str) -> anyhow::Result<()> {
    if lists_any(old) != Some(true) || lists_any(new) != Some(false) {
        return Ok(());
    }
    let balancers = api.balancer_states().await?;
    let sending = balancers
        .iter()
        .filter(|it| it.responding && it.status.sends_client_addresses == Some(true));
    let names = Vec::from_iter(sending.map(|it| it.status.balancer.as_str())).join(", ");
    if names.is_empty() {
        return Ok(());
    }
    Err(Exit::Refused.with(format!(
        "without access.balancers, the nodes would refuse every client of {names}. Use settings \
         that have that list, or first remove --send-proxy from each balancer's options and restart it"
    )))
}

/// Returns `None` for invalid settings, and for those without `[access]`, which keep the old one.
fn lists_any(text: &str) -> Option<bool> {
    let settings: DocumentMut = text.parse().ok()?;
    settings.get("access")?;
    Some(balancers_in(&settings).is_some_and(|list| !list.is_empty()))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn networks(list: &str) -> Vec<Network> {
        list.split(' ').map(|it| it.parse().unwrap()).collect()
    }

    #[test]
    fn restore_keeps_the_order_of_the_same_balancers() {
        let current = "access.balancers = ['10.0.0.2/32', '10.0.0.1']"
            .parse()
            .unwrap();
        for (list, is_same, expected) in [
            ("'10.0.0.1', '10.0.0.2'", true, "10.0.0.2 10.0.0.1"),
            ("'10.0.0.1'", false, "10.0.0.1"),
        ] {
            let mut restored = format!("[access]\nbalancers = [{list}]").parse().unwrap();
            assert_eq!(keep_if_same(&mut restored, &current), is_same);
            assert_eq!(balancers_in(&restored).unwrap(), networks(expected));
        }
    }

    #[test]
    fn restore_trusts_no_lost_machine() {
        let text = "access.balancers = ['10.0.0.1', '10.0.0.2', '10.0.0.9', '10.1.0.0/24']";
        let mut settings = text.parse().unwrap();
        let today = networks("10.0.0.2 10.0.0.4 10.0.0.5 10.0.0.4");
        let polling = [[10, 0, 0, 9].into(), [10, 0, 0, 66].into()];

        replace_balancers(&mut settings, &today, &polling).unwrap();
        assert_eq!(
            balancers_in(&settings).unwrap(),
            networks("10.0.0.2 10.0.0.9 10.1.0.0/24 10.0.0.4 10.0.0.5")
        );
    }
}
