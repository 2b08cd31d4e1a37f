//! The program behind `make demo`. It starts a fleet on this machine, drains a node, and checks
//! every frame that the readers received.

use std::process::ExitCode;

use clap::Parser;
use mtxfleet_tests::demo;
use tracing_subscriber::EnvFilter;

#[tokio::main(flavor = "multi_thread", worker_threads = 2)]
async fn main() -> ExitCode {
    // Logging is off by default. RUST_LOG=mtxfleet_ai_client=debug shows what the workers do.
    let filter = EnvFilter::from_default_env();
    tracing_subscriber::fmt()
        .with_env_filter(filter)
        .with_writer(std::io::stderr)
        .init();

    let options = demo::Options::parse();
    let done = tokio::select! {
        // Poll the demo first, because with --keep it handles Ctrl-C itself.
        biased;
        done = demo::run(options) => done,
        // Dropping the demo's future stops every process that it started.
        _ = tokio::signal::ctrl_c() => Err(anyhow::anyhow!("interrupted")),
    };
    match done {
        Ok(outcome) => ExitCode::from(u8::from(!outcome.passed())),
        Err(error) => {
            eprintln!("\nThe demo could not finish: {error:#}");
            ExitCode::from(2)
        }
    }
}
