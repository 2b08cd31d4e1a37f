"""Many cameras in one loop."""

from __future__ import annotations

import asyncio
import os
import socket
import sys
import threading
import weakref
from collections.abc import AsyncIterator, Callable, Iterable, Iterator, Sequence
from functools import cached_property
from pathlib import Path
from types import TracebackType
from typing import TYPE_CHECKING, Any, TypedDict, overload

from ._crew import Crew
from ._native import Closed
from ._stream import Checkpoints, Stream

if TYPE_CHECKING:
    from numpy.typing import NDArray
    from typing_extensions import Self, Unpack  # noqa: UP035, since Python 3.10 has none

    from ._decoder import Picture

#: A camera whose frames wait for so many seconds goes on at its newest keyframe, where only the newest picture is wanted.
_LATEST = 0.3

#: Seconds: a camera that is off is waited for.
_EVER = 1e9


class Options(TypedDict, total=False):
    """What :class:`mtxfleet.Stream` takes as well."""

    url: str | None
    cluster: str | None
    redis: str | None
    redis_authority: str | os.PathLike[str] | None
    agents: Sequence[str] | None
    worker_token: str | None
    worker_token_file: str | os.PathLike[str] | None
    via: Any
    user: str | None
    password: str | None
    password_file: str | os.PathLike[str] | None
    authority: str | os.PathLike[str] | None
    fingerprint: str | None
    redundancy: Any
    recordings: bool
    buffer: int
    leg_timeout: float
    cover_timeout: float
    silence_timeout: float
    recording_timeout: float


class Batch(Sequence["Picture"]):
    """Pictures of several cameras, and all of them as one array."""

    def __init__(self, pictures: tuple[Picture, ...]) -> None:
        self._pictures = pictures

    @cached_property
    def images(self) -> NDArray[Any]:
        """Pictures x height x width x 3, 8 bits each (without the last for ``gray``)."""
        import numpy as np

        return np.stack([picture.image for picture in self._pictures])

    @overload
    def __getitem__(self, index: int) -> Picture: ...
    @overload
    def __getitem__(self, index: slice) -> tuple[Picture, ...]: ...
    def __getitem__(self, index: int | slice) -> Picture | tuple[Picture, ...]:
        return self._pictures[index]

    def __len__(self) -> int:
        return len(self._pictures)

    def done(self) -> None:
        """Every picture in it is finished with, and all before them: for ``Checkpoints(explicit=True)``."""
        for picture in self._pictures:
            picture.done()

    def __repr__(self) -> str:
        return f"<Batch of {len(self)}: {', '.join(picture.stream for picture in self)}>"


class Watch:
    """What :func:`watch` gives: batches, for ``for`` and ``async for``. Closed when it is no longer used, or by ``with``."""

    def __init__(self, crew: Crew) -> None:
        self._crew = crew
        self._asked: asyncio.Future[tuple[Picture, ...] | None] | None = None
        #: Closes it. Also when this object is gone, or the program ends.
        self.close: Callable[[], object] = weakref.finalize(self, crew.close)

    @property
    def streams(self) -> dict[str, Stream]:
        """The cameras that are watched now, by name, for their ``state``, ``counters`` and ``metrics``."""
        return {camera.name: camera.stream for camera in self._crew.cameras}

    def __iter__(self) -> Iterator[Batch]:
        """Batches until it is closed. Raises :class:`Closed` when it was closed before."""
        return _Loop(self)

    def __next__(self) -> Batch:
        pictures = self._crew.next()
        if pictures is None:
            raise StopIteration
        return Batch(pictures)

    def __aiter__(self) -> AsyncIterator[Batch]:
        return _Loop(self)

    async def __anext__(self) -> Batch:
        """A wait that is cancelled loses nothing: the next one gets what it would have had."""
        if self._asked is None:
            self._asked = _in_thread(self._crew.next)
        asked = self._asked
        # Cancelled, this leaves it as it is, also where it is done by then.
        await asyncio.wait([asked])
        self._asked = None
        if (pictures := asked.result()) is None:
            raise StopAsyncIteration
        return Batch(pictures)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, kind: type[BaseException] | None, error: BaseException | None, at: TracebackType | None) -> None:
        self.close()

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, at: TracebackType | None
    ) -> None:
        await _in_thread(self.close)


