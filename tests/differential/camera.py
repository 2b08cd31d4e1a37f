"""A generated camera. It sends identical packets to every server that it publishes to or that pulls from it."""

import asyncio
import random
import struct
import time
from collections.abc import Callable
from typing import NamedTuple

from tests.differential import tracks
from tests.lab import rtsp
from tests.lab.pairs import Pair

KEEPALIVE_INTERVAL = 10
SENDER_REPORT_INTERVAL = 4
NTP_UNIX_OFFSET = 2_208_988_800
# With `counters_wrap`, sequence numbers and timestamps wrap within this time, which is usually during the drains.
WRAP_SECONDS = 20


class Sink(NamedTuple):
    write: Callable[[bytes], None]
    channels: dict[int, int]
    """The RTP channel for each track index."""


class Camera:
    def __init__(self, pair: Pair) -> None:
        self.seed, self.spec = pair.seed, pair.camera
        self.tracks = tracks.build(self.spec, self.seed)
        self.sinks: list[Sink] = []

    async def stream(self) -> None:
        await asyncio.gather(*(self.stream_track(index, track) for index, track in enumerate(self.tracks)))

    async def stream_track(self, index: int, track: tracks.Track) -> None:
        rng = random.Random(f"{self.seed} RTP {index}")
        ssrc, sequence, first_timestamp = rng.getrandbits(32), rng.getrandbits(15), rng.getrandbits(31)
        if self.spec.counters_wrap:
            sequence = -rng.randint(1, int(WRAP_SECONDS / track.frame_seconds))
            first_timestamp = -rng.randint(1, WRAP_SECONDS * track.clock_rate)
        start, next_report = time.monotonic(), 0.0
        for number, frame in enumerate(track.frames):
            due = number * track.frame_seconds
            await asyncio.sleep(start + due - time.monotonic())
            gaps = self.spec.gaps if number > 0 and rng.random() < 0.1 else None
            if gaps == "between-frames":
                sequence += rng.randint(1, 5)
            lost = rng.randrange(len(frame.payloads)) if gaps == "lost-packets" else None
            packets = []
            for position, (payload, marker) in enumerate(frame.payloads):
                fields = (marker << 7 | track.payload_type, sequence % 2**16, (first_timestamp + frame.ticks) % 2**32)
                sequence += 1
                if position != lost:
                    packets.append(self.rtp_packet(struct.pack("!BHII", *fields, ssrc), payload))
            self.broadcast(index, packets)
            if self.spec.sender_reports and due >= next_report:
                next_report += SENDER_REPORT_INTERVAL
                elapsed = int((time.monotonic() - start) * track.clock_rate)
                ntp = int((time.time() + NTP_UNIX_OFFSET) * 2**32) % 2**64
                report = struct.pack("!BBHIQIII", 0x80, 200, 6, ssrc, ntp, (first_timestamp + elapsed) % 2**32, 0, 0)
                self.broadcast(index, [report], rtcp=True)

    def rtp_packet(self, fields: bytes, payload: bytes) -> bytes:
        match self.spec.rtp_header:
            case "extension":
                return b"\x90" + fields + b"\xbe\xde\x00\x01\x12abc" + payload
            case "csrc":
                return b"\x81" + fields + b"mix1" + payload
            case "padding":
                return b"\xa0" + fields + payload + b"\0\0\0\4"
        return b"\x80" + fields + payload

    def broadcast(self, index: int, packets: list[bytes], rtcp: bool = False) -> None:
        for sink in self.sinks:
            if index in sink.channels:
                sink.write(b"".join(rtsp.interleaved(sink.channels[index] + rtcp, packet) for packet in packets))

    async def publish(self, url: str) -> None:
        """Publishes until the task is cancelled. Raises an error if the server refuses or disconnects the camera."""
        connection = rtsp.Connection(lambda _channel, _packet: None)
        try:
            await connection.open(url)
            await connection.request("OPTIONS", url)
            description = tracks.sdp(self.spec, self.tracks, url)
            await connection.request("ANNOUNCE", url, {"Content-Type": "application/sdp"}, description)
            channels = {}
            for index in range(len(self.tracks)):
                channel = self.spec.first_channel + 2 * index
                transport = f"RTP/AVP/TCP;unicast;interleaved={channel}-{channel + 1};mode={self.spec.record_mode}"
                track_url = rtsp.track_url(url, tracks.control(self.spec, url, index))
                response = await connection.request("SETUP", track_url, {"Transport": transport})
                channels[index] = rtsp.rtp_channel(response.headers.get("transport", ""))
            await connection.request("RECORD", url)
            self.sinks.append(Sink(connection.write, channels))
            while True:
                await connection.stay_open(KEEPALIVE_INTERVAL)
                await connection.request("OPTIONS", url)
        finally:
            connection.close()

    async def serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        """Answers one server that pulls this camera."""
        sink = Sink(lambda data: None if writer.is_closing() else writer.write(data), {})
        host, port = writer.get_extra_info("sockname")
        try:
            while True:
                request = await rtsp.read(reader)
                if isinstance(request, rtsp.Message):
                    sink.write(self.answer(request, f"rtsp://{host}:{port}/live", sink))
        except (*rtsp.PEER_ERRORS, asyncio.CancelledError):
            # Servers disconnect whenever the camera moves. Any resulting loss is detected at the viewer. Python 3.11
            # prints a traceback if this task ends by cancellation.
            pass
        finally:
            self.sinks = [other for other in self.sinks if other is not sink]
            writer.transport.abort()

    def answer(self, request: rtsp.Message, url: str, sink: Sink) -> bytes:
        method, target, _ = request.first_line
        headers, body = {"CSeq": request.headers["cseq"]}, b""
        if method == "OPTIONS":
            headers["Public"] = "OPTIONS, DESCRIBE, SETUP, PLAY, GET_PARAMETER, TEARDOWN"
        elif method == "DESCRIBE":
            headers |= {"Content-Type": "application/sdp", "Content-Base": f"{url}/"}
            body = tracks.sdp(self.spec, self.tracks, url)
        elif method == "SETUP":
            transport = request.headers["transport"]
            # Every form of control URL ends with the track index.
            sink.channels[int(target[-1])] = rtsp.rtp_channel(transport)
            headers |= {"Transport": transport, "Session": "12345678;timeout=60"}
        elif method == "PLAY" and not any(other is sink for other in self.sinks):
            self.sinks.append(sink)
        return rtsp.encode("RTSP/1.0 200 OK", headers, body)
