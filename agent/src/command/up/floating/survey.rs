//! Decides whether a floating address and its router ID can be used without harming the network.

use std::collections::BTreeSet;
use std::net::IpAddr;

use anyhow::{Context as _, bail, ensure};

use super::default_router_id;
use super::vrrp::{self, Router};

/// What this machine has seen on the address's segment.
#[derive(Debug, Clone)]
pub(super) struct Survey {
    pub address: IpAddr,
    /// The hardware address of the other host that has the address.
    pub owner: Option<String>,
    pub routers: BTreeSet<Router>,
    /// Whether a machine of this fleet has the address.
    pub is_ours: bool,
    /// The other machines of this fleet that would take the address. They send no VRRP packets.
    pub standbys: Vec<String>,
}

impl Survey {
    /// `given` comes from `--router-id`, and `inherited` from an invitation or a backup.
    pub(super) fn choose_router_id(
        &self,
        given: Option<u8>,
        inherited: Option<u8>,
    ) -> anyhow::Result<u8> {
        let address = self.address;
        let (holders, others): (Vec<_>, Vec<_>) = self
            .routers
            .iter()
            .partition(|it| it.addresses.contains(&address));
        let owner = self
            .owner
            .clone()
            .or(holders.first().map(|it| it.sender.to_string()));
        match (owner, holders.first()) {
            (None, _) => ensure!(
                self.standbys.is_empty() || given.is_none() || given == inherited,
                "nothing was changed, because machines with different router IDs all take {address}. First run \
                 `systemctl stop mtxfleet-address` on {}, and then this command on every machine, starting with this one",
                self.standbys.join(", ")
            ),
            (Some(owner), _) if !self.is_ours => bail!(
                "another host ({owner}) uses {address}, so nothing was changed; choose a free \
                 address, or use --join if that host belongs to your fleet"
            ),
            (_, None) => bail!(
                "no VRRP packets arrive from the machine that has {address}, so both machines would take it. \
                 Allow IP protocol 112 to {} in that machine's firewall and on the network",
                vrrp::group(address)
            ),
            (_, Some(holder)) => {
                ensure!(
                    holder.passes_firewall,
                    "this machine's firewall drops VRRP, so it would take {address} away from its holder. On every \
                     machine, run `ufw allow in to {}` or `firewall-cmd --permanent --add-protocol=vrrp && \
                     firewall-cmd --reload`, or add `meta l4proto 112 accept` to your nftables rules",
                    vrrp::group(address)
                );
                ensure!(
                    given.is_none_or(|id| id == holder.id),
                    "the fleet uses the router ID {}; to change it, run `systemctl stop mtxfleet-address` on the \
                     standbys, and then this command on every machine, starting with the holder",
                    holder.id
                );
            }
        }

        let user_of = |id: u8| others.iter().find(|router| router.id == id);
        let Some(id) = given.or(holders.first().map(|it| it.id)).or(inherited) else {
            let first = default_router_id(address);
            return (first..=u8::MAX)
                .chain(1..first)
                .find(|id| user_of(*id).is_none())
                .context("all VRRP router IDs are in use");
        };
        match user_of(id) {
            Some(router) => bail!(
                "the router {} also uses the VRRP router ID {id}; choose another with --router-id",
                router.sender
            ),
            None => Ok(id),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ADDRESS: [u8; 4] = [10, 0, 0, 3];

    fn router(id: u8, address: [u8; 4], passes_firewall: bool) -> Router {
        Router {
            id,
            sender: [10, 0, 0, 2].into(),
            addresses: vec![address.into()],
            passes_firewall,
        }
    }

    fn survey(routers: &[Router], is_used: bool, is_ours: bool) -> Survey {
        Survey {
            address: ADDRESS.into(),
            owner: is_used.then(|| "02:00".to_owned()),
            routers: routers.iter().cloned().collect(),
            is_ours,
            standbys: Vec::new(),
        }
    }

    #[test]
    fn holder_changes_its_id_only_while_no_standby_runs() {
        let mut seen = survey(&[], false, true);
        assert_eq!(seen.choose_router_id(Some(8), Some(7)).unwrap(), 8);

        seen.standbys.push("m2".to_owned());
        let error = seen.choose_router_id(Some(8), Some(7)).unwrap_err();
        assert!(error.to_string().contains("on m2"), "{error}");
        for unchanged in [None, Some(7)] {
            assert_eq!(seen.choose_router_id(unchanged, Some(7)).unwrap(), 7);
        }
    }

    #[test]
    fn id_of_another_router_is_avoided_even_behind_a_firewall() {
        let usual = default_router_id(ADDRESS.into());
        assert_eq!(
            survey(&[], false, false)
                .choose_router_id(None, None)
                .unwrap(),
            usual
        );
        let with_gateway = survey(&[router(usual, [10, 0, 0, 1], false)], false, false);
        assert_ne!(with_gateway.choose_router_id(None, None).unwrap(), usual);
        with_gateway
            .choose_router_id(Some(usual), None)
            .unwrap_err();
        with_gateway
            .choose_router_id(None, Some(usual))
            .unwrap_err();
    }

    #[test]
    fn address_in_use_is_shared_only_with_a_holder_of_this_fleet_whose_packets_arrive() {
        let holder = [router(7, ADDRESS, true)];
        assert_eq!(
            survey(&holder, true, true)
                .choose_router_id(None, Some(9))
                .unwrap(),
            7
        );
        for (survey, given, advice) in [
            (survey(&[], true, false), None, "choose a free address"),
            (survey(&holder, false, false), None, "choose a free address"),
            (survey(&[], true, true), None, "no VRRP packets arrive"),
            (
                survey(&[router(7, ADDRESS, false)], true, true),
                None,
                "ufw allow in to 224.0.0.18",
            ),
            (survey(&holder, true, true), Some(8), "uses the router ID 7"),
        ] {
            let error = survey
                .choose_router_id(given, None)
                .unwrap_err()
                .to_string();
            assert!(error.contains(advice), "{error}");
        }
    }
}
