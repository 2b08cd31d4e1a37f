//! Lets the fleet settings contain sections that older agents do not know. Such an agent would
//! reject the whole text, so these sections are stored and replicated as comments, which it ignores
//! and preserves:
//!
//! ```text
//! #@recording [recording]
//! #@recording retention = "7d"
//! ```
//! The comments go at the end of the text. Anywhere else, an older `mtxfleet camera remove` would
//! delete them together with the table that follows.
//!
//! An older agent also rejects a permission that is a regular expression. Such a permission is
//! therefore stored as `"/regex/HEX"`, which that agent accepts as a stream name. No stream's name
//! starts with a slash, so it grants nothing.

use std::borrow::Cow;
use std::collections::BTreeSet;
use std::ops::Range;

use serde::{Deserialize as _, Deserializer};

/// The top-level sections of the fleet settings that the first release does not know. A `#@`
/// comment that names any other section comes from a newer release, and stays a comment.
pub const NEWER_SECTIONS: &[&str] = &[
    "recording",
    "storage",
    "applications",
    "paths",
    "path_defaults",
    "external_networks",
];

const MARK: &str = "#@";

/// The prefix of a stored permission that encodes a regular expression. The original TOML literal
/// follows in hexadecimal.
const ENCODED_REGEX: &str = "\"/regex/";

/// Rewrites the settings into a form that older agents accept. Sections that they do not know
/// become comments at the end of the text, and regular expressions are encoded.
pub(crate) fn hide(text: &str) -> Cow<'_, str> {
    if !text.contains('~') && !NEWER_SECTIONS.iter().any(|section| text.contains(section)) {
        return text.into();
    }
    let mut kept = String::new();
    let mut hidden = String::new();
    for (section, Statement { text, code }) in by_section(text) {
        if NEWER_SECTIONS.contains(&section) && !code.is_empty() {
            hidden.extend(text.lines().map(|line| format!("{MARK}{section} {line}\n")));
            continue;
        }

        let mut copied = 0;
        for regex in regexes(section, text) {
            let hex: String = text[regex.clone()]
                .bytes()
                .map(|byte| format!("{byte:02x}"))
                .collect();
            kept.extend([
                &text[copied..regex.start],
                ENCODED_REGEX,
                hex.as_str(),
                "\"",
            ]);
            copied = regex.end;
        }

        kept.push_str(&text[copied..]);
    }

    append(kept, &hidden).into()
}

/// Returns the statements and regular expressions in the settings that have no effect on older
/// agents.
pub fn ignored_by_older_agents(text: &str) -> BTreeSet<&str> {
    let mut ignored = BTreeSet::new();
    for (section, Statement { code, .. }) in by_section(text) {
        if NEWER_SECTIONS.contains(&section) && !code.is_empty() {
            ignored.insert(code.trim_end());
        }
        ignored.extend(regexes(section, code).into_iter().map(|regex| &code[regex]));
    }
    ignored
}

/// Returns the settings as the operator wrote them, given a text in the form in which it is stored
/// and replicated. Any other text is returned unchanged.
pub fn reveal(text: String) -> String {
    let text = decode_regexes(text);
    if !text.contains(MARK) {
        return text;
    }

    let mut kept = String::new();
    let mut hidden = String::new();
    for line in text.split_inclusive('\n') {
        // An older agent takes a section that it does not know for a comment on the next table, and
        // may mark those lines again.
        match std::iter::successors(unmark(line), |line| unmark(line)).last() {
            Some(line) => hidden.push_str(line),
            None => kept.push_str(line),
        }
    }

    // Dotted keys such as `recording.retention` must precede the first table.
    let root_keys = statements(&hidden).take_while(|statement| !statement.code.starts_with('['));
    let (root_keys, tables) =
        hidden.split_at(root_keys.map(|statement| statement.text.len()).sum());
    append(append(root_keys.to_owned(), &kept), tables)
}

