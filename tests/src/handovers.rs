//! Runs many planned handovers in a short time. Each worker reads a stamped camera from real
//! servers, and a scripted agent tells it to move from node to node.
//!
//! ```text
//!  stamped cameras --> ingestion server --> delay 0, 90, .. 450 ms --> one distribution server per delay --> workers
//! ```
//!
//! The delays create skew between the two legs of a handover. Every frame carries a counter, so
//! lost and duplicated frames are detected without relying on the worker library's own statistics.

use std::net::SocketAddr;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use futures::future::try_join_all;
use mtxfleet_ai_client::{Data, Item, LegId, Stream, StreamConfig};
use mtxfleet_wire::{
    Candidate, EventKind, LegNotice, MoveCommand, MoveReason, NodeId, StreamName, WorkerId,
    WorkerReport,
};
use tokio::sync::watch;

use crate::cluster::address::Loopback;
use crate::cluster::process::{Process, ProcessSpec};
use crate::cluster::wait::{TIMEOUT, wait_for};
use crate::compare::{Arrival, Comparison, compare};
use crate::delay_line::DelayLine;
use crate::plain_reader::PlainReader;
use crate::scripted_agent::{Agent, TOKEN, back_in_service, notice};
use crate::server_binary::ServerBinary;
use crate::stamped::{INTERVAL, Kind, RtpStart, Sent, StampedCamera, counter, frame_counter};

mod received;

pub use received::{Move, Received, Tally};

/// How far each distribution server lags behind the ingestion server.
const DELAYS_MS: [u64; 6] = [0, 450, 90, 360, 180, 270];

/// The minimum number of frames that a worker receives between two moves. The actual number varies
/// up to twice this.
const FRAMES_BETWEEN_MOVES: usize = 5;

/// Each camera starts its RTP sequence numbers a different multiple of this value before the 16-bit
/// limit, so that the numbers wrap around while workers change nodes.
const BEFORE_WRAP: u16 = 1_500;

/// How many cameras and how many moves between nodes one handover test has.
#[derive(Debug, Clone, Copy)]
pub struct Plan {
    /// The number of cameras. Each has one worker.
    pub streams: usize,
    /// The total number of moves of all workers.
    pub moves: usize,
    /// The number of moves for each of the two baseline readers, which change nodes by
    /// disconnecting and reconnecting.
    pub control_moves: usize,
}

/// The results of one handover test, in which workers repeatedly move between nodes.
#[derive(Debug)]
pub struct Outcome {
    pub tally: Tally,
    pub moves: Vec<Move>,
    /// The results of the baseline readers, which use the same servers but change nodes by
    /// disconnecting and reconnecting.
    pub control: Vec<Comparison>,
    pub took: Duration,
}

/// The servers and cameras.
struct Rig {
    nodes: Vec<SocketAddr>,
    cameras: Vec<StampedCamera>,
    addresses: Loopback,
    // These fields come last so that they are dropped last.
    _lines: Vec<DelayLine>,
    _servers: Vec<Process>,
    _logs: tempfile::TempDir,
}

/// Runs the handovers in the plan.
///
/// # Errors
/// Fails if a process does not start, a worker does not move within [`TIMEOUT`], or a stream ends.
pub async fn run(binary: &ServerBinary, plan: Plan) -> Result<Outcome> {
    // reqwest needs a crypto provider. An error only means that one is already installed.
    let _ = rustls::crypto::ring::default_provider().install_default();
    let mut rig = Rig::start(binary, plan.streams).await?;
    let began = Instant::now();
    let left = AtomicUsize::new(plan.moves);
    let mut workers = Vec::new();
    for (number, camera) in rig.cameras.iter().enumerate() {
        let agent = Agent::start(&mut rig.addresses).await?;
        workers.push(run_worker(number, &left, agent, &rig.nodes, &camera.sent));
    }

    let plain_readers = rig.cameras.iter().enumerate().take(2);
    let controls = plain_readers
        .map(|(number, camera)| plain(number, plan.control_moves, &rig.nodes, &camera.sent));
    let (done, control) = tokio::try_join!(try_join_all(workers), try_join_all(controls))?;
    let mut tally = Tally::default();
    let mut moves = Vec::new();
    for (of_worker, its_moves) in done {
        tally.add(of_worker);
        moves.extend(its_moves);
    }

    Ok(Outcome {
        tally,
        moves,
        control,
        took: began.elapsed(),
    })
}

