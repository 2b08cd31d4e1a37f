"""A complete worker. It reads one camera, stores its results in SQLite, and resumes from its checkpoint on restart.

    python worker.py cam1 anpr-1 --database seen.db --url rtsp://live.example:9554 --cluster berlin

Set MTXFLEET_REDIS, MTXFLEET_AGENTS and MTXFLEET_WORKER_TOKEN to connect to the fleet. Press Ctrl-C to stop.
"""

from __future__ import annotations

import argparse
import asyncio
import hashlib
import json
import logging
import sqlite3
import sys
from dataclasses import dataclass, field
from typing import TYPE_CHECKING

import mtxfleet
from mtxfleet import Checkpoints, Discontinuity, Frame, Stream

if TYPE_CHECKING:
    from mtxfleet.pictures import Decoder

TABLES = """
    create table if not exists frames
        (id integer primary key, digest blob, wall real, keyframe int, recorded int, data blob, brightness real);
    create index if not exists by_digest on frames (digest);
    create table if not exists gaps (track int, after_time int, before_time int, lost_packets int, kind text);
"""


class Store:
    """Stores one row per frame, even if a frame is delivered again after a restart."""

    def __init__(self, path: str, keep_video: bool) -> None:
        self.database = sqlite3.connect(path, isolation_level=None)
        self.database.execute("pragma journal_mode = wal")
        # This mode survives a killed process. Syncing every frame to disk would make a busy machine fall behind.
        self.database.execute("pragma synchronous = normal")
        self.database.executescript(TABLES)
        self.keep_video = keep_video

    def frame(self, frame: Frame) -> None:
        digest = hashlib.blake2b(frame.data, digest_size=16).digest()
        # An earlier run may have stored this frame and stopped before its next checkpoint.
        if frame.replayed and self.database.execute("select 1 from frames where digest = ?", [digest]).fetchone():
            return
        row = (digest, frame.wall, frame.keyframe, frame.recorded, frame.data if self.keep_video else None)
        self.database.execute("insert into frames values (null, ?, ?, ?, ?, ?, null)", row)

    def brightness(self, frame: Frame, value: float) -> None:
        digest = hashlib.blake2b(frame.data, digest_size=16).digest()
        self.database.execute("update frames set brightness = ? where digest = ?", [value, digest])

    def gap(self, gap: Discontinuity) -> None:
        row = (gap.track, gap.after, gap.before, gap.lost_packets, gap.kind)
        self.database.execute("insert into gaps values (?, ?, ?, ?, ?)", row)


@dataclass
class Worker:
    store: Store
    decode: bool
    frames: int = 0
    pictures: int = 0
    shape: list[int] = field(default_factory=list)
    gaps: list[str] = field(default_factory=list)
    made: Decoder | None = None

    def take(self, item: Frame | Discontinuity) -> None:
        if isinstance(item, Discontinuity):
            self.gaps.append(repr(item))
            self.store.gap(item)
        elif item.track == 0:
            self.take_video(item)

    def take_video(self, frame: Frame) -> None:
        # Decode-only frames were already stored by an earlier run.
        if not frame.decode_only:
            self.frames += 1
            self.store.frame(frame)
        if not self.decode:
            frame.done()
            return
        for picture in self.decoder(frame).decode(frame):
            self.pictures += 1
            self.shape = list(picture.image.shape)
            self.store.brightness(picture.frame, float(picture.image.mean()))
            # Acknowledge the picture, not the frame, because the decoder may output it several frames later.
            picture.done()

    def decoder(self, frame: Frame) -> Decoder:
        if self.made is None:
            # Imported here because only --decode needs mtxfleet[av].
            from mtxfleet.pictures import Decoder

            self.made = Decoder(frame.codec, checkpoints=True)
        return self.made


def read(stream: Stream, worker: Worker) -> None:
    with stream:
        for item in stream.events():
            worker.take(item)


async def aread(stream: Stream, worker: Worker) -> None:
    async with stream:
        async for item in stream.aevents():
            worker.take(item)


def main() -> None:
    options = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    options.add_argument("stream")
    options.add_argument("worker")
    options.add_argument("--url")
    options.add_argument("--cluster")
    options.add_argument("--database", required=True)
    options.add_argument("--keep-video", action="store_true", help="also store the encoded frames")
    options.add_argument(
        "--decode", action="store_true", help="store the brightness of each picture (needs mtxfleet[av])"
    )
    options.add_argument("--asyncio", action="store_true")
    options.add_argument("--redundancy", type=int, default=1)
    options.add_argument("--metrics", type=int, help="serve Prometheus metrics on this port")
    given = options.parse_args()
    logging.basicConfig(level=logging.INFO, stream=sys.stderr)
    if given.metrics is not None:
        print("metrics at port", mtxfleet.serve_metrics(given.metrics), flush=True)

    worker = Worker(Store(given.database, given.keep_video), given.decode)
    stream = Stream(
        given.stream,
        given.worker,
        url=given.url,
        cluster=given.cluster,
        checkpoints=Checkpoints(explicit=True, every_frames=10, every=0.5),
        redundancy=given.redundancy,
    )
    try:
        stream.open()
        print("start", stream.start.kind, flush=True)
        if given.asyncio:
            asyncio.run(aread(stream, worker))
        else:
            read(stream, worker)
    except KeyboardInterrupt:
        pass
    seen = {key: getattr(worker, key) for key in ("frames", "pictures", "shape", "gaps")}
    counters = {} if stream.state == "opening" else stream.counters
    print(json.dumps({**seen, "counters": counters}))


if __name__ == "__main__":
    main()
