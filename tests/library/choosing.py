"""Tests which pictures a program gets and how skipped ones are reported, using synthetic frames and no camera."""

import asyncio
import contextlib
import itertools
import socket
import socketserver
import threading
import time
from fractions import Fraction
from types import SimpleNamespace
from unittest import mock

import av
import mtxfleet
import numpy as np
from mtxfleet import Discontinuity, Frame
from mtxfleet.pictures import Choice, Decoder, Wanted

RATE = 25


def encoded(count, b_frames=2):
    """Returns encoded frames in decode order, with a keyframe every ten frames."""
    encoder = av.CodecContext.create("libx264", "w")
    encoder.width, encoder.height, encoder.pix_fmt, encoder.time_base = 320, 240, "yuv420p", Fraction(1, RATE)
    encoder.options = {"preset": "ultrafast", "x264-params": f"keyint=10:scenecut=0:b-adapt=0:bframes={b_frames}"}
    packets = []
    for number in range(count):
        frame = av.VideoFrame.from_ndarray(np.full((240, 320), number % 256, np.uint8), "gray")
        frame = frame.reformat(format="yuv420p")
        frame.pts = number
        packets += encoder.encode(frame)
    return [(packet.pts, bytes(packet), packet.is_keyframe) for packet in packets + encoder.encode(None)]


