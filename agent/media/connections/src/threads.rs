//! Spreads streams over threads. Each media thread runs its own single-threaded runtime, and all
//! tasks and sockets of one stream use the same thread, so a packet never has to wake another
//! thread.
//!
//! The runtime that calls [`start`] becomes the control thread. It accepts connections, performs
//! TLS handshakes and talks to agents. In a process that never calls [`start`], everything runs on
//! the caller's runtime.

use std::collections::HashMap;
use std::io;
use std::num::NonZeroUsize;
use std::os::fd::AsFd as _;
use std::sync::{Arc, Mutex, OnceLock, PoisonError, Weak};

use mtxfleet_rtsp::Socket;
use tokio::runtime::{Builder, Handle};
use tokio_util::task::AbortOnDropHandle;

static POOL: OnceLock<Pool> = OnceLock::new();

#[derive(Debug)]
struct Pool {
    control: Handle,
    /// The runtime handle of each media thread. A handle's reference count measures the thread's
    /// load, because each stream and client on that thread holds a reference.
    media: Vec<Arc<Handle>>,
    streams: Mutex<HashMap<String, Weak<MediaThread>>>,
}

impl Pool {
    fn new(count: usize) -> io::Result<Self> {
        let spawn = |index| {
            let runtime = Builder::new_current_thread().enable_all().build()?;
            let handle = Arc::new(runtime.handle().clone());
            let thread = std::thread::Builder::new().name(format!("media-{index}"));
            thread
                .spawn(move || runtime.block_on(std::future::pending::<()>()))
                .map(|_| handle)
        };
        Ok(Self {
            control: Handle::current(),
            media: (0..count).map(spawn).collect::<io::Result<_>>()?,
            streams: Mutex::default(),
        })
    }

    fn least_busy(&self) -> MediaThread {
        let runtime = self
            .media
            .iter()
            .min_by_key(|handle| Arc::strong_count(handle))
            .cloned();
        MediaThread {
            runtime,
            _placement: None,
        }
    }

    fn of_stream(&self, stream: &str) -> MediaThread {
        let mut streams = self.streams.lock().unwrap_or_else(PoisonError::into_inner);
        let placement = streams
            .get(stream)
            .and_then(Weak::upgrade)
            .unwrap_or_else(|| {
                let placement = Arc::new(self.least_busy());
                streams.retain(|_, placement| placement.strong_count() > 0);
                streams.insert(stream.to_owned(), Arc::downgrade(&placement));
                placement
            });
        MediaThread {
            runtime: placement.runtime.clone(),
            _placement: Some(placement),
        }
    }
}

/// Starts the process's media threads, by default one per available core. Later calls have no
/// effect.
///
/// # Errors
/// Fails if a thread cannot be created.
pub fn start(count: Option<NonZeroUsize>) -> io::Result<()> {
    if POOL.get().is_none() {
        let count = count
            .or_else(|| std::thread::available_parallelism().ok())
            .map_or(1, NonZeroUsize::get);
        _ = POOL.set(Pool::new(count)?);
    }
    Ok(())
}

/// Runs work that would delay packets, such as a TLS handshake, on the control thread.
pub async fn on_control_thread<T: Send + 'static>(
    work: impl Future<Output = T> + Send + 'static,
) -> T {
    run_on(POOL.get().map(|pool| &pool.control), work).await
}

/// Registers the socket with the calling thread's runtime. Until then, its events pass through the
/// thread that created it, which works but adds that thread's delays.
pub fn move_here(socket: &mut Socket) {
    if POOL.get().is_some()
        && let Some(tcp) = crate::transfer::tcp_mut(socket)
        && let Ok(moved) = tcp.as_fd().try_clone_to_owned().and_then(crate::adopt)
    {
        *tcp = moved;
    }
}

/// A handle to one of the media threads. Each handle counts towards that thread's load until it is
/// dropped.
#[derive(Debug, Default)]
pub struct MediaThread {
    runtime: Option<Arc<Handle>>,
    /// While this reference exists, new clients of the same stream are assigned to this thread too.
    _placement: Option<Arc<Self>>,
}

impl MediaThread {
    pub fn least_busy() -> Self {
        POOL.get().map(Pool::least_busy).unwrap_or_default()
    }

    /// Returns the thread on which the stream's upstream or viewers already run, or else the least
    /// busy one.
    pub fn of_stream(stream: &str) -> Self {
        POOL.get()
            .map(|pool| pool.of_stream(stream))
            .unwrap_or_default()
    }

    /// Runs `work` on this thread. Dropping the returned future cancels it.
    pub async fn run<T: Send + 'static>(self, work: impl Future<Output = T> + Send + 'static) -> T {
        run_on(self.runtime.as_deref(), work).await
    }
}

async fn run_on<T: Send + 'static>(
    runtime: Option<&Handle>,
    work: impl Future<Output = T> + Send + 'static,
) -> T {
    let work = Box::pin(work);
    let Some(runtime) = runtime else {
        return work.await;
    };
    match AbortOnDropHandle::new(runtime.spawn(work)).await {
        Ok(output) => output,
        Err(error) if error.is_panic() => std::panic::resume_unwind(error.into_panic()),
        // The runtime has shut down, so the process is exiting.
        Err(_) => std::future::pending().await,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    async fn name_of(thread: MediaThread) -> String {
        thread
            .run(async { std::thread::current().name().unwrap_or_default().to_owned() })
            .await
    }

    #[tokio::test]
    async fn viewers_join_their_streams_thread_and_new_streams_get_the_least_busy_one() {
        let pool = Pool::new(2).unwrap();
        let popular = [(); 5].map(|()| pool.of_stream("popular"));
        let _others = ["a", "b"].map(|stream| pool.of_stream(stream));
        for (stream, thread) in [
            ("popular", "media-0"),
            ("a", "media-1"),
            ("b", "media-1"),
            ("new", "media-1"),
        ] {
            assert_eq!(name_of(pool.of_stream(stream)).await, thread, "{stream}");
        }
        drop(popular);

        assert_eq!(name_of(pool.of_stream("new")).await, "media-0");
    }
}
