//! The camera side of the balancer. It terminates the connections of publishing cameras and
//! republishes their streams to ingestion nodes, so that a camera stays connected when its node
//! drains or fails.
//!
//! ```text
//!   camera ==RTSP==> Publishing::serve --> Ring (last 5 s) ==> leg: its node
//!                                                          ==> leg: the next node, while the first one drains
//! ```
//! A camera's first requests are forwarded to the chosen node with the camera's own credentials,
//! and optionally its own address, so the node decides whether to accept it. After a successful
//! RECORD, the camera is *held*: its packets are forwarded unchanged and also buffered for a few
//! seconds. To move the camera, the balancer replays the same requests to another node and sends
//! the packets from a keyframe onwards.
//!
//! Connections that cannot be held are forwarded to a single node. These are readers, cameras that
//! use Digest authentication (valid for only one node), and cameras that do not send their packets
//! over the RTSP connection.
//!
//! RTMP publishers are held in the same way, with `publish` in place of RECORD and messages in
//! place of packets.
//!
//! - `publishing` is the public interface. `setup` handles an RTSP connection until RECORD, and
//!   `rtmp` handles an RTMP connection until `publish`.
//! - `held` runs one held camera, `input` reads its data, and `plan` decides when to open and close
//!   its legs.
//! - `leg` is the connection to one node, which `handshake` opens and `choice` picks.
//! - `ring` buffers packets, `video` finds keyframes, and `keyframe_injector` repeats the last
//!   keyframe.

mod publishing;

mod setup;

mod rtmp;

mod held;

mod input;

mod plan;

mod leg;

mod handshake;

mod ring;

mod keyframe_injector;

mod parameter_sets;

mod video;

mod choice;

mod srtp;

#[doc(hidden)]
pub mod fuzzing;

pub use publishing::{PublishSettings, Publishing, SilentCamera, Status};
