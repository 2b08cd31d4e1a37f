//! Forwards the library's log events to Python's `logging`. A dedicated thread does this, so that
//! streams never wait for the GIL.

use std::fmt::{Debug, Write as _};
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};
use std::sync::{Mutex, PoisonError};
use std::thread::JoinHandle;

use pyo3::prelude::*;
use tracing::field::{Field, Visit};
use tracing::span::{Attributes, Id};
use tracing::{Event, Level, Metadata, Subscriber};
use tracing_subscriber::layer::{Context, SubscriberExt as _};
use tracing_subscriber::registry::LookupSpan;
use tracing_subscriber::{Layer, Registry};

/// The maximum number of queued log records. Further records are dropped.
const QUEUE: usize = 1024;

/// The numeric levels of Python's `logging` module.
const INFO: u8 = 20;
const WARNING: u8 = 30;
const ERROR: u8 = 40;

struct LogRecord {
    level: u8,
    text: String,
}

/// Sends records to the logging thread. `None` stops the thread.
type Lines = SyncSender<Option<LogRecord>>;

/// A tracing layer that forwards the events of mtxfleet crates at level INFO and above.
struct Forward(Lines);

/// The logging thread and the channel used to stop it.
static LOG_THREAD: Mutex<Option<(Lines, JoinHandle<()>)>> = Mutex::new(None);

/// Starts forwarding log events. Only the first call in a process has an effect.
pub(crate) fn start(python: Python<'_>) -> PyResult<()> {
    let (lines, passed) = sync_channel(QUEUE);
    if tracing::subscriber::set_global_default(Registry::default().with(Forward(lines.clone())))
        .is_err()
    {
        return Ok(());
    }

    let thread = std::thread::Builder::new()
        .name("mtxfleet-log".to_owned())
        .spawn(move || forward_records(&passed))?;
    *LOG_THREAD.lock().unwrap_or_else(PoisonError::into_inner) = Some((lines, thread));

    // Stop the thread at exit. Python kills threads that request the GIL during interpreter
    // shutdown.
    let stop = pyo3::wrap_pyfunction!(stop, python)?;
    python
        .import("atexit")?
        .call_method1("register", (stop,))
        .map(drop)
}

/// Flushes the queued records and stops the logging thread.
#[pyfunction]
fn stop(python: Python<'_>) {
    let passing = LOG_THREAD
        .lock()
        .unwrap_or_else(PoisonError::into_inner)
        .take();
    python.detach(|| {
        if let Some((lines, thread)) = passing {
            let _ = lines.send(None);
            let _ = thread.join();
        }
    });
}

fn forward_records(lines: &Receiver<Option<LogRecord>>) {
    while let Ok(Some(LogRecord { level, text })) = lines.recv() {
        Python::attach(|python| {
            let logged = python.import("logging").and_then(|logging| {
                let logger = logging.call_method1("getLogger", ("mtxfleet",))?;
                logger.call_method1("log", (level, "%s", text))
            });
            if let Err(error) = logged {
                error.print(python);
            }
        });
    }
}

/// The name of the stream that a span belongs to.
struct Stream(String);

impl<S: Subscriber + for<'a> LookupSpan<'a>> Layer<S> for Forward {
    fn enabled(&self, of: &Metadata<'_>, _: Context<'_, S>) -> bool {
        *of.level() <= Level::INFO && of.target().starts_with("mtxfleet")
    }

    fn on_new_span(&self, span: &Attributes<'_>, id: &Id, context: Context<'_, S>) {
        let mut fields = LogFields::default();
        span.record(&mut fields);
        if let (Some(stream), Some(span)) = (fields.stream, context.span(id)) {
            span.extensions_mut().insert(Stream(stream));
        }
    }

    fn on_event(&self, event: &Event<'_>, context: Context<'_, S>) {
        let level = match *event.metadata().level() {
            Level::ERROR => ERROR,
            Level::WARN => WARNING,
            _ => INFO,
        };
        let mut fields = LogFields::default();
        event.record(&mut fields);

        let mut spans = context.event_scope(event).into_iter().flatten();
        let of_span = || {
            spans.find_map(|span| {
                span.extensions()
                    .get::<Stream>()
                    .map(|Stream(stream)| stream.clone())
            })
        };
        fields.stream = fields.stream.or_else(of_span);

        // If the queue is full, Python has stalled. Drop the record instead of blocking the stream.
        let _ = self.0.try_send(Some(LogRecord {
            level,
            text: fields.line(),
        }));
    }
}

/// Collects an event's fields and formats them as `STREAM: MESSAGE (NAME: VALUE, ...)`.
#[derive(Default)]
struct LogFields {
    stream: Option<String>,
    message: String,
    more: String,
}

impl LogFields {
    fn line(self) -> String {
        let stream = self.stream.map(|stream| stream + ": ").unwrap_or_default();
        let more = if self.more.is_empty() {
            String::new()
        } else {
            format!(" ({})", self.more)
        };
        stream + &self.message + &more
    }

    fn note(&mut self, name: &str, value: String) {
        match name {
            "stream" => self.stream = Some(value),
            "message" => self.message = value,
            _ => {
                let comma = if self.more.is_empty() { "" } else { ", " };
                // Writing to a `String` does not fail.
                let _ = write!(self.more, "{comma}{name}: {value}");
            }
        }
    }
}

impl Visit for LogFields {
    fn record_str(&mut self, field: &Field, value: &str) {
        self.note(field.name(), value.to_owned());
    }

    fn record_debug(&mut self, field: &Field, value: &dyn Debug) {
        self.note(field.name(), format!("{value:?}"));
    }
}
