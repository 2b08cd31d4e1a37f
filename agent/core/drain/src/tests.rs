//! Tests the drain state machine against simulated workers, viewers, cameras and load balancers.

mod camera_moves;
mod cameras;
mod newcomers;
mod properties;
mod scenarios;
mod world;
