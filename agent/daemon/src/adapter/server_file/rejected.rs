//! Finds the paths of the fleet settings that MediaMTX rejects, so that they hold up no other change.

use mediamtx_config::Document;

use super::{Refusal, accepts};

/// Enough for three bad paths among a thousand new ones.
const MAX_VALIDATIONS: usize = 64;

#[derive(Debug, Default)]
pub(super) struct Rejected {
    /// The document that was searched.
    document: Document,
    found: Vec<(String, String)>,
}

impl Rejected {
    /// Bisects the changed paths of a document that MediaMTX has rejected. Returns whether it found any.
    pub(super) async fn search(&mut self, program: &str, new: &Document, old: &Document) -> bool {
        if self.document.has_settings_of(new) {
            return false;
        }
        *self = Self {
            document: new.clone(),
            found: Vec::new(),
        };
        let changed = new.changed_fleet_paths(old);
        let rest = new.without_paths_of(new);
        let mut groups = vec![&changed[..], &[]];
        for _ in 0..MAX_VALIDATIONS {
            let Some(group) = groups.pop() else { break };
            match (
                accepts(program, &rest.with_paths_of(new, group).to_string()).await,
                group,
            ) {
                (Ok(()), _) => {}
                (Err(Refusal::Refused(why)), [name]) => self.found.push((name.clone(), why)),
                (Err(Refusal::Refused(_)), [_, _, ..]) => {
                    groups.extend(group.chunks(group.len().div_ceil(2)))
                }
                (Err(_), _) => break,
            }
        }
        !self.found.is_empty()
    }

    /// Gives the rejected paths their previous settings, and returns a warning for each.
    pub(super) fn revert(&mut self, new: &mut Document, old: &Document) -> Vec<String> {
        if !self.document.has_settings_of(new) {
            *self = Self::default();
            return Vec::new();
        }
        *new = new.with_paths_of(
            old,
            &Vec::from_iter(self.found.iter().map(|(name, _)| name.clone())),
        );
        let warning = |(name, why): &(_, _)| {
            format!(
                "path {name} was not updated, because MediaMTX rejects it ({why}); correct it with `mtxfleet settings edit`"
            )
        };
        self.found.iter().map(warning).collect()
    }
}
