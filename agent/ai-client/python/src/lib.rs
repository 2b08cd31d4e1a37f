//! The native extension of the Python module `mtxfleet`. It runs the worker library with the GIL
//! released.
//!
//! The public Python API is in `python/mtxfleet/`. There, `mtxfleet.Stream` wraps [`stream`] and
//! adds iteration, defaults from the environment, logging and decoding.

mod errors;
mod frame;
mod logs;
mod metrics;
mod notifier;
mod options;
mod runtime;
mod stream;

#[pyo3::pymodule]
mod _native {
    #[pymodule_export]
    use crate::{
        errors::{
            CheckpointError, Closed, Gone, NotOpened, StreamError, Superseded, TracksChanged,
        },
        frame::{Discontinuity, Frame, Start, Track},
        metrics::{metrics_text, serve_metrics},
        notifier::Notifier,
        stream::{Source, close_all, published, wait_any},
    };

    #[pymodule_export]
    #[allow(non_upper_case_globals, reason = "Python's name for it")]
    const __version__: &str = env!("CARGO_PKG_VERSION");
}
