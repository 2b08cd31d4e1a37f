from typing import Any, Literal, final

__all__ = [
    "CheckpointError",
    "Closed",
    "Discontinuity",
    "Frame",
    "Gone",
    "NotOpened",
    "Notifier",
    "Source",
    "Start",
    "StreamError",
    "Superseded",
    "Track",
    "TracksChanged",
    "__version__",
    "close_all",
    "metrics_text",
    "published",
    "serve_metrics",
    "wait_any",
]

__version__: str

def metrics_text() -> str:
    """Return the metrics of all open streams in this process, in Prometheus text format 0.0.4."""

def serve_metrics(host: str, port: int) -> int: ...
def wait_any(sources: list[Source], timeout: float, decodes: bool) -> bool: ...
def close_all(sources: list[Source]) -> None: ...
def published(options: dict[str, Any]) -> list[str]: ...

class StreamError(Exception):
    """A stream could not be opened or has ended."""

class NotOpened(StreamError):
    """The stream did not start within ``open_timeout``."""

class Closed(StreamError):
    """The stream was closed or has ended. Create a new stream."""

class Gone(StreamError):
    """The stream was unavailable for longer than ``give_up_after``."""

class TracksChanged(StreamError):
    """The camera's tracks or codecs changed. Recreate your decoders and open the stream again."""

class CheckpointError(StreamError):
    """The worker's checkpoint cannot be read or written, so the stream stops instead of guessing a position."""

class Superseded(CheckpointError):
    """Another worker with the same name has taken over the stream. Stop this worker or give it a unique name."""

@final
class Track:
    """One track of a stream."""

    @property
    def media(self) -> str:
        """``video``, ``audio`` or ``application``."""
    @property
    def encoding(self) -> str:
        """The encoding name from the SDP, in lower case, such as ``h264``, ``h265`` or ``mpeg4-generic``."""
    @property
    def codec(self) -> Literal["h264", "h265", "other"]:
        """``h264``, ``h265`` or ``other``."""
    @property
    def clock_rate(self) -> int:
        """The number of :attr:`Frame.rtp_time` ticks per second."""
    @property
    def parameter_sets(self) -> bytes:
        """H.264 and H.265: parameter sets in Annex B form; empty when the camera's SDP has none."""
    @property
    def fmtp(self) -> str | None:
        """The SDP's format parameters."""

@final
class Start:
    """The position at which a stream started."""

    @property
    def kind(self) -> Literal["live", "resumed", "unknown"]:
        """``live``: there was no checkpoint, or checkpoints are off.

        ``resumed``: the stream continues after the last processed frame.

        ``unknown``: the stream started live, but a checkpoint may exist. Redis is unreachable or has lost its data,
        and the journal has no checkpoint.
        """
    @property
    def done(self) -> int:
        """If resumed, the number of frames processed by earlier runs."""
    @property
    def after(self) -> int | None:
        """If resumed, the :attr:`Frame.rtp_time` of the last processed frame."""
    @property
    def at(self) -> float | None:
        """If resumed, the capture time of the last processed frame, in Unix seconds."""
    @property
    def why(self) -> str | None:
        """If the kind is ``unknown``, the reason why no checkpoint could be read."""

@final
class Discontinuity:
    """A point in the stream where frames are or may be missing."""

    def __new__(
        cls,
        track: int,
        after: int | None,
        before: int,
        lost_packets: int | None,
        kind: Literal["lost", "unproven_switch"],
        seconds: float | None = None,
        /,
    ) -> Discontinuity: ...
    def __getnewargs__(self) -> tuple[Any, ...]: ...
    @property
    def track(self) -> int:
        """Index into ``Stream.tracks``."""
    @property
    def after(self) -> int | None:
        """:attr:`Frame.rtp_time` of the last frame before the gap."""
    @property
    def before(self) -> int:
        """:attr:`Frame.rtp_time` of the first frame after the gap."""
    @property
    def lost_packets(self) -> int | None:
        """The number of missing packets, or ``None`` if the sequence numbers do not reveal it."""
    @property
    def kind(self) -> Literal["lost", "unproven_switch"]:
        """``lost``: some packets never arrived. ``unproven_switch``: frames may be missing or repeated."""
    @property
    def seconds(self) -> float | None:
        """The time between the frames on either side of the gap, or ``None`` if no frame preceded it."""

