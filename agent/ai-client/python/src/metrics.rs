//! Exposes the metrics of all streams in this process in Prometheus text format.

use std::net::SocketAddr;
use std::sync::{LazyLock, Mutex, PoisonError};

use mtxfleet_ai_client::{Metrics, MetricsListener};
use pyo3::exceptions::{PyOSError, PyValueError};
use pyo3::prelude::*;

use crate::runtime::runtime;

/// The metrics registry that contains every open stream.
pub(crate) static ALL: LazyLock<Metrics> = LazyLock::new(Metrics::default);

/// Keeps the metrics listeners alive until the process exits.
static SERVING: Mutex<Vec<MetricsListener>> = Mutex::new(Vec::new());

#[pyfunction]
pub(crate) fn metrics_text() -> String {
    ALL.render()
}

/// Serves [`metrics_text`] at `HOST:PORT` and returns the bound port.
#[pyfunction]
pub(crate) fn serve_metrics(python: Python<'_>, host: &str, port: u16) -> PyResult<u16> {
    let runtime = runtime()?;
    let ip = host
        .parse()
        .map_err(|_| PyValueError::new_err(format!("host: {host:?} is not an IP address")))?;
    let listen = SocketAddr::new(ip, port);
    let serving = python.detach(|| runtime.block_on(ALL.serve(listen)));
    let listener = serving.map_err(|error| PyOSError::new_err(format!("{listen}: {error}")))?;
    let port = listener.address().port();
    SERVING
        .lock()
        .unwrap_or_else(PoisonError::into_inner)
        .push(listener);
    Ok(port)
}
