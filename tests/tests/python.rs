//! Tests the Python wheel, installed into an empty virtual environment. A complete worker reads
//! through drains, its own crash and the crash of a node.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use mtxfleet_tests::cluster::agent::client;
use mtxfleet_tests::cluster::camera::CameraKind;
use mtxfleet_tests::cluster::process::Process;
use mtxfleet_tests::cluster::python::{Python, WHEEL};
use mtxfleet_tests::cluster::reader::ReconnectingReader;
use mtxfleet_tests::cluster::wait::{TIMEOUT, wait_for};
use mtxfleet_tests::cluster::{self, TestCluster, drain};
use mtxfleet_tests::compare::{Arrival, compare, vcl_hashes_annex_b};
use mtxfleet_tests::notes;
use mtxfleet_tests::plain_reader::VideoCodec;
use mtxfleet_wire::{DrainOutcome, LegEnd};
use serde::Deserialize;

const DRAIN_TIMEOUT: Duration = Duration::from_secs(60);

/// The timeout for a Python worker to stop. Python checks for signals every 100 ms, and closing a
/// stream waits up to 2 s for the last reports. A busy machine is slower.
const STOP_TIMEOUT: Duration = Duration::from_secs(30);

/// Frames that every worker must receive between two events. This is more than one GOP.
const SETTLE_FRAMES: u64 = 60;

/// How far a decoding worker may lag behind its camera on a busy machine. All frames before its
/// last one must still be present.
const BEHIND: Duration = Duration::from_secs(10);

/// Frames that a decoder may still be holding at the end.
const HELD_BACK: u64 = 32;

/// For each kill of the worker: how many frames it reads first, and the milliseconds until it is
/// restarted.
const KILLS: [(u64, u64); 3] = [(45, 1500), (30, 0), (60, 700)];

/// The summary that `examples/worker.py` prints when it exits.
#[derive(Debug, Deserialize)]
struct Summary {
    gaps: Vec<String>,
    shape: Vec<u32>,
    counters: Counters,
}

#[derive(Debug, Deserialize)]
struct Counters {
    handovers: u64,
}

/// A Python worker and the reference recording of its camera.
struct Reading {
    process: Process,
    stream: &'static str,
    codec: VideoCodec,
    database: PathBuf,
    decodes: bool,
    reference: ReconnectingReader,
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn python_workers_lose_no_frames_in_drains_and_crashes_and_exit_on_ctrl_c() {
    let _turn = cluster::turn().await;
    let Some(wheel) = std::env::var_os(WHEEL).map(PathBuf::from) else {
        notes::skipped(
            "Python workers",
            "no wheel was built; `make test` builds it",
        );
        return;
    };

    let directory = tempfile::tempdir().expect("a temporary directory");
    let wheel = format!("{}[av]", wheel.display());
    let python = Python::install(&[&wheel, "mypy"], directory.path())
        .await
        .expect("it installs into an empty environment");
    rejects_invalid_options(&python).await;
    releases_the_gil_and_handles_ctrl_c(&python).await;
    waits_again_after_a_timeout(&python).await;
    is_typed(&python, directory.path()).await;
    reads_on(&python, directory.path()).await.expect("it reads");
}

fn example() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../agent/ai-client/python/examples/worker.py")
}

async fn rejects_invalid_options(python: &Python) {
    let output = python
        .script(
            "import mtxfleet\n\
             def said(kind, **options):\n \
             try:\n  \
             given = dict(stream='cam1', worker='w', url='rtsp://127.0.0.1:1', cluster='lab', open_timeout=0.5) | options\n  \
             next(iter(mtxfleet.Stream(**given)))\n \
             except kind as error: print(error)\n\
             said(ValueError, worker='a b', url='http://x', buffer=0, redundancy=2, checkpoints=True)\n\
             said(ValueError, leg_timeout=-1)\n\
             said(mtxfleet.NotOpened)\n\
             print('mtxfleet_worker_up' in mtxfleet.metrics_text(), mtxfleet.serve_metrics() > 0)\n",
        )
        .await
        .expect("errors are exceptions");

    let parts = [
        "worker id",
        "url",
        "buffer",
        "needs agents",
        "journal",
        "leg_timeout",
        "did not open",
        "refused",
        "True True",
    ];
    for part in parts {
        assert!(output.contains(part), "{part} is missing in:\n{output}");
    }
}

