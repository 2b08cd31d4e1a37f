"""The :class:`Stream` class, which wraps the native source for synchronous and asyncio use."""

from __future__ import annotations

import asyncio
import logging
import os
import time
from collections.abc import AsyncGenerator, AsyncIterator, Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass
from types import TracebackType
from typing import TYPE_CHECKING, Any, Literal, TypeVar

from ._native import Closed, Discontinuity, Frame, Notifier, Source, Start, Track
from ._native import serve_metrics as _serve_metrics

if TYPE_CHECKING:
    from typing_extensions import Self  # noqa: UP035, Python 3.10 lacks typing.Self

    from .pictures import Picture, _Snapshotter

_log = logging.getLogger("mtxfleet")

_Item = TypeVar("_Item")

#: The maximum lag behind the camera with ``latest=True``, in seconds.
_LATEST = 1.0

# An asynchronous reader yields to the event loop at least this often, in seconds.
_YIELD_INTERVAL = 0.01


@dataclass(frozen=True)
class Checkpoints:
    """Controls when frames count as processed and how often the checkpoint is written.

    A worker that restarts under the same name receives exactly the frames after its checkpoint. They come from the
    recording first (``frame.replayed``) and then from the live stream, with no gap in between.
    """

    #: If true, only ``frame.done()`` marks a frame as processed. Otherwise, requesting the next frame or closing the
    #: stream does. If an exception leaves ``with stream:``, the current frame is not marked.
    explicit: bool = False
    #: Write the checkpoint after this many processed frames.
    every_frames: int = 25
    #: Also write the checkpoint after this many seconds, if any frame was processed.
    every: float = 1.0
    #: The directory for local checkpoints (one small file per worker and stream), which cover Redis outages.
    journal: str | os.PathLike[str] | None = None


