"""Measures a node with 50 cameras and 3 and 30 days of 30 s segments, next to its MediaMTX's playback server.

The cameras share their files through hard links, and the files are in the page cache. Prints one line of JSON.
"""

import asyncio
import json
import os
import re
import statistics
import subprocess
import sys
import threading
import time
import urllib.request
from itertools import pairwise
from pathlib import Path

from tests.differential.recorder import restart_agent, with_fleet
from tests.differential.servers import NODES, ServerError, Servers, cpu_seconds
from tests.lab import segments
from tests.lab.segments import SECONDS, stamp

CAMERAS = 50
FILES_PER_DAY = 86400 // SECONDS
NODE = NODES[0]
IDLE_SECONDS = 35


def peak_mib(process):
    return int(re.search(r"VmHWM:\s*(\d+)", Path(f"/proc/{process.pid}/status").read_text())[1]) // 1024


async def median_seconds(servers, expected, *arguments):
    times = []
    for _ in range(9):
        began = time.monotonic()
        output = await servers.operate(*arguments)
        times.append(time.monotonic() - began)
        assert expected in output, output
    return statistics.median(times)


def mediamtx_seconds(servers, request):
    """Uses a second MediaMTX, so that its work does not disturb the node."""
    address = servers.free_address()
    files = f"{servers.directory / NODE}/recordings/%path/%Y-%m-%d_%H-%M-%S-%f"
    settings = dict.fromkeys(("rtsp", "rtmp", "hls", "webrtc", "srt", "moq"), False)
    settings |= {"playback": True, "playbackAddress": address, "writeTimeout": "600s", "readTimeout": "600s"}
    settings["paths"] = {"all_others": {"recordPath": files, "recordDeleteAfter": "0s"}}
    (servers.directory / "peer.yml").write_text(json.dumps(settings))
    servers.spawn("peer", servers.mediamtx, "peer.yml")
    time.sleep(1)
    began = time.monotonic()
    try:
        opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
        with opener.open(f"http://{address}/{request}", timeout=600) as response:
            response.read()
        return time.monotonic() - began
    except OSError as error:
        return f"{error} after {time.monotonic() - began:.1f} s"
    finally:
        servers.processes.pop("peer").kill()


async def watch_live(servers):
    """Returns a list that grows by the arrival time of each frame of a camera at 25 fps."""
    source = ["-re", "-f", "lavfi", "-i", "testsrc=size=64x64:rate=25", "-c:v", "libx264", "-tune", "zerolatency"]
    tcp = ["-f", "rtsp", "-rtsp_transport", "tcp"]
    servers.spawn("camera", "ffmpeg", *source, "-g", "25", *tcp, f"rtsp://{servers.fleet_input}/cam0")
    await asyncio.sleep(3)
    frames = ["-c", "copy", "-flush_packets", "1", "-f", "framecrc", "-"]
    command = ["ffmpeg", "-nostdin", "-v", "error", *tcp, "-i", f"rtsp://{servers.fleet_output}/cam0", *frames]
    viewer = servers.processes["viewer"] = await asyncio.to_thread(subprocess.Popen, command, stdout=subprocess.PIPE)
    arrivals = []

    def note():
        for _ in viewer.stdout:
            arrivals.append(time.monotonic())

    threading.Thread(target=note, daemon=True).start()
    await servers.require("live video", lambda: len(arrivals) > 100)
    return arrivals


async def first_listing_seconds(servers):
    restart_agent(servers, NODE)
    began = time.monotonic()
    while time.monotonic() - began < 60:
        try:
            assert NODE in await servers.operate("recordings", "cam0")
            return time.monotonic() - began
        except ServerError:
            await asyncio.sleep(0.05)
    raise ServerError("the restarted agent does not list its recordings")


async def measure(servers, arrivals, minute):
    arrivals.clear()
    result = {"first_listing_s": await first_listing_seconds(servers)}
    # Let the agent read the names of all files.
    await asyncio.sleep(10)
    result["list_s"] = await median_seconds(servers, NODE, "recordings", "cam0")
    clip = ["--start", stamp(minute), "--duration", "1m", "--force", "--output", servers.directory / "clip.mp4"]
    result["export_s"] = await median_seconds(servers, f"{2 * segments.FRAMES} frames", "clip", "cam0", *clip)

    processes = {name: servers.processes[f"{NODE}-{name}"] for name in ("agent", "mediamtx")}
    before = {name: cpu_seconds(process.pid) for name, process in processes.items()}
    await asyncio.sleep(IDLE_SECONDS)
    for name, process in processes.items():
        result[f"{name}_idle_cpu_percent"] = 100 * (cpu_seconds(process.pid) - before[name]) / IDLE_SECONDS
    result["agent_peak_mib"] = peak_mib(processes["agent"])
    result["longest_frame_interval_s"] = max(b - a for a, b in pairwise([*arrivals, time.monotonic()]))

    result["mediamtx_list_s"] = mediamtx_seconds(servers, "list?path=cam1")
    result["mediamtx_export_s"] = mediamtx_seconds(servers, f"get?path=cam1&start={stamp(minute)}&duration=60")
    return {name: round(value, 3) if isinstance(value, float) else value for name, value in result.items()}


async def scenario(servers: Servers):
    root = servers.directory / NODE / "recordings"
    arrivals, model = await watch_live(servers), segments.encode()
    total = remaining = 30 * FILES_PER_DAY
    # The oldest files reach the retention during the measurement.
    start = int(time.time()) - 120 - total * SECONDS
    results = {}
    for days in 3, 30:
        first = total - days * FILES_PER_DAY
        names = [path.name for path in segments.write(root.with_name("files"), model, start, range(first, remaining))]
        remaining = first
        for camera in range(CAMERAS):
            (root / f"cam{camera}").mkdir(parents=True, exist_ok=True)
            source, target = (os.open(path, os.O_RDONLY) for path in (root.with_name("files"), root / f"cam{camera}"))
            for name in names:
                os.link(name, name, src_dir_fd=source, dst_dir_fd=target)
            os.close(source)
            os.close(target)
        results[f"{days}_days"] = await measure(servers, arrivals, start + (total - FILES_PER_DAY) * SECONDS)
        print(days, "days:", results[f"{days}_days"], file=sys.stderr, flush=True)
    print(json.dumps({"benchmark": "recordings", **results}), flush=True)


with_fleet("30d", scenario)
