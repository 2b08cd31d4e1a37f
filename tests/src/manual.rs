//! Extracts the commands from README.md and the pages under docs/, so that tests can check them.

use std::path::Path;

/// A command line and the page that contains it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Line {
    pub page: String,
    pub text: String,
    /// Whether `tests/guides/run.py` executes this command, which it does if a marker comment
    /// precedes the code block.
    pub is_run: bool,
}

/// Returns the commands in all code blocks, and indented `mtxfleet` commands, without their
/// comments. Continuation lines and `for` loops are joined into one command.
///
/// # Panics
/// Panics if a page cannot be read.
#[must_use]
pub fn commands(root: &Path) -> Vec<Line> {
    let mut found = Vec::new();
    for page in pages(root) {
        let text = std::fs::read_to_string(root.join(&page)).expect("readable");
        let mut block = None;
        let mut begun = String::new();
        let mut is_run = false;
        for whole in text.lines() {
            let line = whole.trim();
            if let Some(language) = line.strip_prefix("```") {
                block = if block.is_none() {
                    Some(language)
                } else {
                    None
                };
                is_run &= block.is_some();
                continue;
            }

            if block.is_none() {
                is_run = line.starts_with("<!-- run on ") || line.starts_with("<!-- start on ");
            }
            begun += without_comment(match block {
                Some("sh") => line,
                // Other blocks show terminal output, in which commands follow a prompt.
                Some(_) => line.strip_prefix("$ ").unwrap_or_default(),
                None if whole.starts_with("    mtxfleet ") => line,
                None => "",
            });
            if begun.ends_with('\\') {
                begun.pop();
            } else if begun.ends_with('|') || begun.starts_with("for ") && !begun.ends_with("done")
            {
                begun.push('\n');
            } else if !begun.is_empty() {
                found.push(Line {
                    page: page.clone(),
                    text: std::mem::take(&mut begun),
                    is_run,
                });
            }
        }
    }

    found
}

/// Returns the inline code spans in prose and tables.
///
/// # Panics
/// Panics if a page cannot be read.
#[must_use]
pub fn mentioned(root: &Path) -> Vec<Line> {
    let mut found = Vec::new();
    for page in pages(root) {
        let text = std::fs::read_to_string(root.join(&page)).expect("readable");
        let mut is_block = false;
        let prose = text.lines().map(str::trim).filter(|line| {
            let is_fence = line.starts_with("```");
            is_block ^= is_fence;
            !is_block && !is_fence
        });
        let prose = prose.collect::<Vec<_>>().join(" ");
        let spans = prose.split('`').skip(1).step_by(2);
        found.extend(spans.map(|text| Line {
            page: page.clone(),
            text: text.to_owned(),
            is_run: false,
        }));
    }

    found
}

/// Returns the paths of all pages, relative to the repository root.
fn pages(root: &Path) -> Vec<String> {
    let mut pages = vec!["README.md".to_owned()];
    let mut directories = vec!["docs".to_owned()];
    while let Some(directory) = directories.pop() {
        for entry in std::fs::read_dir(root.join(&directory)).expect("it exists") {
            let path = format!(
                "{directory}/{}",
                entry.expect("readable").file_name().to_string_lossy()
            );
            if root.join(&path).is_dir() {
                directories.push(path);
            } else if path.ends_with(".md") {
                pages.push(path);
            }
        }
    }

    pages.sort();
    pages
}

fn without_comment(line: &str) -> &str {
    let mut quote = None;
    let mut before = ' ';
    for (at, character) in line.char_indices() {
        match (quote, character) {
            (None, '#') if before == ' ' => return line[..at].trim_end(),
            (None, '\'' | '"') => quote = Some(character),
            (Some(open), _) if open == character => quote = None,
            _ => {}
        }
        before = character;
    }
    line
}
