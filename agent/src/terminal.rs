//! What commands print: texts, JSON and tables.

pub mod output;
pub mod table;
