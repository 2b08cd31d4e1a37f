//! What the code that reads a file says of its keys: `docs/ref/config.md` and `docs/ref/agent.toml` are made of it.

/// Sections in the order in which they are read.
#[derive(Debug, Default)]
pub struct Reference(pub Vec<SectionEntry>);

#[derive(Debug, Default)]
pub struct SectionEntry {
    /// Such as `balancer.haproxy`.
    pub path: String,
    /// Written as `[[path]]`, once for each.
    pub is_repeated: bool,
    pub about: &'static str,
    pub keys: Vec<KeyEntry>,
}

#[derive(Debug)]
pub struct KeyEntry {
    pub name: &'static str,
    /// Markdown.
    pub meaning: String,
    pub unset: Unset,
    /// A value as TOML has it.
    pub example: String,
    /// What may stand there, in Markdown; empty where the default shows that.
    pub values: String,
}

/// What holds where a key is not set.
#[derive(Debug, PartialEq, Eq)]
pub enum Unset {
    /// [`KeyEntry::example`].
    Default,
    /// In words.
    Depends(String),
    Nothing,
    Required,
}

impl Reference {
    /// Such as `drain.notice`.
    pub fn keys(&self) -> impl Iterator<Item = String> {
        self.0.iter().flat_map(|section| section.keys.iter().map(|key| format!("{}.{}", section.path, key.name)))
    }

    pub(crate) fn section(&mut self, path: &str) -> &mut SectionEntry {
        let at = self.0.iter().position(|section| section.path == path).unwrap_or_else(|| {
            self.0.push(SectionEntry { path: path.to_owned(), ..SectionEntry::default() });
            self.0.len() - 1
        });
        &mut self.0[at]
    }
}
