"""Decodes the video of one camera into numpy arrays. Needs ``pip install mtxfleet[av]``.

from mtxfleet import Stream
from mtxfleet.pictures import pictures

for picture in pictures(Stream("cam1", worker="anpr-1"), latest=True, size=(640, 360)):
    detect(picture.image)           # numpy, height x width x 3, BGR as in OpenCV

To read many cameras in one loop, use :func:`mtxfleet.watch`.
"""

from __future__ import annotations

import time
from collections.abc import AsyncIterator, Iterator
from contextlib import aclosing
from dataclasses import dataclass
from typing import Any

from ._decoder import CODECS, Decoded, Decoder, Picture, longer
from ._native import Closed, Discontinuity, Frame, TracksChanged
from ._stream import Stream

__all__ = ["Decoder", "Picture", "apictures", "pictures"]

#: With ``latest``, frames are skipped without decoding once the lag exceeds this many seconds. A smaller backlog is
#: decoded, because most machines decode many times faster than real time.
_MAX_DECODE_LAG = 5.0

#: A picture is delivered after this many seconds even if newer frames are queued, which is always so when decoding is
#: slower than the camera. This is usually enough to decode everything since the last keyframe (at worst 20 s).
_CATCH_UP_TIMEOUT = 5.0


@dataclass(frozen=True, slots=True)
class Wanted:
    """Options for selecting and decoding pictures. Raises ``ValueError`` for invalid values."""

    format: str = "bgr24"
    track: int | None = None
    latest: bool = False
    every: int = 1
    keyframes: bool = False
    fps: float | None = None
    size: tuple[int, int] | None = None
    hardware: str | None = None
    threads: int = 0

    def __post_init__(self) -> None:
        if self.every < 1:
            raise ValueError(f"every: {self.every} is invalid; use 1 for all pictures or 5 for one in five")
        if self.fps is not None and not 0 < self.fps < float("inf"):
            raise ValueError(f"fps: {self.fps} is invalid; use a positive rate such as 5 or 0.1")
        if self.size is not None and (len(self.size) != 2 or min(self.size) < 1):
            raise ValueError(f"size: {self.size} is invalid; use a width and height such as (640, 360)")

    def decoder(self, codec: str, checkpoints: bool) -> Decoder:
        return Decoder(
            codec,
            self.format,
            checkpoints,
            keyframes=self.keyframes,
            size=self.size,
            hardware=self.hardware,
            threads=self.threads,
        )


class Choice:
    """Selects the pictures of a stream to deliver, and counts the pictures skipped before each."""

    def __init__(self, stream: Stream, wanted: Wanted) -> None:
        self._track = _video(stream, wanted.track)
        self._stream = stream
        self._wanted = wanted
        self.decoder = wanted.decoder(stream.tracks[self._track].codec, stream._checkpoints)
        self._clock_rate = stream.tracks[self._track].clock_rate
        self._newest: Decoded | None = None
        #: The number of pictures since the last selected one. The initial value selects the first picture.
        self._since = wanted.every - 1
        #: The time slot (1 / ``fps`` seconds) of the last selected picture. Slots are the same across restarts.
        after = stream.start.after
        self._part = None if after is None else self._part_of(after)
        #: The longest gap since the last selected picture.
        self._gap: Discontinuity | None = None
        #: The stream position of the last delivered picture.
        self._given = 0
        #: The time since which a picture has been held back because newer frames are queued.
        self._due: float | None = None

    def of(self, frame: Frame) -> Iterator[Picture]:
        """Decode a frame and yield the pictures that should be delivered now."""
        for decoded in self.due(frame):
            if self._wanted.latest:
                self._newest = decoded
            else:
                yield self.given(decoded)
        # Check this for frames of other tracks too, because such a frame may be the last in the queue.
        if self._newest is not None:
            now = time.monotonic()
            self._due = self._due or now
            if now - self._due > _CATCH_UP_TIMEOUT or not self._stream._source.has_more():
                newest, self._newest, self._due = self._newest, None, None
                yield self.given(newest)

    def due(self, frame: Frame) -> Iterator[Decoded]:
        """Decode a frame and yield the pictures that ``every`` and ``fps`` allow."""
        if frame.track != self._track:
            return
        for decoded in self.decoder._decode(frame):
            self._since += 1
            self._gap = longer(self._gap, decoded.gap)
            part = self._part_of(decoded.frame.rtp_time)
            if self._since >= self._wanted.every and (part is None or part != self._part):
                yield decoded

    def chosen(self, decoded: Decoded) -> Decoded:
        self._since, self._part = 0, self._part_of(decoded.frame.rtp_time)
        decoded.gap, self._gap = self._gap, None
        return decoded

    def given(self, decoded: Decoded) -> Picture:
        return self.picture(self.chosen(decoded))

    def picture(self, decoded: Decoded, image: Any = None) -> Picture:
        # Frames before the first picture do not count as skipped.
        skipped = decoded.place - self._given - 1 if self._given else 0
        self._given = decoded.place
        return self.decoder.picture(decoded, skipped, self._stream.name, image)

    def _part_of(self, rtp_time: int) -> float | None:
        fps = self._wanted.fps
        return None if fps is None else rtp_time * fps // self._clock_rate