def frame(number, data, keyframe, skipped=0, gap=None):
    return Frame(0, "h264", number * 90_000 // RATE, [data], keyframe, None, (False,) * 3, skipped, gap)


def given(frames, after=None, **wanted):
    """Returns the delivered pictures, and each one's frame number and count of skipped frames."""
    track = SimpleNamespace(codec="h264", clock_rate=90_000)
    source = SimpleNamespace(has_more=lambda: False)
    start = SimpleNamespace(after=after)
    stream = SimpleNamespace(name="cam1", tracks=[track], start=start, _source=source, _checkpoints=False)
    choice = Choice(stream, Wanted(**wanted))
    pictures = [picture for one in frames for picture in choice.of(one)]
    assert all(picture.stream == "cam1" for picture in pictures)
    return pictures, [(picture.frame.rtp_time * RATE // 90_000, picture.skipped) for picture in pictures]


def sampling_options_select_frames():
    frames = [frame(*one) for one in encoded(60)]
    every_fifth = [(0, 0)] + [(number, 4) for number in range(5, 60, 5)]
    assert given(frames, every=5)[1] == every_fifth
    assert given(frames, fps=5)[1] == every_fifth
    assert given(frames, keyframes=True)[1] == [(0, 0)] + [(number, 9) for number in range(10, 60, 10)]
    assert len(given(frames, fps=100)[1]) > 55, "an fps above the camera's rate must deliver every frame"
    # After a restart, the interval that contained the last delivered picture is skipped.
    assert given(frames[10:], after=10 * 90_000 // RATE, fps=5)[1][0] == (15, 0)


def scaled():
    frames = [frame(*one) for one in encoded(12)]
    pictures, _ = given(frames, size=(64, 48))
    assert {picture.image.shape for picture in pictures} == {(48, 64, 3)}
    pictures, _ = given(frames, size=(64, 48), format="gray")
    assert {picture.image.shape for picture in pictures} == {(48, 64)}


def skips_and_gaps_are_reported_on_the_next_picture():
    for b_frames in (0, 2):
        sent = encoded(60, b_frames)
        behind = next(at for at, (number, _, keyframe) in enumerate(sent) if keyframe and number == 30)
        for skipped, gap in ((20, None), (0, Discontinuity(0, 0, 1, 7, "lost", 1.25))):
            frames = [frame(*one) for one in sent[:10]] + [frame(*sent[behind], skipped, gap)]
            frames += [frame(*one) for one in sent[behind + 1 :]]
            pictures, numbers = given(frames)
            at = [number for number, _ in numbers].index(30)
            assert numbers[at] == (30, skipped), numbers
            assert all(skipped == 0 for number, skipped in numbers if number != 30), numbers
            assert [repr(picture.gap) for picture in pictures if picture.gap is not None] == [repr(gap)] * (
                gap is not None
            )
            assert repr(pictures[at].gap) == repr(gap)
    assert gap.seconds == 1.25


def finishable(sent, finished):
    """Returns frames that append their index to `finished` when they are marked as done."""
    common = {"gap": None, "skipped": 0, "decode_only": False}
    return [
        SimpleNamespace(data=data, keyframe=keyframe, done=lambda at=at: finished.append(at), **common)
        for at, (_, data, keyframe) in enumerate(sent)
    ]


def done_covers_only_frames_displayed_so_far():
    sent = encoded(30) * 50
    for keyframes, nth, last in ((True, 1, 10), (False, 0, 0), (False, 1, 0), (False, 3, 3), (False, 9, 9)):
        finished, decoder = [], Decoder("h264", checkpoints=True, keyframes=keyframes, size=(2, 2), threads=1)
        pictures = [picture for one in finishable(sent, finished) for picture in decoder.decode(one)]
        pictures[nth].done()
        assert finished == [last], (keyframes, nth, finished)


def corrupted_frame_drops_pictures_until_the_next_keyframe():
    """FFmpeg reports corrupted input with errors other than "invalid data", especially for H.265."""
    for error in (av.error.PermissionError, av.error.PatchWelcomeError):
        decoder = Decoder("h264")
        decoder._context = mock.Mock(wraps=decoder._context)
        decoder._context.decode.side_effect = [mock.DEFAULT] * 5 + [error(1, "damaged")] + [mock.DEFAULT] * 10
        shown = [picture.frame.rtp_time // 3600 for one in encoded(20, 0) for picture in decoder.decode(frame(*one))]
        assert shown == [*range(5), *range(10, 20)], shown
    # Packets without a NAL unit give an empty frame, which FFmpeg would treat as the end of the stream.
    sent = encoded(20, 0)
    assert len(given([frame(*one) for one in [*sent[:5], (4, b"", False), *sent[5:]]])[1]) == 20


async def cancelled_wait_does_not_lose_its_batch():
    numbers = itertools.count()
    cameras = mtxfleet.Watch(SimpleNamespace(next=lambda: (next(numbers),), close=lambda: None))
    waits = asyncio.ensure_future(anext(cameras))
    await asyncio.sleep(0)
    # Block the event loop until the batch is ready, and then cancel the wait as a timeout would.
    time.sleep(0.2)  # noqa: ASYNC251
    waits.cancel()
    with contextlib.suppress(asyncio.CancelledError):
        await waits
    assert list(await anext(cameras)) == [0]


def options_are_validated():
    Decoder("h264", hardware="auto")
    for wrong in ({"hardware": "abacus"}, {"size": (0, 5)}, {"fps": 0}, {"fps": float("nan")}, {"every": 0}):
        with contextlib.suppress(ValueError):
            given([frame(*one) for one in encoded(1)], **wrong)
            raise AssertionError(f"{wrong} was accepted")
    with contextlib.suppress(ValueError):
        mtxfleet.watch("cam1", url="rtsp://127.0.0.1:1", cluster="lab", checkpoints=True)
        raise AssertionError("checkpoints without a worker name must be rejected")
    with contextlib.suppress(ValueError):
        mtxfleet.watch("site/*", url="rtsp://127.0.0.1:1", cluster="lab", agents=[])
        raise AssertionError("a pattern without agents must be rejected")


def watch_names_what_to_change_when_nothing_opens():
    class Unauthorized(socketserver.StreamRequestHandler):
        def handle(self):
            for line in self.rfile:
                if line.lower().startswith(b"cseq:"):
                    self.wfile.write(b'RTSP/1.0 401 Unauthorized\r\n%bWWW-Authenticate: Basic realm="a"\r\n\r\n' % line)

    with socketserver.ThreadingTCPServer(("127.0.0.1", 0), Unauthorized) as server, socket.socket() as closed:
        server.daemon_threads = True
        threading.Thread(target=server.serve_forever, daemon=True).start()
        closed.bind(("127.0.0.1", 0))
        refuses, nothing = (f"127.0.0.1:{port}" for port in (server.server_address[1], closed.getsockname()[1]))
        for streams, options, expected in [
            (["a", "b"], {"url": f"rtsp://{nothing}"}, "MTXFLEET_URL"),
            ("a", {"url": f"rtsp://{refuses}", "user": "viewer", "password": "wrong"}, "`password`"),
            ("site/*", {"url": f"rtsp://{nothing}", "agents": [f"http://{nothing}"]}, "MTXFLEET_AGENTS"),
        ]:
            try:
                next(mtxfleet.watch(streams, cluster="lab", open_timeout=2, **options))
            except mtxfleet.NotOpened as error:
                assert expected in str(error), error
            else:
                raise AssertionError("the watch opened")
        server.shutdown()


if __name__ == "__main__":
    sampling_options_select_frames()
    scaled()
    skips_and_gaps_are_reported_on_the_next_picture()
    done_covers_only_frames_displayed_so_far()
    corrupted_frame_drops_pictures_until_the_next_keyframe()
    asyncio.run(cancelled_wait_does_not_lose_its_batch())
    options_are_validated()
    watch_names_what_to_change_when_nothing_opens()
