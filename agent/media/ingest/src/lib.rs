//! Holds the connections of cameras that publish, and publishes them to ingestion nodes, which come, drain and die meanwhile.
//!
//! ```text
//!   camera ==RTSP==> Publishing::serve --> Ring (last 10 s) ==> leg: its node
//!                                                           ==> leg: the next node, while the first one drains
//! ```
//! A camera's first requests are passed on, one by one, to the node that is to have it, with its own login and, if wanted, its own
//! address: so that node decides, and its answers are the camera's. Once it records, the camera is *held*: packets are kept for some
//! seconds, and go on unchanged. Another node gets the same requests, and the packets from a keyframe on.
//!
//! Whatever cannot be held stays a plain connection to one node: readers, and cameras whose login is good for one node only (Digest), or
//! whose packets take other ways than this connection.
//!
//! The module tree in reading order: `publishing` is the outside, `greeting` a connection until it is known what it is, `held` a camera
//! that publishes, by `plan`, which decides; `leg` is one node's side of it, `handshake` how that begins, `ring` what is kept, from a
//! keyframe on (`video`) or with a copy of the last one (`bridge`); `choice` ranks nodes. `held/succession` hands a camera to the
//! process that has taken over.

mod publishing;

mod greeting;

mod held;

mod plan;

mod leg;

mod handshake;

mod ring;

mod bridge;

mod video;

mod choice;

pub use publishing::{PublishSettings, Publishing, Status};
