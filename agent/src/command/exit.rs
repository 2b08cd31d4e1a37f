//! Exit codes beside 0 (done) and 1 (it failed, and standard error says why). `docs/ref/commands.md` has them all.

/// 2 is clap's, for a command line that it does not understand.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(u8)]
pub enum Exit {
    /// The rules refuse it now: nothing was changed.
    Refused = 3,
    /// `status --check`: readers or cameras lack nothing yet.
    Warning = 4,
    /// `status --check`: frames are lost, or somebody finds nothing.
    Critical = 5,
    /// The agent cannot answer just now, and can in a moment: `EX_TEMPFAIL` of `sysexits.h`, as in `docs/ref/cloud.md`.
    Busy = 75,
}

/// An end that is no failure of this program's, with a code of its own.
#[derive(Debug, thiserror::Error)]
#[error("{text}")]
pub struct Ended {
    pub exit: Exit,
    /// For standard error; empty where all is said.
    pub text: String,
}

/// That of an error that has one of its own.
pub fn of(error: &anyhow::Error) -> Option<Exit> {
    error.downcast_ref::<Ended>().map(|ended| ended.exit)
}

impl Exit {
    /// As an error, so that it passes through `?`.
    pub fn with(self, text: impl Into<String>) -> anyhow::Error {
        Ended { exit: self, text: text.into() }.into()
    }
}
