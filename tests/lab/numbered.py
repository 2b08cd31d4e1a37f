"""Light RTSP cameras and viewers whose frames carry numbers. They reconnect immediately, and count each time."""

import asyncio
import contextlib
import functools
import random
import re
import socket
import struct
import threading
import time
from urllib.parse import urlsplit

from tests.lab import rtsp, video
from tests.lab.pairs import CameraSpec
from tests.lab.waiting import wait_for

RATE = 25
SDP = b"v=0\r\no=- 0 0 IN IP4 0.0.0.0\r\ns=-\r\nt=0 0\r\nm=video 0 RTP/AVP 96\r\na=rtpmap:96 H264/90000\r\n"
SDP += b"a=fmtp:96 packetization-mode=1\r\na=control:trackID=0\r\n"


@functools.cache
def event_loop():
    """All clients share one background thread."""
    loop = asyncio.new_event_loop()
    threading.Thread(target=loop.run_forever, daemon=True).start()
    return loop


def mark(number):
    """Returns the bytes with which a frame ends."""
    return b"#%08d" % number


class Client:
    def __init__(self, case, url, udp=False):
        self.parts, self.uses_udp = urlsplit(url), udp
        self.disconnections, self.is_connected, self.is_stopped = 0, False, False
        self.task = asyncio.run_coroutine_threadsafe(self.run(), event_loop())
        case.addCleanup(self.stop)

    def stop(self):
        # Python 3.11 can lose a cancellation in `asyncio.wait_for`, so the loops also check the flag.
        self.is_stopped = True
        self.task.cancel()

    async def run(self):
        while not self.is_stopped:
            with contextlib.suppress(*rtsp.PEER_ERRORS), contextlib.ExitStack() as stack:
                self.link = stack.enter_context(contextlib.closing(rtsp.Connection(self.receive)))
                self.url = await self.link.log_in(self.parts.geturl(), 2)
                self.transport = self.link.writers[0].transport
                tcp = self.transport.get_extra_info("socket")
                self.udp = stack.enter_context(socket.socket(tcp.family, socket.SOCK_DGRAM))
                self.udp.bind((tcp.getsockname()[0], 0))
                self.udp.setblocking(False)
                await self.serve()
            self.disconnections += self.is_connected
            self.is_connected = False
            await asyncio.sleep(0.1)

    def is_open(self):
        return not self.is_stopped and not self.link.receiver.done()

    def receive(self, channel, packet):
        """A camera ignores the reports that it receives."""

    async def set_up(self, mode=""):
        port = self.udp.getsockname()[1]
        # Reports go to the discard port.
        transport = f";unicast;client_port={port}-9" if self.uses_udp else "/TCP;unicast;interleaved=0-1"
        response = await self.link.request("SETUP", f"{self.url}/trackID=0", {"Transport": f"RTP/AVP{transport}{mode}"})
        if self.uses_udp:
            server_port = re.search(r"server_port=(\d+)", response.headers["transport"])[1]
            self.udp.connect((self.parts.hostname, int(server_port)))


class Camera(Client):
    """`began` is the monotonic time of frame 0."""

    sdp = SDP

    def __init__(self, case, url, udp=False, frame_bytes=1000, began=None, rate=RATE):
        self.rate = rate
        spec, rng = CameraSpec(), random.Random(url)
        units = (video.access_unit(spec, rng, "P" if at else "I", at, not at, frame_bytes) for at in range(rate))
        self.film = [video.nal_payloads(spec, unit) for unit in units]
        self.began, self.stalled_until = began or time.monotonic() - rng.random(), 0
        super().__init__(case, url, udp)

    def current_number(self):
        return int((time.monotonic() - self.began) * self.rate)

    def stall(self, seconds):
        """Sends nothing for this time, and then the backlog."""
        self.stalled_until = time.monotonic() + seconds

    async def serve(self):
        await self.link.request("ANNOUNCE", self.url, {"Content-Type": "application/sdp"}, self.sdp)
        await self.set_up(";mode=record")
        await self.link.request("RECORD", self.url)
        self.is_connected = True

        number, sequence = self.current_number(), 0
        while self.is_open():
            for payload, is_last in self.film[number % self.rate]:
                header = struct.pack(
                    "!BBHII", 128, 96 + 128 * is_last, sequence % 65536, number * 90000 // self.rate % 2**32, 1
                )
                packet = header + payload + mark(number) * is_last
                self.udp.send(packet) if self.uses_udp else self.link.write(rtsp.interleaved(0, packet))
                sequence += 1
            number += 1
            await asyncio.sleep(max(self.stalled_until, self.began + number / self.rate) - time.monotonic())


