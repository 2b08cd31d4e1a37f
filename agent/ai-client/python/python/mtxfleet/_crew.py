"""The thread pool that reads and decodes the cameras of a :class:`mtxfleet.Watch`."""

from __future__ import annotations

import logging
import math
import os
import sys
import threading
import time
from collections import deque
from collections.abc import Callable
from dataclasses import replace
from fnmatch import fnmatchcase
from functools import partial
from itertools import count
from typing import TYPE_CHECKING

from ._native import (
    CheckpointError,
    Closed,
    Frame,
    NotOpened,
    Source,
    StreamError,
    TracksChanged,
    close_all,
    published,
    wait_any,
)
from ._stream import Stream

if TYPE_CHECKING:
    from ._decoder import Decoded, Picture
    from .pictures import Choice, Wanted

_log = logging.getLogger("mtxfleet")

#: The maximum number of frames decoded from one camera before moving on to the next camera.
_MAX_FRAMES_PER_TURN = 25

#: The maximum number of decoder threads. More threads would only wait for the GIL.
_MAX_THREADS = 16

#: Decoding starts this many seconds before a batch is due. Starting late lets a new keyframe replace older frames.
_DECODE_LEAD = 0.5

#: A thread starts its last pass over its cameras this many seconds before a batch is due.
_LAST_ROUND = 0.01

#: The maximum pause between two passes once decoding has started, in seconds. A longer pause would skip frames.
_MAX_PAUSE = 0.2

#: A thread reserves this multiple of its busy fraction of the time until the next batch for catching up.
_CATCH_UP_FACTOR = 1.5

#: How long a request for the newest pictures waits for threads that are behind, in seconds.
_SYNC_TIMEOUT = 0.5

#: Seconds between polls of the fleet's stream list, and between attempts to open a camera.
_POLL_INTERVAL = 2.0
_RETRY_INTERVAL = 5.0

#: How long a camera may be absent from the fleet's list before it is closed, in seconds. Moves cause short absences.
_MISSING_GRACE = 15.0

#: An effectively infinite open timeout in seconds, so that a watch waits for cameras that are offline.
_FOREVER = 1e9

#: The maximum time that a thread waits before it checks its state again, in seconds.
_MAX_WAIT = 0.1


class Camera:
    """One camera and its decoder. One thread decodes, and the application's thread takes the pictures in ``ready``."""

    def __init__(
        self,
        number: int,
        name: str,
        open_stream: Callable[[str, float], Stream],
        wanted: Wanted,
        newest: bool,
        timeout: float,
    ) -> None:
        #: Assigns the camera to a fixed thread, because a decoder is not thread-safe.
        self.number = number
        self.name = name
        self._open_stream = open_stream
        self._wanted = wanted
        self._newest = newest
        self.ready: deque[Callable[[], Picture]] = deque()
        #: The earliest time to reopen the stream, and the last error that was logged.
        self._retry_at = 0.0
        self._last_error = ""
        #: The time since which the camera has been absent from the fleet's list.
        self.missing: float | None = None
        #: Why the camera has failed to open so far. It is ``None`` again once the camera has opened.
        self.open_error: NotOpened | None = None
        self._begin(timeout)

    def _begin(self, timeout: float = _FOREVER) -> None:
        self.stream = self._open_stream(self.name, timeout)
        self.stream._in_pictures()
        self._choice: Choice | None = None

    def source(self, now: float, room: int) -> Source | None:
        """Return the source to wait on, or ``None`` during a retry delay or while the queue is full."""
        return self.stream._source if self._retry_at <= now and (self._newest or len(self.ready) < room) else None

    def decode(self, room: int, news: threading.Condition) -> bool:
        """Decode a limited number of the queued frames. Return whether more frames may be waiting."""
        from .pictures import Choice

        try:
            for _ in range(_MAX_FRAMES_PER_TURN):
                item = self.stream._now(self._newest)
                if item is None:
                    return False
                if not isinstance(item, Frame):
                    continue
                if self._choice is None:
                    self.open_error = None
                    self._choice = Choice(self.stream, self._wanted)
                for decoded in self._choice.due(item):
                    self._put(self._choice, decoded, news)
                if not self._newest and len(self.ready) >= room:
                    return False
            return True
        except CheckpointError:
            raise
        except StreamError as error:
            if str(error) != self._last_error:
                _log.warning("%s: reopening the stream: %s", self.name, error)
            self._last_error = str(error)
            if isinstance(error, NotOpened):
                self.open_error = error.with_traceback(None)
            # A camera whose settings changed can be reopened immediately.
            is_changed = isinstance(error, TracksChanged) and self._choice is not None
            self._retry_at = 0.0 if is_changed else time.monotonic() + _RETRY_INTERVAL
            self._begin()
            return False

    def _put(self, choice: Choice, decoded: Decoded, news: threading.Condition) -> None:
        if self._newest:
            # Defer scaling, because a newer picture may replace this one.
            make = partial(choice.given, decoded)
        else:
            make = partial(choice.picture, choice.chosen(decoded), choice.decoder.image(decoded))
        with news:
            if self._newest:
                self.ready.clear()
            self.ready.append(make)
            news.notify()


