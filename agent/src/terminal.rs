//! Output helpers for the subcommands. They print text, JSON and tables to standard output.

pub mod output;
pub mod table;
