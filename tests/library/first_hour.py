"""Exercises the library as a new user would, and asserts what the guide says. Needs `cam1` with B-frames."""

import asyncio
import contextlib
import logging
import multiprocessing
import os
import pickle
import socket
import threading
import time
from unittest import mock

import mtxfleet
from mtxfleet import Stream
from mtxfleet.pictures import Decoder, pictures

logs = []


class LogCollector(logging.Handler):
    def emit(self, record):
        logs.append((time.monotonic(), record.levelno, record.getMessage()))


logging.getLogger("mtxfleet").addHandler(LogCollector())
logging.getLogger("mtxfleet").setLevel(logging.INFO)


def logged(*parts, within, level=logging.WARNING):
    """Waits for a log message at this level that contains all the parts, and returns its time."""
    end = time.monotonic() + within
    while True:
        for at, of, text in logs.copy():
            if of == level and all(part in text for part in parts):
                return at
        assert time.monotonic() < end, f"no warning with {parts} in {logs}"
        time.sleep(0.02)


def snapshot():
    with Stream("cam1", "look", latest=True) as stream:
        first = stream.picture(timeout=30)
        assert first.image.ndim == 3 and stream.state == "live", stream
        with contextlib.suppress(TimeoutError):
            # Any one call can find a picture that has just arrived.
            for _ in range(50):
                stream.picture(timeout=0.001)
            raise AssertionError("frames are 40 ms apart, so a call must time out")
        assert stream.picture(size=(32, 18), timeout=30).image.shape == (18, 32, 3)
        begun = time.monotonic()
        second = stream.picture("gray")
        assert second.image.ndim == 2 and second.frame.rtp_time != first.frame.rtp_time
        print("second snapshot after", round(time.monotonic() - begun, 3))
        assert stream.next(timeout=30) is not None, "it is still open"
    for use in (stream.open, stream.picture, lambda: iter(stream), lambda: next(pictures(stream))):
        try:
            use()
        except mtxfleet.Closed as error:
            assert "cam1" in str(error), error
        else:
            raise AssertionError("a closed stream must raise Closed")
    assert stream.next() is None


def snapshot_in_asyncio():
    async def snapshots():
        async with Stream("cam1", "alook", latest=True) as stream:
            first = await stream.apicture()
            with contextlib.suppress(asyncio.TimeoutError):
                await asyncio.wait_for(stream.apicture(), 0.001)
            second = await stream.apicture("gray")
            assert first.image.ndim == 3 and second.image.ndim == 2
            assert second.frame.rtp_time != first.frame.rtp_time

    asyncio.run(snapshots())


def take(count, **how):
    found = []
    for picture in pictures(Stream("cam1", "some"), **how):
        found.append(picture)
        if how.get("latest"):
            # Simulate a slow detector.
            time.sleep(0.3)
        if len(found) == count:
            return found


def some_pictures():
    assert [picture.skipped for picture in take(8)] == [0] * 8
    assert [picture.skipped for picture in take(4, every=5)] == [0, 4, 4, 4]
    keyframes = take(3, keyframes=True)
    assert all(picture.frame.keyframe for picture in keyframes)
    assert all(picture.skipped > 5 for picture in keyframes[1:]), keyframes
    logs.clear()
    newest = take(8, latest=True)
    assert not any("slower" in text for _, _, text in logs), logs
    # At 25 frames per second, about 7 frames are skipped in each 0.3 s, and the delay must not grow.
    assert all(picture.skipped >= 3 for picture in newest[2:]), [picture.skipped for picture in newest]
    ticks = newest[-1].frame.rtp_time - newest[2].frame.rtp_time
    assert ticks / 90_000 > 1.2, ticks


def decoder_slower_than_the_camera():
    decode = Decoder._decode

    def slowly(self, frame):
        time.sleep(0.1)
        return decode(self, frame)

    with mock.patch.object(Decoder, "_decode", slowly), mock.patch("mtxfleet.pictures._CATCH_UP_TIMEOUT", 0.2):
        assert len(take(3, latest=True)) == 3


def child(stream, frames):
    with stream:
        frames.put(stream.next(timeout=30))


def pickled():
    spawn = multiprocessing.get_context("spawn")
    frames = spawn.Queue()
    process = spawn.Process(target=child, args=(Stream("cam1", "child"), frames))
    process.start()
    frame = frames.get(timeout=60)
    process.join()
    assert frame.codec == "h264" and len(frame.data) == len(frame) > 0
    again = pickle.loads(pickle.dumps(frame))
    assert (again.data, again.rtp_time, again.wall, again.gap) == (frame.data, frame.rtp_time, frame.wall, frame.gap)
    (picture,) = take(1)
    assert (pickle.loads(pickle.dumps(picture)).image == picture.image).all()
    with Stream("cam1", "open") as stream:
        try:
            pickle.dumps(stream)
        except TypeError as error:
            assert "open" in str(error)
        else:
            raise AssertionError("an open stream was pickled")


