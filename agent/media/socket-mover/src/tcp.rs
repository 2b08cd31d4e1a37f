//! Saves and restores an established connection with Linux's `TCP_REPAIR`.

use std::io::{self, Write};
use std::net::{SocketAddr, TcpStream};
use std::os::fd::AsRawFd;

use libc::{SOL_SOCKET, SOL_TCP, TCP_QUEUE_SEQ, TCP_REPAIR, TCP_REPAIR_QUEUE, c_int};
use serde::{Deserialize, Serialize};
use socket2::{Domain, SockFilter, Socket, Type};

// From `linux/tcp.h`.
const REPAIR_ON: u32 = 1;
const REPAIR_OFF_WITH_PROBE: u32 = 0;
const REPAIR_OFF: u32 = u32::MAX;
const RECEIVE_QUEUE: u32 = 1;
const SEND_QUEUE: u32 = 2;
const ESTABLISHED: u8 = 1;
const HAS_TIMESTAMPS: u8 = 1;
const HAS_SACK: u8 = 2;
const HAS_WINDOW_SCALE: u8 = 4;
const SO_BUF_LOCK: c_int = 72;

// The kinds of TCP options (RFC 9293, RFC 7323 and RFC 2018).
const OPTION_MSS: u32 = 2;
const OPTION_WINDOW_SCALE: u32 = 3;
const OPTION_SACK: u32 = 4;
const OPTION_TIMESTAMPS: u32 = 8;

/// A frozen socket may still retransmit. The peer would then reject older timestamps, so the
/// restored clock starts this many milliseconds ahead.
const CLOCK_ADVANCE: u32 = 100;
/// The queues of one batch must fit into one message.
const MAX_BATCH_BYTES: usize = 30 << 20;
const MIN_BUFFER_BYTES: usize = 2 << 20;

#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct State {
    /// The kind and value of each negotiated option.
    options: Vec<[u32; 2]>,
    clock: u32,
    /// The fields of `struct tcp_repair_window`.
    window: [u32; 5],
    received: Queue,
    sending: Queue,
    /// The number of bytes at the end of `sending` that have never been transmitted.
    unsent: u32,
}

#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
struct Queue {
    first_sequence: u32,
    length: u32,
}

impl State {
    pub(crate) const fn queued_bytes(&self) -> usize {
        self.received.length as usize + self.sending.length as usize
    }
}

pub(crate) fn check_permitted() -> io::Result<()> {
    let socket = Socket::new(Domain::IPV4, Type::STREAM, None)?;
    set(&socket, SOL_TCP, TCP_REPAIR, &[REPAIR_ON]).map_err(|error| {
        io::Error::other(format!(
            "TCP_REPAIR needs the capability CAP_NET_ADMIN: {error}"
        ))
    })
}

/// Makes a listener drop SYN packets. It must still answer other packets with a reset, because a
/// client that has missed the end of its connection would otherwise keep waiting.
pub(crate) fn silence(socket: &Socket) -> io::Result<()> {
    use libc::{BPF_ABS, BPF_B, BPF_JMP, BPF_JSET, BPF_LD, BPF_RET};
    const FLAGS_OFFSET: u32 = 13;
    const SYN: u32 = 0x02;

    let load_flags = SockFilter::new((BPF_LD | BPF_B | BPF_ABS) as u16, 0, 0, FLAGS_OFFSET);
    let skip_unless_syn = SockFilter::new((BPF_JMP | BPF_JSET) as u16, 0, 1, SYN);
    let discard = SockFilter::new(BPF_RET as u16, 0, 0, 0);
    let keep = SockFilter::new(BPF_RET as u16, 0, 0, u32::MAX);
    socket.attach_filter(&[load_flags, skip_unless_syn, discard, keep])
}

