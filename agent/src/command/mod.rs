//! The subcommands, one per module, and the helpers that they share. `command_line.rs` dispatches to them, and
//! implements the few that need only a single call.

mod account;
mod adopt;
pub mod agent;
pub mod api;
pub mod apply;
mod auth;
pub mod auth_fallback;
pub mod availability;
pub mod balancer;
pub mod camera;
pub mod check_config;
pub mod close;
pub mod control;
pub mod decisions;
pub mod drain;
pub mod exit;
pub mod forget;
mod health;
pub mod init;
mod input;
pub mod local_cloud;
pub mod man;
mod player_ports;
mod process;
pub mod relay;
pub mod reload;
mod reloader;
pub mod render;
mod revoked;
pub mod settings;
mod settings_change;
pub mod status;
pub mod streams;
mod tokens;
pub mod undrain;
pub mod user;
pub mod workers;

pub use crate::policy::simulate;
use crate::terminal::{output, table};
