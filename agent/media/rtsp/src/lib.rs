//! A balancer's connections, whoever is at their other ends.
//!
//! The module tree in reading order: `node` opens one to a node, and `load` counts them; `logins` notes whom a node refuses; `splice` passes
//! one on as it is; `successor` hands one to the process that has taken over from this one.

pub mod node;

mod load;

mod logins;

mod splice;

mod successor;

use std::io;
use std::os::fd::{AsFd as _, BorrowedFd, OwnedFd};

pub use load::{Counted, Load};
pub use logins::{Logins, basic};
pub use splice::Splice;
pub use successor::{Call, Errand, Successor};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tokio_util::either::Either;

/// For a client for whom there is no node, or no place.
pub const UNAVAILABLE: &[u8] = b"RTSP/1.0 503 Service Unavailable\r\n\r\n";

pub trait Duplex: AsyncRead + AsyncWrite + std::fmt::Debug + Send + Sync + Unpin {}
impl<T: AsyncRead + AsyncWrite + std::fmt::Debug + Send + Sync + Unpin> Duplex for T {}

/// A plain one, or one through TLS.
pub type Socket = Either<TcpStream, Box<dyn Duplex>>;

/// Of a plain connection: another process can go on with that.
pub fn file(socket: &Socket) -> Option<BorrowedFd<'_>> {
    match socket {
        Either::Left(plain) => Some(plain.as_fd()),
        Either::Right(_) => None,
    }
}

/// A connection that another process has had.
///
/// # Errors
/// When the file is no socket.
pub fn adopt(file: OwnedFd) -> io::Result<TcpStream> {
    TcpStream::from_std(file.into())
}

/// The path that a request names, without its query.
pub fn path(request: &rtsp_types::Request<Vec<u8>>) -> &str {
    request.request_uri().map_or("", |url| url.path().trim_matches('/'))
}
