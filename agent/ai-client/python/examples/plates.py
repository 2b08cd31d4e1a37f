"""Stores the number plates seen by ten cameras exactly once, despite drains, crashes and restarts of this program.

Set MTXFLEET_URL, MTXFLEET_CLUSTER, MTXFLEET_AGENTS and MTXFLEET_WORKER_TOKEN to connect to the fleet.
"""

import hashlib
import sqlite3
from typing import Any

import mtxfleet


def plates(image: Any) -> list[str]:
    """Put your recogniser here. This placeholder returns a different plate for each picture."""
    return [hashlib.sha256(image[::8, ::8].tobytes()).hexdigest()[:8].upper()]


database = sqlite3.connect("plates.db")
database.execute("create table if not exists plates (stream text, time int, wall real, plate text)")
database.execute("create index if not exists seen on plates (stream, time)")
# A picture that is replayed after a crash has the same RTP time to within a few ticks (90,000 per second).
add = """insert into plates select :stream, :time, :wall, :plate where not exists
    (select 1 from plates where stream = :stream and time between :time - 900 and :time + 900 and plate = :plate)"""

cameras = [f"cam{number}" for number in range(1, 11)]
rules = mtxfleet.Checkpoints(explicit=True, journal="checkpoints")
for batch in mtxfleet.watch(cameras, worker="plates", checkpoints=rules, size=(1280, 720), open_timeout=15):
    with database:
        for picture in batch:
            seen = {"stream": picture.stream, "time": picture.frame.rtp_time, "wall": picture.wall}
            database.executemany(add, [{**seen, "plate": plate} for plate in plates(picture.image)])
    # Acknowledge only after the commit, so that a crash replays anything that was not stored.
    batch.done()
