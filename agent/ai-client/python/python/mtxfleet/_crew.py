"""The threads that decode many cameras, for :mod:`._watch`."""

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

from ._native import CheckpointError, Closed, Frame, Source, StreamError, TracksChanged, close_all, published, wait_any
from ._stream import Stream

if TYPE_CHECKING:
    from ._decoder import Decoded, Picture
    from .pictures import Choice, Wanted

_log = logging.getLogger("mtxfleet")

#: Frames of one camera that are decoded before it is the next one's turn.
_AT_ONCE = 25

#: Threads that decode, at most: more of them would only wait for Python's lock.
_MOST_HANDS = 16

#: Seconds before pictures are wanted in which decoding begins: what a keyframe since then makes needless is not decoded.
_BEGINS_BEFORE = 0.5

#: Seconds before pictures are wanted in which a thread's last round through its cameras begins.
_LAST_ROUND = 0.01

#: Seconds between two rounds at most, from then on. Frames that wait much longer are passed over.
_LONGEST_PAUSE = 0.2

#: Of the time until pictures are wanted, a thread keeps so many times the share that it is busy for catching up.
_CATCHES_UP = 1.5

#: Seconds for which whoever asks for the newest pictures waits for threads that are behind.
_LEVEL_WITHIN = 0.5

#: Seconds between two looks at what the fleet has, and before a camera that cannot be opened is tried again.
_LOOKS_EVERY = 2.0
_TRIES_EVERY = 5.0

#: Seconds for which a camera may be missing from the fleet's list, as while it changes its node.
_MISSING = 15.0

#: Nothing waits longer for a change that nobody tells of.
_A_MOMENT = 0.1


class Camera:
    """One of them with its decoder, of which one thread takes care. What is ready is taken by another."""

    def __init__(
        self, number: int, name: str, open_stream: Callable[[str], Stream], wanted: Wanted, newest: bool
    ) -> None:
        #: Says which thread takes care of it, as long as it lives: a decoder is for one at a time.
        self.number = number
        self.name = name
        self._open_stream = open_stream
        self._wanted = wanted
        self._newest = newest
        self.ready: deque[Callable[[], Picture]] = deque()
        #: When it is opened again, and what was said of that.
        self._again = 0.0
        self._said = ""
        #: Since when the fleet's list lacks it.
        self.missing: float | None = None
        self._begin()

    def _begin(self) -> None:
        self.stream = self._open_stream(self.name)
        self.stream._in_pictures()
        self._choice: Choice | None = None

    def source(self, now: float, room: int) -> Source | None:
        """What is to be waited for, if anything."""
        return self.stream._source if self._again <= now and (self._newest or len(self.ready) < room) else None

    def decode(self, room: int, news: threading.Condition) -> bool:
        """What has come, up to a bound. Whether there may be more."""
        from .pictures import Choice

        try:
            for _ in range(_AT_ONCE):
                item = self.stream._now(self._newest)
                if item is None:
                    return False
                if not isinstance(item, Frame):
                    continue
                if self._choice is None:
                    self._choice = Choice(self.stream, self._wanted)
                for decoded in self._choice.due(item):
                    self._put(self._choice, decoded, news)
                if not self._newest and len(self.ready) >= room:
                    return False
            return True
        except CheckpointError:
            raise
        except StreamError as error:
            if str(error) != self._said:
                _log.warning("%s: it is opened again: %s", self.name, error)
            self._said = str(error)
            # With new settings it can be read at once.
            is_changed = isinstance(error, TracksChanged) and self._choice is not None
            self._again = 0.0 if is_changed else time.monotonic() + _TRIES_EVERY
            self._begin()
            return False

    def _put(self, choice: Choice, decoded: Decoded, news: threading.Condition) -> None:
        if self._newest:
            # It may be passed over, and need not be scaled then.
            make = partial(choice.given, decoded)
        else:
            make = partial(choice.picture, choice.chosen(decoded), choice.decoder.image(decoded))
        with news:
            if self._newest:
                self.ready.clear()
            self.ready.append(make)
            news.notify()


