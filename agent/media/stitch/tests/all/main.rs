//! The stitch before cameras, networks and nodes as the model has them. One program: each links the model anew.

mod bridge;
mod cameras;
mod faults;
mod handover;
mod holes;
mod model;
