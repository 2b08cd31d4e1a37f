//! Exports the counters of gossip, the resolver and the agent-check responder as Prometheus
//! metrics. Those crates only count, and do not define metrics themselves.

use std::sync::Arc;

use mtxfleet_agent_check::AgentCheck;
use mtxfleet_api::Metrics;
use mtxfleet_api::metrics::{Collector, Sample};
use mtxfleet_gossip::{Gossip, GossipCounters};
use mtxfleet_resolver::Resolver;
use mtxfleet_sys::metrics;

metrics! {
    METRICS;
    counter DATAGRAMS = "mtxfleet_gossip_datagrams_total",
        "Gossip datagrams received and sent. Labels: `direction` (`in`, `out`).";
    counter BYTES = "mtxfleet_gossip_bytes_total", "Gossip bytes received and sent. Labels: `direction` (`in`, `out`).";
    counter REFUSED = "mtxfleet_gossip_refused_datagrams_total",
        "Gossip datagrams rejected before parsing. Labels: `reason` (`forged`, `other_cluster`, \
         `replayed`, `truncated`, `oversize`, `own_name`, `id_twice`, `reassembly`, \
         `unreadable`).";
    counter PROBES = "mtxfleet_gossip_probes_total",
        "Liveness probes and probe responses.";
    counter DOUBTS = "mtxfleet_gossip_indirect_probes_total",
        "Number of times that this node asked the other nodes to probe a node that did not \
         respond.";
    counter OLD_KEY = "mtxfleet_gossip_opened_with_old_key_total",
        "Gossip datagrams that could be decrypted only with `cluster.next_key`, the second key \
         that is accepted while the cluster key is rotated. The count increases until the \
         rotation is complete.";
    counter FAILURES = "mtxfleet_gossip_failures_total",
        "Gossip errors. Labels: `kind` (`send`, `receive`, `unreadable_value`, \
         `oversize_value`, `seed_lookup`).";
    counter REDIRECTS = "mtxfleet_resolver_redirects_total",
        "Number of times that the agent redirected the local MediaMTX to the ingestion node \
         that has a requested stream.";
    counter UNKNOWN = "mtxfleet_resolver_unknown_total",
        "Number of requests from the local MediaMTX that timed out because no ingestion node \
         had the requested stream.";
    counter RESOLVER_REFUSED = "mtxfleet_resolver_refused_total",
        "Connections and requests rejected by the resolver, the agent's RTSP server that tells \
         the local MediaMTX where to pull each stream from. Labels: `reason` (`own_address`: the \
         stream's only known source is this node itself; `connections`: too many connections; \
         `held_questions`: too many waiting requests; `garbage`: a malformed request; \
         `oversize`: a request that is too large; `slow`: a request that timed out).";
    counter RELAYED = "mtxfleet_relay_opened_total",
        "Number of requests from the local MediaMTX that the agent served by relaying the \
         requested stream.";
    counter RELAY_FULL = "mtxfleet_relay_overflow_total",
        "Streams for which MediaMTX was redirected to the ingestion node, because this node's \
         relay had reached its limit of `relay_max_streams`.";
    counter RELAY_NOT_OPENED = "mtxfleet_relay_not_opened_total", "Streams that this node's relay could not open on \
        the ingestion node that has the camera.";
    counter RELAY_PACKETS = "mtxfleet_relay_packets_total", "RTP packets relayed to MediaMTX.";
    counter RELAY_DISCARDED = "mtxfleet_relay_discarded_packets_total",
        "RTP packets dropped because MediaMTX read too slowly.";
    counter RELAY_HANDOVERS = "mtxfleet_relay_handovers_total",
        "Number of times that a relayed stream moved to another ingestion node. The label \
         `proven` is `false` if packets may have been lost in the move.";
    counter RELAY_LOST = "mtxfleet_relay_lost_packets_total", "RTP packets that the relay never received from any ingestion node, for example after a \
         crash.";
    counter POLLS = "mtxfleet_agent_check_polls_total",
        "Number of health checks (HAProxy `agent-check`) received from load balancers. Labels: \
         `outcome` (`answered`; `refused`: the connection limit was reached; `broken`: the \
         connection failed before the response was sent).";
    gauge NOT_GOSSIPED = "mtxfleet_gossip_streams_not_gossiped",
        "Number of streams that this node reports incompletely to the other nodes, because its \
         stream list has reached the size limit. Such a stream is either omitted or listed \
         without some of its AI workers.";
    gauge HOLDING = "mtxfleet_resolver_pending_requests",
        "Number of requests from the local MediaMTX that are waiting for a stream to appear on \
         an ingestion node.";
    gauge RELAY_PROCESSES = "mtxfleet_relay_processes",
        "Number of relay processes that respond to this agent. There is more than one while an \
         old relay process that has been replaced still serves streams.";
    gauge RELAY_STREAMS = "mtxfleet_relay_streams",
        "Streams that are being relayed to this node's MediaMTX (`distribution.source = \
         \"relay\"`).";
}