class Stream:
    """The frames of one camera, each delivered once and in order.

    ``stream`` is the camera's path on the servers, such as ``cam1`` or ``site/cam1``. ``worker`` is this program's
    name. It must be unique among running programs and stay the same across restarts.

    These arguments default to environment variables:

    ================  =========================  ===================================================================
    argument          environment variable       meaning
    ================  =========================  ===================================================================
    ``url``           ``MTXFLEET_URL``           the load balancer, without a path: ``rtsp://live.example:9554``
    ``cluster``       ``MTXFLEET_CLUSTER``       the cluster name from the agents' configuration
    ``redis``         ``MTXFLEET_REDIS``         ``redis://host:port``, for reports and checkpoints
    ``agents``        ``MTXFLEET_AGENTS``        comma-separated ``http://host:port`` of agents, for drain notices
    ``worker_token``  ``MTXFLEET_WORKER_TOKEN``  the bearer token for sending reports and reading recordings
    ================  =========================  ===================================================================

    Set ``agents`` even if you use ``redis``. A move command from Redis is followed only to a node that an agent
    confirms. Otherwise the worker reconnects through ``url``.

    Connection:

    * ``via``: ``"direct"`` if this machine can reach the nodes, ``"stable-url"`` if it reaches only the load balancer.
    * ``user``, ``password``: RTSP credentials. Pass a JSON Web Token as the password, without a user.
    * ``password_file``, ``worker_token_file``: files that contain only the secret. They are read for each connection,
      so you can rotate secrets without a restart.
    * ``authority``: a PEM file of CA certificates to trust for ``rtsps://`` instead of the system's.
    * ``fingerprint``: the SHA-256 fingerprint of the only certificate to trust for ``rtsps://``.
    * ``redis_authority``: a PEM file of CA certificates to trust for ``rediss://`` instead of the system's.

    Delivery:

    * ``checkpoints``: ``True`` or a :class:`Checkpoints`. Requires ``redis``, a journal, or both.
    * ``redundancy``: 2 reads from two nodes at all times, so that a crash causes no pause. Requires ``agents``.
    * ``recordings``: fill gaps from recordings. Requires ``agents`` and ``worker_token``.
    * ``latest``: skip ahead to a keyframe when the program falls more than this many seconds behind (``True`` means 1).
      ``frame.skipped`` counts the skipped frames. Recordings and checkpoints are not available in this mode. By
      default every frame is delivered, however late.
    * ``on_discontinuity``: called with each :class:`Discontinuity` before the next frame, in the reading thread.
    * ``buffer``: how many frames (1 to 65,536) are queued for a slow program before reading pauses.

    Timeouts, in seconds:

    * ``open_timeout``: for the first frame. It is tripled once a server has the stream, to allow for slow cameras.
    * ``leg_timeout``, ``cover_timeout``: for a new connection to start playing, and to take over, during a move.
    * ``silence_timeout``: a connection is replaced if its node neither sends packets nor answers for this long.
    * ``recording_timeout``: how long live frames wait for missing frames to be read from a recording.
    * ``give_up_after``: end the stream after this long without a connection. ``None`` retries forever.

    The stream connects on first use. Until then it can be pickled, for example to pass it to another process. An open
    stream raises ``RuntimeError`` in a forked child, and a closed stream raises :class:`Closed`.

    Raises ``ValueError`` listing all invalid arguments.
    """

    def __init__(
        self,
        stream: str,
        worker: str,
        *,
        url: str | None = None,
        cluster: str | None = None,
        redis: str | None = None,
        redis_authority: str | os.PathLike[str] | None = None,
        agents: Sequence[str] | None = None,
        worker_token: str | None = None,
        worker_token_file: str | os.PathLike[str] | None = None,
        via: Literal["direct", "stable-url"] = "direct",
        user: str | None = None,
        password: str | None = None,
        password_file: str | os.PathLike[str] | None = None,
        authority: str | os.PathLike[str] | None = None,
        fingerprint: str | None = None,
        checkpoints: bool | Checkpoints = False,
        redundancy: Literal[1, 2] = 1,
        recordings: bool = True,
        latest: bool | float = False,
        on_discontinuity: Callable[[Discontinuity], object] | None = None,
        buffer: int = 256,
        open_timeout: float = 15.0,
        leg_timeout: float = 10.0,
        cover_timeout: float = 20.0,
        silence_timeout: float = 6.0,
        recording_timeout: float = 5.0,
        give_up_after: float | None = None,
    ) -> None:
        if agents is None:
            agents = os.environ.get("MTXFLEET_AGENTS", "")
        if isinstance(agents, str):
            agents = [agent.strip() for agent in agents.split(",") if agent.strip()]
        rules = Checkpoints() if checkpoints is True else checkpoints or None
        self.name = stream
        self.on_discontinuity = on_discontinuity
        self._checkpoints = rules is not None
        self._automatic = rules is not None and not rules.explicit
        self._given: Frame | None = None
        #: The decoder state of :meth:`picture`. It is discarded when a frame is read by any other method.
        self._snapshotter: _Snapshotter | None = None
        self._options: dict[str, Any] = {
            "stream": stream,
            "worker": worker,
            "url": url or os.environ.get("MTXFLEET_URL"),
            "cluster": cluster or os.environ.get("MTXFLEET_CLUSTER"),
            "redis": redis or os.environ.get("MTXFLEET_REDIS"),
            "redis_authority": redis_authority,
            "agents": list(agents) if isinstance(agents, Iterable) else agents,
            "worker_token": worker_token or os.environ.get("MTXFLEET_WORKER_TOKEN"),
            "worker_token_file": worker_token_file,
            "via": via,
            "user": user,
            "password": password,
            "password_file": password_file,
            "authority": authority,
            "fingerprint": fingerprint,
            "checkpoints": rules,
            "redundancy": redundancy,
            "recordings": recordings,
            "latest": _LATEST if latest is True else None if latest is False else latest,
            "buffer": buffer,
            "open_timeout": open_timeout,
            "leg_timeout": leg_timeout,
            "cover_timeout": cover_timeout,
            "silence_timeout": silence_timeout,
            "recording_timeout": recording_timeout,
            "give_up_after": give_up_after,
            "on_discontinuity": on_discontinuity,
        }
        self._source = Source(self._options)

    def open(self) -> Self:
        """Open the stream and wait until it is ready. Iteration does this automatically.

        Raises :class:`NotOpened` on timeout, and :class:`CheckpointError` if the checkpoint cannot be used.
        """
        self._raise_if_closed()
        self._source.open()
        return self

    def picture(
        self, format: str = "bgr24", *, size: tuple[int, int] | None = None, timeout: float | None = None
    ) -> Picture:
        """Return the newest picture, decoded. Needs ``pip install mtxfleet[av]``.

        The stream stays open. If you call this only occasionally, open the stream with ``latest``. Otherwise all frames
        since the previous call are queued and must be decoded first.

        Raises the same errors as iteration, and ``TimeoutError`` after ``timeout`` seconds. A timeout loses no frames.
        """
        from .pictures import _Snapshotter

        self._raise_if_closed()
        self._snapshotter = self._snapshotter or _Snapshotter(self)
        return self._snapshotter.at(format, size, timeout)

    async def apicture(self, format: str = "bgr24", *, size: tuple[int, int] | None = None) -> Picture:
        """Like :meth:`picture`, for asyncio. Decoding runs in the event loop's thread. Cancelling loses no frames."""
        from .pictures import _Snapshotter

        self._raise_if_closed()
        self._snapshotter = self._snapshotter or _Snapshotter(self)
        return await self._snapshotter.aat(format, size)

    def next(self, timeout: float | None = None) -> Frame | None:
        """Return the next frame, or ``None`` if the stream is closed.

        Raises the same errors as iteration, and ``TimeoutError`` after ``timeout`` seconds. A timeout loses no frames.
        """
        until = None if timeout is None else time.monotonic() + timeout
        while True:
            item = self._item(timeout)
            if not isinstance(item, Discontinuity):
                return item
            if until is not None:
                timeout = max(0.0, until - time.monotonic())

    def __iter__(self) -> Iterator[Frame]:
        """Iterate over frames until the stream is closed.

        Raises :class:`NotOpened`, :class:`Gone` or :class:`CheckpointError` on failure, :class:`TracksChanged` if the
        camera's settings change, and :class:`Closed` if the stream is already closed.
        """
        self._raise_if_closed()
        return self._frames()

    def events(self) -> Iterator[Frame | Discontinuity]:
        """Iterate over frames and gaps. Each :class:`Discontinuity` is yielded before the frame that follows it."""
        self._raise_if_closed()
        return self._items()

    def __aiter__(self) -> AsyncIterator[Frame]:
        """Iterate over frames with asyncio. Cancelling a wait loses no frames, and iteration can continue."""
        self._raise_if_closed()
        return _Cancellable(self._aframes)

    def aevents(self) -> AsyncIterator[Frame | Discontinuity]:
        """Like :meth:`events`, for asyncio."""
        self._raise_if_closed()
        return _Cancellable(self._aitems)

    def close(self) -> None:
        """Close the connections and send the final reports and checkpoint. This takes at most a few seconds."""
        self._finish()
        self._source.close()

    async def aclose(self) -> None:
        """Like :meth:`close`, for asyncio."""
        self._finish()
        await self._until(self._source.close_async)

    @property
    def tracks(self) -> list[Track]:
        """The stream's tracks, indexed by ``Frame.track``. They stay the same across moves."""
        return self._source.tracks

    @property
    def start(self) -> Start:
        """Where the stream began: live, or after a checkpoint."""
        return self._source.start

    @property
    def counters(self) -> dict[str, int]:
        """Totals: ``frames``, ``handovers``, ``unproven_handovers``, ``lost_packets``, ``duplicates_dropped``,
        ``replayed``, ``missed_frames``."""
        return self._source.counters

    @property
    def metrics(self) -> dict[str, float]:
        """This stream's values of the metrics in :func:`mtxfleet.metrics_text`, such as ``behind_seconds``."""
        return self._source.metrics

    @property
    def state(self) -> Literal["opening", "live", "moving", "reconnecting", "closed"]:
        """``opening``, ``live``, ``moving``, ``reconnecting`` or ``closed``."""
        return self._source.state

    @property
    def leg(self) -> str | None:
        """The ID of the connection that currently delivers frames, or ``None`` if there is none."""
        return self._source.leg

    def __enter__(self) -> Self:
        return self.open()

    def __exit__(self, kind: type[BaseException] | None, error: BaseException | None, at: TracebackType | None) -> None:
        if kind is not None:
            self._given = None
        self.close()

    async def __aenter__(self) -> Self:
        self._raise_if_closed()
        await self._until(self._source.open_async)
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, at: TracebackType | None
    ) -> None:
        if kind is not None:
            self._given = None
        await self.aclose()

    def __repr__(self) -> str:
        return f"<mtxfleet.Stream {self.name} {self._source.state}>"

    def __getstate__(self) -> dict[str, Any]:
        if not self._source.is_fresh:
            raise TypeError(f"{self!r} is open: only an unused stream can be pickled or copied")
        return {name: value for name, value in self.__dict__.items() if name != "_source"}

    def __setstate__(self, state: dict[str, Any]) -> None:
        self.__dict__.update(state)
        self._source = Source(self._options)

    def _raise_if_closed(self) -> None:
        if self._source.is_over:
            raise Closed(f"{self.name}: this stream was closed or has ended; create a new one")

    def _prefer_newest(self, seconds: float) -> None:
        """Enable ``latest``, unless the stream is already open or was created with ``latest`` or checkpoints."""
        if self._source.is_fresh and self._options["latest"] is None and not self._checkpoints:
            self._options["latest"] = seconds
            self._source = Source(self._options)

    def _frames(self, decodes: bool = False) -> Iterator[Frame]:
        """Yield frames. Set ``decodes`` if the caller decodes its way to the newest picture."""
        while (item := self._item(decodes=decodes)) is not None:
            if not isinstance(item, Discontinuity):
                yield item

    def _items(self) -> Iterator[Frame | Discontinuity]:
        while (item := self._item()) is not None:
            yield item

    def _item(self, timeout: float | None = None, decodes: bool = False) -> Frame | Discontinuity | None:
        self._finish_before(decodes)
        return self._noted(self._source.next(timeout, decodes))

    def _now(self, decodes: bool) -> Frame | Discontinuity | None:
        """Return a queued item without waiting, or ``None``. Raises the same errors as iteration."""
        return self._noted(self._source.now(decodes))

    async def _aframes(self, decodes: bool = False) -> AsyncGenerator[Frame, None]:
        watched = _Watched()
        try:
            while (item := await self._aitem(watched, decodes)) is not None:
                if not isinstance(item, Discontinuity):
                    yield item
        finally:
            watched.close()

    async def _aitems(self) -> AsyncIterator[Frame | Discontinuity]:
        watched = _Watched()
        try:
            while (item := await self._aitem(watched)) is not None:
                yield item
        finally:
            watched.close()

    async def _aitem(self, watched: _Watched, decodes: bool = False) -> Frame | Discontinuity | None:
        self._finish_before(decodes)
        await watched.give_way()
        item = self._source.take()
        while item is None:
            await watched.until(lambda notifier: self._source.ready_async(notifier, decodes))
            item = self._source.take()
            # No item means that the stream has ended or that another task took the item.
            if self._source.is_over:
                break
        return self._noted(item)

    async def _until(self, begin: Callable[[Notifier], bool]) -> None:
        # Each wait needs its own notifier, because one task may close the stream while another reads it.
        watched = _Watched()
        try:
            await watched.until(begin)
        finally:
            watched.close()

    def _noted(self, item: Frame | Discontinuity | None) -> Frame | Discontinuity | None:
        if isinstance(item, Frame):
            if self._automatic:
                self._given = item
        elif item is not None:
            lost = "an unknown number of" if item.lost_packets is None else item.lost_packets
            _log.warning("%s: %s packets are missing before rtp_time %s (%s)", self.name, lost, item.before, item.kind)
            if self.on_discontinuity is not None:
                self.on_discontinuity(item)
        return item

    def _in_pictures(self) -> bool:
        """Turn off automatic acknowledgement of frames, so the caller can do it per picture. Return whether it was on."""
        automatic, self._automatic = self._automatic, False
        return automatic

    def _finish_before(self, decodes: bool) -> None:
        """Acknowledge the previous frame, because the application is requesting the next one."""
        self._finish()
        if not decodes:
            # The decoder of picture() will miss this frame, so its state becomes invalid.
            self._snapshotter = None

    def _finish(self) -> None:
        if self._given is not None:
            self._given.done()
            self._given = None


