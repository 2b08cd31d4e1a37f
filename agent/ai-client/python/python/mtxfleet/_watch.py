"""The :func:`watch` function, which delivers batches of pictures from many cameras in one loop."""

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
    from typing_extensions import Self, Unpack  # noqa: UP035, Python 3.10 lacks these in typing

    from ._decoder import Picture

#: In newest mode, a camera skips to its newest keyframe when its frames have been queued for this many seconds.
_LATEST = 0.3


class Options(TypedDict, total=False):
    """The options that :func:`watch` passes to each :class:`mtxfleet.Stream`."""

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
    """A sequence of pictures from several cameras. ``images`` stacks them into one array."""

    def __init__(self, pictures: tuple[Picture, ...]) -> None:
        self._pictures = pictures

    @cached_property
    def images(self) -> NDArray[Any]:
        """An 8-bit array of shape (pictures, height, width, 3). The ``gray`` format omits the last dimension.

        Raises ``ValueError`` if the pictures have different sizes, which can happen with ``size=None``.
        """
        import numpy as np

        if len({picture.image.shape for picture in self}) > 1:
            raise ValueError("size: the cameras' sizes differ; pass a size to watch(), or use each picture's image")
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
        """Mark these and all earlier pictures as processed. Use this with ``Checkpoints(explicit=True)``."""
        for picture in self._pictures:
            picture.done()

    def __repr__(self) -> str:
        return f"<Batch of {len(self)}: {', '.join(picture.stream for picture in self)}>"


class Watch:
    """A sync and async iterator of batches, returned by :func:`watch`. Use ``with`` or ``close()`` to close it."""

    def __init__(self, crew: Crew) -> None:
        self._crew = crew
        self._asked: asyncio.Future[tuple[Picture, ...] | None] | None = None
        #: Closes the watch. This also happens on garbage collection and at program exit.
        self.close: Callable[[], object] = weakref.finalize(self, crew.close)

    @property
    def streams(self) -> dict[str, Stream]:
        """The currently watched streams by name. Use them to read ``state``, ``counters`` and ``metrics``."""
        return {camera.name: camera.stream for camera in self._crew.cameras}

    def __iter__(self) -> Iterator[Batch]:
        """Iterate over batches until the watch is closed. Raises :class:`Closed` if it is already closed."""
        return _Loop(self)

    def __next__(self) -> Batch:
        pictures = self._crew.next()
        if pictures is None:
            raise StopIteration
        return Batch(pictures)

    def __aiter__(self) -> AsyncIterator[Batch]:
        return _Loop(self)

    async def __anext__(self) -> Batch:
        """Return the next batch. If the wait is cancelled, the next call returns that batch instead."""
        if self._asked is None:
            self._asked = _in_thread(self._crew.next)
        asked = self._asked
        # Unlike a plain await, asyncio.wait leaves the future and its result intact when cancelled.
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
    """An iterator that stops cleanly when its watch is closed by the loop body, a signal handler or another thread."""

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
    size: tuple[int, int] | None = (640, 360),
    fps: float | None = None,
    format: str = "bgr24",
    keyframes: bool = False,
    hardware: str | None = None,
    checkpoints: bool | Checkpoints = False,
    latest: bool | None = None,
    batch: int = 32,
    open_timeout: float | None = None,
    **options: Unpack[Options],
) -> Watch:
    """Iterate over the newest pictures of many cameras, batched for a model. Needs ``pip install mtxfleet[av]``.

    for batch in mtxfleet.watch("site/*", size=(640, 360), fps=5, open_timeout=15):
        for picture, boxes in zip(batch, model(batch.images)):
            print(picture.stream, picture.wall, picture.skipped, boxes)

    ``streams`` are stream names or patterns such as ``site/*``. Patterns require ``agents`` and follow cameras as they
    are added and removed. All cameras are opened concurrently and decoded in threads.

    Pictures are scaled to ``size``, which is 640 x 360 by default. ``size=None`` keeps each camera's own size.

    By default, the watch waits for its cameras forever and only logs errors. With ``open_timeout``, iteration raises
    :class:`NotOpened` if no camera opens within that many seconds, as happens with a wrong URL or password. Once any
    camera has opened, the watch keeps waiting for the others.

    By default, a batch contains the newest picture of every camera that has a new one. Batches arrive as soon as
    possible, but at most ``fps`` times per second. A slow program skips pictures instead of building up a queue. An
    offline camera does not delay the others, and is included again when it returns.

    With ``checkpoints`` or ``latest=False``, every picture is delivered once and in order, up to ``batch`` at a time.
    ``fps`` then applies to each camera's own clock, and ``worker`` is required (see :class:`Stream`). With
    ``checkpoints=True``, requesting a batch marks the previous batch as processed. With ``Checkpoints(explicit=True)``,
    call :meth:`Batch.done`.

    See :func:`mtxfleet.pictures.pictures` for ``keyframes``, ``hardware`` and ``format``, and :class:`Stream` for the
    other ``options``. Raises ``ValueError`` for invalid arguments, and :class:`CheckpointError`.
    """
    from .pictures import Wanted

    newest = not checkpoints if latest is None else latest
    if worker is None and not newest:
        raise ValueError("worker: required to receive every picture; use a unique name that survives restarts")
    if batch < 1:
        raise ValueError(f"batch: {batch} is invalid; the maximum batch size must be at least 1")
    wanted = Wanted(format, fps=fps, keyframes=keyframes, size=size, hardware=hardware, threads=1)

    def open_stream(name: str, timeout: float) -> Stream:
        return Stream(
            name,
            worker or _own_name(),
            checkpoints=checkpoints,
            latest=_LATEST if newest else False,
            open_timeout=timeout,
            **options,
        )

    names = [streams] if isinstance(streams, str) else list(streams)
    return Watch(Crew(names, open_stream, wanted, newest, batch, open_timeout))


def _own_name() -> str:
    """Generate a worker name for a program that does not need a stable name across restarts."""
    allowed = (
        letter if letter.isalnum() and letter.isascii() else "-" for letter in Path(sys.argv[0]).stem or "python"
    )
    return f"{''.join(allowed)[:40]}-{socket.gethostname().split('.')[0][:40]}-{os.getpid()}"


def _in_thread(function: Callable[[], Any]) -> asyncio.Future[Any]:
    """Run ``function`` in a daemon thread, which does not block program exit."""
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
        except BaseException as raised:  # noqa: BLE001, re-raised in the waiting task
            error = raised
        if not loop.is_closed():
            loop.call_soon_threadsafe(settle, result, error)

    threading.Thread(target=run, name="mtxfleet-next", daemon=True).start()
    return answer
