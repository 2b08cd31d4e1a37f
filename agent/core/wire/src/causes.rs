//! Formats an error together with its chain of sources, for log lines and user-facing messages.
use std::error::Error;

/// Formats `error` followed by each of its sources, separated by colons. The `Display` output of most errors omits the
/// sources.
pub fn with_causes(error: &dyn Error) -> String {
    let (mut text, mut source) = (error.to_string(), error.source());
    while let Some(cause) = source {
        text = format!("{text}: {cause}");
        source = cause.source();
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[derive(Debug, thiserror::Error)]
    #[error("{0}")]
    struct Told(&'static str, #[source] Option<Box<Told>>);

    #[test]
    fn every_cause_is_told_in_turn() {
        let error = Told("no recording", Some(Box::new(Told("no answer", Some(Box::new(Told("port closed", None)))))));
        assert_eq!(with_causes(&error), "no recording: no answer: port closed");
    }
}