class _Cancellable(AsyncIterator[_Item]):
    """Recreates an async generator after cancellation (such as a timeout), which would otherwise end it."""

    def __init__(self, begin: Callable[[], AsyncIterator[_Item]]) -> None:
        self._begin = begin
        self._items = begin()

    async def __anext__(self) -> _Item:
        try:
            return await anext(self._items)
        except asyncio.CancelledError:
            self._items = self._begin()
            raise


class _Watched:
    """Keeps a notifier registered with the event loop across waits. Registering it costs more than handling a frame."""

    def __init__(self) -> None:
        self._notifier: Notifier | None = None
        self._rung: asyncio.Future[None] | None = None
        self._loop = asyncio.get_running_loop()
        self._turned = 0.0

    async def give_way(self) -> None:
        """Yield to the event loop periodically. A slow reader never has to wait and would starve other tasks."""
        if self._loop.time() - self._turned > _YIELD_INTERVAL:
            await asyncio.sleep(0)
            self._turned = self._loop.time()

    async def until(self, begin: Callable[[Notifier], bool]) -> None:
        if self._notifier is None:
            self._notifier = Notifier()
            self._loop.add_reader(self._notifier.fileno(), self._settle)
        try:
            if begin(self._notifier):
                return
            self._rung = self._loop.create_future()
            await self._rung
        except BaseException:
            # After cancellation the notifier may still ring, so the next wait cannot reuse it.
            self.close()
            raise

    def close(self) -> None:
        notifier, self._notifier = self._notifier, None
        if notifier is not None:
            self._loop.remove_reader(notifier.fileno())

    def _settle(self) -> None:
        if self._notifier is None:
            return
        rung = self._rung if self._rung is not None and not self._rung.done() else None
        try:
            # Read the notifier even if no task is waiting, or its socket would stay readable.
            over = self._notifier.answer()
        except Exception as error:  # noqa: BLE001, re-raised in the waiting task
            if rung is not None:
                rung.set_exception(error)
            return
        if over and rung is not None:
            rung.set_result(None)


def serve_metrics(port: int = 0, host: str = "127.0.0.1") -> int:
    """Serve :func:`mtxfleet.metrics_text` over HTTP at ``host:port`` until the process exits.

    Returns the port. If ``port`` is 0, the system chooses one. Raises ``OSError`` if the port cannot be bound.
    """
    return _serve_metrics(host, port)
