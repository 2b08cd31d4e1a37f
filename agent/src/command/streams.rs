//! `mtxfleet streams` lists every stream  with its owner and its readers.

use std::collections::BTreeSet;

use mtxfleet_node::drain::summary::viewers_behind;
use mtxfleet_sys::clock::Clock;
use mtxfleet_wire::UnixMillis;
use mtxfleet_wire::{BalancerClients, BalancerRecord, StreamName, StreamView, UnprotectedClients};
use serde::Serialize;

use super::api::{Api, Listing};
use super::output::{print_json, print_text};
use super::table::{Table, age, or_dash};

/// One row of the JSON output.
#[derive(Serialize)]
struct Row<'a> {
    #[serde(flatten)]
    view: &'a StreamView,
    /// The stream's clients that a drain would disconnect. They are listed only in the row of the
    /// stream's owner.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    unprotected: Vec<Unprotected<'a>>,
}

#[derive(Serialize)]
struct Unprotected<'a> {
    balancer: &'a str,
    #[serde(flatten)]
    clients: &'a UnprotectedClients,
}

fn unprotected(balancers: &[BalancerRecord]) -> impl Iterator<Item = Unprotected<'_>> {
    balancers.iter().flat_map(|record| {
        record.unprotected.iter().map(|clients| Unprotected {
            balancer: &record.balancer,
            clients,
        })
    })
}

impl std::fmt::Display for Unprotected<'_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let UnprotectedClients {
            stream,
            publishes,
            reason,
            count,
        } = self.clients;
        let kind = if *publishes { "camera" } else { "viewer" };
        let plural = if *count == 1 { "" } else { "s" };
        let stream = if stream.is_empty() {
            "unknown stream"
        } else {
            stream
        };

        write!(
            f,
            "{}: {count} {kind}{plural} at {} ({})",
            stream.escape_debug(),
            self.balancer,
            reason.replace(char::is_control, " ")
        )
    }
}

#[derive(Debug, clap::Args)]
pub struct Streams {
    #[command(flatten)]
    listing: Listing,
    /// Show a row for each node that carries a stream.
    #[arg(long)]
    nodes: bool,
}

pub async fn run(
    Streams {
        listing: Listing { access, json },
        nodes,
    }: Streams,
) -> anyhow::Result<()> {
    let api = Api::new(&access)?;
    let mut streams: Vec<StreamView> = api.get("/v1/streams").await?;
    let balancers = api.balancers().await;
    let now = Clock::wall();
    if json {
        let of_stream = |view: &StreamView| {
            let is_of_row = |found: &Unprotected<'_>| {
                view.stream.owned && found.clients.stream == view.stream.name.as_str()
            };
            unprotected(&balancers).filter(is_of_row).collect()
        };
        return print_json(
            &streams
                .iter()
                .map(|view| Row {
                    view,
                    unprotected: of_stream(view),
                })
                .collect::<Vec<_>>(),
        );
    }

    streams.sort_by_key(|view| {
        (
            view.stream.name.clone(),
            !view.stream.owned,
            !view.stream.ready,
            view.node.clone(),
        )
    });

    print_text(if nodes {
        by_node(&streams, &balancers, now)
    } else {
        by_stream(&streams, &balancers, now)
    })?;
    let lines: String = unprotected(&balancers)
        .map(|clients| format!("\n  {clients}"))
        .collect();
    if lines.is_empty() {
        Ok(())
    } else {
        print_text(format!(
            "\nThese clients cannot be moved, so a drain will disconnect them:{lines}"
        ))
    }
}

/// `streams` must be sorted by name.
fn by_stream(streams: &[StreamView], balancers: &[BalancerRecord], now: UnixMillis) -> Table {
    let mut table = Table::new(&[
        "STREAM", "OWNER", "STATE", "BITRATE", "VIEWERS", "WORKERS", "UPTIME", "PROBLEM",
    ]);
    for views in streams.chunk_by(|a, b| a.stream.name == b.stream.name) {
        let rank = |view: &&StreamView| {
            (
                view.stream.owned,
                view.why.is_some(),
                view.stream.flowing,
                view.stream.claim,
            )
        };
        let Some(StreamView { stream, node, why }) = views.iter().max_by_key(rank) else {
            continue;
        };
        let state = match (stream.owned && stream.ready, stream.flowing) {
            (true, true) => "streaming",
            (true, false) => "stalled",
            (false, _) => "offline",
        };

        let readers = || {
            views
                .iter()
                .flat_map(|view| &view.stream.legs)
                .map(|leg| &leg.worker)
        };
        let workers: BTreeSet<_> = readers()
            .filter(|worker| worker.balancer_among(balancers).is_none())
            .collect();
        let reading: BTreeSet<_> = readers()
            .filter_map(|worker| worker.balancer_among(balancers))
            .collect();
        let viewers = reading
            .into_iter()
            .map(|balancer| viewers_behind(balancer, &stream.name, balancers))
            .chain(views.iter().map(|view| view.stream.readers))
            .fold(0, u32::saturating_add);

        table.row(vec![
            stream.name.to_string(),
            or_dash((stream.owned || why.is_some()).then_some(node)),
            state.to_owned(),
            or_dash(stream.bitrate),
            viewers.to_string(),
            workers.len().to_string(),
            or_dash((stream.owned && stream.ready).then(|| age(now.since(stream.live_since())))),
            why.map(|why| why.to_string()).unwrap_or_default(),
        ]);
    }
    table
}

fn by_node(streams: &[StreamView], balancers: &[BalancerRecord], now: UnixMillis) -> Table {
    // For a camera that sends no data, the owner is the node that is trying to pull it.
    let has = |view: &&StreamView| view.stream.owned || view.why.is_some();
    let owner = |name: &StreamName| {
        streams
            .iter()
            .filter(has)
            .find(|v| v.stream.name == *name)
            .map(|v| &v.node)
    };
    let through = |view: &StreamView| {
        let through = BalancerClients::new(balancers, Some(&view.stream.name)).to_string();
        (!through.is_empty() && owner(&view.stream.name) == Some(&view.node)).then_some(through)
    };

    // A balancer reads a stream from one node for all of its viewers.
    let viewers = |view: &StreamView| {
        let reading: BTreeSet<&str> = view
            .stream
            .legs
            .iter()
            .filter_map(|leg| leg.worker.balancer_among(balancers))
            .collect();
        let behind = reading
            .into_iter()
            .map(|balancer| viewers_behind(balancer, &view.stream.name, balancers));
        behind.fold(view.stream.readers, u32::saturating_add)
    };

    let yes = |what: bool| if what { "yes" } else { "no" };
    let shown = Table::with_rows(streams)
        .column("STREAM", |view| &view.stream.name)
        .column("OWNER", |view| or_dash(owner(&view.stream.name)))
        .column("NODE", |view| &view.node)
        .column("READY", |view| yes(view.stream.ready))
        .column("FLOWING", |view| yes(view.stream.flowing))
        .column("BITRATE", |view| or_dash(view.stream.bitrate))
        .column("WORKERS", |view| {
            view.stream
                .legs
                .iter()
                .filter(|leg| leg.worker.balancer_among(balancers).is_none())
                .count()
        })
        .column("VIEWERS", viewers)
        .column("AGE", |view| {
            or_dash((view.stream.since.0 > 0).then(|| age(now.since(view.stream.since))))
        })
        .column("BALANCERS", |view| or_dash(through(view)))
        .column("PROBLEM", |view| {
            view.why
                .as_ref()
                .map(ToString::to_string)
                .unwrap_or_default()
        });

    shown.table
}
