//! Formats counts in messages, so that they read "1 node is" and "2 nodes are".

use std::fmt::Display;

/// Formats a count with its noun, such as `1 node` or `3 nodes`. The noun must have a regular
/// plural.
pub fn counted(count: impl Display, noun: &str) -> String {
    counted_as(count, noun, &format!("{noun}s"))
}

/// Formats a count followed by the phrase that agrees with it, such as `1 node is` or
/// `3 nodes are`.
pub fn counted_as(count: impl Display, singular: &str, plural: &str) -> String {
    let count = count.to_string();
    format!("{count} {}", if count == "1" { singular } else { plural })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_one_is_singular() {
        assert_eq!(
            [0.0, 1.0, 1.5].map(|count| counted(count, "node")),
            ["0 nodes", "1 node", "1.5 nodes"]
        );
        assert_eq!(
            [1, 2].map(|count| counted_as(count, "node is", "nodes are")),
            ["1 node is", "2 nodes are"]
        );
    }
}