/// Stops the socket, and appends the contents of its queues to `data`.
pub(crate) fn freeze(socket: &Socket, data: &mut Vec<u8>) -> io::Result<State> {
    // Unlike a firewall rule, a filter disappears with its socket.
    let drop_all = SockFilter::new(libc::BPF_RET as u16, 0, 0, 0);
    socket.attach_filter(&[drop_all])?;
    set(socket, SOL_TCP, TCP_REPAIR, &[REPAIR_ON])?;

    let [[state, ..], [_, features, scales, _]] =
        get(socket, libc::TCP_INFO)?.map(u32::to_ne_bytes);
    if state != ESTABLISHED {
        return Err(io::ErrorKind::NotConnected.into());
    }
    let [mss] = get(socket, libc::TCP_MAXSEG)?;
    let scales = u32::from(scales & 15) | u32::from(scales >> 4) << 16;
    let optional = [
        (HAS_WINDOW_SCALE, [OPTION_WINDOW_SCALE, scales]),
        (HAS_SACK, [OPTION_SACK, 0]),
        (HAS_TIMESTAMPS, [OPTION_TIMESTAMPS, 0]),
    ];
    let negotiated = optional
        .into_iter()
        .filter(|(flag, _)| features & flag != 0);

    // The send queue stays selected, which keeps the kernel from transmitting new data.
    let (received, input) = peek_queue(socket, RECEIVE_QUEUE, libc::FIONREAD)?;
    let (sending, output) = peek_queue(socket, SEND_QUEUE, libc::TIOCOUTQ)?;
    let state = State {
        options: negotiated
            .map(|(_, option)| option)
            .chain([[OPTION_MSS, mss]])
            .collect(),
        clock: get::<1>(socket, libc::TCP_TIMESTAMP)?[0],
        window: get(socket, libc::TCP_REPAIR_WINDOW)?,
        received,
        sending,
        unsent: queue_length(socket, libc::SIOCOUTQNSD as _)?,
    };

    if data.len() + state.queued_bytes() > MAX_BATCH_BYTES {
        return Err(io::Error::other("too much data is queued"));
    }
    data.extend(input);
    data.extend(output);
    Ok(state)
}

fn peek_queue(socket: &Socket, queue: u32, request: libc::Ioctl) -> io::Result<(Queue, Vec<u8>)> {
    set(socket, SOL_TCP, TCP_REPAIR_QUEUE, &[queue])?;
    let length = queue_length(socket, request)?;
    let [end] = get(socket, TCP_QUEUE_SEQ)?;

    let mut bytes = Vec::new();
    if length > 0 {
        // The kernel also returns the acknowledged part of the oldest segment.
        bytes.resize(length as usize + usize::from(u16::MAX), 0);
        let read = TcpStream::from(socket.try_clone()?).peek(&mut bytes)?;
        bytes.truncate(read);
        bytes.drain(
            ..read
                .checked_sub(length as usize)
                .ok_or(io::ErrorKind::UnexpectedEof)?,
        );
    }
    Ok((
        Queue {
            first_sequence: end.wrapping_sub(length),
            length,
        },
        bytes,
    ))
}

/// Resets the connection, even if the address has left. The socket must not resume, because another
/// machine may have its saved state and would then wait forever for the data that it has
/// acknowledged.
pub(crate) fn abort(socket: &Socket) {
    _ = end_repair(socket, REPAIR_OFF);
    _ = socket.set_ip_transparent_v4(true);
    _ = rustix::net::connect_unspec(socket);
    _ = socket.set_ip_transparent_v4(false);
}

/// Makes room for the queues. Without the privilege for that, the system's limits apply.
pub(crate) fn enlarge_buffers(socket: &Socket, queued: usize) -> io::Result<()> {
    let size = [(MIN_BUFFER_BYTES + queued) as u32];
    for (forced, limited) in [
        (libc::SO_SNDBUFFORCE, libc::SO_SNDBUF),
        (libc::SO_RCVBUFFORCE, libc::SO_RCVBUF),
    ] {
        set(socket, SOL_SOCKET, forced, &size)
            .or_else(|_| set(socket, SOL_SOCKET, limited, &size))?;
    }
    Ok(())
}