/// Opens a stream on a server that never responds. The wait must release the GIL and be
/// interruptible.
async fn releases_the_gil_and_handles_ctrl_c(python: &Python) {
    let output = python
        .script(
            "import mtxfleet, os, signal, socket, threading, time\n\
             silent = socket.create_server(('127.0.0.1', 0))\n\
             url = f'rtsp://127.0.0.1:{silent.getsockname()[1]}'\n\
             turns, sent = [], []\n\
             # Shells make background jobs ignore SIGINT.\n\
             signal.signal(signal.SIGINT, signal.default_int_handler)\n\
             def other():\n \
             while time.monotonic() < begun + 3: turns.append(time.sleep(0.005))\n \
             sent.append(time.monotonic())\n \
             os.kill(os.getpid(), signal.SIGINT)\n\
             begun = time.monotonic()\n\
             threading.Thread(target=other).start()\n\
             try:\n \
             for frame in mtxfleet.Stream('cam1', 'w', url=url, cluster='lab', open_timeout=30): pass\n\
             except KeyboardInterrupt: print(len(turns), time.monotonic() - sent[0])\n",
        )
        .await
        .expect("it is interrupted");

    let (turns, after) = output.trim().split_once(' ').expect("two numbers");
    let turns: u32 = turns.parse().expect("a count");
    let after: f64 = after.parse().expect("seconds");

    // Signals are checked every 100 ms. If the GIL were held in between, the other thread would get
    // only 30 turns.
    assert!(
        turns > 60,
        "another thread had {turns} turns of 5 ms in three seconds: the GIL is held"
    );

    // If the signal were ignored, the call would take the full open timeout of 30 s.
    assert!(after < 5.0, "Ctrl-C took effect after {after} s");
    notes::ran(&format!(
        "Python: Ctrl-C took effect after {:.0} ms while waiting for a stream",
        after * 1e3
    ));
}

async fn waits_again_after_a_timeout(python: &Python) {
    let output = python
        .script(
            "import asyncio, mtxfleet, socket\n\
             silent = socket.create_server(('127.0.0.1', 0))\n\
             url = f'rtsp://127.0.0.1:{silent.getsockname()[1]}'\n\
             async def main():\n \
             frames = aiter(mtxfleet.Stream('cam1', 'w', url=url, cluster='lab', open_timeout=30))\n \
             for _ in range(2):\n  \
             try: await asyncio.wait_for(anext(frames), 0.3)\n  \
             except (asyncio.TimeoutError, StopAsyncIteration) as error: print(type(error).__name__)\n\
             asyncio.run(main())\n",
        )
        .await
        .expect("it ends");

    assert_eq!(
        output.split_whitespace().collect::<Vec<_>>(),
        ["TimeoutError"; 2],
        "a timeout must not end the stream"
    );
}

async fn is_typed(python: &Python, directory: &Path) {
    let example = example().display().to_string();
    // Run in another directory, where no source directory can shadow the installed package.
    for (program, args) in [
        ("mypy", &["--strict", &example][..]),
        ("mypy", &["--strict", "-p", "mtxfleet"]),
        ("stubtest", &["mtxfleet"]),
    ] {
        python
            .run(program, args, directory)
            .await
            .expect("types and stubs are right");
    }
}

