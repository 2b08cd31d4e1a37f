//! In place of `archive` where this program was built without AWS's crates, which sign requests to storages of any kind.

use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::stream::Empty;
use mtxfleet_mediamtx::MediaMtx;
use mtxfleet_node::effect::Pace;
use mtxfleet_node::event::Event;
use mtxfleet_sys::clock::Clock;
use mtxfleet_wire::{RecordedSpan, StreamName, UnixMillis};
use tokio::sync::{mpsc, watch};

use crate::settings;

/// There is none.
#[derive(Debug, Clone)]
pub enum Archive {}

/// Nor anybody who signs.
#[derive(Debug, Clone)]
pub enum Signer {}

impl Archive {
    pub const NAME: &str = "archive";

    /// # Errors
    /// Always.
    pub fn new(_: &settings::Archive, _: Option<(Signer, String)>) -> anyhow::Result<Self> {
        anyhow::bail!(
            "[archive]: this mtxfleet was built without it (for a demo?); cargo build --release --locked -p mtxfleet"
        )
    }

    /// # Errors
    /// None.
    pub async fn spans(
        &self,
        _: &StreamName,
        _: Option<UnixMillis>,
        _: UnixMillis,
    ) -> Result<(Vec<RecordedSpan>, Option<UnixMillis>), String> {
        match *self {}
    }

    /// # Errors
    /// None.
    pub async fn play(
        &self,
        _: &StreamName,
        _: UnixMillis,
        _: Duration,
        _: UnixMillis,
    ) -> Result<Option<Empty<io::Result<Bytes>>>, String> {
        match *self {}
    }

    pub fn follow(
        &self,
        _: PathBuf,
        _: Arc<MediaMtx>,
        _: u64,
        _: Clock,
        _: watch::Receiver<Pace>,
    ) -> mpsc::Receiver<Event> {
        match *self {}
    }
}
