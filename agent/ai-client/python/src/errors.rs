//! The worker library's errors as Python exceptions.

use mtxfleet_ai_client::{CheckpointError as Checkpoint, Error};
use mtxfleet_wire::with_causes;
use pyo3::create_exception;
use pyo3::exceptions::{PyException, PyValueError};
use pyo3::prelude::*;

create_exception!(
    mtxfleet,
    StreamError,
    PyException,
    "A stream could not be opened or has ended."
);
create_exception!(
    mtxfleet,
    NotOpened,
    StreamError,
    "The stream did not start within `open_timeout`."
);
create_exception!(
    mtxfleet,
    Closed,
    StreamError,
    "The stream was closed or has ended. Create a new stream."
);
create_exception!(
    mtxfleet,
    Gone,
    StreamError,
    "The stream was unavailable for longer than `give_up_after`."
);
create_exception!(
    mtxfleet,
    TracksChanged,
    StreamError,
    "The camera's tracks or codecs changed. Recreate your decoders and open the stream again."
);
create_exception!(
    mtxfleet,
    CheckpointError,
    StreamError,
    "The worker's checkpoint cannot be read or written, so the stream stops instead of guessing \
     a position."
);
create_exception!(
    mtxfleet,
    Superseded,
    CheckpointError,
    "Another worker with the same name has taken over the stream. Stop this worker or give it a \
     unique name."
);

/// Converts a library error to a Python exception. Invalid configuration becomes `ValueError`,
/// following Python convention.
pub(crate) fn to_python(error: &Error) -> PyErr {
    let text = with_causes(error);
    match error {
        Error::Config(_) => PyValueError::new_err(text),
        Error::NotOpened { .. } => NotOpened::new_err(text),
        Error::Gone { .. } => Gone::new_err(format!(
            "{text}. Open the stream again, or increase `give_up_after`"
        )),
        Error::TracksChanged(_) => TracksChanged::new_err(text),
        Error::Checkpoint(Checkpoint::Superseded { .. }) => {
            Superseded::new_err(format!("{text}. Give each running worker a unique name"))
        }
        Error::Checkpoint(_) => CheckpointError::new_err(text),
        _ => StreamError::new_err(text),
    }
}