def mistakes():
    environment = {name: os.environ.pop(name) for name in list(os.environ) if name.startswith("MTXFLEET_")}
    try:
        Stream("cam1", "a b", via="tunnel", latest=-1, buffer=-5, leg_timeout=float("nan"), checkpoints=True)
    except ValueError as error:
        for part in ("url", "cluster", "worker id", "via", "latest", "buffer", "leg_timeout", "journal"):
            assert part in str(error), f"{part} is missing in:\n{error}"
    else:
        raise AssertionError("invalid options were accepted")
    try:
        Stream(
            "cam1",
            "w",
            url=7,
            cluster="lab",
            buffer="256",
            latest=-1,
            open_timeout=None,
            agents=8780,
            on_discontinuity=1,
        )
    except ValueError as error:
        for part in ("url", "buffer", "latest", "open_timeout", "agents", "on_discontinuity"):
            assert str(error).count(f"{part}:") == 1, f"{part} must appear exactly once in:\n{error}"
    else:
        raise AssertionError("options of the wrong type were accepted")
    try:
        Stream("cam1", "w", url="rtsps://live.example", cluster="lab", authority="/nowhere/ca.pem")
    except ValueError as error:
        assert "/nowhere/ca.pem" in str(error), error
    else:
        raise AssertionError("a missing CA file was accepted")
    os.environ.update(environment)

    begun = time.monotonic()
    nowhere = Stream("cam99", "nobody", open_timeout=3)
    try:
        nowhere.open()
    except mtxfleet.NotOpened as error:
        assert "stream cam99 is not published" in str(error), error
    assert nowhere.state == "closed", nowhere
    delay = logged("stream cam99 is not published", within=0) - begun
    assert delay < 2, delay

    try:
        next(pictures(Stream("cam1", "blind"), track=7))
    except ValueError as error:
        assert "cam1 has no H.264 or H.265 in track 7" in str(error), error
    else:
        raise AssertionError("a missing track was accepted")

    with Stream("cam1", "astray", cluster="elsewhere", worker_token="guessed") as stream:
        assert stream.next(timeout=30) is not None, "frames must arrive despite the wrong cluster name"
        logged("cam1", "check `cluster`", within=5)
    with Stream("cam1", "guessing", worker_token="guessed"):
        logged("cam1", "worker_token", within=5)
    with Stream("cam1", "alone", redis="redis://127.0.0.1:1", agents=["http://127.0.0.1:1"]):
        logged("cam1", "Redis", within=5)
        logged("cam1", "http://127.0.0.1:1", within=5)


class Proxy:
    """A TCP proxy between the worker and the load balancer, whose connections can be cut."""

    def __init__(self, url):
        host, port = url.removeprefix("rtsp://").rsplit(":", 1)
        self.to, self.open, self.sockets = (host, int(port)), True, []
        self.server = socket.create_server(("127.0.0.1", 0))
        self.url = f"rtsp://127.0.0.1:{self.server.getsockname()[1]}"
        threading.Thread(target=self.accept, daemon=True).start()

    def accept(self):
        while True:
            near, _ = self.server.accept()
            if not self.open:
                near.close()
                continue
            far = socket.create_connection(self.to)
            self.sockets += [near, far]
            for ends in ((near, far), (far, near)):
                threading.Thread(target=self.copy, args=ends, daemon=True).start()

    def copy(self, source, to):
        with contextlib.suppress(OSError):
            while data := source.recv(65536):
                to.sendall(data)

    def cut(self):
        self.open = False
        for end in self.sockets:
            with contextlib.suppress(OSError):
                end.shutdown(socket.SHUT_RDWR)


def an_outage():
    line = Proxy(os.environ["MTXFLEET_URL"])
    with Stream("cam1", "cut-off", url=line.url) as stream:
        stream.next(timeout=30)
        logs.clear()
        line.cut()
        logged("cam1: a leg has ended", within=30, level=logging.INFO)
        logged("cam1", "frames have stopped arriving", within=30)
        line.open = True
        logged("cam1", "frames are arriving again", within=30)


STEPS = (
    snapshot,
    snapshot_in_asyncio,
    some_pictures,
    decoder_slower_than_the_camera,
    pickled,
    mistakes,
    an_outage,
)

if __name__ == "__main__":
    for step in STEPS:
        begun = time.monotonic()
        step()
        print(step.__name__, "took", round(time.monotonic() - begun, 1), flush=True)
