//! The errors found in a configuration. They are collected and reported together, one per line.

/// One error, with its location and a suggested fix.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ConfigError {
    /// The line number, starting at 1. It is `None` if the error has no location, such as a missing
    /// section.
    pub line: Option<usize>,
    /// The dotted key, such as `drain.worker_deadline`. It is empty for TOML syntax errors.
    pub key: String,
    pub problem: String,
    /// True if the error is a missing required key.
    pub missing: bool,
    /// True if the error is in the fleet settings rather than in the file.
    pub in_fleet_settings: bool,
}

/// The file name shown for errors in the fleet settings.
pub const FLEET_SETTINGS_LABEL: &str = "settings";

impl ConfigError {
    /// Replaces the line number with `location`, for text that did not come from a file.
    pub fn with_location(self, location: &str) -> Self {
        let key = self.key.strip_prefix("camera.").unwrap_or(&self.key);
        Self {
            line: None,
            key: format!("{location}: {key}"),
            ..self
        }
    }
}

/// All errors of one file, sorted by line. `Display` writes one line per error.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ConfigErrors {
    file: String,
    errors: Vec<ConfigError>,
}

impl ConfigErrors {
    pub fn new(file: &str, mut errors: Vec<ConfigError>) -> Self {
        errors.sort_by_key(|error| (error.in_fleet_settings, error.line.unwrap_or(usize::MAX)));
        Self {
            file: file.to_owned(),
            errors,
        }
    }

    pub fn one(file: &str, problem: String) -> Self {
        Self::new(
            file,
            vec![ConfigError {
                line: None,
                key: String::new(),
                problem,
                missing: false,
                in_fleet_settings: false,
            }],
        )
    }

    pub fn into_errors(self) -> Vec<ConfigError> {
        self.errors
    }

    pub fn errors(&self) -> &[ConfigError] {
        &self.errors
    }

    pub fn is_empty(&self) -> bool {
        self.errors.is_empty()
    }

    /// Formats each error as `FILE:LINE: KEY: PROBLEM`.
    pub fn lines(&self) -> impl Iterator<Item = String> {
        self.errors.iter().map(|error| {
            let line = error
                .line
                .map(|line| format!(":{line}"))
                .unwrap_or_default();
            let key = if error.key.is_empty() {
                String::new()
            } else {
                format!("{}: ", error.key)
            };
            let file = if error.in_fleet_settings {
                FLEET_SETTINGS_LABEL
            } else {
                &self.file
            };

            format!("{file}{line}: {key}{}", error.problem)
        })
    }

    /// Returns the first formatted error, or an empty string if there is none.
    pub fn first(&self) -> String {
        self.lines().next().unwrap_or_default()
    }
}

impl std::error::Error for ConfigErrors {}

impl std::fmt::Display for ConfigErrors {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&self.lines().collect::<Vec<_>>().join("\n"))
    }
}
