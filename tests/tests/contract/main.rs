//! Contract tests, which check that the mock server and the real MediaMTX behave identically.
//!
//! Every case runs on the mock server, and on the real server if it is available. Some pull cases
//! also run with one kind pulling from the other. The output ends with the servers that were
//! tested. A command-line argument selects the cases whose names contain it. `--skip` is accepted
//! and ignored.

mod api;
mod recording;
mod rtsp;
mod servers;

use std::{process::ExitCode, sync::Arc, time::Duration};

use anyhow::{Context, bail};
use futures::{StreamExt, future::LocalBoxFuture};
use mtxfleet_tests::{
    notes,
    server_binary::{self, ServerBinary, ServerKind},
};
use servers::{Pair, Samples};

/// The number of cases that run at once. They mostly wait, but the machine may have only two cores.
const CONCURRENCY: usize = 6;

const CASE_TIMEOUT: Duration = Duration::from_secs(180);

/// One contract test.
struct Case {
    name: &'static str,
    /// Whether the test also runs with the mock server pulling from the real MediaMTX, or the
    /// reverse.
    mixed: bool,
    run: fn(Arc<Pair>) -> LocalBoxFuture<'static, anyhow::Result<()>>,
}

/// Declares a case as `case!(module::function)` or `case!(mixed module::function)`.
macro_rules! case {
    (mixed $module:ident::$name:ident) => {
        Case {
            name: stringify!($name),
            mixed: true,
            run: |pair| Box::pin($module::$name(pair)),
        }
    };
    ($module:ident::$name:ident) => {
        Case {
            name: stringify!($name),
            mixed: false,
            run: |pair| Box::pin($module::$name(pair)),
        }
    };
}

const CASES: &[Case] = &[
    case!(rtsp::every_codec_is_published_and_read),
    case!(mixed rtsp::pull_forwards_every_packet_unchanged),
    case!(rtsp::ffprobe_reads_through_a_pull),
    case!(rtsp::a_pull_follows_redirects_and_keeps_its_credentials),
    case!(rtsp::reader_of_an_active_path_starts_with_the_next_packet),
    case!(mixed rtsp::ended_source_closes_readers_and_restarts_on_demand),
    case!(rtsp::an_on_demand_source_ends_after_its_last_reader),
    case!(rtsp::readers_of_an_unknown_source_are_held_and_then_refused),
    case!(rtsp::unpublished_path_is_not_found),
    case!(rtsp::reading_needs_the_right_credentials),
    case!(rtsp::only_tcp_is_served),
    case!(rtsp::a_second_publisher_takes_over),
    case!(rtsp::slow_readers_packets_are_discarded_and_counted),
    case!(api::paths_have_the_fields_that_were_captured),
    case!(api::a_path_that_waits_for_its_source_is_listed_as_not_available),
    case!(api::sessions_show_reader_path_and_query),
    case!(api::lists_are_paginated),
    case!(api::kicked_reader_is_disconnected),
    case!(api::reconfiguring_a_path_disconnects_its_publisher),
    case!(api::api_and_metrics_need_credentials),
    case!(api::a_path_is_added_pulled_replaced_and_deleted_by_the_api),
    case!(recording::recording_contains_the_frames_that_a_reader_received),
    case!(recording::recording_survives_a_crash_and_continues_in_a_new_span),
    case!(recording::playback_rejects_invalid_requests),
    case!(api::metrics_are_filtered_by_type),
    case!(api::disabled_protocols_have_no_session_lists),
];

#[tokio::main]
async fn main() -> ExitCode {
    let mut arguments = std::env::args().skip(1);
    let mut filter = None;
    while let Some(argument) = arguments.next() {
        match argument.as_str() {
            "--skip" => drop(arguments.next()),
            option if option.starts_with('-') => {}
            _ => filter = Some(argument),
        }
    }

    if std::env::args().any(|argument| argument == "--list") {
        CASES
            .iter()
            .for_each(|case| println!("{}: test", case.name));
        return ExitCode::SUCCESS;
    }

    // An error only means that a provider is already installed.
    let _ = rustls::crypto::ring::default_provider().install_default();
    match run_all(filter.as_deref()).await {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("contract: {error:#}");
            ExitCode::FAILURE
        }
    }
}

async fn run_all(filter: Option<&str>) -> anyhow::Result<()> {
    let cases: Vec<&Case> = CASES
        .iter()
        .filter(|case| filter.is_none_or(|pattern| case.name.contains(pattern)))
        .collect();
    if cases.is_empty() {
        // This is not an error, because `cargo test NAME` passes the filter to every test binary in
        // the workspace.
        println!(
            "contract: no case has {:?} in its name",
            filter.unwrap_or_default()
        );
        return Ok(());
    }

    let mock = server_binary::find_mock()?;
    let real = server_binary::find_real()?;
    let samples = Arc::new(Samples::encode().await.context("encode the samples")?);
    let mut runs = Vec::new();
    for case in cases {
        let mut add = |ingestion: &ServerBinary, distribution: &ServerBinary| {
            runs.push(run(
                case,
                ingestion.clone(),
                distribution.clone(),
                samples.clone(),
            ));
        };
        add(&mock, &mock);
        if let Ok(real) = &real {
            add(real, real);
            if case.mixed {
                add(&mock, real);
                add(real, &mock);
            }
        }
    }

    let total = runs.len();
    let failed = futures::stream::iter(runs)
        .buffer_unordered(CONCURRENCY)
        .filter(|passed| std::future::ready(!passed))
        .count()
        .await;
    println!("contract: {} passed, {failed} failed", total - failed);
    notes::ran("contract suite, on the mock server");

    match real {
        Ok(real) => notes::ran(&format!("contract suite, on {}", real.kind)),
        Err(reasons) => notes::skipped("contract suite on the real MediaMTX", &reasons.join("; ")),
    }

    if failed > 0 {
        bail!("{failed} cases failed");
    }
    Ok(())
}

/// Runs one case on its own pair of servers, and returns whether it passed.
async fn run(
    case: &Case,
    ingestion: ServerBinary,
    distribution: ServerBinary,
    samples: Arc<Samples>,
) -> bool {
    let on = match (&ingestion.kind, &distribution.kind) {
        (ServerKind::Mock, ServerKind::Mock) => "mock",
        (ServerKind::Real { .. }, ServerKind::Real { .. }) => "mediamtx",
        (ServerKind::Mock, _) => "mediamtx pulls from mock",
        (_, ServerKind::Mock) => "mock pulls from mediamtx",
    };
    let started = std::time::Instant::now();
    let body = case.run;

    // Use a separate thread, so that a panic fails only this case and stopping its processes does
    // not block the others.
    let task = tokio::task::spawn_blocking(move || {
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build()?;
        runtime.block_on(async {
            let pair = Arc::new(Pair::start(ingestion, distribution, samples).await?);
            let outcome = match tokio::time::timeout(CASE_TIMEOUT, body(pair.clone())).await {
                Ok(outcome) => outcome,
                Err(_) => Err(anyhow::anyhow!("not done after {CASE_TIMEOUT:?}")),
            };
            outcome.map_err(|error| anyhow::anyhow!("{error:#}\n{}", pair.logs()))
        })
    });

    let outcome = task.await.unwrap_or_else(|panic| Err(panic.into()));
    let took = started.elapsed().as_secs_f32();
    match outcome {
        Ok(()) => println!("test {} [{on}] ... ok ({took:.1} s)", case.name),
        Err(ref error) => println!(
            "test {} [{on}] ... FAILED ({took:.1} s)\n{error:#}",
            case.name
        ),
    }
    outcome.is_ok()
}
