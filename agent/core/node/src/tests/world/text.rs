//! What happened in a run, as text: each effect of each node is one line, but what says nothing new.
//!
//! ```text
//!   12.400 dist-2  Announce drain.phase worker migration
//!   13.000 ======  Redis is away                              what the world does, and no node
//! ```
//! Numbers that tie an answer to its question, drain ids (a node and a time) and event ids are not in it. Of what comes again
//! and again as it was ([`Words::News`], [`Words::Often`]) the end of the text has the counts.

mod events;
mod words;

use std::collections::BTreeMap;
use std::fmt::Write as _;

use mtxfleet_wire::{NodeId, StreamName};

use super::Millis;
use crate::effect::Effect;
use words::{Streams, Words, words};

#[derive(Default)]
pub(super) struct Record {
    text: String,
    /// What each node said last, by the name of the effect.
    last: BTreeMap<(NodeId, &'static str), String>,
    streams: BTreeMap<NodeId, Streams>,
    left_out: BTreeMap<NodeId, BTreeMap<&'static str, u32>>,
}

impl Record {
    /// Something that no node does.
    pub(super) fn fact(&mut self, now: Millis, what: impl std::fmt::Display) {
        self.line(now, "======", what);
    }

    pub(super) fn effect(&mut self, now: Millis, node: &NodeId, effect: &Effect) {
        // What the verdict says of a run is for its own tests.
        if matches!(effect, Effect::Announce(event) if event.what.name().starts_with("problem.")) {
            return;
        }
        let (name, words) = words(effect);
        let line = match words {
            Words::Line(line) => line,
            Words::News { of, line } => match self.last.insert((node.clone(), name), of.clone()) {
                Some(last) if last == of => return self.leave_out(node, name),
                _ => line,
            },
            Words::Streams(now) => match self.changed_streams(node, now) {
                changed if changed.is_empty() => return self.leave_out(node, name),
                changed => changed,
            },
            Words::Often => return self.leave_out(node, name),
        };
        self.line(now, node.as_str(), format_args!("{name} {line}"));
    }

    /// The whole text.
    pub(super) fn finish(mut self) -> String {
        self.text.push_str("\nleft out, since it said nothing new\n");
        for (node, counts) in &self.left_out {
            let counts: Vec<String> = counts.iter().map(|(name, count)| format!("{name} {count}")).collect();
            writeln!(self.text, "{node}: {}", counts.join(", ")).expect("a string takes all");
        }
        self.text
    }

    /// The last lines so far.
    pub(super) fn tail(&self, lines: usize) -> String {
        let all: Vec<&str> = self.text.lines().collect();
        all[all.len().saturating_sub(lines)..].join("\n")
    }

    fn line(&mut self, now: Millis, who: &str, what: impl std::fmt::Display) {
        let line = format!("{:>4}.{:03} {who:<7} {what}", now / 1_000, now % 1_000);
        writeln!(self.text, "{}", line.trim_end()).expect("a string takes all");
    }

    fn leave_out(&mut self, node: &NodeId, name: &'static str) {
        *self.left_out.entry(node.clone()).or_default().entry(name).or_default() += 1;
    }

    /// Only streams that are not as they were said last.
    fn changed_streams(&mut self, node: &NodeId, now: Streams) -> String {
        let before = self.streams.insert(node.clone(), now.clone()).unwrap_or_default();
        let is_news = |(stream, (words, _)): &(&StreamName, &(String, String))| {
            before.get(*stream).is_none_or(|(last, _)| last != words)
        };
        let changed = now.iter().filter(is_news).map(|(stream, (words, more))| format!("{stream}: {words}{more}"));
        let gone = before.keys().filter(|stream| !now.contains_key(*stream)).map(|stream| format!("{stream}: gone"));
        changed.chain(gone).collect::<Vec<_>>().join("; ")
    }
}