class Viewer(Client):
    """`pause` is the longest time between two frames."""

    def __init__(self, case, url, udp=False):
        self.number = self.lost = self.repeated = self.pause = self.last_at = self.jumps = 0
        self.events = []
        super().__init__(case, url, udp)

    def stop_reading(self):
        event_loop().call_soon_threadsafe(self.transport.pause_reading)

    def resume_reading(self):
        event_loop().call_soon_threadsafe(self.transport.resume_reading)

    async def serve(self):
        self.expected = None
        await self.link.request("DESCRIBE", self.url)
        await self.set_up()
        await self.link.request("PLAY", self.url)
        self.is_connected = True

        while self.is_open():
            await (self.read_datagram() if self.uses_udp else self.link.stay_open(1))

    async def read_datagram(self):
        if self.number % 250 == 0:
            self.udp.send(b"alive")
        async with asyncio.timeout(5):
            self.receive(0, await event_loop().sock_recv(self.udp, 2000))

    def receive(self, channel, packet):
        if channel == 2:
            self.events.append(struct.unpack("!2xH4xII", packet))
        elif channel == 0:
            sequence, ssrc = struct.unpack("!2xH4xI", packet[:12])
            self.jumps += self.expected not in (None, (sequence, ssrc))
            self.expected = (sequence + 1) % 65536, ssrc
            if packet[1] & 128 and packet[-9:-8] == b"#":
                self.count(int(packet[-8:]))

    def count(self, number):
        now = time.monotonic()
        if self.number:
            self.lost += max(0, number - self.number - 1)
            self.repeated += number <= self.number
            self.pause = max(self.pause, now - self.last_at)
        self.number, self.last_at = max(number, self.number), now


class WithEvents:
    """Adds a second track, which has a packet only on request, as a camera's metadata does."""

    async def set_up(self, mode=""):
        await super().set_up(mode)
        transport = f"RTP/AVP/TCP;unicast;interleaved=2-3{mode}"
        await self.link.request("SETUP", f"{self.url}/trackID=1", {"Transport": transport})


class EventCamera(WithEvents, Camera):
    sdp = SDP + b"m=application 0 RTP/AVP 107\r\na=rtpmap:107 vnd.onvif.metadata/90000\r\na=control:trackID=1\r\n"

    def send_event(self, number):
        timestamp = int((time.monotonic() - self.began) * 90000)
        packet = struct.pack("!BBHIII", 128, 128 + 107, number, timestamp, 2, number)
        event_loop().call_soon_threadsafe(self.link.write, rtsp.interleaved(2, packet))


class EventViewer(WithEvents, Viewer):
    """`events` has the sequence number, the SSRC and the number of each event."""


def harm(cameras, viewers):
    """Returns what the clients have suffered. A jump is a break in the RTP sequence numbers or a new SSRC."""
    totals = {name: sum(getattr(viewer, name) for viewer in viewers) for name in ("lost", "repeated", "jumps")}
    return {"disconnections": sum(client.disconnections for client in cameras + viewers), **totals}


def wait_for_frames(viewers):
    for viewer, wanted in [(viewer, viewer.number + 2 * RATE) for viewer in viewers]:
        wait_for(f"frames of {viewer.parts.path}", lambda each=viewer, number=wanted: each.number > number)