impl Rig {
    async fn start(binary: &ServerBinary, streams: usize) -> Result<Self> {
        let mut addresses = Loopback::next();
        let logs = tempfile::tempdir()?;
        let mut servers = Vec::new();
        let mut lines = Vec::new();
        let mut nodes = Vec::new();
        let ingestion = addresses.port()?;
        let (server, api) = serve(
            binary,
            "ingestion",
            ingestion,
            "  all_others:\n",
            &mut addresses,
            logs.path(),
        )?;

        servers.push(server);
        wait_for_paths(api, 0).await?;
        let mut cameras = Vec::new();
        for number in 0..streams {
            let wraps_after = BEFORE_WRAP.wrapping_mul(number as u16 + 1);
            let begin = RtpStart {
                sequence: 0_u16.wrapping_sub(wraps_after),
                timestamp: 0_u32.wrapping_sub(u32::from(wraps_after) * 900),
            };
            cameras.push(
                StampedCamera::start(ingestion, &name(number), Kind::nth(number), begin).await?,
            );
        }

        for (number, delay) in DELAYS_MS.into_iter().enumerate() {
            let line = DelayLine::start(addresses.port()?, ingestion, Duration::from_millis(delay))
                .await?;
            let source = |n| {
                format!(
                    "  {}:\n    source: rtsp://{}/{0}\n    rtspTransport: tcp\n",
                    name(n),
                    line.address
                )
            };
            let paths: String = (0..streams).map(source).collect();
            let rtsp = addresses.port()?;
            let (server, api) = serve(
                binary,
                &node(number),
                rtsp,
                &paths,
                &mut addresses,
                logs.path(),
            )?;

            servers.push(server);
            nodes.push(rtsp);
            lines.push(line);
            wait_for_paths(api, streams).await?;
        }

        Ok(Self {
            nodes,
            cameras,
            addresses,
            _lines: lines,
            _servers: servers,
            _logs: logs,
        })
    }
}

fn name(number: usize) -> String {
    format!("cam{number}")
}

fn node(number: usize) -> String {
    format!("node-{number}")
}

/// Starts a media server with only RTSP and the API enabled.
fn serve(
    binary: &ServerBinary,
    name: &str,
    rtsp: SocketAddr,
    paths: &str,
    addresses: &mut Loopback,
    logs: &std::path::Path,
) -> Result<(Process, SocketAddr)> {
    let api = addresses.port()?;
    let text = format!(
        "logLevel: info\napi: yes\napiAddress: {api}\nrtsp: yes\nrtspTransports: [tcp]\nrtspAddress: {rtsp}\n\
         rtmp: no\nhls: no\nwebrtc: no\nsrt: no\nmoq: no\npaths:\n{paths}"
    );
    let file = logs.join(format!("{name}.yml"));
    std::fs::write(&file, text)?;
    Ok((
        ProcessSpec::new(name, &binary.path)
            .args([file.to_string_lossy()])
            .start(logs)?,
        api,
    ))
}

async fn wait_for_paths(api: SocketAddr, count: usize) -> Result<()> {
    let url = format!("http://{api}/v3/paths/list?itemsPerPage=1000");
    wait_for(
        format!("{count} streams at a server"),
        TIMEOUT,
        async || -> Result<()> {
            let list: serde_json::Value =
                reqwest::get(&url).await?.error_for_status()?.json().await?;
            let items = list["items"].as_array().context("no items")?;
            let there = items.iter().filter(|item| item["ready"] == true).count();
            ensure!(there >= count, "{there}");
            Ok(())
        },
    )
    .await
}

