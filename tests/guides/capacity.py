#!/usr/bin/env python3
"""Measures the CPU, memory, disk and network use of MediaMTX per camera, for docs/operate/capacity.md.

Usage: capacity.py MTXFLEET

The fleet is a default one with TLS and recording: an ingestion node on m1 and a distribution node on m2.
"""

import os
import shutil
import sys
import tempfile
import time
from pathlib import Path

import machines
from machines import Machine

CAMERAS, SECONDS = 20, 30
CAMERA = """
echo '{rtspAddress: ":554", rtspTransports: [tcp], paths: {all_others: {}}}' >camera.yml
ffmpeg -v error -f lavfi -i testsrc2=size=640x360:rate=25 -t 10 -c:v libx264 -preset ultrafast -g 50 \
    -b:v 2M -minrate 2M -maxrate 2M -bufsize 2M -x264-params nal-hrd=cbr video.mp4
camera-server camera.yml &
eventually 'ss -ltn | grep -q :554'
ffmpeg -v error -re -stream_loop -1 -i video.mp4 -c copy -f rtsp -rtsp_transport tcp rtsp://127.0.0.1/stream
"""


def counters(machine):
    """Returns MediaMTX's CPU seconds and resident MiB, the bytes received and sent, and the bytes recorded."""
    pid = (machine.directory / "run/mediamtx.pid").read_text().strip()
    stat = Path(f"/proc/{pid}/stat").read_text().split()
    network = next(line for line in Path(f"/proc/{pid}/net/dev").read_text().splitlines() if "eth0" in line).split()
    recorded = sum(file.stat().st_size for file in (machine.directory / "lib/mediamtx").rglob("*.mp4"))
    cpu = (int(stat[13]) + int(stat[14])) / os.sysconf("SC_CLK_TCK")
    return cpu, int(stat[23]) * os.sysconf("SC_PAGESIZE") / 2**20, int(network[1]), int(network[9]), recorded


def measure(load, nodes):
    time.sleep(15)
    before, began = [counters(node) for node in nodes], time.monotonic()
    time.sleep(SECONDS)
    for node, old in zip(nodes, before):
        new = counters(node)
        cpu, _, received, sent, recorded = ((b - a) / (time.monotonic() - began) for a, b in zip(old, new))
        print(
            f"{load}, {node.name}: {cpu:.1%} of a core, {new[1]:.0f} MiB, {received * 8e-6:.1f} Mbit/s in, "
            f"{sent * 8e-6:.1f} Mbit/s out, {recorded * 86400e-9:.1f} GB/day recorded",
            flush=True,
        )


def main(mtxfleet, work):
    machines.install_programs(work / "bin", mtxfleet, os.environ.get("MEDIAMTX_BIN") or shutil.which("mediamtx"))
    camera, m1, m2, laptop = (Machine(name, work) for name in ("camera", "m1", "m2", "laptop"))
    camera.start(CAMERA, work / "camera.log")
    start = "systemctl enable --now mediamtx mtxfleet"
    m1.run(f"mtxfleet init --role ingestion --advertise 10.0.0.5; {start}")
    m2.run(f"ssh root@10.0.0.5 mtxfleet invite | mtxfleet init --from - --role distribution; {start}")
    password = m1.run("mtxfleet user add anna --watch '*'").split("anna:")[1].split("@")[0]

    measure("idle", [m1, m2])
    m1.run(f"for n in $(seq {CAMERAS}); do mtxfleet camera add cam$n rtsp://10.1.1.20/stream </dev/null; done")
    measure(f"{CAMERAS} cameras", [m1])
    for number in range(1, CAMERAS + 1):
        url = f"rtsp://anna:{password}@10.0.0.6:8554/cam{number}"
        laptop.start(f"ffmpeg -v error -rtsp_transport tcp -i {url} -c copy -f null -", work / f"{number}.log")
        time.sleep(0.5)
    measure(f"{CAMERAS} cameras with one viewer each", [m1, m2])


if __name__ == "__main__":
    if len(sys.argv) != 2:
        sys.exit(__doc__)
    machines.isolate()
    with tempfile.TemporaryDirectory(ignore_cleanup_errors=True) as directory:
        main(sys.argv[1], Path(directory))
