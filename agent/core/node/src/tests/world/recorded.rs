//! Compares the transcript of a run with its golden file in `recorded/`.

use std::fmt::Write as _;
use std::path::Path;

/// If this environment variable is set, the golden files are rewritten instead of compared.
const RECORD: &str = "MTXFLEET_RECORD";

/// The number of lines shown from each transcript, starting at the first difference.
const SHOWN: usize = 12;

/// Compares the transcript with the golden file of this name.
///
/// # Panics
/// Panics if they differ, showing the first differing lines.
pub(super) fn compare(name: &str, text: &str) {
    let path = Path::new(env!("CARGO_MANIFEST_DIR"))
        .join("src/tests/world/recorded")
        .join(format!("{name}.txt"));
    if std::env::var_os(RECORD).is_some() {
        std::fs::write(&path, text).expect("the golden file is writable");
        return;
    }

    let stored = std::fs::read_to_string(&path).unwrap_or_default();
    if let Some(difference) = difference(&stored, text) {
        panic!(
            "the transcript of {name} differs from {}:\n{difference}",
            path.display()
        );
    }
}

fn difference(stored: &str, text: &str) -> Option<String> {
    let old: Vec<&str> = stored.lines().collect();
    let new: Vec<&str> = text.lines().collect();
    let at = (0..old.len().max(new.len())).find(|at| old.get(*at) != new.get(*at))?;
    let mut shown = format!(
        "line {}; if the change is intended, run this test with {RECORD}=1\n",
        at + 1
    );
    for (mark, lines) in [('-', &old), ('+', &new)] {
        for line in lines.iter().skip(at).take(SHOWN) {
            writeln!(shown, "{mark} {line}").expect("writing to a String cannot fail");
        }
    }

    Some(shown)
}

#[test]
fn difference_shows_the_first_changed_lines_and_how_to_regenerate() {
    assert_eq!(difference("a\nb\n", "a\nb\n"), None);
    let shown = difference("a\nb\nc\n", "a\nx\nc\n").expect("the texts differ");
    assert!(
        shown.starts_with("line 2;") && shown.contains(RECORD),
        "{shown}"
    );
    assert!(
        shown.contains("- b\n- c\n+ x\n+ c\n") && !shown.contains("- a"),
        "{shown}"
    );
    assert!(difference("a\n", "a\nb\n").expect("longer").contains("+ b"));
}