/// Removes the mark from a line of a section that this release knows.
fn unmark(line: &str) -> Option<&str> {
    let rest = line.strip_prefix(MARK)?;
    // An editor may have removed the trailing space from a mark that stands for an empty line.
    let (section, line) = rest.split_once(' ').unwrap_or((rest.trim_end(), "\n"));
    NEWER_SECTIONS.contains(&section).then_some(line)
}

/// Returns the positions of the string literals in `statement` that are regular expressions in a
/// list of permissions.
fn regexes(section: &str, statement: &str) -> Vec<Range<usize>> {
    let bytes = statement.as_bytes();
    let mut found = Vec::new();
    let mut at = 0;
    let mut previous = b'=';
    while let Some(&byte) = bytes.get(at).filter(|_| section == "access") {
        let length = match byte {
            b'#' => bytes[at..]
                .iter()
                .take_while(|byte| **byte != b'\n')
                .count(),
            b'"' | b'\'' => string_length(&bytes[at..]).min(bytes.len() - at),
            _ => 1,
        };
        if matches!(previous, b'[' | b',') && is_regex_literal(&bytes[at..at + length]) {
            found.push(at..at + length);
        }
        if byte != b'#' && !byte.is_ascii_whitespace() {
            previous = byte;
        }

        at += length;
    }

    found
}

fn is_regex_literal(text: &[u8]) -> bool {
    let quotes = text
        .iter()
        .take_while(|byte| matches!(byte, b'"' | b'\''))
        .count();
    quotes > 0 && text.get(quotes) == Some(&b'~') && string_length(text) == text.len()
}

fn decode_regexes(text: String) -> String {
    if !text.contains(ENCODED_REGEX) {
        return text;
    }
    let decode = |hex: &str| {
        let byte = |at: usize| u8::from_str_radix(hex.get(at..at + 2)?, 16).ok();
        let literal: Vec<u8> = (0..hex.len()).step_by(2).map(byte).collect::<Option<_>>()?;
        String::from_utf8(literal)
            .ok()
            .filter(|literal| is_regex_literal(literal.as_bytes()))
    };
    let mut parts = text.split(ENCODED_REGEX);
    let mut decoded = parts.next().unwrap_or_default().to_owned();

    for part in parts {
        match part
            .split_once('"')
            .and_then(|(hex, rest)| Some((decode(hex)?, rest)))
        {
            Some((literal, rest)) => decoded.extend([literal.as_str(), rest]),
            None => decoded.extend([ENCODED_REGEX, part]),
        }
    }
    decoded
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
    /// The text from the first character of the header or key. It is empty for comments at the end
    /// of the text.
    code: &'a str,
}

/// Returns each statement with the top-level section that it belongs to.
fn by_section(text: &str) -> impl Iterator<Item = (&str, Statement<'_>)> {
    let mut table = None;
    statements(text).map(move |statement| {
        if statement.code.starts_with('[') {
            table = Some(first_key(statement.code));
        }
        (
            table.unwrap_or_else(|| first_key(statement.code)),
            statement,
        )
    })
}

/// Splits TOML into statements (table headers and key-value pairs). A full parser is not needed for
/// that, and would slow down every save of the settings history.
fn statements(mut rest: &str) -> impl Iterator<Item = Statement<'_>> {
    std::iter::from_fn(move || {
        let is_comment = |line: &&str| line.trim().is_empty() || line.trim_start().starts_with('#');
        let comments: usize = rest
            .split_inclusive('\n')
            .take_while(is_comment)
            .map(str::len)
            .sum();
        let (text, after) =
            rest.split_at(comments + statement_length(&rest.as_bytes()[comments..]));
        rest = after;
        (!text.is_empty()).then(|| Statement {
            text,
            code: text[comments..].trim_start(),
        })
    })
}

/// Returns the length up to and including the first line break outside strings and brackets.
fn statement_length(text: &[u8]) -> usize {
    let mut at = 0;
    let mut depth = 0;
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
        at += if text[at] == b'\\' && quote == b'"' {
            2
        } else {
            1
        };
    }

    // A multi-line string may end with quotes of its own, directly before the delimiter.
    at + text
        .iter()
        .skip(at)
        .take_while(|byte| **byte == quote)
        .count()
}

