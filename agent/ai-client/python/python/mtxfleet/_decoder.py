"""Encoded frames in, pictures out, with PyAV: the only place that knows it."""

from __future__ import annotations

import logging
from collections.abc import Iterator
from dataclasses import dataclass, field
from functools import cache
from typing import Any, cast

try:
    import av
    from av.codec.hwaccel import HWAccel, hwdevices_available
    from av.video.codeccontext import VideoCodecContext
    from av.video.frame import VideoFrame
    from av.video.reformatter import VideoReformatter
    from numpy.typing import NDArray
except ImportError as _error:  # pragma: no cover
    raise ImportError("decoding needs PyAV and numpy: pip install 'mtxfleet[av]'") from _error

from ._native import Discontinuity, Frame

_log = logging.getLogger("mtxfleet")

CODECS = {"h264": "h264", "h265": "hevc"}

#: Frames that a decoder may hold back, B-frames and threads counted; older ones will give no picture any more.
_HELD_BACK = 64


@dataclass(slots=True)
class _Fed:
    """A frame that is in the decoder."""

    frame: Frame
    #: The last frame that can be finished with while this one's picture has not come.
    before: Frame | None
    #: Frames right before it of which no picture is made, and what is missing there.
    left_out: int
    gap: Discontinuity | None


@dataclass(frozen=True, slots=True)
class Picture:
    """A decoded picture and the frame that it came in. It can be pickled, and is then of no stream any more."""

    #: Height x width x 3 (or height x width for ``gray``), 8 bits each.
    image: NDArray[Any]
    frame: Frame
    #: The last frame up to which no picture is still to come.
    _finishes: Frame | None = field(repr=False, compare=False)
    #: Pickles have this place.
    _unused: int = field(repr=False, compare=False)
    #: Pictures that were passed over since the one given before, frames that were not decoded among them.
    skipped: int = 0
    #: The stream's name.
    stream: str = ""
    #: What is missing since the picture given before: the longest gap, where there are several.
    gap: Discontinuity | None = None

    @property
    def wall(self) -> float | None:
        """Seconds since 1970 when the camera took it; ``None`` until that is known. ``frame.received`` is when it came."""
        return self.frame.wall

    def done(self) -> None:
        """This picture and all that were given before it are finished with: for streams with ``Checkpoints(explicit=True)``.

        Not the same as ``picture.frame.done()``, where there are B-frames: frames come in another order than pictures,
        and the one before in that order may not have been shown yet.
        """
        if self._finishes is not None:
            self._finishes.done()

    def __reduce__(self) -> tuple[Any, ...]:
        return Picture, (self.image, self.frame, None, 0, self.skipped, self.stream, self.gap)


@dataclass(slots=True)
class Decoded:
    """A picture as the decoder has it. Making an array of it may cost as much as decoding it."""

    picture: VideoFrame
    frame: Frame
    finishes: Frame | None
    #: Its place among all frames, those that were left out counted.
    place: int
    gap: Discontinuity | None


