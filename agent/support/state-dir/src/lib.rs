//! Persists an agent's state across restarts, in `node.state_dir`. Files are written atomically and
//! off the event loop, so that a slow disk cannot stall the agent.

pub mod availability_file;
pub mod state_dir;
pub mod state_file;