class Crew:
    """The threads of a :class:`Watch`. They hold no reference to it, so that it ends when its program lets go of it."""

    def __init__(
        self, names: list[str], open_stream: Callable[[str], Stream], wanted: Wanted, newest: bool, batch: int
    ) -> None:
        # Says at once what is wrong with the options.
        self._options = open_stream("any")._options
        self._named = {name for name in names if not any(letter in name for letter in "*?[")}
        self._patterns = [name for name in names if name not in self._named]
        if self._patterns and not self._options["agents"]:
            raise ValueError("agents: a pattern needs some, which know the fleet's streams; or set MTXFLEET_AGENTS")
        # Where the newest are wanted, all cameras go by the same beat, and else each by its own.
        self._period = 1 / wanted.fps if newest and wanted.fps else 0.0
        wanted = replace(wanted, fps=None) if newest else wanted
        numbers = count()
        self._open = lambda name: Camera(next(numbers), name, open_stream, wanted, newest)
        self._newest = newest
        self._batch = batch
        #: When the next batch may be given, when it will be asked for by all that is known, and when the last one was given.
        self._due = 0.0
        self._expected = 0.0
        self._left: float | None = None
        self._next = 0
        #: Finished with when the next are asked for.
        self._given: tuple[Picture, ...] = ()
        self._error: BaseException | None = None
        self._over = threading.Event()
        #: Guards what is ready, and is told of more.
        self._news = threading.Condition()
        #: Set for a moment when threads may have something to do.
        self._turn = threading.Event()
        #: Threads that have not decoded all that has come.
        self._behind: set[int] = set()
        #: Replaced as a whole, so that nobody has to hold it.
        self.cameras = tuple(map(self._open, sorted(self._named)))
        self._threads: list[threading.Thread] = []

    def _start(self) -> None:
        cores = len(os.sched_getaffinity(0)) if hasattr(os, "sched_getaffinity") else os.cpu_count() or 1
        hands = min(cores, _MOST_HANDS, sys.maxsize if self._patterns else len(self.cameras))
        jobs = [partial(self._decode, nth, hands) for nth in range(hands)]
        for job in jobs + [self._follow] * bool(self._patterns):
            thread = threading.Thread(target=self._run, args=(job,), name="mtxfleet-watch", daemon=True)
            self._threads.append(thread)
            thread.start()

    def _run(self, job: Callable[[], None]) -> None:
        try:
            job()
        except BaseException as error:  # noqa: BLE001, since the program gets it
            with self._news:
                self._error = self._error or error
                self._news.notify()

    def next(self) -> tuple[Picture, ...] | None:
        """The next pictures; ``None`` once it was closed."""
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
                self._news.wait_for(lambda: not self._behind or self._error or self._over.is_set(), _LEVEL_WITHIN)
            while not (found := self._take()) and self._error is None and not self._over.is_set():
                self._news.wait(_A_MOMENT)
            # Kept, it would keep whoever it is raised to.
            error, self._error = self._error, None
        if error is not None:
            self.close()
            raise error
        if not found:
            return None
        # A program that is late has nothing to catch up with.
        now = time.monotonic()
        self._due = max((self._due or now) + self._period, now)
        # It will be busy for as long as it was the last time.
        self._expected = max(self._due, now + busy) if self._newest else 0.0
        self._wake()
        pictures = tuple(make() for make in found)
        rules = self._options["checkpoints"]
        self._given = pictures if rules is not None and not rules.explicit else ()
        self._left = time.monotonic()
        return pictures

    def refuse_when_over(self) -> None:
        if self._over.is_set():
            raise Closed("the cameras are watched no more; call watch() again")

    def _wake(self) -> None:
        self._turn.set()
        self._turn.clear()

    def _take(self) -> list[Callable[[], Picture]]:
        """The newest of each camera, or the next ones in turn, going on where it ended the last time."""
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

    def _decode(self, nth: int, hands: int) -> None:
        # The share of the last second or so in which this thread decoded, as of the end of its last round.
        busy, ended, has_more = 0.0, time.monotonic(), False

        def early() -> float:
            """Seconds until the next round, so that it finds many frames. A busy thread takes longer to catch up with a pause."""
            pause = max(0.0, self._expected - ended) * (1 - _CATCHES_UP * busy) - _LAST_ROUND
            paused = ended + (0.0 if has_more else min(pause, _LONGEST_PAUSE))
            return max(paused, self._expected - _BEGINS_BEFORE) - time.monotonic()

        while not self._over.is_set():
            if (left := early()) > 0:
                self._behind.add(nth)
                self._turn.wait(min(left, _LONGEST_PAUSE))
                continue
            # As much as the next batch takes, so that it is there in time.
            room = max(2, self._batch // max(1, len(self.cameras)))
            mine = [camera for camera in self.cameras if camera.number % hands == nth]
            open_ones = [camera for camera in mine if camera.source(time.monotonic(), room)]
            if not open_ones:
                self._level(nth)
                self._turn.wait(_A_MOMENT)
            elif not wait_any([camera.stream._source for camera in open_ones], _A_MOMENT, self._newest):
                self._level(nth)
            elif early() <= 0:
                began = time.monotonic()
                has_more = sum(camera.decode(room, self._news) for camera in open_ones) > 0
                before, ended = ended, time.monotonic()
                busy = busy * math.exp(before - ended) + ended - began
                if has_more:
                    self._behind.add(nth)
                elif early() <= 0:
                    self._level(nth)
                    time.sleep(0.0002 * len(mine))

    def _level(self, nth: int) -> None:
        if nth in self._behind:
            with self._news:
                self._behind.discard(nth)
                self._news.notify()

    def _follow(self) -> None:
        """Cameras come and go as the fleet's list says."""
        complained, pause = False, 0.0
        while not self._over.wait(pause):
            pause = _LOOKS_EVERY
            try:
                listed = published(self._options)
            except StreamError as error:
                if not complained:
                    _log.warning("the fleet's list cannot be had; cameras stay as they are: %s", error)
                complained = True
            else:
                complained = False
                self._have({name for name in listed if any(fnmatchcase(name, pattern) for pattern in self._patterns)})

    def _have(self, listed: set[str]) -> None:
        now, gone = time.monotonic(), set()
        for camera in self.cameras:
            if camera.name in listed | self._named or camera.ready or camera.stream.state in ("live", "moving"):
                camera.missing = None
            elif now - (camera.missing or now) >= _MISSING:
                gone.add(camera)
            else:
                camera.missing = camera.missing or now
        new = sorted(listed - {camera.name for camera in self.cameras})
        if gone or new:
            kept = tuple(camera for camera in self.cameras if camera not in gone)
            self.cameras = kept + tuple(map(self._open, new))
            close_all([camera.stream._source for camera in gone])

    def close(self) -> None:
        """Ends the threads, and closes all connections; a few seconds at most."""
        self._over.set()
        self._wake()
        with self._news:
            self._news.notify()
        for thread in self._threads:
            if thread is not threading.current_thread():
                thread.join()
        close_all([camera.stream._source for camera in self.cameras])