class Decoder:
    """Encoded frames in, pictures out, in the order in which they are shown.

    ``format`` is a pixel format of FFmpeg that numpy can hold: ``bgr24``, ``rgb24``, ``gray``. The decoder is kept over all
    moves. After a gap, frames are not shown until the next keyframe: what a decoder makes of a damaged reference is no
    picture of anything. Frames that are for decoding only (``frame.decode_only``) are decoded and not shown.

    ``checkpoints``: :meth:`Picture.done` is going to be called. ``keyframes``: nothing else is decoded. ``size``: width and
    height that pictures are scaled to. ``hardware``: as in :func:`pictures`. ``threads``: for one picture; 0 for as many as
    there are cores.
    """

    def __init__(
        self,
        codec: str,
        format: str = "bgr24",
        checkpoints: bool = False,
        *,
        keyframes: bool = False,
        size: tuple[int, int] | None = None,
        hardware: str | None = None,
        threads: int = 0,
    ) -> None:
        if codec not in CODECS:
            raise ValueError(f"{codec} is no video that can be decoded here: h264 or h265")
        self._context = _context(CODECS[codec], hardware, threads)
        self._format = format
        self._size = size
        self._keyframes = keyframes
        self._waits_for_keyframe = True
        self._has_complained = False
        #: Frames in the decoder, by the number that they were given.
        self._held: dict[int, _Fed] = {}
        self._checkpoints = checkpoints
        #: Of those that are to be finished with, the one that came last.
        self._last: Frame | None = None
        self._fed = 0
        self._shown = 0
        #: Frames since the one fed last, and those before any picture that was shown.
        self._left_out = 0
        self._all_left_out = 0
        self._gap: Discontinuity | None = None
        self._scaler = VideoReformatter()

    def decode(self, frame: Frame) -> Iterator[Picture]:
        """The pictures that are complete with this frame: none, one, or several."""
        for decoded in self._decode(frame):
            yield self.picture(decoded)

    def flush(self) -> Iterator[Picture]:
        """What the decoder still holds back; for the end of a stream."""
        for decoded in self._decoded(None):
            yield self.picture(decoded)

    def _decode(self, frame: Frame) -> Iterator[Decoded]:
        if frame.gap is not None or frame.skipped:
            yield from self._drained()
            self._drop(0)
            self._waits_for_keyframe = True
            self._gap = longer(self._gap, frame.gap)
            self._left_out += frame.skipped
        before = self._last
        # Those for decoding only were finished with in an earlier life.
        if self._checkpoints and not frame.decode_only:
            self._last = frame
        # An empty packet is FFmpeg's sign for the end of a stream.
        if (self._waits_for_keyframe or self._keyframes) and not frame.keyframe or not frame.data:
            self._left_out += not frame.decode_only
            return
        self._waits_for_keyframe = False
        # The decoder hands a packet's time on to its picture; a number of our own cannot come twice.
        self._fed += 1
        packet = av.Packet(frame.data)
        packet.pts = self._fed
        self._held[self._fed] = _Fed(frame, before, self._left_out, self._gap)
        self._left_out, self._gap = 0, None
        self._drop(_HELD_BACK)
        yield from self._decoded(packet)
        if self._keyframes:
            # It stands alone: the decoder need not hold it back for what comes next.
            yield from self._drained()

    def _drained(self) -> Iterator[Decoded]:
        yield from self._decoded(None)
        self._context.flush_buffers()

    def _decoded(self, packet: Any) -> Iterator[Decoded]:
        try:
            decoded = self._context.decode(packet)
        except EOFError:
            return
        except av.error.FFmpegError as error:
            # Damaged by the camera itself: nothing to show until the next keyframe.
            if not self._has_complained:
                _log.warning("a frame cannot be decoded; pictures go on at the next keyframe: %s", error)
            self._has_complained = True
            self._waits_for_keyframe = True
            self._drop(0)
            return
        for picture in decoded:
            fed = self._held.pop(picture.pts or 0, None)
            if fed is None or fed.frame.decode_only:
                continue
            self._shown += 1
            self._all_left_out += fed.left_out
            finishes = next((held.before for held in self._held.values()), self._last)
            yield Decoded(picture, fed.frame, finishes, self._shown + self._all_left_out, fed.gap)

    def image(self, decoded: Decoded) -> NDArray[Any]:
        """Scaled and converted, with the GIL released."""
        width, height = self._size or (None, None)
        return self._scaler.reformat(decoded.picture, width, height, self._format, **_ONE_THREAD).to_ndarray()

    def picture(
        self, decoded: Decoded, skipped: int = 0, stream: str = "", image: NDArray[Any] | None = None
    ) -> Picture:
        image = self.image(decoded) if image is None else image
        return Picture(image, decoded.frame, decoded.finishes, 0, skipped, stream, decoded.gap)

    def _drop(self, keep: int) -> None:
        while len(self._held) > keep:
            del self._held[next(iter(self._held))]


def longer(one: Discontinuity | None, other: Discontinuity | None) -> Discontinuity | None:
    if one is None or other is None:
        return one or other
    return max(one, other, key=lambda gap: gap.seconds or 0.0)


def _context(codec: str, hardware: str | None, threads: int) -> VideoCodecContext:
    device = None if hardware is None else _device(codec, hardware)
    accelerated = None if device is None else HWAccel(device, allow_software_fallback=True)
    context = cast(VideoCodecContext, av.CodecContext.create(codec, "r", accelerated))
    # A thread for each frame would hold back as many pictures.
    context.thread_type = "SLICE"
    context.thread_count = threads
    return context


def _find_device(codec: str, hardware: str) -> str | None:
    """What decodes this codec here. ``auto`` has none where nothing does."""
    faults = []
    for device in hwdevices_available() if hardware == "auto" else [hardware]:
        try:
            av.CodecContext.create(codec, "r", HWAccel(device))
        except (av.error.FFmpegError, ValueError, RuntimeError, NotImplementedError) as error:
            faults.append(f"{device}: {error}")
        else:
            return device
    if hardware == "auto":
        return None
    raise ValueError(f'hardware: {"; ".join(faults)}. "auto" takes what there is, and else the processor')


_device = cache(_find_device)


def _one_thread() -> dict[str, Any]:
    """Threads for a single picture cost more than they bring; older releases of PyAV have none."""
    try:
        VideoReformatter().reformat(VideoFrame(16, 16, "yuv420p"), format="gray", threads=1)
    except TypeError:
        return {}
    return {"threads": 1}


_ONE_THREAD = _one_thread()
