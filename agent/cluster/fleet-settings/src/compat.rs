//! Lets the fleet settings contain sections that older agents do not know. Such an agent would reject the whole text,
//! so these sections are stored and replicated as comments, which it ignores and preserves:
//!
//! ```text
//! #@recording [recording]
//! #@recording retention = "7d"
//! ```
//! The comments go at the end of the text. Anywhere else, an older `mtxfleet camera remove` would delete them together
//! with the table that follows.

use std::borrow::Cow;

use serde::{Deserialize as _, Deserializer, Serializer};

/// The top-level sections that the first release does not know. Comments for any other section come from a newer
/// release and stay comments.
pub const NEWER_SECTIONS: &[&str] = &["recording"];

const MARK: &str = "#@";

/// Turns the newer sections into comments at the end of the text.
pub(crate) fn hide(text: &str) -> Cow<'_, str> {
    if !NEWER_SECTIONS.iter().any(|section| text.contains(section)) {
        return text.into();
    }
    let (mut kept, mut hidden, mut table) = (String::new(), String::new(), None);
    for Statement { text, code } in statements(text) {
        if code.starts_with('[') {
            table = Some(first_key(code));
        }
        let section = table.unwrap_or_else(|| first_key(code));
        if NEWER_SECTIONS.contains(&section) && !code.is_empty() {
            hidden.extend(text.lines().map(|line| format!("{MARK}{section} {line}\n")));
        } else {
            kept.push_str(text);
        }
    }
    append(kept, &hidden).into()
}

/// Turns the comments that [`hide`] wrote back into TOML.
pub(crate) fn reveal(text: String) -> String {
    if !text.contains(MARK) {
        return text;
    }
    let (mut kept, mut hidden) = (String::new(), String::new());
    for line in text.split_inclusive('\n') {
        // An editor may have removed the space after the mark of an empty line.
        let marked = line.strip_prefix(MARK).map(|rest| rest.split_once(' ').unwrap_or((rest.trim_end(), "\n")));
        match marked.filter(|(section, _)| NEWER_SECTIONS.contains(section)) {
            Some((_, line)) => hidden.push_str(line),
            None => kept.push_str(line),
        }
    }
    // Dotted keys such as `recording.retention` must precede the first table.
    let root_keys = statements(&hidden).take_while(|statement| !statement.code.starts_with('['));
    let (root_keys, tables) = hidden.split_at(root_keys.map(|statement| statement.text.len()).sum());
    append(append(root_keys.to_owned(), &kept), tables)
}

pub(crate) fn serialize<S: Serializer>(text: &str, serializer: S) -> Result<S::Ok, S::Error> {
    serializer.serialize_str(&hide(text))
}

pub(crate) fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<String, D::Error> {
    String::deserialize(deserializer).map(reveal)
}

fn append(mut text: String, lines: &str) -> String {
    if !text.is_empty() && !text.ends_with('\n') && !lines.is_empty() {
        text.push('\n');
    }
    text + lines
}

/// A table header or a key with its value.
struct Statement<'a> {
    /// The statement's lines, including the comments and empty lines before it.
    text: &'a str,
    /// The text from the first character of the header or key. It is empty for comments at the end of the text.
    code: &'a str,
}

/// Splits TOML into statements. A parser is not needed for that, and would slow down every save of the history.
fn statements(mut rest: &str) -> impl Iterator<Item = Statement<'_>> {
    std::iter::from_fn(move || {
        let is_comment = |line: &&str| line.trim().is_empty() || line.trim_start().starts_with('#');
        let comments: usize = rest.split_inclusive('\n').take_while(is_comment).map(str::len).sum();
        let (text, after) = rest.split_at(comments + statement_length(&rest.as_bytes()[comments..]));
        rest = after;
        (!text.is_empty()).then(|| Statement { text, code: text[comments..].trim_start() })
    })
}

/// Returns the length up to and including the first line break outside strings and brackets.
fn statement_length(text: &[u8]) -> usize {
    let (mut at, mut depth) = (0, 0);
    while let Some(&byte) = text.get(at) {
        match byte {
            b'\n' if depth <= 0 => return at + 1,
            b'[' | b'{' => depth += 1,
            b']' | b'}' => depth -= 1,
            b'#' => at += text[at..].iter().take_while(|byte| **byte != b'\n').count() - 1,
            b'"' | b'\'' => at += string_length(&text[at..]) - 1,
            _ => {}
        }
        at += 1;
    }
    text.len()
}

/// Returns the length of the string at the start of `text`, including its quotes.
fn string_length(text: &[u8]) -> usize {
    let quote = text[0];
    let delimiter = &text[..if text.starts_with(&[quote; 3]) { 3 } else { 1 }];
    let mut at = delimiter.len();
    while at < text.len() && !text[at..].starts_with(delimiter) {
        at += if text[at] == b'\\' && quote == b'"' { 2 } else { 1 };
    }
    // A multi-line string may end with quotes of its own, directly before the delimiter.
    at + text.iter().skip(at).take_while(|byte| **byte == quote).count()
}

/// Returns the first part of a dotted key or table name.
fn first_key(code: &str) -> &str {
    let name = code.trim_start_matches(['[', ' ', '\t', '"', '\'']);
    name.split(['.', '=', ']', ' ', '\t', '"', '\'']).next().unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    const CAMERA: &str = "[[camera]]\nname = \"recording\"\npassword = \"a\\\"[#\"\n";
    const RECORDING: &str = "\n# A week.\n[recording]\nretention = \"7d\"\n\n[[recording.camera]]\nname = \"gate\"\n";

    #[test]
    fn newer_sections_become_trailing_comments_and_come_back() {
        let hidden = hide(&format!("{RECORDING}{CAMERA}")).into_owned();
        let comments = hidden.strip_prefix(CAMERA).expect("the other tables are unchanged");
        assert!(comments.lines().all(|line| line.starts_with("#@recording ")), "{hidden}");
        assert_eq!(hide(&hidden), hidden);
        assert_eq!(reveal(hidden), format!("{CAMERA}{RECORDING}"));
    }

    #[test]
    fn dotted_keys_and_inline_tables_return_to_the_top() {
        let keys = "recording.retention = '7d' # [\n\"recording\".camera = [\n  { name = \"a\" },\n]\n";
        let text = format!("{keys}log.level = \"warn\"\n{CAMERA}");
        let hidden = hide(&text).into_owned();
        assert!(hidden.starts_with(&format!("log.level = \"warn\"\n{CAMERA}#@")), "{hidden}");
        assert_eq!(reveal(hidden), text);
    }

    #[test]
    fn other_text_is_left_alone() {
        for text in [
            CAMERA,
            "[access]\nrecording = 1\n[recordings]\na = 1",
            "why = \"\"\"\n[recording]\n\"\"\"\"\n[log]\n",
            "[log]\n#@future [future]\n#@future a = 1\n",
            "recording_unfinished = \"\\",
        ] {
            assert_eq!(hide(text), text);
            assert_eq!(reveal(text.to_owned()), text);
        }
    }

    #[test]
    fn table_added_after_the_comments_keeps_its_own_keys() {
        let edited = format!("{}{CAMERA}", hide(RECORDING));
        assert_eq!(reveal(edited), format!("{CAMERA}{RECORDING}"));
    }
}
