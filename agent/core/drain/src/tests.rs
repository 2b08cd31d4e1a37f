//! The machine against a small world of workers, viewers and load balancers.

mod camera_moves;
mod cameras;
mod newcomers;
mod properties;
mod scenarios;
mod world;
