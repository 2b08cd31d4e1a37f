//! Reunites a machine with its fleet after all the addresses that it knew have changed.

use anyhow::ensure;
use mtxfleet_wire::{Liveness, Role};
use toml_edit::{Array, value};

use super::joining::Invitation;
use super::layout::Layout;
use super::machine::Machine;
use super::nodes;
use super::plan::Plan;
use crate::command::api::Api;

/// Returns the invitation's seeds that this machine lacks, if the fleet is running without it. A
/// service may pass an old invitation at every start, which must work while the others are off.
pub(super) async fn new_seeds(
    invitation: &Invitation,
    machine: &Machine,
    layout: &Layout,
) -> anyhow::Result<Vec<String>> {
    let known = nodes::load(layout)?.gossip.seeds;
    let offered = invitation.keys.seeds().into_iter().map(str::to_owned);
    let new = Vec::from_iter(offered.filter(|seed| !known.contains(seed)));
    if new.is_empty() {
        return Ok(new);
    }

    let contacts = invitation.contacts();
    let Some((_, fleet)) = contacts
        .reach()
        .await
        .filter(|(_, it)| contacts.has_key_of(it))
    else {
        eprintln!("warning: the invitation is ignored, because none of its machines responds.");
        return Ok(Vec::new());
    };
    let is_member = fleet
        .members
        .iter()
        .any(|it| it.node == machine.name && it.liveness == Liveness::Alive);
    Ok(if is_member { Vec::new() } else { new })
}

/// The distribution node learns of the other machines from the ingestion node.
pub(super) fn write_seeds(plan: &Plan) -> anyhow::Result<()> {
    if plan.new_seeds.is_empty() {
        return Ok(());
    }
    let known = nodes::load(&plan.layout)?.gossip.seeds;
    nodes::edit_toml(&plan.layout.agent_toml(Role::Ingestion), |config| {
        config["gossip"]["seeds"] = value(Array::from_iter(plan.new_seeds.iter().chain(&known)));
    })
}

/// Fails until a machine with new seeds is in contact with another ingestion node.
pub(super) async fn has_rejoined(plan: &Plan, api: &Api) -> anyhow::Result<()> {
    if plan.new_seeds.is_empty() {
        return Ok(());
    }
    let fleet = api.fleet().await?;
    let mut others = fleet
        .members
        .iter()
        .filter(|it| it.node != fleet.seen_by && it.liveness == Liveness::Alive);
    ensure!(
        others.any(|it| it
            .facts
            .as_ref()
            .is_some_and(|facts| facts.role == Role::Ingestion)),
        "this machine cannot reach the fleet; allow UDP ports 7946 and 8946 between the machines"
    );
    Ok(())
}
