//! Builds the transcript of a run. Each effect of each node becomes one line, unless the effect
//! repeats earlier information.
//!
//! ```text
//!   12.400 dist-2  Announce drain.phase worker migration
//!   13.000 ======  Redis is away                              an external event
//! ```
//! The transcript omits request numbers, drain IDs (a node and a time) and event IDs. Repeated
//! effects ([`Entry::OnChange`], [`Entry::CountOnly`]) are counted, and the counts are listed at
//! the end.

mod events;
mod words;

use std::collections::BTreeMap;
use std::fmt::Write as _;

use mtxfleet_wire::{NodeId, StreamName};

use super::Millis;
use crate::effect::Effect;
use words::{Entry, Streams, words};

#[derive(Default)]
pub(super) struct Transcript {
    text: String,
    /// The last value that was recorded for each pair of node and effect name.
    last: BTreeMap<(NodeId, &'static str), String>,
    streams: BTreeMap<NodeId, Streams>,
    left_out: BTreeMap<NodeId, BTreeMap<&'static str, u32>>,
}

impl Transcript {
    /// Records an external event, such as an injected fault or an operator command.
    pub(super) fn external_event(&mut self, now: Millis, what: impl std::fmt::Display) {
        self.line(now, "======", what);
    }

    pub(super) fn effect(&mut self, now: Millis, node: &NodeId, effect: &Effect) {
        // Problem events are omitted, because the health summary has its own tests.
        if matches!(effect, Effect::Announce(event) if event.what.name().starts_with("problem.")) {
            return;
        }

        let (name, words) = words(effect);
        let line = match words {
            Entry::Line(line) => line,
            Entry::OnChange { key: of, line } => {
                match self.last.insert((node.clone(), name), of.clone()) {
                    Some(last) if last == of => return self.leave_out(node, name),
                    _ => line,
                }
            }
            Entry::Streams(now) => match self.changed_streams(node, now) {
                changed if changed.is_empty() => return self.leave_out(node, name),
                changed => changed,
            },
            Entry::CountOnly => return self.leave_out(node, name),
        };

        self.line(now, node.as_str(), format_args!("{name} {line}"));
    }

    /// Returns the whole transcript, followed by the counts of omitted effects.
    pub(super) fn finish(mut self) -> String {
        self.text
            .push_str("\nleft out, since it said nothing new\n");
        for (node, counts) in &self.left_out {
            let counts: Vec<String> = counts
                .iter()
                .map(|(name, count)| format!("{name} {count}"))
                .collect();
            writeln!(self.text, "{node}: {}", counts.join(", "))
                .expect("writing to a String cannot fail");
        }
        self.text
    }

    /// Returns the last `lines` lines recorded so far.
    pub(super) fn tail(&self, lines: usize) -> String {
        let all: Vec<&str> = self.text.lines().collect();
        all[all.len().saturating_sub(lines)..].join("\n")
    }

    fn line(&mut self, now: Millis, actor: &str, what: impl std::fmt::Display) {
        let line = format!("{:>4}.{:03} {actor:<7} {what}", now / 1_000, now % 1_000);
        writeln!(self.text, "{}", line.trim_end()).expect("writing to a String cannot fail");
    }

    fn leave_out(&mut self, node: &NodeId, name: &'static str) {
        *self
            .left_out
            .entry(node.clone())
            .or_default()
            .entry(name)
            .or_default() += 1;
    }

    /// Describes the streams that have changed or disappeared since the node's previous report.
    fn changed_streams(&mut self, node: &NodeId, now: Streams) -> String {
        let before = self
            .streams
            .insert(node.clone(), now.clone())
            .unwrap_or_default();
        let has_changed = |(stream, (words, _)): &(&StreamName, &(String, String))| {
            before.get(*stream).is_none_or(|(last, _)| last != words)
        };
        let changed = now
            .iter()
            .filter(has_changed)
            .map(|(stream, (words, more))| format!("{stream}: {words}{more}"));
        let gone = before
            .keys()
            .filter(|stream| !now.contains_key(*stream))
            .map(|stream| format!("{stream}: gone"));

        changed.chain(gone).collect::<Vec<_>>().join("; ")
    }
}
