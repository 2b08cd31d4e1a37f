//! Answers the proxy's requests in the privileged process.

use std::fs::Permissions;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::os::fd::OwnedFd;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::Command;

use mtxfleet_connections::HandoverConnection;
use socket2::{SockAddr, Socket, Type};
use tokio::net::UnixListener;

use crate::{Batch, Key, Request, SocketState, conntrack, tcp};

/// Serves the processes of this user's group at `path`. `keys` returns the fleet's current keys.
///
/// # Errors
/// Fails if it cannot listen or accept.
pub async fn serve(
    path: &Path,
    address: IpAddr,
    keys: impl Fn() -> io::Result<Vec<Key>> + Clone + Send + 'static,
) -> io::Result<()> {
    _ = std::fs::remove_file(path);
    let listener = UnixListener::bind(path)?;
    std::fs::set_permissions(path, Permissions::from_mode(0o660))?;

    loop {
        let (stream, _) = listener.accept().await?;
        tokio::spawn(Sockets::at(address).answer(stream.into(), keys.clone()));
    }
}

/// The sockets of one relocation. Dropping this value resets the connections that are still frozen.
struct Sockets {
    address: IpAddr,
    frozen: Vec<Socket>,
    restored: Vec<Socket>,
    alias: Option<LoopbackAlias>,
}

impl Sockets {
    const fn at(address: IpAddr) -> Self {
        Self {
            address,
            frozen: Vec::new(),
            restored: Vec::new(),
            alias: None,
        }
    }

    async fn answer(
        mut self,
        mut proxy: HandoverConnection,
        keys: impl Fn() -> io::Result<Vec<Key>>,
    ) -> io::Result<()> {
        loop {
            let (request, files) = proxy.receive().await?;
            match serde_json::from_slice(&request)? {
                Request::Check => proxy.send_reply(&tcp::check_permitted()).await?,
                Request::Keys => {
                    let keys = tcp::check_permitted().and_then(|()| keys());
                    proxy.send_reply(&keys).await?;
                }
                Request::Silence => {
                    let result = files.into_iter().map(Socket::from).try_for_each(|socket| {
                        self.check_address(&socket)?;
                        tcp::silence(&socket)
                    });
                    proxy.send_reply(&result).await?;
                }
                Request::Freeze => {
                    let Batch { states, data } = self.freeze_all(files);
                    proxy.send_reply(&Ok(states)).await?;
                    proxy.send(&data, &[]).await?;
                }
                Request::Reset => {
                    files
                        .into_iter()
                        .map(Socket::from)
                        .filter(|socket| self.check_address(socket).is_ok())
                        .for_each(|socket| tcp::abort(&socket));
                    proxy.send_reply(&Ok(())).await?;
                }
                Request::Forget(connections) => {
                    for ends in connections
                        .iter()
                        .filter(|it| it.local.ip() == self.address)
                    {
                        conntrack::forget(ends.peer, ends.local);
                    }
                    proxy.send_reply(&Ok(())).await?;
                }
                Request::Discard => {
                    self.alias = None;
                    self.frozen.clear();
                    proxy.send_reply(&Ok(())).await?;
                }
                Request::Restore(states) => {
                    let data = proxy.receive_bytes().await?;
                    proxy
                        .send_reply(&Ok(self.restore_all(&Batch { states, data }, files)))
                        .await?;
                }
                Request::Activate => {
                    self.restored
                        .drain(..)
                        .for_each(|socket| _ = logged(tcp::activate(&socket)));
                    proxy.send_reply(&Ok(())).await?;
                }
            }
        }
    }

    fn freeze_all(&mut self, files: Vec<OwnedFd>) -> Batch {
        let mut data = Vec::new();
        let states = files
            .into_iter()
            .map(|file| logged(self.freeze(file.into(), &mut data)))
            .collect();
        Batch { states, data }
    }

    fn freeze(&mut self, socket: Socket, data: &mut Vec<u8>) -> io::Result<SocketState> {
        let local = self.check_address(&socket)?;
        let peer = canonical(&socket.peer_addr()?)?;
        if socket.r#type()? == Type::DGRAM {
            self.alias
                .get_or_insert_with(|| LoopbackAlias::add(local.ip()));
            return Ok(SocketState {
                local,
                peer,
                tcp: None,
            });
        }

