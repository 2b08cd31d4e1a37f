//! Delays new connections while the floating address moves.
//!
//! A closed port refuses a connection, and players such as ffmpeg then give up. If the port does
//! not answer instead, the client's kernel tries again after a second and reaches the new machine.

use std::io;
use std::os::fd::AsFd;

use socket2::Socket;

use super::Relocation;
use crate::listeners;

impl Relocation {
    /// Connection attempts are ignored for as long as the returned listeners exist, because Linux
    /// prefers them to those on the wildcard address. Established connections are not affected.
    pub(super) async fn silence_ports(&self) -> io::Result<Vec<Socket>> {
        // This needs its own connection, which a mover that does not know the request closes.
        let mut mover = self.mover().await?;

        let mut silent = Vec::new();
        for port in &self.ports {
            let socket = Socket::from(listeners::bind((self.address, *port).into())?);
            mover.silence(socket.as_fd()).await?;
            socket.listen(1)?;
            silent.push(socket);
        }
        Ok(silent)
    }
}