async fn reads_on(python: &Python, directory: &Path) -> Result<()> {
    let cluster = TestCluster::builder()
        .cameras([CameraKind::H264WithBFrames, CameraKind::H265])
        .start();
    let mut cluster = cluster.await.context("a fleet")?;
    reports_gap_after_restart(python, &cluster, directory).await?;

    let mut workers = Vec::new();
    let mut to_drain = BTreeSet::new();
    for (name, stream, codec, options) in [
        ("py-sync", "cam1", VideoCodec::H264, &["--decode"][..]),
        (
            "py-asyncio",
            "cam2",
            VideoCodec::H265,
            &["--decode", "--asyncio"],
        ),
        (
            "py-two-legs",
            "cam1",
            VideoCodec::H264,
            &["--redundancy", "2"],
        ),
    ] {
        let reference = cluster.record_camera(stream).await?;
        wait_for("the recording to begin", TIMEOUT, async || {
            if reference.receives() {
                Ok(())
            } else {
                Err("not yet")
            }
        })
        .await?;

        let database = directory.join(format!("{name}.db"));
        let path = database.display().to_string();
        let fixed = [
            stream,
            name,
            "--database",
            &path,
            "--keep-video",
            "--metrics",
            "0",
        ];
        let process = python.worker(&cluster, name, &example(), &[&fixed[..], options].concat())?;

        workers.push(Reading {
            process,
            stream,
            codec,
            database,
            decodes: options.contains(&"--decode"),
            reference,
        });
        all_read_on(&mut workers).await?;

        // Drain only the nodes of workers that read over a single connection. The worker that reads
        // from two nodes at once may be on other nodes.
        if let [(node, _)] = &cluster.legs_of(stream).await?[..] {
            to_drain.insert(node.clone());
        }
    }

    for node in to_drain {
        let agent = &cluster.node(&node)?.agent;
        let record = drain::run(agent, "test", DRAIN_TIMEOUT, |_| {}).await?;
        ensure!(record.outcome == DrainOutcome::Completed, "{record:#?}");
        ensure!(
            record
                .legs
                .iter()
                .any(|leg| matches!(leg.how, LegEnd::Moved(_))),
            "{record:#?}"
        );

        agent
            .undrain()
            .await?
            .map_err(|refused| anyhow::anyhow!("{refused:?}"))?;
        cluster.wait_in_service(&node, TIMEOUT).await?;
    }

    all_read_on(&mut workers).await?;

    for (frames, pause) in KILLS {
        reads(&mut workers[0], frames).await?;
        workers[0].process.kill();
        tokio::time::sleep(Duration::from_millis(pause)).await;
        workers[0].process.restart()?;
    }

    all_read_on(&mut workers).await?;
    let (node, legs) = cluster.legs().await?.swap_remove(0);
    ensure!(legs > 0, "no worker reads anywhere");

    let node = cluster.node_mut(&node)?;
    node.server.process.kill();
    node.agent.process.kill();
    all_read_on(&mut workers).await?;

    for worker in workers {
        check(python, worker).await?;
    }
    Ok(())
}

/// Checks that a worker restarted without recordings is notified of the gap.
async fn reports_gap_after_restart(
    python: &Python,
    cluster: &TestCluster,
    directory: &Path,
) -> Result<()> {
    python
        .script(&format!(
            "import mtxfleet\n\
             gaps = []\n\
             def worker():\n \
             rules = mtxfleet.Checkpoints(journal='{}')\n \
             return mtxfleet.Stream('cam1', 'py-gaps', url='rtsp://{}', cluster='{}', recordings=False,\
             checkpoints=rules, on_discontinuity=gaps.append)\n\
             with worker() as stream: last = [stream.next().rtp_time for _ in range(30)][-1]\n\
             with worker() as stream: gap, frame = (item for _, item in zip(range(2), stream.events()))\n\
             assert isinstance(gap, mtxfleet.Discontinuity) and len(gaps) == 1, (gap, gaps)\n\
             assert (gap.after, gap.before) == (last, frame.rtp_time) and gap.kind == 'lost', (gap, last, frame)\n\
             assert frame.gap.before == gap.before, frame.gap\n",
            directory.join("journal").display(),
            cluster.balancer.live,
            cluster::CLUSTER
        ))
        .await
        .context("the gap must be reported")?;

    Ok(())
}