/// Registers the collectors, so that `/metrics` includes their counters.
pub fn register(
    metrics: &Metrics,
    gossip: &Gossip,
    resolver: Option<&Arc<Resolver>>,
    check: &Arc<AgentCheck>,
) {
    metrics.register_collector(gossip_collector(gossip.counters()));
    if let Some(resolver) = resolver {
        metrics.register_collector(resolver_collector(Arc::clone(resolver)));
    }
    metrics.register_collector(agent_check_collector(Arc::clone(check)));
}

fn gossip_collector(counters: Arc<GossipCounters>) -> Collector {
    Box::new(move || {
        let seen = counters.snapshot();
        let mut samples = vec![
            DATAGRAMS.labelled(&[("direction", "in")], seen.datagrams_in as f64),
            DATAGRAMS.labelled(&[("direction", "out")], seen.datagrams_out as f64),
            BYTES.labelled(&[("direction", "in")], seen.bytes_in as f64),
            BYTES.labelled(&[("direction", "out")], seen.bytes_out as f64),
            PROBES.sample(seen.probes as f64),
            DOUBTS.sample(seen.indirect_probes as f64),
            OLD_KEY.sample(seen.opened_with_old_key as f64),
            FAILURES.labelled(&[("kind", "send")], seen.send_failures as f64),
            FAILURES.labelled(&[("kind", "receive")], seen.receive_failures as f64),
            FAILURES.labelled(
                &[("kind", "unreadable_value")],
                seen.unreadable_values as f64,
            ),
            FAILURES.labelled(&[("kind", "oversize_value")], seen.oversize_values as f64),
            FAILURES.labelled(&[("kind", "seed_lookup")], seen.seed_lookup_failures as f64),
            NOT_GOSSIPED.sample(seen.streams_not_gossiped as f64),
        ];

        let refused = |(reason, count): &(mtxfleet_gossip::RejectReason, u64)| -> Sample {
            REFUSED.labelled(&[("reason", reason.as_str())], *count as f64)
        };
        samples.extend(seen.refused.iter().map(refused));
        samples
    })
}

fn resolver_collector(resolver: Arc<Resolver>) -> Collector {
    Box::new(move || {
        let seen = resolver.counters();
        let refused = |reason: &str, count: u64| {
            RESOLVER_REFUSED.labelled(&[("reason", reason)], count as f64)
        };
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

        if let Some((processes, totals)) = resolver.relayed() {
            let proven = totals.handovers.saturating_sub(totals.unproven_handovers);
            let handovers = |proven: &str, count: u64| {
                RELAY_HANDOVERS.labelled(&[("proven", proven)], count as f64)
            };
            samples.extend([
                RELAY_PROCESSES.sample(processes as f64),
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

fn agent_check_collector(check: Arc<AgentCheck>) -> Collector {
    Box::new(move || {
        let seen = check.counters();
        let polls =
            |outcome: &str, count: u64| POLLS.labelled(&[("outcome", outcome)], count as f64);
        vec![
            polls("answered", seen.answered),
            polls("refused", seen.refused),
            polls("broken", seen.broken),
        ]
    })
}

#[cfg(test)]
mod tests;
