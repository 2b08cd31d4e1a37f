//! The command line of the `mtxfleet` binary. `mtxfleet agent` only parses its options here, and
//! runs `mtxfleet-daemon`. See `ARCHITECTURE.md` for an overview.

mod command;
pub mod command_line;
#[doc(hidden)]
pub mod fuzzing;
#[cfg(test)]
mod limits;
#[cfg(test)]
mod reference;
mod terminal;
