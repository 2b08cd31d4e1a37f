//! The descriptions of configuration keys, collected from the code that reads them.
//! `docs/ref/config.md` and `docs/ref/agent.toml` are generated from these types.

/// All sections, in the order in which they are read.
#[derive(Debug, Default)]
pub struct Reference(pub Vec<SectionEntry>);

#[derive(Debug, Default)]
pub struct SectionEntry {
    /// The dotted section name, such as `balancer.haproxy`.
    pub path: String,
    /// True for an array of tables, written as `[[path]]`.
    pub is_repeated: bool,
    pub about: &'static str,
    pub keys: Vec<KeyEntry>,
}

#[derive(Debug)]
pub struct KeyEntry {
    pub name: &'static str,
    /// The description, in Markdown.
    pub meaning: String,
    pub unset: Unset,
    /// The default or an example value, in TOML syntax.
    pub example: String,
    /// The allowed values, in Markdown. It is empty if the default makes them obvious.
    pub values: String,
}

/// What happens if a key is not set.
#[derive(Debug, PartialEq, Eq)]
pub enum Unset {
    /// The key defaults to [`KeyEntry::example`].
    Default,
    /// The default depends on the machine or on other keys, as this text describes.
    Depends(String),
    Nothing,
    Required,
}

impl Reference {
    /// Returns all dotted key names, such as `drain.notice`.
    pub fn keys(&self) -> impl Iterator<Item = String> {
        self.0.iter().flat_map(|section| {
            section
                .keys
                .iter()
                .map(|key| format!("{}.{}", section.path, key.name))
        })
    }

    pub(crate) fn section(&mut self, path: &str) -> &mut SectionEntry {
        let at = self
            .0
            .iter()
            .position(|section| section.path == path)
            .unwrap_or_else(|| {
                self.0.push(SectionEntry {
                    path: path.to_owned(),
                    ..SectionEntry::default()
                });
                self.0.len() - 1
            });
        &mut self.0[at]
    }
}
