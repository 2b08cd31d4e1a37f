//! Measures the lower bound for any balancer that forwards frames without delay: one write per
//! frame and viewer.

use std::io::Write as _;
use std::net::{Ipv4Addr, TcpListener};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result};
use tokio::io::AsyncReadExt as _;
use tokio::net::TcpStream;
use tokio::task::JoinSet;

/// One frame of a 2 Mbit/s stream.
const FRAME: [u8; 10_000] = [7; 10_000];
const INTERVAL: Duration = Duration::from_millis(40);

/// Returns the CPU use, in percent of a core, of a thread that only writes frames to `viewers`
/// sockets.
pub async fn writes(viewers: usize, lasts: Duration) -> Result<f64> {
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0))?;
    let mut reading = JoinSet::new();
    let mut sockets = Vec::new();
    for _ in 0..viewers {
        let mut viewer = TcpStream::connect(listener.local_addr()?).await?;
        reading.spawn(async move {
            let mut bytes = vec![0; 64 * 1024];
            while let Ok(1..) = viewer.read(&mut bytes).await {}
        });
        let (socket, _) = listener.accept()?;
        socket.set_nodelay(true)?;
        sockets.push(socket);
    }

    let writing = move || {
        let began = Instant::now();
        let spent = thread_cpu_time()?;
        for number in 1..=lasts.div_duration_f64(INTERVAL) as u32 {
            sockets
                .iter_mut()
                .try_for_each(|socket| socket.write_all(&FRAME))?;
            std::thread::sleep((INTERVAL * number).saturating_sub(began.elapsed()));
        }

        Ok(thread_cpu_time()?
            .saturating_sub(spent)
            .div_duration_f64(began.elapsed())
            * 100.0)
    };

    tokio::task::spawn_blocking(writing).await?
}

/// Returns this thread's CPU time.
fn thread_cpu_time() -> Result<Duration> {
    let schedstat = std::fs::read_to_string("/proc/thread-self/schedstat")?;
    Ok(Duration::from_nanos(
        schedstat
            .split(' ')
            .next()
            .context("schedstat is empty")?
            .parse()?,
    ))
}
