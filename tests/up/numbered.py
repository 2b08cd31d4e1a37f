"""Light RTSP cameras and viewers whose frames carry numbers. They reconnect immediately, and count each time."""

import base64
import contextlib
import random
import re
import socket
import struct
import sys
import threading
import time
from pathlib import Path
from urllib.parse import urlsplit

sys.path.append(str(Path(__file__).parents[1] / "differential"))
import video
from machine import wait_for
from pairs import CameraSpec
from rtsp import encode, interleaved

RATE = 25
SDP = b"v=0\r\no=- 0 0 IN IP4 0.0.0.0\r\ns=-\r\nt=0 0\r\nm=video 0 RTP/AVP 96\r\na=rtpmap:96 H264/90000\r\n"
SDP += b"a=fmtp:96 packetization-mode=1\r\na=control:trackID=0\r\n"


class Client:
    def __init__(self, case, url, udp=False):
        self.parts, self.uses_udp = urlsplit(url), udp
        self.disconnections, self.is_connected, self.stopped = 0, False, threading.Event()
        case.addCleanup(self.stopped.set)
        threading.Thread(target=self.run, daemon=True).start()

    def run(self):
        while not self.stopped.wait(0.1):
            with contextlib.suppress(OSError, struct.error), contextlib.ExitStack() as stack:
                self.tcp = stack.enter_context(socket.create_connection((self.parts.hostname, self.parts.port), 2))
                self.tcp.settimeout(60)
                self.tcp.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
                self.input = stack.enter_context(self.tcp.makefile("rb"))
                self.udp = stack.enter_context(socket.socket(self.tcp.family, socket.SOCK_DGRAM))
                login = base64.b64encode(self.parts.netloc.rpartition("@")[0].encode()).decode()
                self.headers = {"CSeq": "1", "Authorization": f"Basic {login}"}
                self.serve()
            self.disconnections += self.is_connected
            self.is_connected = False

    def request(self, method, suffix="", headers=None, body=b""):
        url = f"rtsp://{self.parts.netloc.rpartition('@')[2]}{self.parts.path}{suffix}"
        self.tcp.sendall(encode(f"{method} {url} RTSP/1.0", {**self.headers, **(headers or {})}, body))
        head = "\n".join(iter(lambda: self.input.readline().decode("latin-1").strip(), ""))
        if "RTSP/1.0 200" not in head:
            raise ConnectionError(head)
        self.input.read(sum(map(int, re.findall(r"Content-Length: (\d+)", head))))
        self.headers.update(re.findall(r"(Session): (\w+)", head))
        return head

    def set_up(self, mode=""):
        self.udp.bind((self.tcp.getsockname()[0], 0))
        port = self.udp.getsockname()[1]
        # Reports go to the discard port.
        transport = f";unicast;client_port={port}-9" if self.uses_udp else "/TCP;unicast;interleaved=0-1"
        head = self.request("SETUP", "/trackID=0", {"Transport": f"RTP/AVP{transport}{mode}"})
        if self.uses_udp:
            self.udp.connect((self.parts.hostname, int(re.search(r"server_port=(\d+)", head)[1])))


class Camera(Client):
    sdp = SDP

    def __init__(self, case, url, udp=False, frame_bytes=1000):
        spec, rng = CameraSpec(), random.Random(url)
        units = (video.access_unit(spec, rng, "P" if at else "I", at, not at, frame_bytes) for at in range(RATE))
        self.film = [video.nal_payloads(spec, unit) for unit in units]
        self.began = time.monotonic() - rng.random()
        super().__init__(case, url, udp)

    def serve(self):
        self.request("ANNOUNCE", "", {"Content-Type": "application/sdp"}, self.sdp)
        self.set_up(";mode=record")
        self.request("RECORD")
        self.is_connected = True

        number, sequence = int((time.monotonic() - self.began) * RATE), 0
        while not self.stopped.wait(self.began + number / RATE - time.monotonic()):
            for payload, is_last in self.film[number % RATE]:
                header = struct.pack("!BBHII", 128, 96 + 128 * is_last, sequence % 65536, number * 90000 // RATE, 1)
                packet = header + payload + (b"#%08d" % number) * is_last
                self.udp.send(packet) if self.uses_udp else self.tcp.sendall(interleaved(0, packet))
                sequence += 1
            number += 1


class Viewer(Client):
    """`pause` is the longest time between two frames. A viewer reads nothing while `reads` is cleared."""

    def __init__(self, case, url, udp=False):
        self.number = self.lost = self.repeated = self.pause = self.last_at = self.jumps = 0
        self.events = []
        self.reads = threading.Event()
        self.reads.set()
        super().__init__(case, url, udp)

    def serve(self):
        self.request("DESCRIBE")
        self.set_up()
        self.request("PLAY")
        self.is_connected = True
        self.udp.settimeout(5)

        expected = None
        while self.reads.wait(300) and not self.stopped.is_set():
            packet = self.next_packet()
            sequence, ssrc = struct.unpack("!2xH4xI", packet[:12])
            self.jumps += expected not in (None, (sequence, ssrc))
            expected = (sequence + 1) % 65536, ssrc
            if packet[1] & 128 and packet[-9:-8] == b"#":
                self.count(int(packet[-8:]))

    def next_packet(self):
        if self.uses_udp:
            if self.number % 250 == 0:
                self.udp.send(b"alive")
            return self.udp.recv(2000)
        while True:
            channel, length = struct.unpack("!xBH", self.input.read(4))
            packet = self.input.read(length)
            if channel == 0:
                return packet
            if channel == 2:
                self.events.append(struct.unpack("!2xH4xII", packet))

    def count(self, number):
        now = time.monotonic()
        if self.number:
            self.lost += max(0, number - self.number - 1)
            self.repeated += number <= self.number
            self.pause = max(self.pause, now - self.last_at)
        self.number, self.last_at = max(number, self.number), now


class WithEvents:
    """Adds a second track, which has a packet only on request, as a camera's metadata does."""

    def set_up(self, mode=""):
        super().set_up(mode)
        self.request("SETUP", "/trackID=1", {"Transport": f"RTP/AVP/TCP;unicast;interleaved=2-3{mode}"})


class EventCamera(WithEvents, Camera):
    sdp = SDP + b"m=application 0 RTP/AVP 107\r\na=rtpmap:107 vnd.onvif.metadata/90000\r\na=control:trackID=1\r\n"

    def send_event(self, number):
        timestamp = int((time.monotonic() - self.began) * 90000)
        self.tcp.sendall(interleaved(2, struct.pack("!BBHIII", 128, 128 + 107, number, timestamp, 2, number)))


class EventViewer(WithEvents, Viewer):
    """`events` has the sequence number, the SSRC and the number of each event."""


def harm(cameras, viewers):
    """Returns what the clients have suffered. A jump is a break in the RTP sequence numbers or a new SSRC."""
    totals = {name: sum(getattr(viewer, name) for viewer in viewers) for name in ("lost", "repeated", "jumps")}
    return {"disconnections": sum(client.disconnections for client in cameras + viewers), **totals}


def wait_for_frames(viewers):
    for viewer, wanted in [(viewer, viewer.number + 2 * RATE) for viewer in viewers]:
        wait_for(f"frames of {viewer.parts.path}", lambda each=viewer, number=wanted: each.number > number)
