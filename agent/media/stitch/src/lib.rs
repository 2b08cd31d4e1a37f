//! Merges several RTSP connections to one source into a single stream that contains every frame
//! exactly once and in order. The worker library uses this crate to move between nodes without
//! losing frames.
//!
//! A *leg* is one RTSP connection to one relay of a source. A worker that must leave a node opens a
//! second leg to another node and feeds the packets of both legs to a [`Stitch`]. The worker closes
//! the first leg when the stitch reports that the second leg *covers* all remaining frames:
//!
//! ```text
//!   leg A   ... 41 42 43 44 45 46 x (closed)             frames, as the legs bring them
//!   leg B            .. 42 43 44 45 46 47 48 49 ...      behind A by its skew, joined in mid-frame
//!                          ^ B is aligned at 42: Covered
//!   output  ... 41 42 43 44 45 46      47 48 49 ...      paused by the skew, nothing else
//! ```
//!
//! Each track has its own sequence numbers, so the stitch runs these steps per track:
//!
//! 1. It groups the packets of a leg into **access units** (all packets with one timestamp). Legs
//!    use TCP, so a jump in sequence numbers means loss on that leg. Incomplete units are never
//!    emitted.
//! 2. It **aligns** a new leg with the output by finding a unit with the same sequence numbers,
//!    timestamp and content. If a relay renumbers packets, it looks for a run of identical, equally
//!    spaced frames that matches at only one position.
//! 3. It takes the next unit from a leg on which that unit directly follows the last emitted unit.
//!    Decode order is arrival order on a leg. Timestamps cannot order units, because they run
//!    backwards with B-frames and repeat when a camera's clock is set back.
//! 4. If every leg has the same gap, it **declares a loss** and reports the number of missing
//!    packets.
//!
//! ```text
//!                   .-----------.  place proven   .---------.  its unit emitted, by it   .--------.
//!   open_leg() ---> | Searching | --------------> | Aligned | -------- or another -----> |  Met   | ---> Covered
//!                   '-----------'                 '---------'                            '--------'
//!                         |                            '--> Retired (a younger leg was switched to without proof)
//!                         | no proof in time, or the others ended: at a keyframe,            ^
//!                         '------------------ Discontinuity(UnprovenSwitch) -----------------'
//! ```
//!
//! ```
//! # use std::time::Duration;
//! # use bytes::Bytes;
//! use mtxfleet_stitch::{Codec, Output, RtpPacket, Stitch, StitchConfig, TrackConfig, TrackId};
//!
//! let video = TrackConfig { codec: Codec::H264, clock_rate: 90_000 };
//! let mut stitch = Stitch::new(vec![video], StitchConfig::default());
//! let leg = stitch.open_leg(Duration::ZERO);
//! # let payload = Bytes::from_static(&[0x65, 0x88, 0x84]);
//! let packet = RtpPacket::new(7, 3_600, true, payload);
//! stitch.push(Duration::from_millis(40), leg, TrackId(0), packet);
//! while let Some(output) = stitch.poll() {
//!     match output {
//!         Output::Unit(unit) => assert_eq!(unit.annex_b(Codec::H264)[..5], [0, 0, 0, 1, 0x65]),
//!         Output::Discontinuity(gap) => eprintln!("{:?} packets lost", gap.lost_packets),
//!         Output::Covered { leg, .. } => eprintln!("{leg:?} has it all: close the older ones"),
//!     }
//! }
//! ```
//!
//! This crate uses no clock, socket or task. The caller passes `now` and calls [`Stitch::tick`] to
//! apply timeouts. While only one leg is open, payloads are not copied and only their first bytes
//! are read. [`StitchConfig`] bounds memory use, and no input causes an error.
//!
//! # Limitations
//! If a leg both renumbers and loses packets, the stitch may report a gap of unknown size although
//! nothing is missing. A loss can go unreported in four cases:
//!
//! - The older legs are dead, the new leg is aligned on less than a full run of frames, and the
//!   scene repeats.
//! - A relay splits a packet for the first time in the same unit that another leg lost.
//! - Two legs share no frame, their numbering differs by exactly the number of missing packets, and
//!   B-frames make the step between their timestamps look normal.
//! - While a leg joins, the camera's clock goes back and it sends an identical frame with the same
//!   timestamp.

mod stitch;

mod track;

mod leg;

mod alignment;

mod history;

mod jitter;

mod assembler;
mod backlog;

mod hash;

mod types;

pub use hash::content_hash;
pub use jitter::arrival_jitter;
pub use stitch::Stitch;
pub use types::{
    AccessUnit, Codec, Counters, Discontinuity, DiscontinuityKind, LegKey, OWNER_CHANGE_SKIP,
    Output, RtpPacket, StitchConfig, TrackConfig, TrackId,
};
