//! Converts the arguments of `mtxfleet.Stream` into a `StreamConfig`.

use std::convert::Infallible;
use std::path::PathBuf;
use std::time::Duration;

use mtxfleet_ai_client::{Checkpoints, Credentials, Error, StreamConfig, Trust, Via};
use pyo3::exceptions::{PyTypeError, PyValueError};
use pyo3::prelude::*;

use crate::errors::to_python;

/// The options `dict` from Python. Every key is present, because `mtxfleet.Stream` fills in the
/// defaults.
#[derive(FromPyObject)]
#[pyo3(from_item_all)]
pub(crate) struct Options {
    stream: Argument<String>,
    worker: Argument<String>,
    url: Argument<Option<String>>,
    cluster: Argument<Option<String>>,
    redis: Argument<Option<String>>,
    redis_authority: Argument<Option<PathBuf>>,
    agents: Argument<Vec<String>>,
    worker_token: Argument<Option<String>>,
    worker_token_file: Argument<Option<PathBuf>>,
    via: Argument<String>,
    user: Argument<Option<String>>,
    password: Argument<Option<String>>,
    password_file: Argument<Option<PathBuf>>,
    authority: Argument<Option<PathBuf>>,
    fingerprint: Argument<Option<String>>,
    checkpoints: Argument<Option<Rules>>,
    redundancy: Argument<i64>,
    recordings: Argument<bool>,
    latest: Argument<Option<f64>>,
    buffer: Argument<i64>,
    open_timeout: Argument<f64>,
    leg_timeout: Argument<f64>,
    cover_timeout: Argument<f64>,
    silence_timeout: Argument<f64>,
    recording_timeout: Argument<f64>,
    give_up_after: Argument<Option<f64>>,
    on_discontinuity: Argument<Option<Callback>>,
}

/// An argument or its conversion error. Deferring the error allows all invalid arguments to be
/// reported together.
struct Argument<T>(PyResult<T>);

impl<'a, 'py, T: FromPyObject<'a, 'py>> FromPyObject<'a, 'py> for Argument<T> {
    type Error = Infallible;

    fn extract(given: Borrowed<'a, 'py, PyAny>) -> Result<Self, Self::Error> {
        Ok(Self(given.extract().map_err(Into::into)))
    }
}

/// An argument that must be callable. The Rust code only checks that, because the Python wrapper is
/// what calls the callback.
struct Callback;

impl<'a, 'py> FromPyObject<'a, 'py> for Callback {
    type Error = PyErr;

    fn extract(given: Borrowed<'a, 'py, PyAny>) -> PyResult<Self> {
        if given.is_callable() {
            Ok(Self)
        } else {
            Err(PyTypeError::new_err("must be callable"))
        }
    }
}

/// The checkpoint settings, read from the attributes of a Python `mtxfleet.Checkpoints` object.
#[derive(FromPyObject)]
struct Rules {
    every_frames: i64,
    every: f64,
    journal: Option<PathBuf>,
}

/// Collects one error message for each invalid argument. Each invalid value is replaced by a valid
/// placeholder, so that the remaining arguments can still be validated.
#[derive(Default)]
struct Faults(Vec<String>);

impl Faults {
    fn value<T: Default>(&mut self, name: &str, given: Argument<T>) -> T {
        self.value_or(name, given, T::default())
    }

    fn value_or<T>(&mut self, name: &str, given: Argument<T>, instead: T) -> T {
        given.0.unwrap_or_else(|why| {
            self.0.push(format!("{name}: {why}"));
            instead
        })
    }

    fn needed(&mut self, name: &str, given: Argument<Option<String>>, example: &str) -> String {
        self.value_or(name, given, Some(example.to_owned()))
            .filter(|given| !given.is_empty())
            .unwrap_or_else(|| {
                let variable = format!("MTXFLEET_{}", name.to_uppercase());
                self.0.push(format!(
                    "{name}: required; pass it or set {variable}, for example \"{example}\""
                ));
                example.to_owned()
            })
    }

    fn time(&mut self, name: &str, given: Argument<f64>) -> Duration {
        let seconds = self.value_or(name, given, 1.0);
        self.seconds(name, seconds)
    }

    fn seconds(&mut self, name: &str, seconds: f64) -> Duration {
        Duration::try_from_secs_f64(seconds).unwrap_or_else(|_| {
            self.0.push(no_seconds(name, seconds));
            Duration::from_secs(1)
        })
    }
}

