//! The native part of the Python module `mtxfleet`: the worker library with the GIL released.
//!
//! What Python programs see is in `mtxfleet/` beside this crate: [`stream`] is wrapped there by `mtxfleet.Stream`, which
//! adds iteration, defaults from the environment, logging and decoding.

mod bell;
mod errors;
mod figures;
mod frame;
mod logs;
mod options;
mod runtime;
mod stream;

#[pyo3::pymodule]
mod _native {
    #[pymodule_export]
    use crate::{
        bell::Bell,
        errors::{CheckpointError, Closed, Gone, NotOpened, StreamError, Superseded, TracksChanged},
        figures::{metrics_text, serve_metrics},
        frame::{Discontinuity, Frame, Start, Track},
        stream::{Source, close_all, published, wait_any},
    };

    #[pymodule_export]
    #[allow(non_upper_case_globals, reason = "Python's name for it")]
    const __version__: &str = env!("CARGO_PKG_VERSION");
}