/// Compares everything that the worker stored with what its camera sent.
async fn check(python: &Python, mut worker: Reading) -> Result<()> {
    let name = worker.process.name().to_owned();
    let database = worker.database.display().to_string();
    // The database has no arrival times, so treat every frame as having arrived now.
    let ended = Instant::now();
    let seen = interrupt(&mut worker.process).await?;
    let recording = worker.reference.stop().await;
    ensure!(
        recording.ends.is_empty(),
        "the reference recording was disconnected: {:?}",
        recording.ends
    );

    let video = worker.database.with_extension("video");
    let counted = python
        .script(&format!(
            "import sqlite3\n\
             rows = sqlite3.connect('{database}')\n\
             with open('{}', 'wb') as out:\n \
             for (data,) in rows.execute('select data from frames order by id'): out.write(data)\n\
             (first,) = rows.execute('select min(id) from frames where brightness is not null').fetchone()\n\
             print(*rows.execute('select count(*), count(brightness), sum(recorded) from frames').fetchone(),\
             *rows.execute('select count(*) from gaps').fetchone(),\
             *rows.execute('select count(*) from frames where brightness is null and id between ? and \
             (select max(id) - {HELD_BACK} from frames)', [first]).fetchone())\n",
            video.display()
        ))
        .await?;

    let numbers: Vec<u64> = counted
        .split_whitespace()
        .map(str::parse)
        .collect::<Result<_, _>>()?;
    let [frames, shown, recorded, gaps, not_shown] = numbers[..] else {
        anyhow::bail!("{counted}")
    };

    let hashes = vcl_hashes_annex_b(worker.codec, &std::fs::read(&video)?);
    let arrivals: Vec<Arrival> = hashes
        .into_iter()
        .map(|hash| Arrival { hash, at: ended })
        .collect();
    let found = compare(&recording.arrivals, &arrivals, ended - BEHIND)?;
    ensure!(
        found.is_perfect() && gaps == 0,
        "{name}: {found:#?}; {gaps} gaps were reported: {:?}",
        seen.gaps
    );
    ensure!(
        name != "py-sync" || recorded > 0,
        "it was killed, and read no recording"
    );
    ensure!(
        name != "py-asyncio" || seen.counters.handovers > 0,
        "{name} was not moved: {seen:?}"
    );

    if worker.decodes {
        // From the first keyframe on, the worker must have decoded every frame, either before or
        // after one of its restarts.
        ensure!(
            shown > frames / 2 && not_shown == 0,
            "{name}: {shown} of {frames}, {not_shown} left out"
        );
        ensure!(
            seen.shape.len() == 3 && seen.shape[2] == 3,
            "height, width and three colours: {:?}",
            seen.shape
        );
    } else {
        ensure!(shown == 0, "{name} decodes nothing");
    }

    notes::ran(&format!(
        "Python worker {name} on {}: {frames} frames, each once, {recorded} from recordings, \
         {shown} decoded",
        worker.stream
    ));
    Ok(())
}

async fn all_read_on(workers: &mut [Reading]) -> Result<()> {
    for worker in workers {
        reads(worker, SETTLE_FRAMES).await?;
    }
    Ok(())
}

/// Waits until the worker's frame counter metric has risen by `more`.
async fn reads(worker: &mut Reading, more: u64) -> Result<()> {
    let mut wanted = None;
    wait_for(
        format!("{} to read", worker.process.name()),
        TIMEOUT,
        async || -> Result<()> {
            worker.process.check_alive()?;
            let log = std::fs::read_to_string(worker.process.log_path())?;
            let port = log
                .lines()
                .rev()
                .find_map(|line| line.strip_prefix("metrics at port "))
                .context("no metrics yet")?;
            let page = client()
                .get(format!("http://127.0.0.1:{port}/metrics"))
                .send()
                .await?
                .text()
                .await?;
            let line = page
                .lines()
                .find_map(|line| line.strip_prefix("mtxfleet_worker_frames_total{"))
                .context("not open")?;
            let frames: u64 = line.rsplit_once(' ').context("a value")?.1.parse()?;
            let wanted = *wanted.get_or_insert(frames + more);

            ensure!(frames >= wanted, "{frames} of {wanted}");
            Ok(())
        },
    )
    .await
    .with_context(|| format!("last lines of its log:\n{}", worker.process.log_tail()))
}

/// Sends SIGINT and returns the summary that the script prints.
async fn interrupt(worker: &mut Process) -> Result<Summary> {
    worker.check_alive()?;
    worker.signal(libc::SIGINT);
    wait_for("the script to end", STOP_TIMEOUT, async || {
        let status = worker.ended();
        ensure!(status.is_some_and(|status| status.success()), "{status:?}");
        Ok(())
    })
    .await
    .with_context(|| {
        format!(
            "the script did not exit on Ctrl-C; last lines of its log:\n{}",
            worker.log_tail()
        )
    })?;

    let log = std::fs::read_to_string(worker.log_path())?;
    let last = log
        .lines()
        .rev()
        .find(|line| line.starts_with('{'))
        .with_context(|| format!("no result in:\n{log}"))?;
    Ok(serde_json::from_str(last)?)
}