/// Returns the first part of a dotted key or table name.
fn first_key(code: &str) -> &str {
    let name = code.trim_start_matches(['[', ' ', '\t', '"', '\'']);
    name.split(['.', '=', ']', ' ', '\t', '"', '\''])
        .next()
        .unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    const CAMERA: &str = "[[camera]]\nname = \"recording\"\npassword = \"a\\\"[#\"\n";
    const RECORDING: &str =
        "\n# A week.\n[recording]\nretention = \"7d\"\n\n[[recording.camera]]\nname = \"gate\"\n";

    #[test]
    fn newer_sections_become_trailing_comments_and_come_back() {
        let hidden = hide(&format!("{RECORDING}{CAMERA}")).into_owned();
        let comments = hidden
            .strip_prefix(CAMERA)
            .expect("the other tables are unchanged");
        assert!(
            comments
                .lines()
                .all(|line| line.starts_with("#@recording ")),
            "{hidden}"
        );
        assert_eq!(hide(&hidden), hidden);
        assert_eq!(reveal(hidden), format!("{CAMERA}{RECORDING}"));
    }

    #[test]
    fn released_external_networks_are_read_and_stay_hidden_from_older_agents() {
        let stored =
            include_str!("../../../../tests/data/released/settings/external-networks.toml");
        let text = reveal(stored.to_owned());
        assert!(text.contains("\n[external_networks]\nhls = "), "{text}");
        assert_eq!(hide(&text), stored);
    }

    #[test]
    fn section_survives_an_agent_that_knows_only_the_next_one() {
        let stored = "#@recording #@external_networks [external_networks]\n\
                      #@recording #@external_networks api = []\n#@recording [recording]\n";
        assert_eq!(
            reveal(stored.to_owned()),
            "[external_networks]\napi = []\n[recording]\n"
        );
    }

    #[test]
    fn dotted_keys_and_inline_tables_return_to_the_top() {
        let keys =
            "recording.retention = '7d' # [\n\"recording\".camera = [\n  { name = \"a\" },\n]\n";
        let text = format!("{keys}log.level = \"warn\"\n{CAMERA}");
        let hidden = hide(&text).into_owned();
        assert!(
            hidden.starts_with(&format!("log.level = \"warn\"\n{CAMERA}#@")),
            "{hidden}"
        );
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

    #[test]
    fn regular_expressions_in_permissions_become_stream_names_and_come_back() {
        let camera = "[[camera]]\npassword = \"~a\"\nnote = [\"~b\"]\n";
        for access in [
            "[[access.user]]\npassword = \"~c\"\n\
             watch = ['~^a\\d$', \"gate\", # [\"~d\"\n  \"~\\\"é\"]\n",
            "access.user = [{ password = \"~c\", watch = ['~^a\\d$'], publish = [\"~\\\"é\"] }] \
             # \"~d\"\n",
        ] {
            let text = format!("{access}{camera}");
            let hidden = hide(&text).into_owned();
            assert!(
                hidden.contains("\"/regex/277e5e615c642427\"") && !hidden.contains('é'),
                "{hidden}"
            );
            assert!(
                ["~a", "~b", "~c", "~d"]
                    .iter()
                    .all(|other| hidden.contains(other)),
                "{hidden}"
            );
            assert_eq!(
                ignored_by_older_agents(&text),
                BTreeSet::from(["'~^a\\d$'", "\"~\\\"é\""])
            );
            assert_eq!(reveal(hidden), text);
        }
    }

    #[test]
    fn only_a_single_regular_expression_is_decoded() {
        // None of these is an encoded regular expression. The first is not hexadecimal, the next
        // two decode to `"a"` and `"~", "*"`, and the last is unterminated.
        for text in [
            "a = \"/regex/xyz\"",
            "a = \"/regex/226122\"",
            "a = \"/regex/227e222c20222a22\"",
            "a = \"/regex/",
        ] {
            assert_eq!(reveal(text.to_owned()), text);
        }
    }
}
