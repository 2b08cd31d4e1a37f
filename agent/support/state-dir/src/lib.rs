//! What an agent keeps on its disk over a restart, in `node.state_dir`.

pub mod availability_file;
pub mod state_dir;
pub mod state_file;