        let state = tcp::freeze(&socket, data).inspect_err(|_| tcp::abort(&socket))?;
        self.frozen.push(socket);
        Ok(SocketState {
            local,
            peer,
            tcp: Some(state),
        })
    }

    fn restore_all(&mut self, batch: &Batch, files: Vec<OwnedFd>) -> Vec<bool> {
        let mut data = &batch.data[..];
        let restore = |(state, file): (&SocketState, OwnedFd)| {
            let queued = data.split_off(..state.tcp.as_ref().map_or(0, tcp::State::queued_bytes));
            queued
                .and_then(|queued| logged(self.restore(file.into(), state, queued)))
                .is_some()
        };
        batch
            .states
            .iter()
            .flatten()
            .zip(files)
            .map(restore)
            .collect()
    }

    fn restore(&mut self, socket: Socket, state: &SocketState, queued: &[u8]) -> io::Result<()> {
        let local = self.check_address(&socket)?;
        tcp::enlarge_buffers(&socket, queued.len())?;

        // Only a transparent socket can connect from an address that the machine does not have yet.
        socket.set_ip_transparent_v4(true)?;
        let result = match &state.tcp {
            Some(saved) => {
                conntrack::forget(state.peer, local);
                tcp::restore(&socket, state.peer, saved, queued)
                    .inspect_err(|_| tcp::abort(&socket))
            }
            None => socket.connect(&state.peer.into()),
        };

        if result.is_ok() && state.tcp.is_some() {
            self.restored.push(socket);
        } else {
            socket.set_ip_transparent_v4(false)?;
        }
        result
    }

    fn check_address(&self, socket: &Socket) -> io::Result<SocketAddr> {
        let local = canonical(&socket.local_addr()?)?;
        if local.ip() != self.address || local.port() == 0 {
            return Err(io::Error::new(
                io::ErrorKind::InvalidInput,
                format!("{local} is not the floating address"),
            ));
        }
        Ok(local)
    }
}

impl Drop for Sockets {
    fn drop(&mut self) {
        self.frozen.iter().for_each(tcp::abort);
    }
}

fn canonical(address: &SockAddr) -> io::Result<SocketAddr> {
    let address = address.as_socket().ok_or(io::ErrorKind::InvalidInput)?;
    Ok(SocketAddr::new(address.ip().to_canonical(), address.port()))
}

fn logged<T>(result: io::Result<T>) -> Option<T> {
    result
        .inspect_err(|error| tracing::warn!(%error, "cannot move a connection"))
        .ok()
}

/// Keeps the address on the loopback interface, so that UDP packets are still received after
/// keepalived has released it. No client would resend them. If this process is killed, the kernel
/// removes the alias after a few seconds.
struct LoopbackAlias(IpAddr);

impl LoopbackAlias {
    fn add(address: IpAddr) -> Self {
        let alias = Self(address);
        alias.run("replace", &["valid_lft", "3", "preferred_lft", "0"]);
        alias
    }

    fn run(&self, verb: &str, options: &[&str]) {
        let network = format!("{}/{}", self.0, if self.0.is_ipv4() { 32 } else { 128 });
        let status = Command::new("ip")
            .args(["address", verb, &network, "dev", "lo"])
            .args(options)
            .status();
        if !status.as_ref().is_ok_and(|status| status.success()) {
            tracing::warn!(
                ?status,
                "`ip address {verb}` failed, so UDP cameras may lose packets"
            );
        }
    }
}

impl Drop for LoopbackAlias {
    fn drop(&mut self) {
        self.run("delete", &[]);
    }
}

#[cfg(test)]
mod tests {
    use std::net::{TcpListener, TcpStream};

    use super::*;

    #[test]
    fn sockets_at_other_addresses_are_refused() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let peer = listener.local_addr().unwrap();
        let socket = || Socket::from(TcpStream::connect(peer).unwrap());
        let local: SocketAddr = "127.0.0.2:8554".parse().unwrap();
        let mut sockets = Sockets::at(local.ip());

        let frozen = sockets.freeze(socket(), &mut Vec::new()).unwrap_err();
        let restored = sockets
            .restore(
                socket(),
                &SocketState {
                    local,
                    peer,
                    tcp: None,
                },
                &[],
            )
            .unwrap_err();

        for error in [frozen, restored] {
            assert!(error.to_string().ends_with("is not the floating address"));
        }
    }
}
