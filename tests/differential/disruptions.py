"""Drains, crashes and cuts off the owners of awkward cameras, and compares each viewer with one at a plain MediaMTX.

No frame may be repeated or out of order. Only a pulled camera may lose frames, and only when its node fails.
"""

import argparse
import asyncio
import itertools
import os
import random
import subprocess
import sys
import time
from pathlib import Path

from tests.differential import awkward_cameras as cameras
from tests.differential.client import Client
from tests.differential.servers import NODES, ServerError, call_api, temporary
from tests.lab.pairs import ClientSpec
from tests.lab.video import FU_A
from tests.lab.waiting import wait_until

SOURCE = "ffmpeg -v error -re -f lavfi -i testsrc2=s=160x120:r=10,noise=alls=30:allf=t -c:v libx264 -preset ultrafast"


class Viewer(Client):
    """Remembers the arrival time and the last bytes of each H.264 picture."""

    def __init__(self, url):
        super().__init__(ClientSpec(tracks="first"), url)
        self.frames, self.ending = [], b""
        self.task = asyncio.create_task(self.watch())

    def record(self, channel, packet):
        if channel == 0:
            self.ending = (self.ending + packet[14 if packet[12] & 31 == FU_A else 13 :])[-24:]
            if packet[1] & 0x80:
                self.frames.append((time.monotonic(), self.ending))


class Comparison:
    def __init__(self, servers, path, reference, is_pulled):
        self.plain = Viewer(f"rtsp://{servers.plain}/{reference}")
        self.fleet = Viewer(f"rtsp://{servers.fleet_output}/{path}")
        self.path, self.is_pulled = path, is_pulled

    def has_caught_up(self, since):
        recent = {ending for at, ending in self.plain.frames[-15:] if at > since}
        return any(at > since and ending in recent for at, ending in self.fleet.frames[-1:])

    def align(self):
        del self.fleet.frames[:-1]
        del self.plain.frames[:-15]
        endings = [ending for _, ending in self.plain.frames]
        del self.plain.frames[: endings.index(self.fleet.frames[0][1]) + 1]

    def check(self):
        """Returns the number of frames that were lost and that were misplaced since the last call."""
        # The newest frames may not have reached the other viewer yet.
        lost = misplaced = 0
        while len(self.fleet.frames) > 4:
            del self.fleet.frames[0]
            endings = [ending for _, ending in self.plain.frames]
            if self.fleet.frames[0][1] in endings:
                skipped = endings.index(self.fleet.frames[0][1])
                lost += skipped
                del self.plain.frames[: skipped + 1]
            else:
                misplaced += 1
        return lost, misplaced


def flowing(servers):
    views = call_api(f"http://{servers.agents[NODES[1]]}/v1/streams")
    return [view for view in views if view.get("owned") and view.get("flowing")]


async def start_cameras(servers, tasks, with_gstreamer):
    pulled, streams = {}, []
    for path, camera in ("ordinary", cameras.Plain(1, audio="aac")), ("looping", cameras.Looping(2)):
        work = [camera.publish(f"rtsp://{address}/{path}") for address in (servers.plain, servers.fleet_input)]
        tasks += map(asyncio.create_task, [*work, camera.stream()])
        streams.append((path, path, False))
    for path, camera in ("slow", cameras.Slow(3)), ("own-clock", cameras.OwnClock(4)):
        address = servers.free_address()
        listener = await asyncio.start_server(camera.serve, *address.split(":"))
        tasks += map(asyncio.create_task, [listener.serve_forever(), camera.stream()])
        pulled[path] = f"rtsp://{address}/live"
        await servers.pull_into_plain(path, pulled[path])
        streams.append((path, path, True))
    if with_gstreamer:
        source, address = f"rtsp://{servers.plain}/source", servers.free_address()
        servers.spawn("ffmpeg", *SOURCE.split(), "-g", "10", "-f", "rtsp", "-rtsp_transport", "tcp", source)
        await servers.require("ffmpeg", lambda: call_api(f"http://{servers.plain_api}/v3/paths/get/source")["ready"])
        servers.spawn("gst-publisher", *cameras.gstreamer_publisher(source, f"rtsp://{servers.fleet_input}/gst-sink"))
        servers.spawn("gst-server", *cameras.gstreamer_server(source, address))
        pulled["gst-server"] = f"rtsp://{address}/live"
        streams += [("gst-sink", "source", False), ("gst-server", "source", True)]
    servers.pull_into_fleet(pulled)
    await servers.require("the cameras", lambda: len(flowing(servers)) == len(streams))
    return [Comparison(servers, *stream) for stream in streams]


