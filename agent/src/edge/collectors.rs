//! `/metrics` of the edges that only count: gossip, resolver, agent-check.

use std::sync::Arc;

use super::gossip::{Gossip, GossipCounters};
use super::http::Metrics;
use super::http::metrics::{Collector, Sample};
use super::load_balancer::AgentCheck;
use super::resolver::Resolver;
use mtxfleet_sys::figures;

figures! {
    FIGURES;
    counter DATAGRAMS = "mtxfleet_gossip_datagrams_total", "Datagrams of gossip. Labels: `direction`: `in`, `out`.";
    counter BYTES = "mtxfleet_gossip_bytes_total", "Bytes of gossip. Labels: `direction`: `in`, `out`.";
    counter REFUSED = "mtxfleet_gossip_refused_datagrams_total",
        "Datagrams refused before parsing. Labels: `reason`: `forged`, `other_cluster`, `replayed`, `truncated`, \
         `oversize`, `own_name`, `id_twice`, `reassembly`, `unreadable`.";
    counter PROBES = "mtxfleet_gossip_probes_total",
        "Questions and answers about whether a node lives.";
    counter DOUBTS = "mtxfleet_gossip_doubts_total",
        "Times that this node asked all others about one that did not answer it.";
    counter OLD_KEY = "mtxfleet_gossip_opened_with_old_key_total",
        "Datagrams that only the second cluster key opened: a rotation is not over.";
    counter FAILURES = "mtxfleet_gossip_failures_total",
        "Failures of gossip. Labels: `kind`: `send`, `receive`, `unreadable_value`, `oversize_value`, \
         `seed_lookup`.";
    counter REDIRECTS = "mtxfleet_resolver_redirects_total", "Questions of MediaMTX answered with an owner.";
    counter UNKNOWN = "mtxfleet_resolver_unknown_total",
        "Questions of MediaMTX given up: no owner became known in time.";
    counter RESOLVER_REFUSED = "mtxfleet_resolver_refused_total",
        "Connections and questions refused. Labels: `reason`: `own_address`, `connections`, `held_questions`, \
         `garbage`, `oversize`, `slow`.";
    counter RELAYED = "mtxfleet_relay_opened_total", "Questions of MediaMTX answered with the stream itself.";
    counter RELAY_FULL = "mtxfleet_relay_overflow_total",
        "Streams redirected, since `relay_max_streams` were relayed.";
    counter RELAY_NOT_OPENED = "mtxfleet_relay_not_opened_total", "Streams that could not be read from their owner.";
    counter RELAY_PACKETS = "mtxfleet_relay_packets_total", "RTP packets given to MediaMTX.";
    counter RELAY_DISCARDED = "mtxfleet_relay_discarded_packets_total",
        "RTP packets not given: MediaMTX took them too slowly.";
    counter RELAY_HANDOVERS = "mtxfleet_relay_handovers_total",
        "Changes of a stream's owner joined; `false`: without proof that nothing is missing. Labels: `proven`.";
    counter RELAY_LOST = "mtxfleet_relay_lost_packets_total", "RTP packets that no owner gave, as when one crashed.";
    counter POLLS = "mtxfleet_agent_check_polls_total",
        "Agent checks of load balancers. Labels: `outcome`: `answered`, `refused`, `broken`.";
    gauge NOT_GOSSIPED = "mtxfleet_gossip_streams_not_gossiped",
        "Streams that this node's report has no room for, or not for all of their workers.";
    gauge HOLDING = "mtxfleet_resolver_held_questions", "Questions of MediaMTX that wait for an owner now.";
    gauge RELAY_STREAMS = "mtxfleet_relay_streams",
        "Streams relayed to this node's MediaMTX now, with `distribution.source = \"relay\"`.";
}

/// From now on `/metrics` shows what these edges count.
pub fn register(metrics: &Metrics, gossip: &Gossip, resolver: Option<&Arc<Resolver>>, check: &Arc<AgentCheck>) {
    metrics.register_collector(of_gossip(gossip.counters()));
    if let Some(resolver) = resolver {
        metrics.register_collector(of_resolver(Arc::clone(resolver)));
    }
    metrics.register_collector(of_agent_check(Arc::clone(check)));
}

fn of_gossip(counters: Arc<GossipCounters>) -> Collector {
    Box::new(move || {
        let seen = counters.snapshot();
        let mut samples = vec![
            DATAGRAMS.labelled(&[("direction", "in")], seen.datagrams_in as f64),
            DATAGRAMS.labelled(&[("direction", "out")], seen.datagrams_out as f64),
            BYTES.labelled(&[("direction", "in")], seen.bytes_in as f64),
            BYTES.labelled(&[("direction", "out")], seen.bytes_out as f64),
            PROBES.sample(seen.probes as f64),
            DOUBTS.sample(seen.doubts as f64),
            OLD_KEY.sample(seen.opened_with_old_key as f64),
            FAILURES.labelled(&[("kind", "send")], seen.send_failures as f64),
            FAILURES.labelled(&[("kind", "receive")], seen.receive_failures as f64),
            FAILURES.labelled(&[("kind", "unreadable_value")], seen.unreadable_values as f64),
            FAILURES.labelled(&[("kind", "oversize_value")], seen.oversize_values as f64),
            FAILURES.labelled(&[("kind", "seed_lookup")], seen.seed_lookup_failures as f64),
            NOT_GOSSIPED.sample(seen.streams_not_gossiped as f64),
        ];
        let refused = |(reason, count): &(super::gossip::Refusal, u64)| -> Sample {
            REFUSED.labelled(&[("reason", reason.as_str())], *count as f64)
        };
        samples.extend(seen.refused.iter().map(refused));
        samples
    })
}

fn of_resolver(resolver: Arc<Resolver>) -> Collector {
    Box::new(move || {
        let seen = resolver.counters();
        let refused = |reason: &str, count: u64| RESOLVER_REFUSED.labelled(&[("reason", reason)], count as f64);
        let mut samples = vec![
            REDIRECTS.sample(seen.redirects as f64),
            UNKNOWN.sample(seen.unknown as f64),
            HOLDING.sample(seen.holding as f64),
            refused("own_address", seen.own),
            refused("connections", seen.refused_connections),
            refused("held_questions", seen.refused_held),
            refused("garbage", seen.refused_garbage),
            refused("oversize", seen.refused_oversize),
            refused("slow", seen.refused_slow),
        ];
        if let Some(totals) = resolver.relayed() {
            let proven = totals.handovers.saturating_sub(totals.unproven_handovers);
            let handovers = |proven: &str, count: u64| RELAY_HANDOVERS.labelled(&[("proven", proven)], count as f64);
            samples.extend([
                RELAY_STREAMS.sample(totals.streams as f64),
                RELAYED.sample(seen.relayed as f64),
                RELAY_FULL.sample(seen.relay_full as f64),
                RELAY_NOT_OPENED.sample(totals.not_opened as f64),
                RELAY_PACKETS.sample(totals.packets as f64),
                RELAY_DISCARDED.sample(totals.discarded_packets as f64),
                handovers("true", proven),
                handovers("false", totals.unproven_handovers),
                RELAY_LOST.sample(totals.lost_packets as f64),
            ]);
        }
        samples
    })
}

fn of_agent_check(check: Arc<AgentCheck>) -> Collector {
    Box::new(move || {
        let seen = check.counters();
        let polls = |outcome: &str, count: u64| POLLS.labelled(&[("outcome", outcome)], count as f64);
        vec![polls("answered", seen.answered), polls("refused", seen.refused), polls("broken", seen.broken)]
    })
}

#[cfg(test)]
mod tests;