class Crew:
    """The threads of a :class:`Watch`. They hold no reference to the watch, so garbage collection can close it."""

    def __init__(
        self,
        names: list[str],
        open_stream: Callable[[str, float], Stream],
        wanted: Wanted,
        newest: bool,
        batch: int,
        open_timeout: float | None,
    ) -> None:
        # Creating a stream validates the options immediately.
        timeout = _FOREVER if open_timeout is None else open_timeout
        self._options = open_stream("any", timeout)._options
        self._open_timeout = open_timeout
        #: Why the fleet's streams could not be listed in the last attempt. It is empty after a success.
        self._list_error = "no agent has responded"
        self._named = {name for name in names if not any(letter in name for letter in "*?[")}
        self._patterns = [name for name in names if name not in self._named]
        if self._patterns and not self._options["agents"]:
            raise ValueError("agents: required to match a stream pattern; pass agents or set MTXFLEET_AGENTS")
        # In newest mode, fps paces whole batches. Otherwise it applies to each camera separately.
        self._period = 1 / wanted.fps if newest and wanted.fps else 0.0
        wanted = replace(wanted, fps=None) if newest else wanted
        numbers = count()
        self._open = lambda name: Camera(next(numbers), name, open_stream, wanted, newest, timeout)
        self._newest = newest
        self._batch = batch
        #: The earliest time for the next batch, the expected time of the next request, and the time of the last batch.
        self._due = 0.0
        self._expected = 0.0
        self._left: float | None = None
        self._next = 0
        #: The last batch, which is marked as done when the next batch is requested.
        self._given: tuple[Picture, ...] = ()
        self._error: BaseException | None = None
        self._over = threading.Event()
        #: Guards the cameras' ``ready`` queues and is notified when a picture is added.
        self._news = threading.Condition()
        #: Pulsed to wake the decoder threads.
        self._turn = threading.Event()
        #: The threads that still have frames to decode.
        self._behind: set[int] = set()
        #: Always replaced, never modified, so readers need no lock.
        self.cameras = tuple(map(self._open, sorted(self._named)))
        self._threads: list[threading.Thread] = []

    def _start(self) -> None:
        cores = len(os.sched_getaffinity(0)) if hasattr(os, "sched_getaffinity") else os.cpu_count() or 1
        threads = min(cores, _MAX_THREADS, sys.maxsize if self._patterns else len(self.cameras))
        jobs = [partial(self._decode, nth, threads) for nth in range(threads)]
        for job in jobs + [self._follow] * bool(self._patterns):
            thread = threading.Thread(target=self._run, args=(job,), name="mtxfleet-watch", daemon=True)
            self._threads.append(thread)
            thread.start()

    def _run(self, job: Callable[[], None]) -> None:
        try:
            job()
        except BaseException as error:  # noqa: BLE001, re-raised in the application's thread
            with self._news:
                self._error = self._error or error
                self._news.notify()

    def next(self) -> tuple[Picture, ...] | None:
        """Return the next batch of pictures, or ``None`` if the watch is closed while waiting."""
        for picture in self._given:
            picture.done()
        self._given = ()
        self.refuse_when_over()
        if not self._threads:
            self._start()
        asked = time.monotonic()
        busy = 0.0 if self._left is None else asked - self._left
        self._expected = self._due
        self._wake()
        self._over.wait(max(0.0, self._due - asked))
        with self._news:
            if self._newest:
                self._news.wait_for(lambda: not self._behind or self._error or self._over.is_set(), _SYNC_TIMEOUT)
            while not (found := self._take()) and self._error is None and not self._over.is_set():
                self._news.wait(_MAX_WAIT)
                self._error = self._error or self._open_failure(time.monotonic() - asked)
            # Clear the stored exception, because its traceback would keep the caller's objects alive.
            error, self._error = self._error, None
        if error is not None:
            self.close()
            raise error
        if not found:
            return None
        # If the application is late, missed batches are not made up for.
        now = time.monotonic()
        self._due = max((self._due or now) + self._period, now)
        # Assume that the application takes as long for this batch as for the previous one.
        self._expected = max(self._due, now + busy) if self._newest else 0.0
        self._wake()
        pictures = tuple(make() for make in found)
        rules = self._options["checkpoints"]
        self._given = pictures if rules is not None and not rules.explicit else ()
        self._left = time.monotonic()
        return pictures

    def _open_failure(self, waited: float) -> NotOpened | None:
        """Return the error to raise if ``open_timeout`` is set and no camera could be opened for the first batch."""
        if self._open_timeout is None or self._left is not None:
            return None
        if cameras := self.cameras:
            if not all(camera.open_error for camera in cameras):
                return None
            error = str(cameras[0].open_error)
            return NotOpened(f"{cameras[0].name}: {error}. {_remedy(error)}")
        if waited < self._open_timeout:
            return None
        if self._list_error and self._patterns:
            return NotOpened(f"cannot list the fleet's streams: {self._list_error}. Check `agents` or MTXFLEET_AGENTS")
        return NotOpened(f"no stream matches {self._patterns}. Check `streams`; `mtxfleet streams` lists the names")

    def refuse_when_over(self) -> None:
        if self._over.is_set():
            raise Closed("this watch is closed; call watch() again")

    def _wake(self) -> None:
        self._turn.set()
        self._turn.clear()

    def _take(self) -> list[Callable[[], Picture]]:
        """Take the newest picture of each camera or, if every picture is wanted, the next ones in round-robin order."""
        cameras = self.cameras
        if self._newest:
            return [camera.ready.popleft() for camera in cameras if camera.ready]
        found: list[Callable[[], Picture]] = []
        while len(found) < self._batch and any(camera.ready for camera in cameras):
            camera = cameras[self._next % len(cameras)]
            self._next += 1
            if camera.ready:
                found.append(camera.ready.popleft())
        return found

    def _decode(self, nth: int, threads: int) -> None:
        # ``busy`` is roughly the fraction of the last second that this thread spent decoding, as of its last pass.
        busy, ended, has_more = 0.0, time.monotonic(), False

        def early() -> float:
            """Return the seconds until the next pass. Pausing batches the work, but a busy thread pauses less."""
            pause = max(0.0, self._expected - ended) * (1 - _CATCH_UP_FACTOR * busy) - _LAST_ROUND
            paused = ended + (0.0 if has_more else min(pause, _MAX_PAUSE))
            return max(paused, self._expected - _DECODE_LEAD) - time.monotonic()

        while not self._over.is_set():
            if (left := early()) > 0:
                self._behind.add(nth)
                self._turn.wait(min(left, _MAX_PAUSE))
                continue
            # Queue enough pictures per camera to fill the next batch.
            room = max(2, self._batch // max(1, len(self.cameras)))
            mine = [camera for camera in self.cameras if camera.number % threads == nth]
            open_ones = [camera for camera in mine if camera.source(time.monotonic(), room)]
            if not open_ones:
                self._caught_up(nth)
                self._turn.wait(_MAX_WAIT)
            elif not wait_any([camera.stream._source for camera in open_ones], _MAX_WAIT, self._newest):
                self._caught_up(nth)
            elif early() <= 0:
                began = time.monotonic()
                has_more = sum(camera.decode(room, self._news) for camera in open_ones) > 0
                before, ended = ended, time.monotonic()
                busy = busy * math.exp(before - ended) + ended - began
                if has_more:
                    self._behind.add(nth)
                elif early() <= 0:
                    self._caught_up(nth)
                    time.sleep(0.0002 * len(mine))

    def _caught_up(self, nth: int) -> None:
        if nth in self._behind:
            with self._news:
                self._behind.discard(nth)
                self._news.notify()

    def _follow(self) -> None:
        """Poll the fleet's stream list, and open and close cameras to match it."""
        complained, pause = False, 0.0
        while not self._over.wait(pause):
            pause = _POLL_INTERVAL
            try:
                listed = published(self._options)
            except StreamError as error:
                if not complained:
                    _log.warning("cannot list the fleet's streams; keeping the current cameras: %s", error)
                complained, self._list_error = True, str(error)
            else:
                complained, self._list_error = False, ""
                self._update_cameras(
                    {name for name in listed if any(fnmatchcase(name, pattern) for pattern in self._patterns)}
                )

    def _update_cameras(self, listed: set[str]) -> None:
        now, gone = time.monotonic(), set()
        for camera in self.cameras:
            if camera.name in listed | self._named or camera.ready or camera.stream.state in ("live", "moving"):
                camera.missing = None
            elif now - (camera.missing or now) >= _MISSING_GRACE:
                gone.add(camera)
            else:
                camera.missing = camera.missing or now
        new = sorted(listed - {camera.name for camera in self.cameras})
        if gone or new:
            kept = tuple(camera for camera in self.cameras if camera not in gone)
            self.cameras = kept + tuple(map(self._open, new))
            close_all([camera.stream._source for camera in gone])

    def close(self) -> None:
        """Stop the threads and close all connections. This takes at most a few seconds."""
        self._over.set()
        self._wake()
        with self._news:
            self._news.notify()
        for thread in self._threads:
            if thread is not threading.current_thread():
                thread.join()
        close_all([camera.stream._source for camera in self.cameras])


def _remedy(error: str) -> str:
    """Name the argument or environment variable that most likely caused a stream not to open."""
    if "(401)" in error:
        return "Correct `user` and `password` (or `password_file`)"
    if "(404)" in error or "not published" in error:
        return "Check the names in `streams`; `mtxfleet streams` lists them"
    return "Check the host and port in `url` or MTXFLEET_URL"