class _Loop(Iterator[Batch], AsyncIterator[Batch]):
    """Ends when its watch is closed, also between two batches: in the loop's body, by a signal or by another thread."""

    def __init__(self, watch: Watch) -> None:
        watch._crew.refuse_when_over()
        self._watch = watch

    def __next__(self) -> Batch:
        try:
            return next(self._watch)
        except Closed:
            raise StopIteration from None

    async def __anext__(self) -> Batch:
        try:
            return await anext(self._watch)
        except Closed:
            raise StopAsyncIteration from None


def watch(
    streams: str | Iterable[str],
    worker: str | None = None,
    *,
    size: tuple[int, int] = (640, 360),
    fps: float | None = None,
    format: str = "bgr24",
    keyframes: bool = False,
    hardware: str | None = None,
    checkpoints: bool | Checkpoints = False,
    latest: bool | None = None,
    batch: int = 32,
    **options: Unpack[Options],
) -> Watch:
    """The newest pictures of many cameras, as one array ready for a model. Needs ``pip install mtxfleet[av]``.

    for batch in mtxfleet.watch("site/*", size=(640, 360), fps=5):
        for picture, boxes in zip(batch, model(batch.images)):
            print(picture.stream, picture.wall, picture.skipped, boxes)

    ``streams`` are names, or patterns such as ``site/*``: these follow the fleet's own list, by ``agents``. A batch has the newest
    picture of each camera that has a new one, ``fps`` times a second at most, else as soon as there is one. A program that is slower
    gets newer pictures, and no queue. A camera that is away is waited for, and holds up nobody.

    ``checkpoints``, or ``latest=False``: every picture instead, each once and in order, up to ``batch`` at a time; ``fps`` are then those
    of each camera, by its own time. With ``checkpoints=True`` a batch is finished with when the next one is asked for; with
    ``Checkpoints(explicit=True)`` when :meth:`Batch.done` is called. ``worker`` is then this program's own name, as for
    :class:`Stream`, which has all other ``options``.

    ``keyframes``, ``hardware`` and ``format`` are those of :func:`mtxfleet.pictures.pictures`. All cameras are opened at once, and
    decoded in threads. Raises ``ValueError`` with what is wrong with the arguments, and :class:`CheckpointError`.
    """
    from .pictures import Wanted

    newest = not checkpoints if latest is None else latest
    if worker is None and not newest:
        raise ValueError("worker: give this program's own name, the same after a restart, to get every picture once")
    if batch < 1:
        raise ValueError(f"batch: {batch}; the most pictures to get at once, 1 or more")
    wanted = Wanted(format, fps=fps, keyframes=keyframes, size=size, hardware=hardware, threads=1)

    def open_stream(name: str) -> Stream:
        return Stream(
            name,
            worker or _own_name(),
            checkpoints=checkpoints,
            latest=_LATEST if newest else False,
            open_timeout=_EVER,
            **options,
        )

    names = [streams] if isinstance(streams, str) else list(streams)
    return Watch(Crew(names, open_stream, wanted, newest, batch))


def _own_name() -> str:
    """Of a program that need not be known again."""
    allowed = (
        letter if letter.isalnum() and letter.isascii() else "-" for letter in Path(sys.argv[0]).stem or "python"
    )
    return f"{''.join(allowed)[:40]}-{socket.gethostname().split('.')[0][:40]}-{os.getpid()}"


def _in_thread(function: Callable[[], Any]) -> asyncio.Future[Any]:
    """In a thread of its own, which a program may end without."""
    loop = asyncio.get_running_loop()
    answer: asyncio.Future[Any] = loop.create_future()

    def settle(result: Any, error: BaseException | None) -> None:
        if answer.cancelled():
            return
        if error is None:
            answer.set_result(result)
        else:
            answer.set_exception(error)

    def run() -> None:
        result, error = None, None
        try:
            result = function()
        except BaseException as raised:  # noqa: BLE001, since whoever waits gets it
            error = raised
        if not loop.is_closed():
            loop.call_soon_threadsafe(settle, result, error)

    threading.Thread(target=run, name="mtxfleet-next", daemon=True).start()
    return answer
