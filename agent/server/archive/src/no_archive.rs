//! A stub for the `archive` module in builds without the `aws` feature. The archive needs the AWS
//! crates to sign its requests.

use std::io;
use std::path::PathBuf;
use std::time::Duration;

use bytes::Bytes;
use futures::stream::Empty;
use mtxfleet_node::effect::Pace;
use mtxfleet_node::event::Event;
use mtxfleet_sys::clock::Clock;
use mtxfleet_wire::{RecordedSpan, StreamName, UnixMillis};
use tokio::sync::{mpsc, watch};

use crate::settings;

/// An uninhabited type, because no archive can exist in this build.
#[derive(Debug, Clone)]
pub enum Archive {}

/// An uninhabited type, because this build cannot sign requests.
#[derive(Debug, Clone)]
pub enum Signer {}

impl Archive {
    pub const NAME: &str = "archive";

    /// Stands in for the constructor of the real archive.
    ///
    /// # Errors
    ///
    /// Always fails, because this build has no archive support.
    pub fn new(_: &settings::Archive, _: Option<(Signer, String)>) -> anyhow::Result<Self> {
        anyhow::bail!(
            "[archive] is configured, but this mtxfleet was built without archive support; \
             rebuild it with cargo build --release --locked -p mtxfleet"
        )
    }

    /// # Errors
    /// Cannot be called, because the type is uninhabited.
    pub async fn spans(
        &self,
        _: &StreamName,
        _: Option<UnixMillis>,
        _: UnixMillis,
    ) -> Result<(Vec<RecordedSpan>, Option<UnixMillis>), String> {
        match *self {}
    }

    /// # Errors
    /// Cannot be called, because the type is uninhabited.
    pub async fn play(
        &self,
        _: &StreamName,
        _: UnixMillis,
        _: Duration,
        _: Duration,
    ) -> Result<Option<Empty<io::Result<Bytes>>>, String> {
        match *self {}
    }

    /// # Errors
    /// Never fails.
    pub async fn load_settings(&self, _: &str) -> anyhow::Result<Option<Vec<u8>>> {
        match *self {}
    }

    /// # Errors
    /// Never fails.
    pub async fn save_settings(&self, _: &str, _: &std::path::Path, _: u64) -> anyhow::Result<()> {
        match *self {}
    }

    pub async fn has_files(&self, _: &[PathBuf]) -> Vec<bool> {
        match *self {}
    }

    pub async fn backlog(&self) -> std::collections::BTreeMap<StreamName, PathBuf> {
        match *self {}
    }

    pub fn follow(
        &self,
        _: PathBuf,
        _: fn(&str) -> bool,
        _: Clock,
        _: watch::Receiver<Pace>,
    ) -> mpsc::Receiver<Event> {
        match *self {}
    }
}
