//! `mtxfleet-mock-server CONFIG.yml` runs the mock MediaMTX server, which serves RTSP, the API and
//! metrics. See `mtxfleet_tests::mock_server`.

use std::{io::IsTerminal, path::PathBuf, process::ExitCode, sync::atomic::Ordering};

use clap::Parser;
use mtxfleet_tests::mock_server::{self, config::Config};

/// A mock MediaMTX server for tests. It reads a mediamtx.yml and serves RTSP over TCP, the API and
/// metrics.
#[derive(Debug, Parser)]
#[command(version = mock_server::VERSION)]
struct Arguments {
    /// Path of the mediamtx.yml file.
    config: PathBuf,
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> ExitCode {
    let arguments = Arguments::parse();
    tracing_subscriber::fmt()
        .with_writer(std::io::stderr)
        .with_ansi(std::io::stderr().is_terminal())
        .init();

    match serve(arguments).await {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            tracing::error!("{error:#}");
            ExitCode::FAILURE
        }
    }
}

/// Serves until SIGTERM or SIGINT and then exits immediately, as MediaMTX does. SIGUSR1 stalls all
/// pulled streams.
async fn serve(arguments: Arguments) -> anyhow::Result<()> {
    use tokio::signal::unix::{SignalKind, signal};
    let yaml = std::fs::read_to_string(&arguments.config)
        .map_err(|error| anyhow::anyhow!("{}: {error}", arguments.config.display()))?;
    let config = Config::parse(&yaml)?;

    // Agents validate a configuration by starting MediaMTX with this variable set to an unusable
    // address. MediaMTX parses the file and then fails to listen, so the mock does the same.
    if let Ok(address) = std::env::var("MTX_METRICSADDRESS") {
        println!("ERR listen tcp {address}");
        anyhow::bail!("cannot listen on {address}");
    }

    tokio::spawn(reload_users(arguments.config, yaml, config.clone()));
    let mut stall = signal(SignalKind::user_defined1())?;
    tokio::spawn(async move {
        while stall.recv().await.is_some() {
            mock_server::STALLED.store(true, Ordering::Relaxed);
        }
    });

    let mut terminate = signal(SignalKind::terminate())?;
    let mut interrupt = signal(SignalKind::interrupt())?;
    tokio::select! {
        ended = mock_server::run(config) => ended,
        _ = terminate.recv() => Ok(()),
        _ = interrupt.recv() => Ok(()),
    }
}

/// Reloads the users whenever the configuration file changes.
async fn reload_users(file: PathBuf, mut known: String, config: Config) {
    loop {
        tokio::time::sleep(std::time::Duration::from_millis(50)).await;
        if let Some(yaml) = std::fs::read_to_string(&file)
            .ok()
            .filter(|yaml| *yaml != known)
        {
            Config::parse(&yaml)
                .iter()
                .for_each(|new| config.take_users_of(new));
            known = yaml;
        }
    }
}
