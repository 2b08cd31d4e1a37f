"""Measures the CPU time of all processes of a fleet, relative to one MediaMTX that records and serves the same load.

Twenty cameras publish 2 Mbit/s each at 25 frames per second. The fleet has one node of each role and a balancer, with TLS
between them. The two sides take turns, three times. Prints one line of JSON.
"""

import asyncio
import itertools
import json
import random
import statistics
import sys
import time
from pathlib import Path

from tests.differential.awkward_cameras import Plain
from tests.differential.client import Client
from tests.differential.servers import NODES, call_api, cpu_seconds, temporary
from tests.lab import video
from tests.lab.pairs import ClientSpec

CAMERAS, RATE, SECONDS = 20, 25, 8
FRAME_BYTES = [50_000] + [8_300] * (RATE - 1)


class Counter(asyncio.Protocol):
    received = 0

    def data_received(self, data):
        self.received += len(data)


def camera(seed):
    made, rng = Plain(seed), random.Random(seed)
    units = (
        video.access_unit(made.spec, rng, "P" if at else "I", at, not at, size) for at, size in enumerate(FRAME_BYTES)
    )
    film = itertools.cycle([video.nal_payloads(made.spec, unit) for unit in units])
    made.tracks[0].frames = map(video.Frame, itertools.count(0, video.CLOCK_RATE // RATE), film)
    made.tracks[0].frame_seconds = 1 / RATE
    return made


async def watch(url, counter):
    client = Client(ClientSpec(), url)
    await client.connection.open(url)
    for step in client.describe, client.set_up, client.play:
        await step()
    client.connection.writers[0].transport.set_protocol(counter)
    return client


async def measure(camera_address, viewer_address, pids):
    """Returns the cores in use with one viewer per camera and with ten."""
    tasks, viewers, counter, cores = [], [], Counter(), {}
    for number in range(CAMERAS):
        made = camera(number)
        tasks += map(asyncio.create_task, [made.publish(f"rtsp://{camera_address}/cam{number}"), made.stream()])
        await asyncio.sleep(0.053)
    await asyncio.sleep(3)
    for per_camera in 1, 10:
        while len(viewers) < per_camera * CAMERAS:
            viewers.append(await watch(f"rtsp://{viewer_address}/cam{len(viewers) % CAMERAS}", counter))
        await asyncio.sleep(2)
        counter.received, began, before = 0, time.monotonic(), sum(map(cpu_seconds, pids))
        await asyncio.sleep(SECONDS)
        elapsed = time.monotonic() - began
        cores[per_camera] = (sum(map(cpu_seconds, pids)) - before) / elapsed
        assert counter.received > 0.95 * elapsed * len(viewers) * sum(FRAME_BYTES), "the viewers fell behind"
    for viewer in viewers:
        viewer.connection.close()
    for task in tasks:
        task.cancel()
    return cores


async def main():
    with temporary(Path(sys.argv[1]), ["cluster.tls=on"], NODES[:2]) as servers:
        await servers.start()
        call_api(f"http://{servers.plain_api}/v3/config/pathdefaults/patch", {"record": True}, "PATCH")
        plain, ratios = {servers.processes["plain"].pid}, {}
        for _ in range(3):
            single = await measure(servers.plain, servers.plain, plain)
            fleet = await measure(servers.fleet_input, servers.fleet_output, set(servers.pids()) - plain)
            print("cores of MediaMTX:", single, "and of the fleet:", fleet, file=sys.stderr, flush=True)
            for viewers in single:
                ratios.setdefault(f"{viewers}_per_camera", []).append(round(fleet[viewers] / single[viewers], 2))
        results = {name: {"median": statistics.median(runs), "runs": runs} for name, runs in ratios.items()}
        print(json.dumps({"benchmark": "fleet_cost", **results}))


asyncio.run(main())
