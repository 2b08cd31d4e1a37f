"""Checks that an overloaded machine hands cameras to another one. The fleet has neither Redis nor a cloud."""

import collections
import time

from tests.lab.case import Case, main
from tests.lab.foreground import Foreground
from tests.lab.numbered import Camera, Viewer, harm, wait_for_frames
from tests.lab.waiting import wait_for


class Rebalancing(Case):
    def start_first_machine(self):
        first = Foreground(self, 1).up()
        policy = '[ingestion]\ncameras_per_node = 4\ninbound_per_node = "2Mbit/s"\ncpu_limit = 0\n'
        (file := self.directory / "settings.toml").write_text(first.mtxfleet("settings", "show") + policy)
        first.mtxfleet("settings", "edit", "--from", file)
        return first

    def test_machines_that_are_full_by_different_measures_exchange_cameras(self):
        first = self.start_first_machine()
        quiet, busy = [f"quiet{number}" for number in range(4)], [f"busy{number}" for number in range(3)]
        cameras = [Camera(self, first.url("camera", stream), frame_bytes=100) for stream in quiet]
        viewers = [Viewer(self, first.url("viewer", stream)) for stream in quiet]
        wait_for_frames(viewers)
        Foreground(self, 2).join(first)
        time.sleep(5)

        # Two of these fit into one machine's bandwidth, and three do not.
        cameras += [Camera(self, first.url("camera", stream), frame_bytes=4000) for stream in busy]
        viewers += [Viewer(self, first.url("viewer", stream)) for stream in busy]
        wait_for_frames(viewers)

        def is_within_capacity():
            counts = [collections.Counter(map(first.owner, streams)) for streams in (quiet, busy)]
            return counts == [{"m1": 3, "m2": 1}, {"m1": 1, "m2": 2}]

        wait_for("the exchange", is_within_capacity, 120, 1)
        wait_for_frames(viewers)
        self.assertEqual({name: count for name, count in harm(cameras, viewers).items() if count}, {})

    def test_new_machine_takes_the_excess_and_the_next_camera(self):
        first = self.start_first_machine()
        streams = [f"cam{number}" for number in range(7)]
        cameras = [Camera(self, first.url("camera", stream)) for stream in streams]
        viewers = [Viewer(self, first.url("viewer", stream)) for stream in streams]
        wait_for_frames(viewers)

        Foreground(self, 2).join(first)
        wait_for("three moves", lambda: collections.Counter(map(first.owner, streams)) == {"m1": 4, "m2": 3}, 90, 1)
        self.assertIn("m1 had 7 of 4 cameras, and asked 3 clients to move to m2", first.mtxfleet("decisions"))

        time.sleep(3)
        cameras.append(Camera(self, first.url("camera", "late")))
        self.assertEqual(wait_for("the next camera", lambda: first.owner("late")), "m2")
        wait_for_frames(viewers)
        self.assertEqual({name: count for name, count in harm(cameras, viewers).items() if count}, {})


main()
