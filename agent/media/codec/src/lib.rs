//! Parses RTP packets and the H.264 and H.265 data in them. Other crates read NAL units through
//! this one, so the balancer and the worker library agree on what a keyframe is. The exception is
//! the keyframe injector in `mtxfleet-ingest`, which parses the SPS and slice headers with
//! `h264-reader` because only the injector has to rewrite the picture order count.
//!
//! The crate does no I/O. All input comes from the network, so nothing here fails or panics on
//! malformed data: a payload that cannot be parsed is [`Payload::Opaque`], and callers forward it
//! unchanged.

mod depacketize;
mod keyframe;
mod nal;
mod packetize;
mod parameter_sets;
mod payload;
mod rtp;

pub use depacketize::{NalSink, annex_b, depacketize};
pub use keyframe::{Keyframe, KeyframeDetector, keyframe};
pub use nal::{Codec, NalKind, START_CODE, h264, h265, nal_units};
pub use packetize::{filler, packetize};
pub use parameter_sets::{
    ParameterSetUpdate, fmtp_with_parameter_sets, in_band_parameter_sets, sdp_parameter_sets,
};
pub use payload::{Aggregate, Payload, UnitStart};
pub use rtp::{HeaderExtras, RTP_HEADER_LEN, RtpHeader, RtpPacket, SenderReport};