/// Runs one worker, moves it repeatedly, and compares its frames with what its camera sent.
async fn run_worker(
    number: usize,
    left: &AtomicUsize,
    mut agent: Agent,
    nodes: &[SocketAddr],
    sent: &Sent,
) -> Result<(Tally, Vec<Move>)> {
    let stream = name(number);
    let worker = format!("w-{number}");
    let mut at = number % nodes.len();
    let config = StreamConfig {
        agents: vec![agent.url.clone()],
        worker_token: Some(TOKEN.into()),
        open_timeout: TIMEOUT,
        ..StreamConfig::new(&stream, &worker, format!("rtsp://{}", nodes[at]), "lab")
    };
    let mut frames = Stream::open(config).await?;
    let mut status = frames.watch();
    let (progress, mut received_so_far) = watch::channel(0_usize);
    let (stop, mut stopped) = tokio::sync::oneshot::channel::<()>();
    let reading = tokio::spawn(async move {
        let mut received = Received::default();
        loop {
            tokio::select! {
                _ = &mut stopped => break,
                item = frames.next() => match item {
                    Some(item) => take(&mut received, item?),
                    None => break,
                },
            }
            progress.send_replace(received.video_frames.len());
        }
        let counters = frames.close().await;

        anyhow::Ok((received, counters))
    });

    agent.wait_for_listeners(1).await?;
    let mut done = Vec::new();
    while left
        .fetch_update(Relaxed, Relaxed, |left| left.checked_sub(1))
        .is_ok()
    {
        let n = done.len();
        let until = *received_so_far.borrow()
            + FRAMES_BETWEEN_MOVES
            + (n * 7 + number * 3) % (FRAMES_BETWEEN_MOVES + 1);
        tokio::time::timeout(TIMEOUT, received_so_far.wait_for(|now| *now >= until))
            .await
            .context("no frames")??;

        let to = (at + 1 + (n + number) % (nodes.len() - 1)) % nodes.len();
        let leg = status
            .borrow()
            .leg
            .clone()
            .context("the worker has no active leg")?;
        let move_command = move_command(
            &format!("{worker}-{n}"),
            (at, to),
            nodes,
            (&stream, &worker),
            &leg,
        );

        let ordered = Instant::now();
        agent.send(&node(at), notice(&move_command));
        agent.send(&node(at), EventKind::DrainMove(move_command));
        let other =
            |now: &mtxfleet_ai_client::Status| now.leg.as_ref().is_some_and(|now| *now != leg);
        tokio::time::timeout(TIMEOUT, status.wait_for(other))
            .await
            .context("the worker did not switch to a new leg")??;

        let reported = loop {
            match agent.report().await? {
                WorkerReport::Moved { extra_pause_ms, .. } => {
                    break Duration::from_millis(extra_pause_ms);
                }
                WorkerReport::Acknowledged { .. } => {}
                other => anyhow::bail!("{worker} reports {other:?}"),
            }
        };
        agent.send(&node(at), back_in_service());

        let delay = |node: usize| Duration::from_millis(DELAYS_MS[node]);
        let skew = delay(to).saturating_sub(delay(at));
        done.push(Move {
            ordered,
            ended: Instant::now(),
            skew,
            pause: Duration::ZERO,
            reported,
        });
        at = to;
    }

    let _ = stop.send(());
    let (received, counters) = reading.await??;
    let sent = sent.frames();
    done.iter_mut()
        .for_each(|moved| moved.pause = received.pause(moved, &sent));
    Ok((
        Tally {
            handovers: counters.handovers,
            unproven: counters.unproven_handovers,
            ..received.tally()
        },
        done,
    ))
}

fn take(received: &mut Received, item: Item) {
    let frame = match item {
        Item::Frame(frame) => frame,
        Item::Discontinuity(_) => return received.gaps += 1,
    };
    match &frame.data {
        Data::AnnexB(bytes) => received
            .video_frames
            .push((frame_counter(bytes), Instant::now())),
        Data::Payloads(pieces) => received
            .others
            .entry(frame.track)
            .or_default()
            .push(counter(&pieces.concat())),
    }
}

fn move_command(
    drain: &str,
    (from, to): (usize, usize),
    nodes: &[SocketAddr],
    (stream, worker): (&str, &str),
    leg: &LegId,
) -> MoveCommand {
    let id = |number| NodeId::new(node(number)).expect("valid");
    let legs = vec![LegNotice {
        leg: leg.clone(),
        worker: WorkerId::new(worker).expect("valid"),
        stream: StreamName::new(stream).expect("valid"),
        candidates: vec![Candidate {
            node: id(to),
            rtsp: nodes[to].to_string(),
            warm: true,
        }],
        reason: MoveReason::NodeLeaves,
    }];

    MoveCommand {
        drain: drain.parse().expect("valid"),
        node: id(from),
        legs,
    }
}

/// Runs a baseline reader without the worker library, which moves by closing its connection and
/// immediately opening one to the next node.
async fn plain(
    number: usize,
    moves: usize,
    nodes: &[SocketAddr],
    sent: &Sent,
) -> Result<Comparison> {
    let mut all = Vec::new();
    for n in 0..=moves {
        let url = format!(
            "rtsp://{}/{}",
            nodes[(number + n) % nodes.len()],
            name(number)
        );
        let reader = PlainReader::start(&url);
        ensure!(
            reader.wait_for(4 * FRAMES_BETWEEN_MOVES, TIMEOUT).await,
            "the control reader receives no frames: {:?}",
            reader.ended()
        );
        all.extend(reader.stop().await.into_iter().map(Arrival::from));
    }

    let ended = Instant::now();
    // Wait until the camera's log certainly includes the last frame that the reader received.
    tokio::time::sleep(2 * INTERVAL).await;
    Ok(compare(&sent.frames(), &all, ended)?)
}
