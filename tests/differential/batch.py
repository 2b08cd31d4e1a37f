"""Runs a batch of pairs concurrently against both servers, and drains one node of each role while they stream."""

import asyncio
import time
from collections.abc import Coroutine
from dataclasses import dataclass

from tests.differential import compare
from tests.differential.camera import Camera
from tests.differential.client import Client
from tests.differential.servers import ROLES, Servers
from tests.lab import rtsp
from tests.lab.pairs import Pair
from tests.lab.waiting import wait_until

CONNECT_TIMEOUT = 20
# Time for the fleet's nodes to learn of a new stream before its viewer connects.
ANNOUNCE_SECONDS = 3
# Each track must start within this time after PLAY. It is shorter than the longest keyframe interval.
FIRST_PACKET_TIMEOUT = 10
SECONDS_AFTER_DRAIN = 3
# Time for the fleet to deliver the last compared packets.
DELIVERY_SECONDS = 4


@dataclass
class Result:
    pair: Pair
    packets: int
    """The number of RTP packets that plain MediaMTX delivered."""
    oracle_failures: list[str]
    """Why the pair does not work with plain MediaMTX. If there is a reason, the pair was not compared."""
    differences: list[str]


class Trial:
    """One camera, with one client at the plain server and one at the fleet."""

    def __init__(self, pair: Pair, servers: Servers, timeline: compare.Timeline) -> None:
        self.pair, self.servers, self.timeline = pair, servers, timeline
        self.camera = Camera(pair)
        self.address = servers.free_address()
        self.url = f"rtsp://{self.address}/live"
        self.plain = Client(pair.client, f"rtsp://{servers.plain}/{pair.path}")
        self.fleet = Client(pair.client, f"rtsp://{servers.fleet_output}/{pair.path}")
        self.plain_failures: list[str] = []
        self.fleet_failures: list[str] = []
        self.tasks: list[asyncio.Task] = []
        self.listener: asyncio.Server | None = None
        self.stopping = False

    def start(self, actor: str, work: Coroutine, failures: list[str]) -> None:
        async def record_failure() -> None:
            try:
                await work
            except rtsp.PEER_ERRORS as error:
                # Stopping the camera disconnects its client, which may notice that before it is cancelled itself.
                if not self.stopping:
                    failures.append(f"{actor}: {str(error) or repr(error)}, {self.timeline.describe(time.monotonic())}")

        self.tasks.append(asyncio.create_task(record_failure()))

    async def connect_camera(self) -> None:
        servers, path = self.servers, self.pair.path
        if self.pair.camera.pulled:
            self.listener = await asyncio.start_server(self.camera.serve, *self.address.split(":"))
            await servers.pull_into_plain(path, self.url)
        else:
            self.start("camera", self.camera.publish(f"rtsp://{servers.plain}/{path}"), self.plain_failures)
            self.start("camera", self.camera.publish(f"rtsp://{servers.fleet_input}/{path}"), self.fleet_failures)

    async def start_streaming(self) -> None:
        # Both servers must get the first keyframe, because MediaMTX discards video until it has seen one.
        await wait_until(lambda: len(self.camera.sinks) >= 2 or self.failed(), CONNECT_TIMEOUT)
        self.tasks.append(asyncio.create_task(self.camera.stream()))

    async def connect_clients(self) -> None:
        self.start("client", self.plain.watch(), self.plain_failures)
        self.start("client", self.fleet.watch(), self.fleet_failures)
        if not await wait_until(lambda: (self.plain.playing and self.fleet.playing) or self.failed(), CONNECT_TIMEOUT):
            failures = self.fleet_failures if self.plain.playing else self.plain_failures
            failures.append(f"client: not playing after {CONNECT_TIMEOUT} s")
        await asyncio.sleep(1)
        await wait_until(lambda: self.failed() or self.fleet_has_started(), FIRST_PACKET_TIMEOUT - 1)

    def failed(self) -> bool:
        return bool(self.plain_failures or self.fleet_failures)

    def fleet_has_started(self) -> bool:
        return all(self.fleet.rtp(track) for track in self.fleet.channels if self.plain.rtp(track))

    async def stop(self) -> None:
        self.stopping = True
        if self.listener:
            self.listener.close()
        # Before Python 3.12, `asyncio.wait_for` swallows a cancellation that coincides with its result.
        while running := [task for task in self.tasks if not task.done()]:
            for task in running:
                task.cancel()
            await asyncio.wait(running, timeout=1)
        for outcome in await asyncio.gather(*self.tasks, return_exceptions=True):
            if isinstance(outcome, Exception):
                raise outcome

    def result(self) -> Result:
        if self.plain_failures:
            return Result(self.pair, 0, self.plain_failures, [])
        differences = list(self.fleet_failures)
        if self.fleet.playing:
            differences += compare.differences(self.pair.camera, self.plain, self.fleet, self.timeline)
        return Result(self.pair, sum(len(self.plain.rtp(track)) for track in self.plain.channels), [], differences)


async def run(servers: Servers, pairs: list[Pair]) -> list[Result]:
    timeline = compare.Timeline()
    trials = [Trial(pair, servers, timeline) for pair in pairs]

    def begin(phase: str) -> None:
        timeline.phases.append((time.monotonic(), phase))

    try:
        begin("the cameras connected")
        for trial in trials:
            await trial.connect_camera()
        servers.pull_into_fleet({trial.pair.path: trial.url for trial in trials if trial.pair.camera.pulled})
        await asyncio.gather(*(trial.start_streaming() for trial in trials))
        await asyncio.sleep(ANNOUNCE_SECONDS)
        begin("the clients connected")
        await asyncio.gather(*(trial.connect_clients() for trial in trials))
        timeline.drains_start = time.monotonic()
        for role in reversed(ROLES):
            begin(f"the spare {role} node was enabled")
            await servers.enable_spare(role)
            begin(f"the {role} drain started")
            print(f"  {await servers.drain_active(role)}", flush=True)
            begin(f"the {role} drain ended")
            await asyncio.sleep(SECONDS_AFTER_DRAIN)
        timeline.end = time.monotonic()
        await asyncio.sleep(DELIVERY_SECONDS)
    finally:
        await asyncio.gather(*(trial.stop() for trial in trials))
    servers.check_running()
    servers.pull_into_fleet({})
    for pair in pairs:
        if pair.camera.pulled:
            await servers.stop_pulling_into_plain(pair.path)
    return [trial.result() for trial in trials]
