//! The subcommands, one per module, and the helpers that they share. `command_line.rs` dispatches
//! to them, and implements the few that need only a single call.

mod adopt;
pub mod agent;
pub mod api;
pub mod apply;
pub mod auth_fallback;
pub mod availability;
pub mod backup;
pub mod balancer;
mod balancer_drain;
pub mod camera;
pub mod check_config;
pub mod clip;
pub mod control;
pub mod decisions;
pub mod drain;
pub mod exit;
pub mod forget;
mod health;
pub mod helm_hook;
pub mod import;
pub mod init;
pub mod input;
pub mod local_cloud;
mod local_time;
pub mod man;
pub mod node_relay;
mod player_ports;
pub mod recordings;
pub mod relay;
pub mod reload;
pub mod render;
pub mod require_auth;
pub mod restore;
mod revoked;
pub mod run_mediamtx;
pub mod settings;
pub mod settings_change;
pub mod simulate;
pub mod status;
pub mod streams;
pub mod undrain;
pub mod user;
pub mod workers;

use crate::terminal::{output, table};
