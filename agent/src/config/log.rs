//! `[log]`.

use super::section::Section;

/// `[log]`.
#[derive(Debug, Clone)]
pub struct Log {
    pub level: String,
    pub format: LogFormat,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LogFormat {
    Text,
    Json,
}

pub(super) fn log(section: &Section<'_>) -> Log {
    let level = section
        .key(
            "level",
            "`error`, `warn`, `info`, `debug`, `trace`, `off`, or directives such as `info,mtxfleet=debug`. \
             `RUST_LOG` takes its place.",
        )
        .text("info", |text| {
            let problem = |error: String| format!("{text:?} is no level: {error}; write for example \"info\"");
            let named = ["error", "warn", "info", "debug", "trace", "off"].contains(&text) || text.contains(['=', ',']);
            if !named {
                return Err(problem("not known".to_owned()));
            }
            text.parse::<tracing_subscriber::filter::EnvFilter>().map_err(|error| problem(error.to_string()))?;
            Ok(text.to_owned())
        });
    let format = section
        .key("format", "Of the lines on standard error.")
        .choice(&[("text", LogFormat::Text), ("json", LogFormat::Json)]);
    Log { level, format }
}
