"""Decodes frames into pictures. This is the only module that uses PyAV."""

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

#: The maximum decoder delay in frames, including B-frames and threads. Older frames will never yield a picture.
_MAX_DELAY = 64


@dataclass(slots=True)
class _Fed:
    """A frame that was sent to the decoder and has not yielded its picture yet."""

    frame: Frame
    #: The last frame that can be marked as done while this frame's picture is pending.
    before: Frame | None
    #: The number of frames skipped directly before this frame. ``gap`` is any loss at that point.
    left_out: int
    gap: Discontinuity | None


@dataclass(frozen=True, slots=True)
class Picture:
    """A decoded picture and its encoded frame. A pickled copy is detached from its stream, so ``done`` does nothing."""

    #: Height x width x 3 (or height x width for ``gray``), 8 bits each.
    image: NDArray[Any]
    frame: Frame
    #: The last frame up to which all pictures have been delivered.
    _finishes: Frame | None = field(repr=False, compare=False)
    #: Keeps the field positions compatible with existing pickles.
    _unused: int = field(repr=False, compare=False)
    #: The number of pictures skipped since the previous picture, including frames that were not decoded.
    skipped: int = 0
    #: The stream's name.
    stream: str = ""
    #: The loss since the previous picture. If there were several gaps, this is the longest.
    gap: Discontinuity | None = None

    @property
    def wall(self) -> float | None:
        """The capture time in Unix seconds, or ``None`` if not known yet. ``frame.received`` is the arrival time."""
        return self.frame.wall

    def done(self) -> None:
        """Mark this picture and all earlier pictures as processed. Use this with ``Checkpoints(explicit=True)``.

        Do not call ``picture.frame.done()`` instead. With B-frames, decode order differs from display order, so that
        call could also acknowledge a frame whose picture has not been delivered yet.
        """
        if self._finishes is not None:
            self._finishes.done()

    def __reduce__(self) -> tuple[Any, ...]:
        return Picture, (self.image, self.frame, None, 0, self.skipped, self.stream, self.gap)


@dataclass(slots=True)
class Decoded:
    """A picture in the decoder's own format. Converting it to an array can cost as much as decoding it."""

    picture: VideoFrame
    frame: Frame
    finishes: Frame | None
    #: The picture's position in the stream, counting skipped frames.
    place: int
    gap: Discontinuity | None


class Decoder:
    """Decodes frames into pictures, in display order.

    One decoder serves a stream across all moves. After a gap it yields no pictures until the next keyframe, because
    frames with missing references would be corrupt. Frames with ``frame.decode_only`` are decoded but not yielded.

    * ``format``: an FFmpeg pixel format that numpy can represent, such as ``bgr24``, ``rgb24`` or ``gray``.
    * ``checkpoints``: set this if you will call :meth:`Picture.done`.
    * ``keyframes``: decode only keyframes.
    * ``size``: the width and height to scale pictures to.
    * ``hardware``: see :func:`pictures`.
    * ``threads``: the number of threads used per picture, or 0 for one per core.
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
            raise ValueError(f"cannot decode {codec}: the codec must be h264 or h265")
        self._context = _context(CODECS[codec], hardware, threads)
        self._format = format
        self._size = size
        self._keyframes = keyframes
        self._waits_for_keyframe = True
        self._has_complained = False
        #: The frames in the decoder, keyed by the packet number used as their pts.
        self._held: dict[int, _Fed] = {}
        self._checkpoints = checkpoints
        #: The most recent frame that counts towards checkpoints.
        self._last: Frame | None = None
        self._fed = 0
        self._shown = 0
        #: The frames skipped since the last decoded frame, and the total skipped before the last picture.
        self._left_out = 0
        self._all_left_out = 0
        self._gap: Discontinuity | None = None
        self._scaler = VideoReformatter()

    def decode(self, frame: Frame) -> Iterator[Picture]:
        """Decode a frame and yield the pictures that it completes. There may be none, one or several."""
        for decoded in self._decode(frame):
            yield self.picture(decoded)

    def flush(self) -> Iterator[Picture]:
        """Yield the pictures that are still buffered in the decoder. Call this at the end of a stream."""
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
        # Decode-only frames were already processed by an earlier run.
        if self._checkpoints and not frame.decode_only:
            self._last = frame
        # Skip empty frames, because FFmpeg treats an empty packet as the end of the stream.
        if (self._waits_for_keyframe or self._keyframes) and not frame.keyframe or not frame.data:
            self._left_out += not frame.decode_only
            return
        self._waits_for_keyframe = False
        # The decoder copies a packet's pts to its picture. Use a counter, because RTP timestamps can repeat.
        self._fed += 1
        packet = av.Packet(frame.data)
        packet.pts = self._fed
        self._held[self._fed] = _Fed(frame, before, self._left_out, self._gap)
        self._left_out, self._gap = 0, None
        self._drop(_MAX_DELAY)
        yield from self._decoded(packet)
        if self._keyframes:
            # A keyframe is self-contained, so flush its picture without waiting for more input.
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
            # The camera sent a corrupt frame. Skip to the next keyframe.
            if not self._has_complained:
                _log.warning("cannot decode a frame; skipping to the next keyframe: %s", error)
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
        """Scale the picture and convert it to an array. PyAV releases the GIL while scaling."""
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
    # Frame threading would delay the output by one picture per thread.
    context.thread_type = "SLICE"
    context.thread_count = threads
    return context


def _find_device(codec: str, hardware: str) -> str | None:
    """Return a hardware device that can decode the codec. With ``auto``, return ``None`` if there is no such device."""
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
    raise ValueError(f'hardware: {"; ".join(faults)}. Use "auto" to fall back to the CPU')


_device = cache(_find_device)


def _one_thread() -> dict[str, Any]:
    """Return options for single-threaded scaling, which is faster. Older PyAV releases lack the ``threads`` option."""
    try:
        VideoReformatter().reformat(VideoFrame(16, 16, "yuv420p"), format="gray", threads=1)
    except TypeError:
        return {}
    return {"threads": 1}


_ONE_THREAD = _one_thread()
