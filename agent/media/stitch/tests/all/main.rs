//! Tests the stitch against simulated cameras, networks and nodes. All tests share one binary so
//! that the model is linked only once.

mod bridge;
mod cameras;
mod faults;
mod handover;
mod holes;
mod lag;
mod model;
mod transparent;
