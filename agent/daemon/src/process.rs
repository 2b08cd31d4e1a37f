//! Logging setup and signal handling for the long-running commands.

use mtxfleet_config::{Log, LogFormat};
use tokio::signal::unix::{SignalKind, signal};
use tracing_subscriber::prelude::*;
use tracing_subscriber::{EnvFilter, fmt, reload};

/// A callback that changes the log filter. It has no effect if `RUST_LOG` is set.
pub type LogLevel = Box<dyn Fn(&str) + Send + Sync>;

/// Sets up default logging, for commands that have no `agent.toml`.
pub fn init_default_logging() {
    _ = init_logging(&Log {
        level: "info".to_owned(),
        format: LogFormat::Text,
    });
}

pub fn init_logging(settings: &Log) -> LogLevel {
    let from_env = EnvFilter::try_from_default_env().ok();
    let is_fixed = from_env.is_some();
    let (filter, handle) =
        reload::Layer::new(from_env.unwrap_or_else(|| EnvFilter::new(&settings.level)));
    let log = tracing_subscriber::registry().with(filter);
    let lines = fmt::layer().with_writer(std::io::stderr);
    match settings.format {
        LogFormat::Json => log.with(lines.json()).init(),
        LogFormat::Text => log.with(lines.with_ansi(false)).init(),
    }

    Box::new(move |level| {
        if is_fixed {
            tracing::info!("log.level is ignored because RUST_LOG is set");
        } else if handle.reload(EnvFilter::new(level)).is_err() {
            tracing::warn!("cannot change log.level because the logger has shut down");
        }
    })
}

/// Returns a future that completes on SIGTERM or SIGINT.
pub fn stop_signal() -> anyhow::Result<impl Future<Output = ()>> {
    let mut terminate = signal(SignalKind::terminate())?;
    let mut interrupt = signal(SignalKind::interrupt())?;
    Ok(async move {
        tokio::select! {
            _ = terminate.recv() => {}
            _ = interrupt.recv() => {}
        }
    })
}