/// `queued` has the length that `state` gives.
pub(crate) fn restore(
    mut socket: &Socket,
    peer: SocketAddr,
    state: &State,
    queued: &[u8],
) -> io::Result<()> {
    let (input, output) = queued.split_at(state.received.length as usize);
    let (sent, unsent) = output.split_at(output.len().saturating_sub(state.unsent as usize));
    let queues = [
        (RECEIVE_QUEUE, state.received, input),
        (SEND_QUEUE, state.sending, sent),
    ];

    socket.set_tcp_nodelay(true)?;
    socket.set_tcp_notsent_lowat(i32::MAX as u32)?;
    set(socket, SOL_TCP, TCP_REPAIR, &[REPAIR_ON])?;
    for (kind, queue, _) in queues {
        set(socket, SOL_TCP, TCP_REPAIR_QUEUE, &[kind])?;
        set(socket, SOL_TCP, TCP_QUEUE_SEQ, &[queue.first_sequence])?;
    }
    // `connect` computes the size of segments, and would otherwise assume 536 bytes.
    for [_, mss] in state.options.iter().filter(|[kind, _]| *kind == OPTION_MSS) {
        _ = socket.set_tcp_mss(*mss);
    }
    socket.connect(&peer.into())?;

    set(
        socket,
        SOL_TCP,
        libc::TCP_REPAIR_OPTIONS,
        state.options.as_flattened(),
    )?;
    set(
        socket,
        SOL_TCP,
        libc::TCP_TIMESTAMP,
        &[state.clock.wrapping_add(CLOCK_ADVANCE)],
    )?;
    for (kind, _, bytes) in queues {
        set(socket, SOL_TCP, TCP_REPAIR_QUEUE, &[kind])?;
        socket.write_all(bytes)?;
    }
    set(socket, SOL_TCP, libc::TCP_REPAIR_WINDOW, &state.window)?;

    // From here on, the peer is notified if the processes on this machine exit.
    end_repair(socket, REPAIR_OFF)?;
    socket.write_all(unsent)
}

/// Asks the peer for the acknowledgements that were dropped during the move.
pub(crate) fn activate(socket: &Socket) -> io::Result<()> {
    socket.set_ip_transparent_v4(false)?;
    // Let the kernel size the buffers again. Linux has this option since 5.15.
    _ = set(socket, SOL_SOCKET, SO_BUF_LOCK, &[0]);

    set(socket, SOL_TCP, TCP_REPAIR, &[REPAIR_ON])?;
    end_repair(socket, REPAIR_OFF_WITH_PROBE)
}

/// Leaving repair mode clears `SO_REUSEADDR`, without which the socket would block its port.
fn end_repair(socket: &Socket, mode: u32) -> io::Result<()> {
    set(socket, SOL_TCP, TCP_REPAIR, &[mode])?;
    socket.set_reuse_address(true)
}

#[expect(unsafe_code, reason = "socket2 and rustix lack these options")]
fn set(socket: &Socket, level: c_int, option: c_int, value: &[u32]) -> io::Result<()> {
    // SAFETY: The pointer and the length describe `value`, which the kernel only reads.
    check(unsafe {
        libc::setsockopt(
            socket.as_raw_fd(),
            level,
            option,
            value.as_ptr().cast(),
            size_of_val(value) as libc::socklen_t,
        )
    })
}

#[expect(unsafe_code, reason = "socket2 and rustix lack these options")]
fn get<const N: usize>(socket: &Socket, option: c_int) -> io::Result<[u32; N]> {
    let mut value = [0_u32; N];
    let mut length = size_of_val(&value) as libc::socklen_t;
    // SAFETY: The kernel writes at most `length` bytes, and any bytes are valid integers.
    check(unsafe {
        libc::getsockopt(
            socket.as_raw_fd(),
            SOL_TCP,
            option,
            value.as_mut_ptr().cast(),
            &raw mut length,
        )
    })?;
    Ok(value)
}

#[expect(unsafe_code, reason = "socket2 and rustix lack these requests")]
fn queue_length(socket: &Socket, request: libc::Ioctl) -> io::Result<u32> {
    let mut length = 0_u32;
    // SAFETY: Each request that this module passes writes one 32-bit integer.
    check(unsafe { libc::ioctl(socket.as_raw_fd(), request, &raw mut length) })?;
    Ok(length)
}

fn check(status: c_int) -> io::Result<()> {
    if status < 0 {
        Err(io::Error::last_os_error())
    } else {
        Ok(())
    }
}
