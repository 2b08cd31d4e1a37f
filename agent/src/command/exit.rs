//! Exit codes other than 0 (success) and 1 (failure, with the reason on standard error).
//! `docs/ref/commands.md` lists them all.

/// An exit code. Code 2 is absent because clap uses it for an invalid command line.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(u8)]
pub enum Exit {
    /// The fleet's rules refused the request. Nothing was changed.
    Refused = 3,
    /// `status --check` found a problem that does not affect clients yet.
    Warning = 4,
    /// `status --check` found that frames are being lost or that streams are unavailable.
    Critical = 5,
    /// Recordings may be missing from the result, because a node or the archive could not be asked.
    Incomplete = 6,
    /// The agent is temporarily unable to respond. This is `EX_TEMPFAIL` from `sysexits.h`, as used
    /// in `docs/ref/cloud.md`.
    Busy = 75,
}

/// An error that carries a specific exit code. It reports an expected outcome rather than a fault
/// in the program.
#[derive(Debug, thiserror::Error)]
#[error("{text}")]
pub struct ExitError {
    pub exit: Exit,
    /// The message for standard error. It is empty if the command has already printed its result.
    pub text: String,
}

/// Returns the error's specific exit code, if it has one.
pub fn code_for(error: &anyhow::Error) -> Option<Exit> {
    error.downcast_ref::<ExitError>().map(|ended| ended.exit)
}

impl Exit {
    /// Wraps the exit code in an error, so that `?` can propagate it.
    pub fn with(self, text: impl Into<String>) -> anyhow::Error {
        ExitError {
            exit: self,
            text: text.into(),
        }
        .into()
    }
}
