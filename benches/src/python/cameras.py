"""Compares `mtxfleet.watch` with the usual PyAV and OpenCV approach of one thread per camera.

    python cameras.py [CAMERAS ...]         prints one line of JSON per camera count and method

Every 200 ms the program fetches the newest frame of each camera at 640 x 360, as one array. The benchmark measures
the time until all cameras are open, the CPU time after that, and the age of the frames. Each frame shows its number
as black and white squares and is sent at a known time. The cameras run in a separate process and send H.264 at 25 fps
with a keyframe every 2 s.
"""

from __future__ import annotations

import asyncio
import base64
import itertools
import json
import logging
import os
import statistics
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterator
from fractions import Fraction
from typing import Any

import av
import numpy as np

RATE, PERIOD, GOP = 25, 250, 50
WIDTH, HEIGHT, SQUARE, BITS = 640, 360, 40, 8
PAYLOAD = 1200
EVERY = 0.2
#: In seconds: the measurement time, the timeout for opening all cameras, and the settling time before measuring.
DURATION, OPEN_TIMEOUT, SETTLE_TIME = 20.0, 240.0, 2.0

Images = Any


def video() -> list[bytes]:
    """Encode a moving texture, with each frame's number drawn in its top row."""
    texture = np.random.default_rng(1).integers(40, 200, (HEIGHT // 8 + 1, 200), np.uint8).repeat(8, 0).repeat(8, 1)
    encoder = av.CodecContext.create("libx264", "w")
    encoder.width, encoder.height, encoder.pix_fmt = WIDTH, HEIGHT, "yuv420p"
    encoder.time_base, encoder.gop_size, encoder.bit_rate = Fraction(1, RATE), GOP, 800_000
    encoder.options = {"preset": "veryfast", "tune": "zerolatency", "x264-params": "scenecut=0:sliced-threads=0"}
    pictures = []
    for number in range(PERIOD):
        picture = texture[:HEIGHT, 2 * number : 2 * number + WIDTH].copy()
        for bit in range(BITS):
            picture[:SQUARE, bit * SQUARE : (bit + 1) * SQUARE] = 255 * (number >> bit & 1)
        frame = av.VideoFrame.from_ndarray(picture, "gray").reformat(format="yuv420p")
        frame.pts = number
        pictures += [bytes(packet) for packet in encoder.encode(frame)]
    return pictures + [bytes(packet) for packet in encoder.encode(None)]


def ages(images: Images, streams: list[int], start: float) -> Iterator[float]:
    """Yield the seconds since each image was sent."""
    now = time.time() - start
    for image, stream in zip(images, streams, strict=True):
        squares = image[SQUARE // 2, SQUARE // 2 : BITS * SQUARE : SQUARE, 0]
        number = sum(1 << bit for bit, light in enumerate(squares) if light > 127)
        yield (now - delay(stream) - number / RATE) % (PERIOD / RATE)


def delay(stream: int) -> float:
    """Return a camera's start offset, which staggers the frames and keyframes of different cameras."""
    return stream * 0.618 % 1 * GOP / RATE


def serve() -> None:
    pictures = [list(packets(picture)) for picture in video()]
    units = [unit for unit in b"".join(video()[:1]).split(b"\0\0\0\1") if unit]
    sets = ",".join(base64.b64encode(unit.rstrip(b"\0")).decode() for unit in units if unit[0] & 31 in (7, 8))
    description = (
        "v=0\r\no=- 0 0 IN IP4 127.0.0.1\r\ns=-\r\nc=IN IP4 127.0.0.1\r\nt=0 0\r\nm=video 0 RTP/AVP 96\r\n"
        "a=rtpmap:96 H264/90000\r\n"
        f"a=fmtp:96 packetization-mode=1; sprop-parameter-sets={sets}\r\na=control:trackID=0\r\n"
    )
    start = time.time()

    async def client(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        sending = None
        try:
            while request := (await reader.readuntil(b"\r\n\r\n")).decode("latin-1"):
                request = request[request.find("$") + 1 :] if request.startswith("$") else request
                method, url, *_ = request.split()
                number = next(line for line in request.split("\r\n") if line.lower().startswith("cseq:"))
                head = f"RTSP/1.0 200 OK\r\n{number}\r\nSession: 1\r\n"
                if method == "DESCRIBE":
                    more = f"Content-Base: {url}/\r\nContent-Type: application/sdp\r\n"
                    head += f"{more}Content-Length: {len(description)}\r\n\r\n{description}"
                elif method == "SETUP":
                    head += "Transport: RTP/AVP/TCP;unicast;interleaved=0-1\r\n\r\n"
                else:
                    head += "Public: OPTIONS, DESCRIBE, SETUP, PLAY, TEARDOWN\r\n\r\n"
                writer.write(head.encode())
                if method == "PLAY":
                    stream = int(url.split("?")[0].strip("/").rsplit("cam", 1)[1])
                    sending = asyncio.create_task(send(writer, stream))
        except (asyncio.IncompleteReadError, ConnectionError):
            pass
        finally:
            if sending is not None:
                sending.cancel()
            writer.close()

    async def send(writer: asyncio.StreamWriter, stream: int) -> None:
        sequence = 0
        for number in itertools.count(int((time.time() - start - delay(stream)) * RATE) + 1):
            await asyncio.sleep(start + delay(stream) + number / RATE - time.time())
            data = bytearray()
            for payload, last in pictures[number % PERIOD]:
                header = bytes([128, 96 | last << 7]) + (sequence % 65536).to_bytes(2, "big")
                header += (number * 90_000 // RATE % 2**32).to_bytes(4, "big") + b"\0\0\0\1"
                data += b"$\0" + (len(header) + len(payload)).to_bytes(2, "big") + header + payload
                sequence += 1
            writer.write(data)

    async def run() -> None:
        server = await asyncio.start_server(client, "127.0.0.1", 0)
        print(json.dumps([server.sockets[0].getsockname()[1], start]), flush=True)
        await server.serve_forever()

    asyncio.run(run())


def packets(picture: bytes) -> Iterator[tuple[bytes, bool]]:
    """Yield the RTP payloads of a frame (RFC 6184), each with a flag that marks the last."""
    units = [unit.rstrip(b"\0") for unit in picture.replace(b"\0\0\0\1", b"\0\0\1").split(b"\0\0\1") if unit]
    for index, unit in enumerate(units):
        is_last = index + 1 == len(units)
        if len(unit) <= PAYLOAD:
            yield unit, is_last
            continue
        parts = [unit[at : at + PAYLOAD] for at in range(1, len(unit), PAYLOAD)]
        for part, data in enumerate(parts):
            ends = part + 1 == len(parts)
            flags = (part == 0) << 7 | ends << 6 | unit[0] & 31
            yield bytes([unit[0] & 0x60 | 28, flags]) + data, is_last and ends


def by_mtxfleet(url: str, cameras: int) -> Iterator[tuple[Images, list[int]]]:
    import mtxfleet

    names = [f"cam{number}" for number in range(cameras)]
    for batch in mtxfleet.watch(names, size=(WIDTH, HEIGHT), fps=1 / EVERY, url=url, cluster="bench"):
        yield batch.images, [int(picture.stream[3:]) for picture in batch]


def by_pyav(url: str, cameras: int) -> Iterator[tuple[Images, list[int]]]:
    newest: dict[int, av.VideoFrame] = {}

    def read(number: int) -> None:
        with av.open(f"{url}/cam{number}", options={"rtsp_transport": "tcp"}) as container:
            for frame in container.decode(video=0):
                newest[number] = frame

    def snapshot() -> tuple[Images, list[int]]:
        found = newest.copy()
        frames = [frame.to_ndarray(format="bgr24", width=WIDTH, height=HEIGHT) for frame in found.values()]
        return np.stack(frames) if frames else [], list(found)

    return in_threads(read, snapshot, cameras)


def by_opencv(url: str, cameras: int) -> Iterator[tuple[Images, list[int]]]:
    import cv2

    newest: dict[int, Images] = {}

    def read(number: int) -> None:
        capture = cv2.VideoCapture(f"{url}/cam{number}", cv2.CAP_FFMPEG)
        while True:
            found, image = capture.read()
            if found:
                newest[number] = image

    def snapshot() -> tuple[Images, list[int]]:
        found = newest.copy()
        images = [cv2.resize(image, (WIDTH, HEIGHT)) for image in found.values()]
        return np.stack(images) if images else [], list(found)

    return in_threads(read, snapshot, cameras)


def in_threads(
    read: Callable[[int], None], snapshot: Callable[[], tuple[Images, list[int]]], cameras: int
) -> Iterator[tuple[Images, list[int]]]:
    for number in range(cameras):
        threading.Thread(target=read, args=(number,), daemon=True).start()
    due = time.monotonic()
    while True:
        due = max(due + EVERY, time.monotonic())
        time.sleep(max(0.0, due - time.monotonic()))
        yield snapshot()


WAYS = {"mtxfleet": by_mtxfleet, "PyAV": by_pyav, "OpenCV": by_opencv}


def read(way: str, port: int, start: float, cameras: int) -> None:
    begun, opened, measured, cpu = time.monotonic(), 0.0, 0.0, 0.0
    found: list[float] = []
    seen: set[int] = set()
    for images, streams in WAYS[way](f"rtsp://127.0.0.1:{port}", cameras):
        now = time.monotonic()
        seen.update(streams)
        if measured:
            found += ages(images, streams, start)
            if now - measured > DURATION:
                break
        elif len(seen) == cameras or now - begun > OPEN_TIMEOUT:
            opened = opened or now
            if now - opened > SETTLE_TIME:
                cpu, measured = time.process_time(), now
    spent = (time.process_time() - cpu) / (time.monotonic() - measured) / len(seen)
    result = {"way": way, "cameras": cameras, "seen": len(seen), "opened_s": opened - begun, "cpu_percent": 100 * spent}
    found.sort()
    result |= {"age_ms": 1e3 * statistics.median(found), "oldest_ms": 1e3 * found[len(found) * 99 // 100]}
    print(json.dumps(result), flush=True)
    # Exit without waiting for the reader threads.
    os._exit(0)


def main() -> None:
    if sys.argv[1:2] == ["serve"]:
        return serve()
    if sys.argv[1:2] == ["read"]:
        logging.disable()
        return read(sys.argv[2], int(sys.argv[3]), float(sys.argv[4]), int(sys.argv[5]))
    own = [sys.executable, __file__]
    with subprocess.Popen([*own, "serve"], stdout=subprocess.PIPE, text=True) as cameras:
        assert cameras.stdout is not None
        try:
            port, start = json.loads(cameras.stdout.readline())
            for count in [int(count) for count in sys.argv[1:]] or [1, 10, 40]:
                for way in WAYS:
                    subprocess.run([*own, "read", way, str(port), str(start), str(count)], check=True)
        finally:
            cameras.kill()


if __name__ == "__main__":
    main()
