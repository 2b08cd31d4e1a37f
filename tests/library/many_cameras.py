"""Reads several cameras in one loop. Needs `cam1` to `cam3`. On cue, the Rust test kills `cam1` and starts `late`."""

import asyncio
import contextlib
import itertools
import logging
import os
import sqlite3
import subprocess
import sys
import tempfile
import threading
import time
from unittest import mock

import mtxfleet

ALL = {"cam1", "cam2", "cam3"}


def threads():
    return [thread.name for thread in threading.enumerate() if thread.name == "mtxfleet-watch"]


def wait_until_all_deliver(cameras):
    """Each camera starts at its own next keyframe, so the first batches may lack some cameras."""
    missing = set(cameras.streams)
    while missing:
        missing -= {picture.stream for picture in next(cameras)}


def cameras_come_and_go():
    seen, announced, ages, without = set(), False, [], 0
    for batch in mtxfleet.watch("*", size=(64, 36), fps=5):
        assert batch.images.shape == (len(batch), 36, 64, 3), batch
        assert len({picture.stream for picture in batch}) == len(batch), "at most one picture per camera"
        for picture, image in zip(batch, batch.images, strict=True):
            assert (picture.image == image).all() and image.any()
            ages.append(time.time() - picture.frame.received)
        seen |= {picture.stream for picture in batch}
        if seen >= ALL and not announced:
            announced = True
            print("all are there", flush=True)
        # The other cameras must keep delivering after one is gone.
        without = without + 1 if {picture.stream for picture in batch} == {"cam2", "cam3", "late"} else 0
        if without == 10:
            break
    del batch, picture
    ages.sort()
    print(
        "median age",
        round(ages[len(ages) // 2], 3),
        "maximum age",
        round(ages[-1], 3),
    )
    assert ages[len(ages) // 2] < 0.3, ages
    assert not threads(), "leaving the loop must stop the watcher"


def a_slow_program_gets_newer_pictures():
    with mtxfleet.watch(["cam2", "cam3"]) as cameras:
        wait_until_all_deliver(cameras)
        for nth, batch in enumerate(cameras):
            if nth > 3:
                assert all(picture.skipped > 10 for picture in batch), [picture.skipped for picture in batch]
                assert all(time.time() - picture.frame.received < 0.5 for picture in batch)
                assert {picture.stream for picture in batch} == {"cam2", "cam3"}, "both cameras had time to deliver"
                assert all(picture.wall is not None for picture in batch)
            if nth == 6:
                break
            time.sleep(1)
        assert set(cameras.streams) == {"cam2", "cam3"}
    with contextlib.suppress(mtxfleet.Closed):
        next(cameras)
        raise AssertionError("it was closed")


def own_size_is_kept_and_an_offline_camera_is_no_error():
    with mtxfleet.Stream("cam2", "own") as own:
        shape = own.picture().image.shape
    with mtxfleet.watch(["cam2", "cam99"], size=None, open_timeout=5) as cameras:
        until = time.monotonic() + 7
        while time.monotonic() < until:
            assert next(cameras).images.shape == (1, *shape)


def closed_in_its_loop():
    cameras = mtxfleet.watch(["cam2"])
    for _ in cameras:
        cameras.close()
    with contextlib.suppress(mtxfleet.Closed):
        iter(cameras)
        raise AssertionError("it was closed")

    async def in_a_task():
        cameras = mtxfleet.watch(["cam2"])
        async for _ in cameras:
            cameras.close()

    asyncio.run(in_a_task())


def every_picture_once(journal):
    """Runs twice. Each run stops without marking its last batch as done."""
    times = {"cam2": [], "cam3": []}
    rules = mtxfleet.Checkpoints(explicit=True, every_frames=1, journal=journal)
    for _ in range(2):
        # Count per camera, because one camera can fill many batches before the other has opened.
        goals = {stream: len(found) + 30 for stream, found in times.items()}
        lost = {}
        for batch in mtxfleet.watch(list(times), worker="all", checkpoints=rules, batch=8, size=(64, 36)):
            assert len(batch) <= 8 and all(picture.skipped == 0 for picture in batch)
            if all(len(times[stream]) >= goal for stream, goal in goals.items()):
                lost = batch
                break
            for picture in batch:
                found, now = times[picture.stream], picture.frame.rtp_time
                # A checkpoint cannot separate a frame from the two B-frames that follow it but are shown earlier.
                is_again = (
                    picture.stream == "cam2"
                    and picture.frame.replayed
                    and -5400 < now - max(found, default=-1e9) < 1800
                )
                if not is_again:
                    found.append(now)
            batch.done()
        assert lost
    for stream, found in times.items():
        steps = {round((after - before) / 3600) for before, after in itertools.pairwise(found)}
        assert steps == {1}, (stream, len(found), steps)


async def in_asyncio():
    cameras = mtxfleet.watch(["cam2", "cam3"], fps=5)
    with contextlib.suppress(asyncio.TimeoutError):
        await asyncio.wait_for(anext(cameras), 0.01)
    turns = 0

    async def turn():
        nonlocal turns
        while True:
            turns += 1
            await asyncio.sleep(0.01)

    other = asyncio.create_task(turn())
    async with cameras:
        nth = 0
        async for batch in cameras:
            assert len(batch) <= 2
            nth += 1
            if nth == 10:
                break
    other.cancel()
    assert turns > 50, f"the loop turned {turns} times"
    assert not threads()


def one_journal_and_two_programs():
    """The older of two programs with the same worker name gets `Superseded`."""
    with tempfile.TemporaryDirectory() as journal, mock.patch.dict(os.environ):
        os.environ.pop("MTXFLEET_REDIS", None)
        old, new = (
            mtxfleet.Stream("cam2", "twice", checkpoints=mtxfleet.Checkpoints(journal=journal)) for _ in range(2)
        )
        with old:
            for _ in range(30):
                old.next(timeout=30)
            with new:
                with contextlib.suppress(mtxfleet.Superseded):
                    for _ in range(500):
                        new.next(timeout=30)
                        old.next(timeout=30)
                    raise AssertionError("the old stream was not superseded")
                assert new.next(timeout=30) is not None, "the new stream must continue"


def plates_through_crashes(example):
    """The guide's example must process each picture exactly once, even if it is killed and restarted at any time."""

    def times(stream):
        with contextlib.suppress(sqlite3.OperationalError):
            rows = database.execute("select time from plates where stream = ? order by rowid", [stream])
            return [time for (time,) in rows]
        return []

    with tempfile.TemporaryDirectory() as folder:
        database = sqlite3.connect(f"{folder}/plates.db")
        for run in range(1, 5):
            with subprocess.Popen([sys.executable, example], cwd=folder) as program:
                end = time.monotonic() + 60
                while min(len(times("cam2")), len(times("cam3"))) < 37 * run:
                    assert program.poll() is None and time.monotonic() < end, "the example stored no results"
                    time.sleep(0.05)
                program.kill()
        for stream in ("cam2", "cam3"):
            found = times(stream)
            steps = {round((after - before) / 3600) for before, after in itertools.pairwise(found)}
            assert steps == {1}, (stream, len(found), steps)


if __name__ == "__main__":
    logging.basicConfig(level=logging.INFO, stream=sys.stderr)
    for step in (
        cameras_come_and_go,
        a_slow_program_gets_newer_pictures,
        own_size_is_kept_and_an_offline_camera_is_no_error,
        closed_in_its_loop,
        one_journal_and_two_programs,
    ):
        begun = time.monotonic()
        step()
        print(step.__name__, "took", round(time.monotonic() - begun, 1), flush=True)
    with tempfile.TemporaryDirectory() as folder:
        every_picture_once(folder)
    plates_through_crashes(sys.argv[1])
    asyncio.run(in_asyncio())
