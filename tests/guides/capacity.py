"""Measures the CPU, memory, disk and network cost per camera and per viewer, for docs/operate/capacity.md.

The fleet is a default one with TLS and recording: an ingestion node on m1, a distribution node on m2, and a balancer.
Each step adds load, and prints the increase over the previous step, divided by the number of added clients.
Pass an optimised binary, and run this on an otherwise idle machine.
"""

import argparse
import contextlib
import os
import shutil
import tempfile
import time
from collections import Counter
from pathlib import Path

from tests.lab import simulated
from tests.lab.simulated import Simulated

EXTRA_VIEWERS = 3
SETTLE_SECONDS = 10
CAMERA = """
echo '{rtspAddress: ":554", rtspTransports: [tcp], moq: no, paths: {all_others: {}}}' >camera.yml
camera-server camera.yml &
eventually 'ss -ltn | grep -q :554'
ffmpeg -v error -re -stream_loop -1 -i $MACHINES/video.mp4 -c copy -f rtsp -rtsp_transport tcp rtsp://127.0.0.1/stream
"""
VIDEO = """
ffmpeg -v error -f lavfi -i testsrc2=size=640x360:rate=25 -t 10 -c:v libx264 -preset ultrafast -g 50 \
    -b:v 2M -minrate 2M -maxrate 2M -bufsize 2M -x264-params nal-hrd=cbr $MACHINES/video.mp4
"""
BALANCER = """
ssh root@10.0.0.5 cat /etc/mtxfleet/worker.token >/etc/mtxfleet-lb/worker.token
echo OPTIONS=--agents http://10.0.0.5:8780 --ingestion-bind 0.0.0.0:8554 --distribution-bind 0.0.0.0:9554 \
    >/etc/mtxfleet-lb/balancer.conf
systemctl start mtxfleet-lb
"""
# The factor that converts a counter's increase per second to the column's unit. Memory is not a counter.
RATES = {"CPU % (MediaMTX)": 100, "CPU % (mtxfleet)": 100, "Mbit/s in": 8e-6, "Mbit/s out": 8e-6, "GB/day": 86400e-9}
COLUMNS = [*RATES, "MiB (MediaMTX)", "MiB (mtxfleet)"]


def counters(machine):
    """Returns the totals of a machine's processes, network interface and recordings, by column."""
    totals, namespace = Counter(), os.readlink(f"/proc/{machine.init.pid}/ns/net")
    for process in Path("/proc").glob("[0-9]*"):
        with contextlib.suppress(OSError):
            name, _, stat = (process / "stat").read_text().partition("(")[2].rpartition(")")
            if os.readlink(process / "ns/net") == namespace and name != "sleep":
                program, fields = "MediaMTX" if name == "mediamtx" else "mtxfleet", stat.split()
                totals[f"CPU % ({program})"] += (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")
                totals[f"MiB ({program})"] += int(fields[21]) * os.sysconf("SC_PAGESIZE") / 2**20
    interfaces = Path(f"/proc/{machine.init.pid}/net/dev").read_text().splitlines()
    network = next(line for line in interfaces if "eth0" in line).split()
    totals["Mbit/s in"], totals["Mbit/s out"] = int(network[1]), int(network[9])
    totals["GB/day"] = sum(file.stat().st_size for file in (machine.directory / "lib/mediamtx").rglob("*.mp4"))
    return totals


class Meter:
    def __init__(self, measured, seconds):
        self.measured, self.seconds = measured, seconds
        self.previous = {label: Counter() for label in measured}
        print(f"| Load | Machine | {' | '.join(COLUMNS)} |\n|{'---|' * (2 + len(COLUMNS))}")

    def report(self, load, added):
        time.sleep(SETTLE_SECONDS)
        before, began = {label: counters(machine) for label, machine in self.measured.items()}, time.monotonic()
        time.sleep(self.seconds)
        for label, machine in self.measured.items():
            now, elapsed = counters(machine), time.monotonic() - began
            for column, factor in RATES.items():
                now[column] = (now[column] - before[label][column]) * factor / elapsed
            cells = (f"{(now[column] - self.previous[label][column]) / added:.2f}" for column in COLUMNS)
            print(f"| {load} | {label} | {' | '.join(cells)} |", flush=True)
            self.previous[label] = now


def measure(arguments, work):
    mediamtx = os.environ.get("MEDIAMTX_BIN") or shutil.which("mediamtx")
    simulated.install_programs(work / "bin", arguments.mtxfleet, mediamtx)
    camera, m1, m2, balancer, laptop = (Simulated(name, work) for name in ("camera", "m1", "m2", "lb-1", "laptop"))
    camera.run(VIDEO)
    camera.start(CAMERA, work / "camera.log")
    start = "systemctl enable --now mediamtx mtxfleet"
    m1.run(f"mtxfleet init --role ingestion --advertise 10.0.0.5; {start}")
    m2.run(f"ssh root@10.0.0.5 mtxfleet invite | mtxfleet init --from - --role distribution; {start}")
    m1.run("mtxfleet user add anna --watch '*' --publish '*' --password-stdin")
    balancer.run(BALANCER)
    names, clients = [f"cam{number}" for number in range(arguments.cameras)], []

    def start_clients(options, streams):
        for stream in streams:
            log = work / f"client-{len(clients)}.log"
            clients.append((laptop.start(f"ffmpeg -v error -nostdin {options.format(stream)}", log), log))
            time.sleep(0.2)

    watch = "-rtsp_transport tcp -i rtsp://anna:secret@live.example:9554/{} -c copy -f null -"
    source = "-re -stream_loop -1 -i $MACHINES/video.mp4 -c copy"
    publish = source + " -f rtsp -rtsp_transport tcp rtsp://anna:secret@live.example:8554/publishing/{}"
    meter = Meter({"Ingestion node": m1, "Distribution node": m2, "Balancer": balancer}, arguments.seconds)
    meter.report("Idle", 1)
    rows = "".join(f"{name},rtsp://10.1.1.20/stream\n" for name in names)
    m1.run(f"printf 'name,url\n{rows}' >cameras.csv; mtxfleet import cameras.csv --yes")
    meter.report("One pulled camera", len(names))
    start_clients(watch, names)
    meter.report("The first viewer of a camera", len(names))
    start_clients(watch, names * EXTRA_VIEWERS)
    meter.report("Each further viewer", len(names) * EXTRA_VIEWERS)
    start_clients(publish, names)
    meter.report("One publishing camera", len(names))
    for client, log in clients:
        if client.poll() is not None:
            raise SystemExit(f"the results are invalid, because a client has exited:\n{log.read_text()}")


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("mtxfleet", help="the binary to measure")
    parser.add_argument("--cameras", type=int, default=20, help="the number of cameras of each kind (default: 20)")
    parser.add_argument("--seconds", type=int, default=30, help="the length of each measurement (default: 30)")
    arguments = parser.parse_args()
    simulated.isolate()
    with tempfile.TemporaryDirectory(ignore_cleanup_errors=True) as directory:
        measure(arguments, Path(directory))


if __name__ == "__main__":
    main()
