"""Cameras and readers for the Kubernetes test. This runs in a pod, next to a copy of lab/rtsp.py.

Each frame carries its number and a checksum of that number and its stream, so readers judge frames by content.
Clients reconnect immediately, as a typical retry loop does. The test controls the program over HTTP on port 8000:

    /stats             the counters since the previous request
    /extra?count=N     run N additional cameras, each with a viewer whose frames are not checked
    /api?open=0|1      block or allow the TCP proxy on port 6443, which leads to the Kubernetes API server
    /frame             the number of the cameras' current frame
    /unarchived?first=A&last=B
                       how many of the cameras' frames from A until B are missing from the mock bucket on port 9000
"""

import asyncio
import base64
import collections
import contextlib
import hashlib
import json
import os
import re
import struct
import time
import urllib.parse

import rtsp

FPS = 25
SPS, PPS = "Z0LAHtkDxWhAAAADAEAAAAwDxYuS", "aMuMsg=="
SDP = (
    "v=0\r\no=- 0 0 IN IP4 127.0.0.1\r\ns=-\r\nc=IN IP4 0.0.0.0\r\nt=0 0\r\nm=video 0 RTP/AVP 96\r\n"
    f"a=rtpmap:96 H264/90000\r\na=fmtp:96 packetization-mode=1; sprop-parameter-sets={SPS},{PPS}\r\n"
    "a=control:trackID=0\r\n"
)
TRANSPORT = "RTP/AVP/TCP;unicast;interleaved=0-1"
# NAL unit types (RFC 6184).
SLICE, IDR, STAP_A = 1, 5, 24
TIMEOUT = 30
FAILURES = rtsp.PEER_ERRORS

started = time.monotonic()
counters = collections.defaultdict(collections.Counter)
# The number of the newest frame that each reader has received.
positions = {}


def current_frame():
    return int((time.monotonic() - started) * FPS)


def frame(stream, number):
    header = bytes([0x65 if number % FPS == 0 else 0x41, 0x88])
    return header + b"%016x" % number + hashlib.sha256(f"{stream}/{number}".encode()).hexdigest().encode() * 15


async def keep_connected(kind, url, session):
    """Runs `session` again whenever it fails. A failure counts as a disconnection if the session was established."""
    stream = urllib.parse.urlsplit(url).path.lstrip("/")
    while True:
        established = asyncio.Event()
        try:
            with contextlib.closing(rtsp.Connection(lambda *_: None)) as link:
                await session(link, await link.log_in(url, 5), stream, established)
        except FAILURES as error:
            if established.is_set():
                counters[kind]["disconnects"] += 1
                print(f"{kind} of {stream} was disconnected: {error!r}", flush=True)
        await asyncio.sleep(0.2)


