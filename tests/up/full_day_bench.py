"""Takes an autoscaling fleet from the night to the peak of a full-size day, with and without rebalancing.

Within a minute, the cameras grow from 10 to 200, half of them pulled, and the HLS viewers from 30 to 300. 40 workers
and 40 RTSP viewers read throughout. Each camera sends 5 frames of 200 bytes per second. It prints one line of JSON.
"""

import collections
import itertools
import json
import sys
import time
from concurrent.futures import ThreadPoolExecutor

from tests.lab.case import Case
from tests.lab.cloud import CLUSTER, WORKER_TOKEN, Cloud
from tests.lab.hls import Player
from tests.lab.numbered import Camera, Viewer, harm, wait_for_frames
from tests.lab.waiting import wait_for

CAMERAS, PLAYERS, WORKERS, VIEWERS, RATE = 200, 300, 40, 40, 5
NIGHT_CAMERAS, NIGHT_PLAYERS = 10, 30
STEPS, STEP_SECONDS, SETTLE_SECONDS = 10, 6, 30
CAPACITY = {"ingestion": 50, "distribution": 100}
PEAK = {"ingestion": CAMERAS, "distribution": PLAYERS + WORKERS}
CLIENTS = {"ingestion": ["cameras"], "distribution": ["viewers", "workers"]}


class Day:
    def __init__(self, case, rebalances):
        self.case, self.cloud = case, Cloud(case, f"rebalance = {json.dumps(rebalances)}")
        self.url, self.site = f"rtsp://any:any@{self.cloud.address}:8554", f"{case.network}.200"
        case.mediamtx(self.site)
        self.cameras, self.players = [], []
        # The nodes that have owned each camera, in order.
        self.owners = collections.defaultdict(list)

    def add_cameras(self, total):
        rows = ["name,url"]
        for number in range(len(self.cameras), total):
            url = f"{self.url}/cam{number}"
            if number % 2:
                url = f"rtsp://any:any@{self.site}:8554/cam{number}"
                rows.append(f"cam{number},{url}")
            self.cameras.append(Camera(self.case, url, frame_bytes=200, rate=RATE))
        (file := self.case.directory / f"{total}.csv").write_text("\n".join(rows))
        return file

    def add_players(self, total):
        streams = list(self.owners)[:VIEWERS]
        for number in range(len(self.players), total):
            url = f"http://{self.cloud.address}:8888/{streams[number % len(streams)]}/index.m3u8"
            self.players.append(Player(self.case, url))

    def start_worker(self, number):
        (self.case.directory / "journals").mkdir(exist_ok=True)
        program = self.case.program.with_name("mtxfleet-lab-worker")
        names = (CLUSTER, f"cam{number % NIGHT_CAMERAS}", f"worker{number}", WORKER_TOKEN)
        return self.case.spawn(program, self.url, *names, "journals", "-", f"http://{self.cloud.address}:8780")

    def follow_owners(self):
        current = collections.defaultdict(list)
        for view in self.cloud.get("streams"):
            if view["owned"] and view["flowing"]:
                current[view["name"]].append(view["node"])
        for stream, nodes in current.items():
            if len(nodes) == 1 and self.owners[stream][-1:] != nodes:
                self.owners[stream] += nodes
        return len(current)

    def spread(self):
        return {
            role: sorted((sum(load.get(it) or 0 for it in kinds) for load in self.cloud.loads(role)), reverse=True)
            for role, kinds in CLIENTS.items()
        }

    def wait(self, seconds):
        end = time.monotonic() + seconds
        while time.monotonic() < end:
            self.follow_owners()
            time.sleep(1)
        print(time.strftime("%T"), self.spread(), file=sys.stderr, flush=True)

    def has_enough_nodes(self):
        self.follow_owners()
        return all(len(self.cloud.loads(role)) * CAPACITY[role] >= PEAK[role] for role in PEAK)

    def rise(self):
        with ThreadPoolExecutor(1) as operator:
            imports = []
            for step in range(1, STEPS + 1):
                file = self.add_cameras(NIGHT_CAMERAS + (CAMERAS - NIGHT_CAMERAS) * step // STEPS)
                imports.append(operator.submit(self.cloud.mtxfleet, "import", file, "--yes"))
                for part in range(1, STEP_SECONDS + 1):
                    share = (step - 1 + part / STEP_SECONDS) / STEPS
                    self.add_players(round(NIGHT_PLAYERS + (PLAYERS - NIGHT_PLAYERS) * share))
                    self.wait(1)
        for done in imports:
            done.result()

    def moves(self):
        first = collections.Counter(nodes[0] for nodes in self.owners.values())
        history = [entry for load in self.cloud.loads("ingestion") for entry in load["rebalancing"].get("history", ())]
        return {
            "all": sum(len(nodes) - 1 for nodes in self.owners.values()),
            "by_rebalancing": sum(entry["clients"] for entry in history),
            "fewest_possible": sum(max(0, count - CAPACITY["ingestion"]) for count in first.values()),
        }

    def run(self):
        self.cloud.mtxfleet("import", self.add_cameras(NIGHT_CAMERAS), "--yes")
        wait_for("the first cameras", lambda: self.follow_owners() == NIGHT_CAMERAS)
        self.add_players(NIGHT_PLAYERS)
        workers = [self.start_worker(number) for number in range(WORKERS)]
        viewers = [Viewer(self.case, f"{self.url}/cam{number % NIGHT_CAMERAS}") for number in range(VIEWERS)]
        wait_for_frames(viewers)

        self.rise()
        wait_for("enough nodes", self.has_enough_nodes, 300, 1)
        self.wait(SETTLE_SECONDS)
        spread = self.spread()
        sizes = [len(worker.output()) for worker in workers]
        self.wait(SETTLE_SECONDS)

        wait_for_frames(viewers)
        self.case.assertEqual(self.follow_owners(), CAMERAS)
        self.case.assertTrue(all(player.segments for player in self.players))
        self.case.assertTrue(all(len(worker.output()) > size for worker, size in zip(workers, sizes, strict=True)))
        return {
            "clients_per_node": spread,
            "busiest": {role: spread[role][0] / CAPACITY[role] for role in spread},
            "camera_moves": self.moves(),
            **harm(self.cameras + self.players, viewers),
            "worker_gaps": sum(map(count_gaps, workers)),
        }


def count_gaps(worker):
    """Counts the frames whose RTP time does not follow that of the previous frame."""
    times = [int(line.split()[3]) for line in worker.output().splitlines()[:-1] if line.startswith("F ")]
    return sum(later - earlier != 90000 // RATE for earlier, later in itertools.pairwise(times))


def measure(rebalances):
    case = Case()
    case.setUp()
    try:
        print(result := Day(case, rebalances).run(), file=sys.stderr)
        return result
    finally:
        case.doCleanups()


print(json.dumps({"benchmark": "full_day", "rebalancing": measure(True), "baseline": measure(False)}))
