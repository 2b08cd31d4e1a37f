//! Reads the `[log]` section, which sets the log level and format.

use super::section::Section;

/// The `[log]` section.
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
            "Log level: `error`, `warn`, `info`, `debug`, `trace`, `off`, or directives such as \
             `info,mtxfleet=debug`. `RUST_LOG` overrides it.",
        )
        .text("info", |text| {
            let problem = |error: String| {
                format!("{text:?} is not a log level: {error}; use for example \"info\"")
            };
            let named = ["error", "warn", "info", "debug", "trace", "off"].contains(&text)
                || text.contains(['=', ',']);
            if !named {
                return Err(problem("unknown name".to_owned()));
            }

            text.parse::<tracing_subscriber::filter::EnvFilter>()
                .map_err(|error| problem(error.to_string()))?;
            Ok(text.to_owned())
        });

    let format = section
        .key("format", "Format of the log lines on standard error.")
        .choice(&[("text", LogFormat::Text), ("json", LogFormat::Json)]);
    Log { level, format }
}