async def publish(link, url, stream, established):
    await link.request("ANNOUNCE", url, {"Content-Type": "application/sdp"}, SDP.encode())
    await link.request("SETUP", f"{url}/trackID=0", {"Transport": f"{TRANSPORT};mode=record"})
    await link.request("RECORD", url)
    established.set()

    number, sequence = current_frame(), 0
    while not link.receiver.done():
        parameters = [base64.b64decode(SPS), base64.b64decode(PPS)] if number % FPS == 0 else []
        for unit in [*parameters, frame(stream, number)]:
            marker = 0 if unit in parameters else 0x80
            timestamp = number * (90_000 // FPS) % 2**32
            packet = struct.pack(">BBHII", 0x80, 96 | marker, sequence % 2**16, timestamp, 1) + unit
            link.write(rtsp.interleaved(0, packet))
            sequence += 1
        number += 1
        await asyncio.sleep(started + number / FPS - time.monotonic())
    raise EOFError("the server closed the connection")


def nal_units(packet):
    """Returns the NAL units of an RTP packet. Frames are small enough that no server fragments them."""
    payload = packet[12 + 4 * (packet[0] & 0x0F) :]
    if packet[0] & 0x10:
        payload = payload[4 + 4 * int.from_bytes(payload[2:4], "big") :]
    if payload[0] & 0x1F != STAP_A:
        return [payload]
    units, rest = [], payload[1:]
    while rest:
        end = 2 + int.from_bytes(rest[:2], "big")
        units.append(rest[2:end])
        rest = rest[end:]
    return units


class Reader:
    """Checks the frames of one viewer or worker, across reconnections."""

    def __init__(self, kind):
        self.kind, self.last_arrival = kind, None
        positions[self] = None

    async def __call__(self, link, url, stream, established):
        arrived = asyncio.Event()

        def on_packet(channel, packet):
            arrived.set()
            for unit in nal_units(packet) if channel == 0 else []:
                if unit[0] & 0x1F in (SLICE, IDR):
                    self.check(stream, unit)

        link.on_packet = on_packet
        description = await link.request("DESCRIBE", url, {"Accept": "application/sdp"})
        control = re.findall(r"(?m)^a=control:(\S+)", description.body.decode())[-1]
        await link.request("SETUP", rtsp.track_url(url, control), {"Transport": TRANSPORT})
        await link.request("PLAY", url)
        established.set()
        while True:
            arrived.clear()
            await link.stay_open(TIMEOUT)
            if not arrived.is_set():
                raise TimeoutError("no packet arrived")
            await link.request("OPTIONS", url)

    def check(self, stream, unit):
        counter, previous, now = counters[self.kind], positions[self], time.monotonic()
        number = int(unit[2:18], 16) if re.fullmatch(rb"[0-9a-f]{16}", unit[2:18]) else -1
        if number < 0 or unit != frame(stream, number):
            counter["damaged"] += 1
        elif previous is not None and number <= previous:
            counter["repeated"] += 1
        else:
            counter["frames"] += 1
            if previous is not None:
                counter["lost"] += number - previous - 1
                counter["longest_pause"] = max(counter["longest_pause"], round(now - self.last_arrival, 2))
            positions[self], self.last_arrival = number, now


class UncheckedReader(Reader):
    """A viewer that only adds load."""

    def __init__(self):
        super().__init__("extra")
        del positions[self]

    def check(self, stream, unit):
        pass


class Storage:
    """A mock of an S3 bucket, and of the EKS Pod Identity agent that issues the only credentials it accepts."""

    def __init__(self):
        self.sizes = {}
        # The numbers of the intact frames in each stream's segments.
        self.frames = collections.defaultdict(set)

    async def handle(self, reader, writer):
        with contextlib.closing(writer), contextlib.suppress(*FAILURES):
            head = (await reader.readuntil(b"\r\n\r\n")).decode()
            length = re.search(r"(?im)^content-length: *(\d+)", head)
            status, body = self.respond(head, await reader.readexactly(int(length[1]) if length else 0))
            writer.write(f'HTTP/1.0 {status}\r\nETag: "x"\r\nContent-Length: {len(body)}\r\n\r\n{body}'.encode())

    def store(self, key, content):
        self.sizes[key], stream = len(content), key.split("/")[0]
        for match in re.finditer(rb"[\x41\x65]\x88([0-9a-f]{16})", content):
            if content.startswith(frame(stream, number := int(match[1], 16)), match.start()):
                self.frames[stream].add(number)

    def respond(self, head, content):
        method, target = head.split()[:2]
        url = urllib.parse.urlsplit(target)
        if url.path == "/credentials":
            keys = {"AccessKeyId": "POD", "SecretAccessKey": "s", "Token": "t", "Expiration": "2099-01-01T00:00:00Z"}
            return "200 OK", json.dumps(keys)
        if "Credential=POD/" not in head:
            return "403 Forbidden", "<Error><Code>AccessDenied</Code></Error>"
        if method == "PUT":
            self.store(url.path.removeprefix("/bucket/"), content)
            return "200 OK", ""
        query = dict(urllib.parse.parse_qsl(url.query))
        if "list-type" not in query:
            return "404 Not Found", "<Error><Code>NoSuchKey</Code></Error>"
        keys = [
            key for key in self.sizes if key.startswith(query.get("prefix", "")) and key > query.get("start-after", "")
        ]
        items = "".join(f"<Contents><Key>{key}</Key><Size>{self.sizes[key]}</Size></Contents>" for key in sorted(keys))
        return "200 OK", f"<ListBucketResult>{items}</ListBucketResult>"


class Control:
    def __init__(self):
        self.storage = Storage()
        self.extra_cameras, self.api_is_open, self.api_connections = [], True, set()

    async def handle(self, reader, writer):
        with contextlib.closing(writer), contextlib.suppress(*FAILURES):
            target = urllib.parse.urlsplit((await reader.readuntil(b"\r\n\r\n")).split()[1].decode())
            query = dict(urllib.parse.parse_qsl(target.query))
            body = json.dumps(self.respond(target.path, query))
            writer.write(f"HTTP/1.0 200 OK\r\nContent-Length: {len(body)}\r\n\r\n{body}".encode())

    def respond(self, path, query):
        if path == "/extra":
            while len(self.extra_cameras) > int(query["count"]):
                self.extra_cameras.pop().cancel()
            while len(self.extra_cameras) < int(query["count"]):
                stream = f"extra{len(self.extra_cameras)}"
                camera = keep_connected("extra", f"{os.environ['PUBLISH_URL']}/{stream}", publish)
                # Only a worker adds load to the distribution nodes.
                viewer = keep_connected("extra", f"{os.environ['VIEWER_URL']}/{stream}?worker=extra", UncheckedReader())
                self.extra_cameras.append(asyncio.gather(camera, viewer))
        elif path == "/api":
            self.api_is_open = query["open"] == "1"
            for connection in self.api_connections:
                connection.close()
        elif path == "/frame":
            return current_frame()
        elif path == "/unarchived":
            numbers = set(range(int(query["first"]), int(query["last"])))
            return sum(len(numbers - self.storage.frames[f"cam{n}"]) for n in range(int(os.environ["CAMERAS"])))
        elif path == "/stats":
            behind = sum(number is None or current_frame() - number > 2 * FPS for number in positions.values())
            stats = {"behind": behind, "counters": dict(counters)}
            counters.clear()
            return stats
        return {}

    async def proxy(self, reader, writer):
        async def copy(source, target):
            with contextlib.closing(target), contextlib.suppress(OSError):
                while data := await source.read(65536):
                    target.write(data)

        with contextlib.closing(writer):
            if self.api_is_open:
                address = os.environ["KUBERNETES_SERVICE_HOST"], os.environ["KUBERNETES_SERVICE_PORT"]
                api_reader, api_writer = await asyncio.open_connection(*address)
                self.api_connections.add(writer)
                await asyncio.gather(copy(reader, api_writer), copy(api_reader, writer))
                self.api_connections.discard(writer)


async def main():
    control, cameras = Control(), int(os.environ["CAMERAS"])
    await asyncio.start_server(control.handle, port=8000)
    await asyncio.start_server(control.proxy, port=6443)
    await asyncio.start_server(control.storage.handle, port=9000)
    clients = [keep_connected("camera", f"{os.environ['PUBLISH_URL']}/cam{n}", publish) for n in range(cameras)]
    for kind in ("viewer", "worker"):
        for n in range(int(os.environ[f"{kind.upper()}S"])):
            clients.append(keep_connected(kind, f"{os.environ[f'{kind.upper()}_URL']}/cam{n % cameras}", Reader(kind)))
    await asyncio.gather(*clients)


if __name__ == "__main__":
    asyncio.run(main())
