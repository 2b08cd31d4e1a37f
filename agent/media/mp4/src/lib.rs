//! Reads and writes the MP4 files of recordings, without doing any network I/O. Agents use it to
//! serve, archive and join recordings, and workers use it to recover frames from them.
//!
//! | Module | Purpose |
//! |---|---|
//! | [`fmp4`] | parses the video frames of fragmented MP4 |
//! | [`segment`] | identifies, indexes and cuts MediaMTX's segment files |
//! | [`join`] | joins recordings from several nodes, with every frame once |
//! | [`fragmented`], [`progressive`] | write the joined samples as a stream or as a seekable file |

mod boxes;
mod demux;
#[cfg(any(test, feature = "fixtures"))]
pub mod fixtures;
pub mod fmp4;
pub mod fragmented;
pub mod join;
pub mod progressive;
pub mod segment;

pub use demux::{Init, MediaSample};
