//! Acceptance tests that run the rendered files in the real `haproxy`, `mediamtx` (or
//! `$MEDIAMTX_BIN`) and `ffmpeg`.
//!
//! If a program is not installed, its tests print a notice to stderr and pass. See
//! `support::program`.
#![expect(
    clippy::disallowed_methods,
    reason = "these tests drive real processes, so they wait in real time with timeouts"
)]

mod balancer;
mod keys;
mod players;
mod server;
mod support;
