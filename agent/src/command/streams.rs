//! `mtxfleet streams`: every stream, where it comes from and who reads it where.

use mtxfleet_wire::{NodeId, StreamName, StreamView, Through};

use super::api::{Api, Listing};
use super::output::{say, say_json};
use super::table::{Table, age, known};
use crate::edge::clock::Clock;

pub async fn run(Listing { access, json }: Listing) -> anyhow::Result<()> {
    let api = Api::new(&access)?;
    let mut streams: Vec<StreamView> = api.get("/v1/streams").await?;
    if json {
        return say_json(&streams);
    }
    streams.sort_by(|a, b| {
        let place =
            |view: &StreamView| (view.stream.name.clone(), !view.stream.owned, !view.stream.ready, view.node.clone());
        place(a).cmp(&place(b))
    });
    // Of a camera that delivers nothing that is the node that asks it.
    let has = |view: &&StreamView| view.stream.owned || view.why.is_some();
    let owner = |name: &StreamName| streams.iter().filter(has).find(|v| v.stream.name == *name).map(|v| &v.node);
    let owners: Vec<Option<NodeId>> = streams.iter().map(|view| owner(&view.stream.name).cloned()).collect();
    let (balancers, now) = (api.balancers().await, Clock::wall());
    let heading =
        ["STREAM", "OWNER", "NODE", "READY", "FLOWING", "BITRATE", "WORKERS", "READERS", "AGE", "BALANCERS", "WHY NOT"];
    let mut table = Table::new(&heading);
    for (view, owner) in streams.into_iter().zip(owners) {
        let (stream, is_owner) = (view.stream, owner.as_ref() == Some(&view.node));
        let through = Through::of(&balancers, Some(&stream.name)).to_string();
        let yes = |what: bool| if what { "yes" } else { "no" }.to_owned();
        table.row(vec![
            stream.name.to_string(),
            known(owner),
            view.node.to_string(),
            yes(stream.ready),
            yes(stream.flowing),
            known(stream.bitrate),
            stream.legs.len().to_string(),
            stream.readers.to_string(),
            known((stream.since.0 > 0).then(|| age(now.since(stream.since)))),
            known(Some(through).filter(|through| is_owner && !through.is_empty())),
            view.why.map(|why| why.to_string()).unwrap_or_default(),
        ]);
    }
    say(table)
}