impl TryFrom<Options> for StreamConfig {
    /// A `ValueError` that lists all invalid arguments.
    type Error = PyErr;

    fn try_from(given: Options) -> PyResult<Self> {
        let mut faults = Faults::default();
        let stream = faults.value_or("stream", given.stream, "cam1".to_owned());
        let worker = faults.value_or("worker", given.worker, "worker".to_owned());
        let url = faults.needed("url", given.url, "rtsp://live.example:9554");
        let cluster = faults.needed("cluster", given.cluster, "berlin");
        let via = match &faults.value_or("via", given.via, "direct".to_owned())[..] {
            "direct" => Via::Direct,
            "stable-url" => Via::StableUrl,
            other => {
                faults.0.push(format!(
                    "via: {other:?} is invalid; use \"direct\" or \"stable-url\""
                ));
                Via::Direct
            }
        };

        let user = faults.value("user", given.user);
        let password = faults.value("password", given.password);
        let has_credentials = user.is_some() || password.is_some();
        let credentials = Credentials {
            user: user.unwrap_or_default(),
            password: password.unwrap_or_default(),
        };
        let trust = match (
            faults.value("authority", given.authority),
            faults.value("fingerprint", given.fingerprint),
        ) {
            (None, None) => Trust::Machine,
            (Some(file), None) => Trust::Authorities(file),
            (None, Some(fingerprint)) => Trust::Certificate(fingerprint),
            (Some(_), Some(_)) => {
                faults.0.push(
                    "fingerprint: cannot be combined with authority; set only one of them"
                        .to_owned(),
                );
                Trust::Machine
            }
        };

        // The Python wrapper reads frames before the application asks for them, so reading a frame
        // must not mark it as processed. The wrapper marks frames explicitly instead.
        let checkpoints = faults
            .value("checkpoints", given.checkpoints)
            .map(|rules| Checkpoints {
                every_frames: u64::try_from(rules.every_frames).unwrap_or_default(),
                every: faults.seconds("every", rules.every),
                journal: rules.journal,
                ..Checkpoints::explicit()
            });
        faults.value("on_discontinuity", given.on_discontinuity);

        let config = Self {
            redis: faults.value("redis", given.redis),
            redis_authority: faults.value("redis_authority", given.redis_authority),
            agents: faults.value("agents", given.agents),
            worker_token: faults.value("worker_token", given.worker_token),
            worker_token_file: faults.value("worker_token_file", given.worker_token_file),
            via,
            credentials: has_credentials.then_some(credentials),
            password_file: faults.value("password_file", given.password_file),
            trust,
            checkpoints,
            // An out-of-range value becomes 0, which validation rejects.
            redundancy: u8::try_from(faults.value_or("redundancy", given.redundancy, 1))
                .unwrap_or_default(),
            recordings: faults.value("recordings", given.recordings),
            latest: faults
                .value("latest", given.latest)
                .map(|latest| faults.seconds("latest", latest)),
            buffer: usize::try_from(faults.value_or("buffer", given.buffer, 1)).unwrap_or_default(),
            open_timeout: faults.time("open_timeout", given.open_timeout),
            leg_timeout: faults.time("leg_timeout", given.leg_timeout),
            cover_timeout: faults.time("cover_timeout", given.cover_timeout),
            silence_timeout: faults.time("silence_timeout", given.silence_timeout),
            recording_timeout: faults.time("recording_timeout", given.recording_timeout),
            give_up_after: faults
                .value("give_up_after", given.give_up_after)
                .map(|limit| faults.seconds("give_up_after", limit)),
            ..Self::new(stream, worker, url, cluster)
        };

        match config.check() {
            Err(Error::Config(more)) => faults.0.push(more),
            Err(error) => return Err(to_python(&error)),
            Ok(()) => {}
        }

        if faults.0.is_empty() {
            Ok(config)
        } else {
            Err(to_python(&Error::Config(faults.0.join("\n"))))
        }
    }
}

/// Converts seconds to a `Duration`.
///
/// # Errors
/// `ValueError` if `seconds` is negative, too large or not a number.
pub(crate) fn duration(name: &str, seconds: f64) -> PyResult<Duration> {
    Duration::try_from_secs_f64(seconds)
        .map_err(|_| PyValueError::new_err(no_seconds(name, seconds)))
}

fn no_seconds(name: &str, seconds: f64) -> String {
    format!("{name}: {seconds} is invalid; expected a non-negative number of seconds")
}
