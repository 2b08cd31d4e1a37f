//! What every part that touches the outside takes from here: the clock, the disk, TLS, HTTP to other agents; and how it tells of itself, by
//! figures and by what is wrong.

pub mod agent_login;
pub mod clock;
pub mod disk;
pub mod figures;
pub mod last_error;
pub mod rfc3339;
pub mod tls;
