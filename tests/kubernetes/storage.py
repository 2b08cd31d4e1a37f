"""The scenario for recordings on temporary storage and on a persistent volume."""

from __future__ import annotations

import base64
import json
import re
import time
from typing import TYPE_CHECKING

from tests.kubernetes.cluster import RELEASE, ROLES, Cluster, wait_for

if TYPE_CHECKING:
    from run import Test


def clip_frames(cluster: Cluster, start: str, end: str) -> list[int]:
    """Returns the numbers of the frames in a clip of the first camera."""
    cluster.mtxfleet("clip", "cam0", f"--start={start}", f"--end={end}", "--force", "--output=/tmp/clip.mp4")
    clip = base64.b64decode(cluster.in_agent("base64", "/tmp/clip.mp4"))
    return [int(number, 16) for number in re.findall(rb"[\x41\x65]\x88([0-9a-f]{16})", clip)]


def recordings(test: Test) -> None:
    cluster = test.cluster
    retention = {"settings": {"extra": '[recording]\nretention = "7d"'}}
    notes = cluster.helm("upgrade", retention)
    cluster.refresh_secrets()
    problem = wait_for("the warning", lambda: cluster.problems().get("recordings_temporary"))
    test.report("long retention on temporary storage", "WARNING" in notes, problem["helps"])
    if test.options.storage_class:
        persistent(test)
    else:
        test.skip("persistent recordings", "--storage-class")
    cluster.helm("upgrade", {"settings": {"extra": ""}, "ingestion": {"persistence": {"enabled": False}}})
    cluster.wait_until_stable(*ROLES)
    test.load.collect()


def persistent(test: Test) -> None:
    cluster = test.cluster

    def mark() -> tuple[int, str, int]:
        """Returns a time with the cameras' frame numbers a moment before and after it."""
        before = int(test.load.get("/frame"))
        time.sleep(2)
        now = time.strftime("%FT%TZ", time.gmtime())
        time.sleep(2)
        return before, now, int(test.load.get("/frame"))

    persistence = {"enabled": True, "size": "5Gi", "storageClassName": test.options.storage_class}
    temporary = cluster.pod_names("ingestion")
    notes = cluster.helm("upgrade", {"ingestion": {"persistence": persistence}})
    cluster.wait_until_stable("ingestion")
    for pod in temporary:
        cluster.mtxfleet("forget", pod, check=False)

    _, start, first = mark()
    cluster.kubectl("rollout", "restart", f"deployment/{RELEASE}-ingestion")
    cluster.wait_until_stable("ingestion")
    last, end, _ = mark()
    frames = clip_frames(cluster, start, end)
    missing, repeated = len(set(range(first, last)) - set(frames)), len(frames) - len(set(frames))
    details = f"{len(frames)} frames, {missing} missing, {repeated} repeated"
    test.report("clip across a rollout on a persistent volume", missing == repeated == 0, details)

    alarms = [name for name in cluster.problems() if "record" in name] + re.findall("WARNING", notes)
    alarms += json.loads(cluster.mtxfleet("recordings", "cam0", f"--start={start}", "--json")).get("unanswered", [])
    files = set(cluster.in_agent("ls", "/var/lib/mediamtx").split()) - {"lost+found", "recordings"}
    test.report("shared volume", not alarms and not files, f"alarms: {alarms}, state files: {sorted(files)}")
    test.report_frames("rollouts with a persistent volume")
    test.force()