@final
class Frame:
    """One encoded video or audio frame (an access unit). Frames arrive in decode order and can be pickled."""

    def __new__(
        cls,
        track: int,
        codec: Literal["h264", "h265", "other"],
        rtp_time: int,
        payloads: list[bytes],
        keyframe: bool,
        wall: float | None,
        flags: tuple[bool, bool, bool],
        skipped: int,
        gap: Discontinuity | None,
        received: float = 0.0,
        /,
    ) -> Frame: ...
    def __getnewargs__(self) -> tuple[Any, ...]: ...
    @property
    def track(self) -> int:
        """Index into ``Stream.tracks``."""
    @property
    def codec(self) -> Literal["h264", "h265", "other"]:
        """``h264``, ``h265`` or ``other``."""
    @property
    def rtp_time(self) -> int:
        """The timestamp in ticks of the track's clock, continuous across moves. It can decrease with B-frames."""
    @property
    def wall(self) -> float | None:
        """The capture time in Unix seconds, or ``None`` if not known yet.

        Servers send the time with their first keyframe. It then also becomes available on earlier frames.
        """
    @property
    def received(self) -> float:
        """The arrival time in Unix seconds, according to this machine's clock."""
    @property
    def keyframe(self) -> bool:
        """Whether a decoder can start at this frame."""
    @property
    def data(self) -> bytes:
        """For H.264 and H.265, the NAL units in Annex B format. For other codecs, the concatenated RTP payloads."""
    @property
    def payloads(self) -> list[bytes]:
        """One ``bytes`` per RTP packet. For H.264 and H.265, a single ``bytes`` with the whole frame."""
    @property
    def gap(self) -> Discontinuity | None:
        """The loss directly before this frame, if any."""
    @property
    def skipped(self) -> int:
        """The number of frames on this track that ``Stream(latest=...)`` skipped directly before this frame."""
    @property
    def decode_only(self) -> bool:
        """Whether an earlier run already processed this frame. It is repeated only because later frames reference
        it, so decode it but do not process it again."""
    @property
    def replayed(self) -> bool:
        """Whether this frame was captured while the worker was down, or shortly before. An earlier run may have
        processed it after writing its last checkpoint."""
    @property
    def recorded(self) -> bool:
        """Whether this frame comes from a recording. The video is unchanged, but ``rtp_time`` may be a few ticks off."""
    def done(self) -> None:
        """Mark this frame and all earlier frames on its track as processed, so that a restart resumes after them.

        This never blocks. It has an effect only with checkpoints, and only on the first video track.
        """
    def __len__(self) -> int:
        """Return the size of ``data`` in bytes."""

@final
class Notifier:
    def __new__(cls) -> Notifier: ...
    def fileno(self) -> int: ...
    def answer(self) -> bool: ...

@final
class Source:
    def __new__(cls, options: dict[str, Any]) -> Source: ...
    def open(self) -> None: ...
    def open_async(self, notifier: Notifier) -> bool: ...
    def next(self, timeout: float | None = None, decodes: bool = False) -> Frame | Discontinuity | None: ...
    def ready_async(self, notifier: Notifier, decodes: bool = False) -> bool: ...
    def take(self) -> Frame | Discontinuity | None: ...
    def now(self, decodes: bool) -> Frame | Discontinuity | None: ...
    def has_more(self) -> bool: ...
    @property
    def is_fresh(self) -> bool: ...
    @property
    def is_over(self) -> bool: ...
    def close(self) -> None: ...
    def close_async(self, notifier: Notifier) -> bool: ...
    @property
    def tracks(self) -> list[Track]: ...
    @property
    def start(self) -> Start: ...
    @property
    def counters(self) -> dict[str, int]: ...
    @property
    def metrics(self) -> dict[str, float]: ...
    @property
    def state(self) -> Literal["opening", "live", "moving", "reconnecting", "closed"]: ...
    @property
    def leg(self) -> str | None: ...
