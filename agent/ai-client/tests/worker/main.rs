//! Tests the worker library against real media servers. Planned moves must lose nothing, and
//! failures must be recovered from and reported.

mod moves;
mod tracks;

mod checkpoints;
mod faults;
mod odd_cameras;
mod panics;
mod recordings;
mod redis_and_agent;
mod slow_applications;
mod tls;

mod reader;
mod support;