def pictures(
    stream: Stream,
    format: str = "bgr24",
    track: int | None = None,
    *,
    latest: bool = False,
    every: int = 1,
    keyframes: bool = False,
    fps: float | None = None,
    size: tuple[int, int] | None = None,
    hardware: str | None = None,
) -> Iterator[Picture]:
    """Iterate over the decoded pictures of the first video track, or of ``track``. Closes the stream at the end.

    These options reduce the number of pictures and can be combined. ``picture.skipped`` counts the skipped pictures.

    * ``latest=True``: always deliver the newest picture. Use this if your program may be slower than the camera.
    * ``fps=5``: deliver at most five pictures per second of camera time.
    * ``every=5``: deliver every fifth picture.
    * ``keyframes=True``: decode only keyframes, which takes much less CPU.

    ``size=(640, 360)`` scales pictures to that width and height. ``hardware="auto"`` decodes on a GPU if PyAV finds a
    suitable one. You can also name an FFmpeg device type, such as ``"cuda"`` or ``"vaapi"``.

    With ``Stream(checkpoints=True)``, requesting a picture marks the previous picture as processed. With
    ``Checkpoints(explicit=True)``, call :meth:`Picture.done`.

    Receiving, decoding and scaling release the GIL, so streams in separate threads run in parallel. Raises the same
    errors as iterating over the stream, and ``ValueError`` if the stream has no H.264 or H.265 track.
    """
    wanted = Wanted(format, track, latest, every, keyframes, fps, size, hardware)
    _prepare(stream, latest)
    return _pictures(stream, wanted)


def apictures(
    stream: Stream,
    format: str = "bgr24",
    track: int | None = None,
    *,
    latest: bool = False,
    every: int = 1,
    keyframes: bool = False,
    fps: float | None = None,
    size: tuple[int, int] | None = None,
    hardware: str | None = None,
) -> AsyncIterator[Picture]:
    """Like :func:`pictures`, for asyncio. Decoding runs in the event loop's thread.

    Cancelling a wait closes the stream. If you need timeouts, iterate over the stream and use a :class:`Decoder`.
    """
    wanted = Wanted(format, track, latest, every, keyframes, fps, size, hardware)
    _prepare(stream, latest)
    return _apictures(stream, wanted)


def _prepare(stream: Stream, latest: bool) -> None:
    if latest:
        stream._prefer_newest(_MAX_DECODE_LAG)


def _pictures(stream: Stream, wanted: Wanted) -> Iterator[Picture]:
    automatic = stream._in_pictures()
    with stream:
        choice = Choice(stream, wanted)
        for frame in stream._frames(decodes=wanted.latest):
            for picture in choice.of(frame):
                yield picture
                if automatic:
                    picture.done()


async def _apictures(stream: Stream, wanted: Wanted) -> AsyncIterator[Picture]:
    automatic = stream._in_pictures()
    async with stream:
        choice = Choice(stream, wanted)
        async for frame in stream._aframes(decodes=wanted.latest):
            for picture in choice.of(frame):
                yield picture
                if automatic:
                    picture.done()


class _Snapshotter:
    """The decoder state of :meth:`Stream.picture`. Keeping it between calls avoids waiting for a new keyframe."""

    def __init__(self, stream: Stream) -> None:
        self._stream = stream
        self._choice: Choice | None = None

    def at(self, format: str, size: tuple[int, int] | None, timeout: float | None) -> Picture:
        until = None if timeout is None else time.monotonic() + timeout
        while True:
            left = None if until is None else max(0.0, until - time.monotonic())
            item = self._stream._item(left, decodes=True)
            if item is None:
                raise self._closed()
            for picture in self._of(item, format, size):
                return picture

    async def aat(self, format: str, size: tuple[int, int] | None) -> Picture:
        async with aclosing(self._stream._aframes(decodes=True)) as frames:
            async for frame in frames:
                for picture in self._of(frame, format, size):
                    return picture
        raise self._closed()

    def _of(self, item: Frame | Discontinuity, format: str, size: tuple[int, int] | None) -> Iterator[Picture]:
        if isinstance(item, Discontinuity):
            return iter(())
        if self._choice is None:
            self._choice = Choice(self._stream, Wanted(latest=True))
        self._choice.decoder._format, self._choice.decoder._size = format, size
        return self._choice.of(item)

    def _closed(self) -> Closed:
        return Closed(f"{self._stream.name}: the stream was closed before a picture arrived")


class _NoVideo(TracksChanged, ValueError):
    """The stream has no decodable video. This is a ``TracksChanged`` so that callers who reopen streams keep trying."""


def _video(stream: Stream, track: int | None) -> int:
    for index, found in enumerate(stream.tracks):
        if track in (None, index) and found.codec in CODECS:
            return index
    if track is None:
        raise _NoVideo(f"{stream.name} has no H.264 or H.265")
    raise ValueError(f"{stream.name} has no H.264 or H.265 in track {track}")
