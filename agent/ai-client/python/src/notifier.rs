//! Lets asyncio wait for Rust futures, using a socket that becomes readable when a future is woken.
//!
//! The event loop watches the socket and polls the future itself, so no extra task or thread is
//! involved. The stream threads never take the GIL, so a busy Python program cannot delay network
//! reads.

use std::io::{ErrorKind, Read as _, Write as _};
use std::os::fd::{AsRawFd as _, RawFd};
use std::os::unix::net::UnixStream;
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::task::{Context, Poll, Wake, Waker};

use mtxfleet_ai_client::Error;
use pyo3::prelude::*;

use crate::errors::to_python;
use crate::runtime::runtime;

type Wait = Pin<Box<dyn Future<Output = Result<(), Error>> + Send>>;

/// Signals asyncio when a Rust future may be ready. A `Notifier` tracks one future at a time and
/// can be reused. Dropping it cancels that future.
#[pyclass(frozen, module = "mtxfleet")]
pub(crate) struct Notifier {
    read_end: UnixStream,
    waker: Arc<SocketWaker>,
    waiting: Mutex<Option<Wait>>,
}

/// Wakes the asyncio event loop by writing one byte to a socket that the loop watches. No further
/// byte is written until the loop has read that one.
struct SocketWaker {
    write_end: UnixStream,
    is_signalled: AtomicBool,
}

impl Wake for SocketWaker {
    fn wake(self: Arc<Self>) {
        self.wake_by_ref();
    }

    fn wake_by_ref(self: &Arc<Self>) {
        if !self.is_signalled.swap(true, Ordering::AcqRel) {
            // The write fails only if the read end was closed.
            let _ = (&self.write_end).write(&[1]);
        }
    }
}

#[pymethods]
impl Notifier {
    #[new]
    fn new() -> PyResult<Self> {
        let (read_end, write_end) = UnixStream::pair()?;
        read_end.set_nonblocking(true)?;
        write_end.set_nonblocking(true)?;
        let waker = Arc::new(SocketWaker {
            write_end,
            is_signalled: AtomicBool::new(false),
        });
        Ok(Self {
            read_end,
            waker,
            waiting: Mutex::default(),
        })
    }

    /// Returns the file descriptor that the event loop watches for readability.
    fn fileno(&self) -> RawFd {
        self.read_end.as_raw_fd()
    }

    /// Returns whether the awaited future has finished, and raises its error if it failed. Call
    /// this when the wake-up socket is readable.
    fn answer(&self) -> PyResult<bool> {
        match (&self.read_end).read(&mut [0]) {
            Err(error) if error.kind() == ErrorKind::WouldBlock => {}
            read => drop(read?),
        }
        // Reset the flag before polling, so that a wake-up during the poll is not lost.
        self.waker.is_signalled.store(false, Ordering::Release);
        self.poll_wait()
    }
}

impl Notifier {
    /// Starts waiting for `wait`, and returns whether it has already finished.
    pub(crate) fn after(
        &self,
        wait: impl Future<Output = Result<(), Error>> + Send + 'static,
    ) -> PyResult<bool> {
        *self.waiting.lock().unwrap_or_else(PoisonError::into_inner) = Some(Box::pin(wait));
        self.poll_wait()
    }

    fn poll_wait(&self) -> PyResult<bool> {
        let mut waiting = self.waiting.lock().unwrap_or_else(PoisonError::into_inner);
        let Some(wait) = waiting.as_mut() else {
            return Ok(true);
        };

        // The future may start Tokio tasks and timers.
        let _entered = runtime()?.enter();
        match wait
            .as_mut()
            .poll(&mut Context::from_waker(&Waker::from(Arc::clone(
                &self.waker,
            )))) {
            Poll::Pending => Ok(false),
            Poll::Ready(result) => {
                *waiting = None;
                result.map(|()| true).map_err(|error| to_python(&error))
            }
        }
    }
}
