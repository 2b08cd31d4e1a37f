"""Times the control API of three machines next to that of one MediaMTX."""

import json
import os
import statistics
import time
from concurrent.futures import ThreadPoolExecutor

from tests.lab.case import main
from tests.lab.programs import plays
from tests.lab.waiting import wait_for
from tests.up.applications import Fleet, api

PATHS = int(os.environ.get("MTXFLEET_PATHS", "1000"))


def seconds(function, *arguments):
    started = time.monotonic()
    function(*arguments)
    return time.monotonic() - started


class Speed(Fleet):
    def measure(self, hosts, source):
        def add(number, **body):
            reply = api(hosts[number % len(hosts)], f"config/paths/add/p{number}", "POST", {"source": source, **body})
            self.assertEqual(reply[0], 200, reply)

        def first_frame(number):
            add(number)
            wait_for("a frame", lambda: plays(f"rtsp://{hosts[0]}:8554/p{number}"))

        def listing(host):
            self.assertEqual(len(api(host, f"paths/list?itemsPerPage={PATHS}")[1]["items"]), PATHS)

        first = statistics.median(seconds(first_frame, number) for number in range(5))
        viewer = self.watch(f"rtsp://{hosts[0]}:8554/p0")
        with ThreadPoolExecutor(8) as pool:
            adding = seconds(lambda: list(pool.map(lambda number: add(number, sourceOnDemand=True), range(5, PATHS))))

        time.sleep(5)
        # The pause lets the fleet's cached list expire.
        lists = [time.sleep(0.6) or seconds(listing, host) for host in (hosts * 9)[:9]]
        self.assert_every_frame(viewer)
        viewer.kill()
        return {
            "first_frame_s": round(first, 2),
            "adding_s": round(adding, 1),
            "list_ms": round(statistics.median(lists) * 1000),
        }

    def test_speed(self):
        source = self.camera()
        server = self.server(single := f"{self.network}.100", paths={})
        alone = self.measure([single], source)
        server.kill()
        fleet = self.measure(self.fleet(3, paths={}), source)
        print(json.dumps({"benchmark": "control_api", "paths": PATHS, "mediamtx": alone, "fleet": fleet}))


if __name__ == "__main__":
    main()
