//! Why a leg cannot be opened, or has failed.

use std::io;

use mtxfleet_rtsp::client::ClientError;

/// A stream with more media sections or formats than this is refused. Cameras have two or three.
pub(crate) const MAX_TRACKS: usize = 64;

#[derive(Debug, thiserror::Error)]
pub(crate) enum LegError {
    #[error(transparent)]
    Rtsp(#[from] ClientError),
    #[error("the server requires a user and password, but none are configured (401)")]
    WantsCredentials,
    #[error("the stream is not published on this server (404)")]
    NotPublished,
    #[error("the server rejected the user and password (401)")]
    WrongCredentials,
    #[error("cannot connect to {address}: {why}")]
    Connect { address: String, why: io::Error },
    #[error("RTSPS at {address}: {why}")]
    Tls { address: String, why: io::Error },
    /// The server does not respond at all, for example because of a firewall.
    #[error("{address} cannot be reached: {why}")]
    Unreachable { address: String, why: io::Error },
    #[error("the server offers no readable track")]
    NoTracks,
    #[error("the server offers {0} tracks, more than the maximum of {MAX_TRACKS}")]
    TooManyTracks(usize),
    #[error("the tracks have changed since the stream was opened: {0}")]
    OtherTracks(String),
    #[error("the SSRC of track {0} changed")]
    SsrcChanged(usize),
    #[error("{0:?} is not a valid host:port")]
    BadAddress(String),
}

impl LegError {
    /// Whether the server rejected the credentials, so that retrying with them will not help.
    pub(crate) const fn is_refusal(&self) -> bool {
        matches!(self, Self::WantsCredentials | Self::WrongCredentials)
    }

    /// Returns whether the error suggests that the camera is off. MediaMTX answers 400 when it
    /// times out waiting for an on-demand source.
    pub(crate) fn may_be_off(&self) -> bool {
        match self {
            Self::NotPublished => true,
            Self::Rtsp(error) => error.status() == Some(400),
            _ => false,
        }
    }
}
