//! The lower bound on cost in a simulation. It is the cost of an autoscaler that knows the future
//! but has the same lead and drain times as the others.

use super::{Outcome, Trace, World};

/// Computes the cheapest schedule of launches and drains that is never over capacity.
///
/// Each node is considered separately: the nth node is needed whenever the load needs at least n
/// nodes. The node keeps running through a period in which it is not needed if that is cheaper than
/// a drain followed by a launch. These periods are independent, so the total is optimal. Load that
/// exceeds the cluster's maximum size still counts as over capacity.
pub fn run(trace: &Trace, world: &World) -> Outcome {
    let step = trace.step.as_secs_f64();
    let steps = |time: std::time::Duration| (time.as_secs_f64() / step).ceil() as usize;
    let lead = steps(world.lead);
    let drain = steps(world.drain);
    let worth = world.needed(trace);
    let needed: Vec<u32> = worth.iter().map(|worth| world.nodes_for(*worth)).collect();
    let peak = needed.iter().copied().max().unwrap_or_default();
    let mut outcome = Outcome {
        paid: vec![0; needed.len()],
        serving: vec![0; needed.len()],
        ..Outcome::default()
    };

    for layer in 1..=peak {
        let mut end = 0;
        for stretch in needed.chunk_by(|a, b| (*a < layer) == (*b < layer)) {
            let begin = end;
            end += stretch.len();
            // A node that is needed from the first step has no launch cost, as with every other
            // autoscaler.
            let was_needed = begin > 0;
            let will_be_needed = end < needed.len();
            let is_bridged = was_needed && will_be_needed && stretch.len() <= lead + drain;
            if stretch[0] >= layer || is_bridged {
                fill(&mut outcome.paid, begin..end);
                fill(&mut outcome.serving, begin..end);
                continue;
            }

            if was_needed {
                fill(&mut outcome.paid, begin..(begin + drain).min(end));
                outcome.drains += 1;
                outcome.moved +=
                    trace.readers.values[begin] / f64::from(outcome.serving[begin] + 1);
            }
            if will_be_needed {
                fill(&mut outcome.paid, end.saturating_sub(lead)..end);
                outcome.launches += 1;
            }
        }
    }

    for (at, readers) in trace.readers.values.iter().enumerate() {
        outcome.serve(*readers, worth[at], outcome.serving[at].into(), step);
    }
    outcome.node_hours = outcome
        .paid
        .iter()
        .map(|nodes| f64::from(*nodes))
        .sum::<f64>()
        * step
        / 3_600.0;
    outcome
}

fn fill(nodes: &mut [u32], range: std::ops::Range<usize>) {
    nodes[range].iter_mut().for_each(|count| *count += 1);
}
