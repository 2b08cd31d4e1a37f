//! The Tokio runtime that runs all streams in this process.

use std::sync::OnceLock;

use pyo3::exceptions::PyRuntimeError;
use pyo3::prelude::*;
use tokio::runtime::{Builder, Runtime};

use crate::logs;

/// Streams mostly wait for the network, so two threads can serve hundreds of them.
const THREADS: usize = 2;

static RUNTIME: OnceLock<(u32, Runtime)> = OnceLock::new();

/// Returns the runtime, starting it on first use.
///
/// # Errors
/// `RuntimeError` in a process that was forked after the runtime started, because threads do not
/// survive a fork.
pub(crate) fn runtime() -> PyResult<&'static Runtime> {
    let own = std::process::id();
    if RUNTIME.get().is_none() {
        let made = Builder::new_multi_thread()
            .worker_threads(THREADS)
            .thread_name("mtxfleet")
            .enable_all()
            .build();
        let made = made.map_err(|error| {
            PyRuntimeError::new_err(format!("cannot start the runtime threads: {error}"))
        })?;

        // If two threads create a runtime concurrently, only one is stored, and the other is
        // dropped.
        if RUNTIME.set((own, made)).is_ok() {
            Python::attach(logs::start)?;
        }
    }

    let (pid, runtime) = RUNTIME
        .get()
        .ok_or_else(|| PyRuntimeError::new_err("the runtime is not running"))?;
    if *pid != own {
        return Err(PyRuntimeError::new_err(
            "this process was forked from one that has streams; start it with \
             multiprocessing.get_context(\"spawn\"), or open streams only after the fork",
        ));
    }
    Ok(runtime)
}
