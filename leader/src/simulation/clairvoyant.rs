//! The cheapest that could be done by one who knows the future, with the same lead and the same drain.

use super::{Outcome, Trace, World};

/// Never over capacity, at the least cost.
///
/// Nodes are taken as layers: the n-th is needed whenever the load needs n or more. A layer's gap is bridged where that
/// is cheaper than a drain and a launch, which is a choice of each gap by itself, so the sum is the least there is.
/// What is above the range's most is no better off here than elsewhere.
pub fn run(trace: &Trace, world: &World) -> Outcome {
    let step = trace.step.as_secs_f64();
    let steps = |time: std::time::Duration| (time.as_secs_f64() / step).ceil() as usize;
    let (lead, drain) = (steps(world.lead), steps(world.drain));
    let worth = world.needed(trace);
    let needed: Vec<u32> = worth.iter().map(|worth| world.nodes_for(*worth)).collect();
    let most = needed.iter().copied().max().unwrap_or_default();
    let mut outcome = Outcome { paid: vec![0; needed.len()], serving: vec![0; needed.len()], ..Outcome::default() };
    for layer in 1..=most {
        let mut end = 0;
        for stretch in needed.chunk_by(|a, b| (*a < layer) == (*b < layer)) {
            let begin = end;
            end += stretch.len();
            // Those there at the beginning are given to every rule.
            let (was_needed, will_be_needed) = (begin > 0, end < needed.len());
            let is_bridged = was_needed && will_be_needed && stretch.len() <= lead + drain;
            if stretch[0] >= layer || is_bridged {
                fill(&mut outcome.paid, begin..end);
                fill(&mut outcome.serving, begin..end);
                continue;
            }
            if was_needed {
                fill(&mut outcome.paid, begin..(begin + drain).min(end));
                outcome.drains += 1;
                outcome.moved += trace.readers.values[begin] / f64::from(outcome.serving[begin] + 1);
            }
            if will_be_needed {
                fill(&mut outcome.paid, end.saturating_sub(lead)..end);
                outcome.launches += 1;
            }
        }
    }
    for (at, readers) in trace.readers.values.iter().enumerate() {
        outcome.serve(*readers, worth[at], outcome.serving[at], step);
    }
    outcome.node_hours = outcome.paid.iter().map(|nodes| f64::from(*nodes)).sum::<f64>() * step / 3_600.0;
    outcome
}

fn fill(nodes: &mut [u32], range: std::ops::Range<usize>) {
    nodes[range].iter_mut().for_each(|count| *count += 1);
}
