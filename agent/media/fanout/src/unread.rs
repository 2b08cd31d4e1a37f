//! What a reader on this machine was sent and has not read. The kernel takes megabytes for it, which are many seconds of a
//! camera: who is to get the newest frames must not be given more than it reads.

use std::collections::VecDeque;
use std::io::{self, Read as _};
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use socket2::{Domain, Socket, Type};
use tokio::time::Instant;

/// Pictures that may wait in the kernel: a program that keeps up has read the one before when the next one comes.
const PICTURES: usize = 2;

const LOOK_EVERY: Duration = Duration::from_millis(20);

/// One connection of the relay.
#[derive(Debug)]
pub(crate) struct Unread {
    own: SocketAddr,
    reader: SocketAddr,
    /// Bytes sent up to the end of each picture that may not be read yet.
    pictures: VecDeque<u64>,
    sent: u64,
}

impl Unread {
    pub(crate) const fn new(own: SocketAddr, reader: SocketAddr) -> Self {
        Self { own, reader, pictures: VecDeque::new(), sent: 0 }
    }

    pub(crate) fn sent(&mut self, bytes: usize, picture: bool) {
        self.sent += bytes as u64;
        if picture {
            self.pictures.push_back(self.sent);
        }
    }

    /// Waits until the reader has read what it has, nearly.
    ///
    /// # Errors
    /// When it reads nothing at all for `patience`.
    pub(crate) async fn read(&mut self, patience: Duration) -> io::Result<()> {
        let (mut least, mut progress) = (u64::MAX, Instant::now());
        while self.pictures.len() > PICTURES {
            let unread = in_kernel(self.own, self.reader);
            let read = self.sent.saturating_sub(unread);
            self.pictures.retain(|end| *end > read);
            if self.pictures.len() <= PICTURES {
                break;
            }
            if unread < least {
                (least, progress) = (unread, Instant::now());
            } else if progress.elapsed() >= patience {
                return Err(io::Error::new(io::ErrorKind::TimedOut, "the reader takes no data"));
            }
            tokio::time::sleep(LOOK_EVERY).await;
        }
        Ok(())
    }
}

/// Bytes between the two ends of a connection, as far as the kernel knows them: of a reader in a container it knows our end alone.
fn in_kernel(own: SocketAddr, reader: SocketAddr) -> u64 {
    let (_, unacknowledged) = queues(own, reader).unwrap_or_default();
    let (received, _) = queues(reader, own).unwrap_or_default();
    // What has arrived and is not acknowledged yet is in both.
    unacknowledged.max(received).into()
}

/// Bytes that one socket has received and sent, and that still wait: sock_diag(7). `/proc/net/tcp` has the same, but for all sockets of
/// the machine, which takes from 10 ms to seconds.
fn queues(from: SocketAddr, to: SocketAddr) -> Option<(u32, u32)> {
    const AF_NETLINK: i32 = 16;
    const NETLINK_SOCK_DIAG: i32 = 4;
    const BY_FAMILY: [u8; 2] = 20_u16.to_ne_bytes();
    const TCP: u8 = 6;
    const LISTENS: u8 = 10;
    // A socket that listens for both knows a reader by IPv4 as `::ffff:a.b.c.d`, which knows nothing of that.
    let address = |of: SocketAddr| match of.ip().to_canonical() {
        IpAddr::V4(ip) => (Domain::IPV4, [&ip.octets()[..], &[0; 12]].concat()),
        IpAddr::V6(ip) => (Domain::IPV6, ip.octets().to_vec()),
    };
    let ((family, source), (_, destination)) = (address(from), address(to));
    // `nlmsghdr` of a request; `inet_diag_req_v2` for any state; its ends, at any interface, without a cookie.
    let head = [&72_u32.to_ne_bytes()[..], &BY_FAMILY, &1_u16.to_ne_bytes(), &[0; 8]].concat();
    let wanted = [i32::from(family) as u8, TCP, 0, 0, 0xff, 0xff, 0xff, 0xff];
    let ports = [from.port().to_be_bytes(), to.port().to_be_bytes()].concat();
    let question = [&head[..], &wanted, &ports, &source, &destination, &[0; 4], &[0xff; 8]].concat();

    let mut kernel = Socket::new(AF_NETLINK.into(), Type::DGRAM, Some(NETLINK_SOCK_DIAG.into())).ok()?;
    kernel.set_nonblocking(true).and_then(|()| kernel.send(&question)).ok()?;
    // `nlmsghdr` and `inet_diag_msg`. Where there is no such connection, it may be of whoever listens at that port.
    let mut answer = [0; 80];
    kernel.read(&mut answer).ok().filter(|_| answer[4..6] == BY_FAMILY && answer[17] != LISTENS)?;
    let word = |at: usize| u32::from_ne_bytes([answer[at], answer[at + 1], answer[at + 2], answer[at + 3]]);
    Some((word(72), word(76)))
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
    use tokio::net::{TcpListener, TcpStream};

    use super::*;

    #[tokio::test]
    async fn what_a_reader_has_not_read_is_waited_for_and_one_that_reads_nothing_is_given_up() {
        for (address, reached_at) in [("127.0.0.1:0", "127.0.0.1"), ("[::1]:0", "::1"), ("[::]:0", "127.0.0.1")] {
            let Ok(listener) = TcpListener::bind(address).await else { continue };
            let at = (reached_at, listener.local_addr().expect("bound").port());
            let mut reader = TcpStream::connect(at).await.expect("it listens");
            let (mut own, peer) = listener.accept().await.expect("it connects");
            let mut unread = Unread::new(own.local_addr().expect("connected"), peer);
            own.write_all(&[7; 5_000]).await.expect("room");
            (0..5).for_each(|_| unread.sent(1_000, true));
            assert_eq!(in_kernel(unread.own, peer), 5_000);
            let began = Instant::now();
            (0..1_000).for_each(|_| _ = in_kernel(unread.own, peer));
            assert!(began.elapsed() < Duration::from_secs(3), "all other readers wait meanwhile");
            let given_up = unread.read(Duration::from_millis(50)).await;
            assert_eq!(given_up.expect_err("nothing is read").kind(), io::ErrorKind::TimedOut);
            reader.read_exact(&mut [0; 5_000]).await.expect("sent");
            unread.read(Duration::from_secs(30)).await.expect("all is read");
        }
    }
}
