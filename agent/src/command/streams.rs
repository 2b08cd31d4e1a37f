//! `mtxfleet streams` lists every stream with its owner and its readers on each node.

use mtxfleet_wire::{BalancerClients, StreamName, StreamView};

use super::api::{Api, Listing};
use super::output::{print_json, print_text};
use super::table::{Table, age, or_dash};
use crate::adapter::clock::Clock;

pub async fn run(Listing { access, json }: Listing) -> anyhow::Result<()> {
    let api = Api::new(&access)?;
    let mut streams: Vec<StreamView> = api.get("/v1/streams").await?;
    if json {
        return print_json(&streams);
    }
    streams.sort_by_key(|view| (view.stream.name.clone(), !view.stream.owned, !view.stream.ready, view.node.clone()));
    // For a camera that sends no data, the owner is the node that is trying to pull it.
    let has = |view: &&StreamView| view.stream.owned || view.why.is_some();
    let owner = |name: &StreamName| streams.iter().filter(has).find(|v| v.stream.name == *name).map(|v| &v.node);
    let (balancers, now) = (api.balancers().await, Clock::wall());
    let through = |view: &StreamView| {
        let through = BalancerClients::of(&balancers, Some(&view.stream.name)).to_string();
        (!through.is_empty() && owner(&view.stream.name) == Some(&view.node)).then_some(through)
    };
    let yes = |what: bool| if what { "yes" } else { "no" };
    let shown = Table::of(&streams)
        .column("STREAM", |view| &view.stream.name)
        .column("OWNER", |view| or_dash(owner(&view.stream.name)))
        .column("NODE", |view| &view.node)
        .column("READY", |view| yes(view.stream.ready))
        .column("FLOWING", |view| yes(view.stream.flowing))
        .column("BITRATE", |view| or_dash(view.stream.bitrate))
        .column("WORKERS", |view| view.stream.legs.len())
        .column("READERS", |view| view.stream.readers)
        .column("AGE", |view| or_dash((view.stream.since.0 > 0).then(|| age(now.since(view.stream.since)))))
        .column("BALANCERS", |view| or_dash(through(view)))
        .column("PROBLEM", |view| view.why.as_ref().map(ToString::to_string).unwrap_or_default());
    print_text(shown.table)
}
