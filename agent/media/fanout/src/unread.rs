//! Measures how much data a viewer has been sent but has not read yet. Socket buffers can hold many
//! seconds of video, so a viewer that asked for the latest frames must not be sent data faster than
//! it reads.

use std::collections::VecDeque;
use std::io::{self, Read as _};
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use socket2::{Domain, Socket, Type};
use tokio::time::Instant;

/// The number of video frames that may be in socket buffers. A viewer that keeps up reads each
/// frame before the next.
const MAX_UNREAD_FRAMES: usize = 2;

const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Tracks the unread data of one viewer's connection.
#[derive(Debug)]
pub(crate) struct Unread {
    own: SocketAddr,
    viewer: SocketAddr,
    /// For each video frame that may still be unread, the number of bytes sent up to its end.
    frame_ends: VecDeque<u64>,
    sent: u64,
}

impl Unread {
    pub(crate) const fn new(own: SocketAddr, viewer: SocketAddr) -> Self {
        Self {
            own,
            viewer,
            frame_ends: VecDeque::new(),
            sent: 0,
        }
    }

    pub(crate) fn sent(&mut self, bytes: usize, is_video: bool) {
        self.sent += bytes as u64;
        if is_video {
            self.frame_ends.push_back(self.sent);
        }
    }

    /// Waits until at most [`MAX_UNREAD_FRAMES`] frames are unread.
    ///
    /// # Errors
    /// Fails if the viewer reads nothing for `timeout`.
    pub(crate) async fn wait_until_read(&mut self, timeout: Duration) -> io::Result<()> {
        let mut least = u64::MAX;
        let mut progress = Instant::now();
        while self.frame_ends.len() > MAX_UNREAD_FRAMES {
            let unread = in_kernel(self.own, self.viewer);
            let read = self.sent.saturating_sub(unread);
            self.frame_ends.retain(|end| *end > read);
            if self.frame_ends.len() <= MAX_UNREAD_FRAMES {
                break;
            }
            if unread < least {
                least = unread;
                progress = Instant::now();
            } else if progress.elapsed() >= timeout {
                return Err(io::Error::new(
                    io::ErrorKind::TimedOut,
                    "the viewer accepts no data",
                ));
            }

            tokio::time::sleep(POLL_INTERVAL).await;
        }

        Ok(())
    }
}

/// Returns the number of bytes in the socket buffers at both ends of the connection. If the viewer
/// is in a container or on another machine, only this process's end is known.
fn in_kernel(own: SocketAddr, viewer: SocketAddr) -> u64 {
    let (_, unacknowledged) = queues(own, viewer).unwrap_or_default();
    let (received, _) = queues(viewer, own).unwrap_or_default();
    // Bytes that have arrived but are not acknowledged yet appear in both queues.
    unacknowledged.max(received).into()
}

/// Returns the lengths of a socket's receive and send queues, using sock_diag(7). `/proc/net/tcp`
/// has the same values, but it lists every socket of the machine, which can take seconds.
fn queues(from: SocketAddr, to: SocketAddr) -> Option<(u32, u32)> {
    const AF_NETLINK: i32 = 16;
    const NETLINK_SOCK_DIAG: i32 = 4;
    const SOCK_DIAG_BY_FAMILY: [u8; 2] = 20_u16.to_ne_bytes();
    const TCP: u8 = 6;
    const TCP_LISTEN: u8 = 10;

    // A dual-stack listener sees an IPv4 viewer as `::ffff:a.b.c.d`, but the viewer's own socket is
    // plain IPv4.
    let address = |of: SocketAddr| match of.ip().to_canonical() {
        IpAddr::V4(ip) => (Domain::IPV4, [&ip.octets()[..], &[0; 12]].concat()),
        IpAddr::V6(ip) => (Domain::IPV6, ip.octets().to_vec()),
    };
    let (family, source) = address(from);
    let (_, destination) = address(to);

    // The request is an `nlmsghdr` and an `inet_diag_req_v2` for these addresses, in any state and
    // on any interface.
    let head = [
        &72_u32.to_ne_bytes()[..],
        &SOCK_DIAG_BY_FAMILY,
        &1_u16.to_ne_bytes(),
        &[0; 8],
    ]
    .concat();
    let wanted = [i32::from(family) as u8, TCP, 0, 0, 0xff, 0xff, 0xff, 0xff];
    let ports = [from.port().to_be_bytes(), to.port().to_be_bytes()].concat();
    let request = [
        &head[..],
        &wanted,
        &ports,
        &source,
        &destination,
        &[0; 4],
        &[0xff; 8],
    ]
    .concat();

    let mut kernel = Socket::new(
        AF_NETLINK.into(),
        Type::DGRAM,
        Some(NETLINK_SOCK_DIAG.into()),
    )
    .ok()?;
    kernel
        .set_nonblocking(true)
        .and_then(|()| kernel.send(&request))
        .ok()?;

    // The response is an `nlmsghdr` and an `inet_diag_msg`. If no such connection exists, it may
    // describe a listener.
    let mut response = [0; 80];
    kernel
        .read(&mut response)
        .ok()
        .filter(|_| response[4..6] == SOCK_DIAG_BY_FAMILY && response[17] != TCP_LISTEN)?;

    let word = |at: usize| {
        u32::from_ne_bytes([
            response[at],
            response[at + 1],
            response[at + 2],
            response[at + 3],
        ])
    };
    Some((word(72), word(76)))
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
    use tokio::net::{TcpListener, TcpStream};

    use super::*;

    #[tokio::test]
    async fn waits_for_unread_data_and_times_out_if_the_viewer_reads_nothing() {
        for (address, reached_at) in [
            ("127.0.0.1:0", "127.0.0.1"),
            ("[::1]:0", "::1"),
            ("[::]:0", "127.0.0.1"),
        ] {
            let Ok(listener) = TcpListener::bind(address).await else {
                continue;
            };
            let at = (reached_at, listener.local_addr().expect("bound").port());
            let mut viewer = TcpStream::connect(at).await.expect("it listens");
            let (mut own, peer) = listener.accept().await.expect("it connects");
            let mut unread = Unread::new(own.local_addr().expect("connected"), peer);
            own.write_all(&[7; 5_000]).await.expect("room");
            (0..5).for_each(|_| unread.sent(1_000, true));
            assert_eq!(in_kernel(unread.own, peer), 5_000);

            let began = Instant::now();
            (0..1_000).for_each(|_| _ = in_kernel(unread.own, peer));
            assert!(
                began.elapsed() < Duration::from_secs(3),
                "the query must be fast, because it blocks other viewers"
            );

            let timed_out = unread.wait_until_read(Duration::from_millis(50)).await;
            assert_eq!(
                timed_out.expect_err("nothing is read").kind(),
                io::ErrorKind::TimedOut
            );

            viewer.read_exact(&mut [0; 5_000]).await.expect("sent");
            unread
                .wait_until_read(Duration::from_secs(30))
                .await
                .expect("all is read");
        }
    }
}
