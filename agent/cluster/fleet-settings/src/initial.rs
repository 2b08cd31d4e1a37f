//! Starts a history. One that starts from a backup continues the backup's version, so that its
//! changes can be merged with those of an old machine that returns.

use mtxfleet_wire::{SettingsId, UnixMillis};

use crate::{Change, History};

const PARENT: &str = "\n# Continues version ";

/// Marks initial settings as a change of the version `parent`.
pub fn continuing(parent: &str, text: &str) -> String {
    format!("{text}{PARENT}{parent}\n")
}

fn split_parent(text: &str) -> Option<(&str, SettingsId, u32)> {
    let (text, parent) = text.trim_end().rsplit_once(PARENT)?;
    let number = parent.split_once('-')?.0.parse().ok()?;
    Some((text, SettingsId::new(parent).ok()?, number))
}

impl History {
    pub fn starting_with(text: &str, random: u32, at: UnixMillis) -> Self {
        let (text, from, number, why) = match split_parent(text) {
            Some((text, parent, number)) => (text, Some(parent), number, "restored from a backup"),
            None => (text, None, 0, "initial settings"),
        };
        let change = Change {
            from,
            text: text.to_owned(),
            by: "mtxfleet init".to_owned(),
            why: why.to_owned(),
            settles: Vec::new(),
        };
        let mut history = Self::default();
        history.append(u64::from(number) + 1, change, random, at);
        history
    }
}