async def catch_up(comparisons):
    since = time.monotonic() + 2
    await wait_until(lambda: all(each.has_caught_up(since) for each in comparisons), 60)
    assert not (stalled := [(each.path, each.fleet.task) for each in comparisons if not each.has_caught_up(since)]), (
        stalled
    )


def nft(command):
    subprocess.run(["nft", command], check=True, timeout=30)


async def wait_until_drainable(servers, node):
    """After a failure, the other node needs some seconds to count as healthy again."""
    for _ in range(60):
        try:
            return await servers.operate("drain", node, "--dry-run")
        except ServerError:
            await asyncio.sleep(1)


async def disrupt(servers, event, node, comparisons):
    """Returns the product's own report, if the event has one."""
    report = ""
    if event == "drain":
        await wait_until_drainable(servers, node)
        report = await servers.operate("drain", node, "--keep", "--wait")
        await servers.operate("undrain", node)
    elif event == "crash":
        for part in "mediamtx", "agent":
            servers.kill(f"{node}-{part}")
        await catch_up(comparisons)
        servers.spawn_node(node)
    else:
        ports = ",".join(map(str, servers.ports_of[node]))
        rules = "".join(f"ip {end}addr {servers.host} th {end}port {{{ports}}} drop; " for end in "sd")
        nft(f"table ip cut {{ chain in {{ type filter hook input priority 0; {rules}}}; }}")
        await catch_up(comparisons)
        nft("delete table ip cut")
    await servers.wait_in_service(node)
    await catch_up(comparisons)
    return report


async def main(arguments):
    with temporary(arguments.binaries, [], NODES[:3]) as servers:
        await servers.start()
        await servers.enable_spare("ingestion")
        tasks, rng, failures = [], random.Random(1), 0
        comparisons = await start_cameras(servers, tasks, arguments.gstreamer)
        await catch_up(comparisons)
        for each in comparisons:
            each.align()
        for number in range(2 * os.cpu_count() * arguments.busy):
            servers.spawn(f"load-{number}", "sh", "-c", "while :; do :; done")

        log = (servers.directory / "balancer.log").open()
        for event in itertools.islice(itertools.cycle(arguments.events), arguments.count):
            await asyncio.sleep(3 + rng.random())
            # A crash hits the looping camera's node, and other events hit any owner.
            owners = [
                view
                for view in await asyncio.to_thread(flowing, servers)
                if event != "crash" or view["name"] == "looping"
            ]
            node = rng.choice(owners)["node"]
            report = await disrupt(servers, event, node, comparisons)
            counts = {each: each.check() for each in comparisons}
            wrong = {
                each.path: f"{lost} lost, {misplaced} misplaced"
                for each, (lost, misplaced) in counts.items()
                if misplaced or (lost and (event == "drain" or not each.is_pulled))
            }
            if ("No frames were lost" if wrong else "Readers lost") in report:
                wrong["report"] = report
            failures += bool(wrong)
            print(f"{event} of {node}: {wrong or 'as expected'}", flush=True)
            lines = log.readlines()
            print(*(line for line in lines if any(path in line for path in wrong)), sep="", end="")
        print(f"{failures} of {arguments.count} events harmed one of {len(comparisons)} viewers")
        return failures > 0


parser = argparse.ArgumentParser(description=__doc__)
parser.add_argument("binaries", type=Path, help="the directory that contains mtxfleet")
parser.add_argument("--events", nargs="+", choices=("drain", "crash", "cut"), default=["drain", "crash"])
parser.add_argument("--count", type=int, default=2, help="the number of events")
parser.add_argument("--gstreamer", action="store_true", help="add GStreamer as a publisher and as a pulled server")
parser.add_argument("--busy", action="store_true", help="keep all cores busy")
parser.add_argument("--isolated", action="store_true", help=argparse.SUPPRESS)
options = parser.parse_args()
if "cut" in options.events and not options.isolated:
    # Packets are dropped only in a network namespace that this test has created.
    command = [sys.executable, *sys.orig_argv[1:], "--isolated"]
    os.execvp("unshare", ["unshare", "-rn", "sh", "-c", 'ip link set lo up && exec "$@"', "sh", *command])
sys.exit(asyncio.run(main(options)))
