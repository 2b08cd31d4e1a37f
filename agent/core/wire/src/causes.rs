//! Formats an error together with its chain of sources, for log lines and user-facing messages.
use std::error::Error;

/// Formats `error` followed by each of its sources, separated by colons. The `Display` output of
/// most errors omits the sources.
pub fn with_causes(error: &dyn Error) -> String {
    let mut text = error.to_string();
    let mut source = error.source();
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
    struct ChainedError(&'static str, #[source] Option<Box<ChainedError>>);

    #[test]
    fn all_causes_are_listed_in_order() {
        let error = ChainedError(
            "no recording",
            Some(Box::new(ChainedError(
                "no answer",
                Some(Box::new(ChainedError("port closed", None))),
            ))),
        );
        assert_eq!(with_causes(&error), "no recording: no answer: port closed");
    }
}
